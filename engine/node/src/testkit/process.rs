//! One simulated node process. It has a real shard (the loop that runs Raft groups), a real applier of committed entries and a
//! real log, but no threads: the simulator steps each part.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;

use multiraft_engine::apply::Applier;
use multiraft_engine::config::Config;
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::shard::{Shard, ShardInput, Supervision, TurnEffects};
use multiraft_engine::snapshot::{SnapshotSending, SnapshotStore};
use multiraft_engine::start::{finish_deletion, load};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{Log, LogError};
use multiraft_engine::types::{GroupId, Moment};
use multiraft_logdb::sim::{Marks, SimDisk};
use multiraft_logdb::{Identity, LogDb, Options, SnapshotDir, Turn, Writer};

/// A node's disks for the log and for snapshots. They outlive its processes.
pub(super) type Disks = [Arc<SimDisk>; 2];

/// A simulated process. `P` identifies the client of a proposal, and `R` that of a read.
///
/// The type is public because the simulator of the control plane, in another crate, uses it too.
#[doc(hidden)]
pub struct Process<M: StateMachine, P, R> {
    /// The inputs for the shard's next turn (loop iteration).
    pub inbox: Vec<ShardInput<P, R>>,
    pub shard: Shard<P, R>,
    pub applier: Applier<M, P>,
    pub machine: Arc<M>,
    /// The snapshot files.
    pub store: Arc<SnapshotDir>,
    /// The groups of which the node had ceased to be a member before this start.
    pub left: BTreeSet<GroupId>,
    /// What the shard shares with its host.
    pub supervision: Arc<Supervision>,
    log: Arc<LogDb>,
    /// Writes the log's queued batches to the disk. In a real node, a thread runs it.
    writer: Writer,
    /// Collects the log's reports of durable batches and of failures.
    log_notifications: Arc<Marks>,
}

impl<M: StateMachine, P, R> Process<M, P, R> {
    /// Starts a process, and recovers its groups from the disks.
    pub fn start(
        config: Config,
        [log, snapshots]: Disks,
        machine: M,
        seed: u64,
    ) -> Result<Self, Box<dyn Error>> {
        let (cluster_id, node) = (1, config.node);
        let options = Options {
            segment_bytes: 256 << 10,
            min_free_bytes: 1,
            ..Options::new("", Identity { cluster_id, node })
        };
        let (log, writer) = LogDb::open_on(log, config.incarnation, options)?;
        let (log_notifications, machine) = (Arc::new(Marks::default()), Arc::new(machine));
        log.set_observer(log_notifications.clone());
        let store = SnapshotDir::open(snapshots, config.incarnation)?;
        let supervision = Arc::<Supervision>::default();
        (supervision.meetings).load(&log.stored_node(), config.incarnation, seed);
        // The process has only one shard, whose id is 0.
        let mut shard = Shard::new(0, config, log.clone(), machine.keeps_state(), seed);
        shard.supervise(Arc::clone(&supervision));
        let mut left = BTreeSet::new();
        for stored in log.take_stored_groups() {
            // The description is the group's metadata in the log: its membership, and whether this node has left the group.
            let description = Description::decode(&stored.meta)?;
            if description.standing == Standing::Left {
                // The node has left this group. A crash may have interrupted the deletion of its state.
                finish_deletion(stored.group, &*machine, &*store)?;
                shard.restore_left(&stored, description);
                left.insert(stored.group);
            } else {
                shard.restore(&stored, load(&stored, description, &*machine, &*store)?);
            }
        }
        Ok(Self {
            inbox: Vec::new(),
            applier: Applier::new(Arc::clone(&machine)),
            shard,
            machine,
            store,
            left,
            supervision,
            log,
            writer,
            log_notifications,
        })
    }

    /// Runs one turn of the shard at the time `tick`. Queues the turn's write in the log, and performs its reads of the log.
    ///
    /// Returns the remaining effects. Their field `send` holds all outgoing messages, including those of `send_snapshots`.
    pub fn turn_shard(&mut self, tick: u64) -> Result<TurnEffects<P, R>, LogError> {
        // A `Moment` counts thousandths of a tick. One is added, because zero means that no clock was read.
        let time = ShardInput::Time(Moment(1 + 1000 * tick));
        let inputs = [time].into_iter().chain(self.inbox.drain(..));
        let mut effects = self.shard.turn(inputs);
        if let Some(batch) = effects.write.take() {
            self.log.append(batch)?;
        }
        for fetch in effects.fetches.drain(..) {
            self.inbox.push(ShardInput::Fetched(fetch.run(&*self.log)));
        }
        effects.send.append(&mut effects.send_snapshots);
        Ok(effects)
    }

    /// Lets the log write one batch, and queues the reports of durable writes for the shard. Returns whether a batch became durable.
    pub fn turn_writer(&mut self) -> Result<bool, LogError> {
        let has_worked = matches!(self.writer.turn(), Turn::Worked);
        for (_, ticket) in self.log_notifications.take_durable() {
            self.inbox.push(ShardInput::Durable(ticket));
        }
        // The log is "fenced" after a failed write or sync, and then stays unusable.
        self.log_notifications
            .take_fenced()
            .map_or(Ok(has_worked), Err)
    }

    /// Copies a snapshot's file to a peer. Returns `Suspect` (aborted, and the file may be corrupt) if that fails for any
    /// reason, for example because a newer file has replaced this one.
    pub fn send_snapshot(&self, to: &Self, group: GroupId, snapshot: &Snapshot) -> SnapshotSending {
        let copy = || -> Result<(), Box<dyn Error>> {
            let file = self.store.open(group, snapshot.index)?;
            let mut bytes = vec![0; usize::try_from(file.bytes())?];
            file.read_exact_at(&mut bytes, 0)?;
            let mut copy = (to.store).receive(group, snapshot, file.bytes(), file.checksum())?;
            copy.append(&bytes)?;
            Ok(copy.finish()?)
        };
        copy().map_or(SnapshotSending::Suspect, |()| SnapshotSending::Completed)
    }
}
