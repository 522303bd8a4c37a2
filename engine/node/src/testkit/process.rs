//! One simulated process: a real shard, apply stage and log, turned by hand in the place of a host's threads.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::apply::Applier;
use multiraft_engine::config::Config;
use multiraft_engine::description::Description;
use multiraft_engine::events::GroupEvent;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::shard::{ApplyTask, Shard, ShardInput};
use multiraft_engine::snapshot::{SnapshotStore, SnapshotTask};
use multiraft_engine::start::load;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{Log, LogError};
use multiraft_engine::types::{GroupId, Moment, NodeId};
use multiraft_logdb::sim::{Marks, SimDisk};
use multiraft_logdb::{Identity, LogDb, Options, SnapshotDir, Writer};
use rand::Rng;
use rand::rngs::SmallRng;

use super::recorder::Recorder;

/// Disks are never replaced.
pub(super) const INCARNATION: u64 = 1;

/// A client that waits for the output of this command.
pub(super) type Client = (GroupId, Bytes);

/// The disks of a node, which outlive its processes.
pub(super) struct Disks {
    log: Arc<SimDisk>,
    snapshots: Arc<SimDisk>,
}

impl Disks {
    pub fn new() -> Self {
        Self {
            log: SimDisk::new(),
            snapshots: SimDisk::new(),
        }
    }
}

pub(super) struct Process<M: StateMachine> {
    pub inbox: Vec<ShardInput<Client, ()>>,
    pub apply_tasks: Vec<ApplyTask<Client>>,
    pub snapshot_tasks: Vec<SnapshotTask>,
    pub applier: Applier<Recorder<M>, Client>,
    pub recorder: Arc<Recorder<M>>,
    pub store: Arc<SnapshotDir>,
    /// The groups that it leads, and since which tick.
    pub leading: BTreeMap<GroupId, u32>,
    shard: Shard<Client, ()>,
    log: Arc<LogDb>,
    writer: Writer,
    marks: Arc<Marks>,
}

impl<M: StateMachine> Process<M> {
    /// Starts from the disks. The limits are small, so that logs are compacted often and lagging replicas need snapshots.
    pub fn start(
        node: NodeId,
        disks: &Disks,
        machine: M,
        rng: &mut SmallRng,
    ) -> Result<Self, Box<dyn Error>> {
        let cluster_id = 1;
        let options = Options {
            segment_bytes: 256 << 10,
            min_free_bytes: 1,
            ..Options::new("", Identity { cluster_id, node })
        };
        let (log, writer) = LogDb::open_on(disks.log.clone(), INCARNATION, options)?;
        let marks = Arc::new(Marks::default());
        log.set_observer(marks.clone());
        let store = SnapshotDir::open(disks.snapshots.clone(), INCARNATION)?;
        let config = Config {
            incarnation: INCARNATION,
            shards: 1,
            snapshot_entries: rng.random_range(5..40),
            retain_entries: rng.random_range(0..8),
            ..Config::new(node)
        };
        let mut shard = Shard::new(0, config, log.clone(), machine.keeps_state(), rng.random());
        let recorder = Arc::new(Recorder::new(machine));
        for stored in log.take_stored_groups() {
            let description = Description::decode(&stored.meta)?;
            shard.restore(&stored, load(&stored, description, &*recorder, &*store)?);
        }
        Ok(Self {
            inbox: Vec::new(),
            apply_tasks: Vec::new(),
            snapshot_tasks: Vec::new(),
            applier: Applier::new(Arc::clone(&recorder)),
            leading: BTreeMap::new(),
            recorder,
            store,
            shard,
            log,
            writer,
            marks,
        })
    }

    /// The power fails, perhaps in the middle of a write of the log.
    pub fn crash(mut self, disks: &Disks, rng: &mut SmallRng) {
        let last = disks.log.operations() + rng.random_range(0..3);
        disks.log.fail_from(last);
        self.writer.turn();
        drop(self);
        disks.log.crash(rng.random());
        disks.snapshots.crash(rng.random());
    }

    /// One turn of the shard. Returns its messages and events.
    pub fn turn_shard(&mut self, tick: u32) -> Result<(Vec<Envelope>, Vec<GroupEvent>), LogError> {
        let time = ShardInput::Time(Moment(1 + 1000 * u64::from(tick)));
        let inputs = [time].into_iter().chain(self.inbox.drain(..));
        let mut effects = self.shard.turn(inputs);
        if let Some(batch) = effects.write {
            self.log.append(batch)?;
        }
        for fetch in effects.fetches {
            self.inbox.push(ShardInput::Fetched(fetch.run(&*self.log)));
        }
        self.apply_tasks.extend(effects.apply);
        self.snapshot_tasks.extend(effects.snapshot_tasks);
        effects.send.extend(effects.send_snapshots);
        Ok((effects.send, effects.events))
    }

    /// One turn of the log's writer.
    pub fn turn_writer(&mut self) -> Result<(), LogError> {
        self.writer.turn();
        for (_, ticket) in self.marks.take_durable() {
            self.inbox.push(ShardInput::Durable(ticket));
        }
        self.marks.take_fenced().map_or(Ok(()), Err)
    }

    /// Copies the file of a snapshot from a peer.
    pub fn copy_snapshot(
        &self,
        from: &Self,
        group: GroupId,
        snapshot: &Snapshot,
    ) -> Result<(), Box<dyn Error>> {
        let file = from.store.open(group, snapshot.index)?;
        let mut bytes = vec![0; usize::try_from(file.bytes())?];
        file.read_exact_at(&mut bytes, 0)?;
        let mut copy = (self.store).receive(group, snapshot, file.bytes(), file.checksum())?;
        copy.append(&bytes)?;
        Ok(copy.finish()?)
    }
}
