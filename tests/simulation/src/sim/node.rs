//! One simulated process: real shards over the real log on a simulated disk.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use multiraft_engine::apply::Applier;
use multiraft_engine::config::Config;
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::enrolment::Roster;
use multiraft_engine::error::NodeFailure;
use multiraft_engine::raft::message::Message;
use multiraft_engine::raft::progress::Window;
use multiraft_engine::raft::read_index::ReadMode;
use multiraft_engine::raft::{CommitNotice, Limits};
use multiraft_engine::shard::{ApplyTask, Fetch, PeerBudget, Shard, ShardInput, Supervision};
use multiraft_engine::snapshot::{SnapshotStore, SnapshotTask};
use multiraft_engine::space::{self, Account};
use multiraft_engine::start::{finish_deletion, load};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{GroupWrite, Log, StoredGroup, WriteBatch};
use multiraft_engine::types::{GroupId, HardState, Index, Moment, NodeId};
use multiraft_judges_wire::snapshot::Receiver;
use multiraft_logdb::sim::{Marks, SimDisk};
use multiraft_logdb::{Error, Identity, LogDb, Options, SnapshotDir, Turn, Writer};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::client::OpId;
use super::dice::Dice;
use super::machine::Machine;
use super::transfers;
use super::volume::Volume;
use crate::log_model::Settings;

/// What goes into a shard here.
pub type Input = ShardInput<OpId, OpId>;
/// What a shard asks of the apply stage here.
pub type Task = ApplyTask<OpId>;

/// What a replaced disk adds to a node's incarnation.
const LIFE: u64 = 1 << 32;
/// Turns without anything to write after which the log proves its newest batch: a second.
const IDLE_TURNS: u32 = 10;
/// Peers' messages that wait at most; more are dropped.
const INBOX_MESSAGES: usize = 5_000;

/// A process that runs.
pub struct Process {
    /// Its log.
    pub log: Arc<LogDb>,
    /// The log's writer, turned by hand.
    pub writer: Writer,
    /// Turns since it last had something to write.
    pub idle_turns: u32,
    /// What the log tells.
    pub marks: Arc<Marks>,
    /// Its shards.
    pub shards: Vec<Shard<OpId, OpId>>,
    /// What waits for each.
    pub inboxes: Vec<Vec<Input>>,
    /// Groups that are with another shard than their ids say.
    pub moved: BTreeMap<GroupId, usize>,
    /// Peers' messages among that.
    pub waiting_messages: usize,
    /// The apply stage of each.
    pub appliers: Vec<Applier<Machine, OpId>>,
    /// What waits for each.
    pub tasks: Vec<Vec<Task>>,
    /// The files of its snapshots.
    pub store: Arc<SnapshotDir>,
    /// Snapshots on their way in.
    pub receiver: Arc<Receiver>,
    /// Entries to be read from the log.
    pub fetches: Vec<Fetch>,
    /// Work on snapshots, and when it is done.
    pub snapshot_tasks: Vec<(u64, SnapshotTask)>,
    /// Its log failed: only a new start helps.
    pub is_fenced: bool,
    /// What its shards share.
    pub supervision: Arc<Supervision>,
    /// The tick of the last note that it has sent to each peer's present process.
    pub noted: BTreeMap<NodeId, u64>,
}

impl Process {
    /// Who has a group.
    pub fn shard_of(&self, group: GroupId) -> usize {
        let home = group.0 as usize % self.shards.len();
        self.moved.get(&group).copied().unwrap_or(home)
    }

    /// One shard has something for another.
    pub fn pass_on(&mut self, to: u32, input: Input) {
        let to = to as usize;
        match &input {
            ShardInput::Messages(envelopes) => self.waiting_messages += envelopes.len(),
            ShardInput::Adopt(moved) => {
                self.moved.insert(moved.group(), to);
            }
            _ => {}
        }
        self.inboxes[to].push(input);
    }
}

/// A node's clock, in thousandths of a tick. It runs while the process stands still.
pub struct Clock {
    /// What it adds in one tick of the world.
    pub rate: u32,
    now: u64,
    next_tick: u64,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            rate: 1_000,
            now: 1,
            next_tick: 0,
        }
    }
}

/// Looks at the clock in each tick of the world: so often a process can count a tick of its own.
const LOOKS: u32 = 4;

/// A node, whether its process runs or not.
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Which life of its data: it changes when the disk is wiped.
    pub incarnation: u64,
    /// `None`: it is not enrolled, and admits every peer.
    pub roster: Option<Roster>,
    /// It never starts again.
    pub is_retired: bool,
    /// What survives.
    pub disk: Arc<SimDisk>,
    /// The same, of snapshots.
    pub snapshot_disk: Arc<SimDisk>,
    /// What survives in part.
    pub machine: Arc<Machine>,
    /// `None`: down.
    pub process: Option<Process>,
    /// When it starts again.
    pub restart_at: u64,
    /// It does nothing until then.
    pub paused_until: u64,
    /// Its disk does nothing until then.
    pub stuck_until: u64,
    /// Its disk has no room until then.
    pub full_until: u64,
    /// Its clock.
    pub clock: Clock,
    /// Its timing and limits.
    pub config: Config,
    /// The newest snapshot of each group that somebody relies on: no crash may take it.
    pub relied_on: BTreeMap<GroupId, Index>,
    shards: u32,
    log: Settings,
}

impl Node {
    /// A node with an empty disk that has not started.
    pub fn new(id: NodeId, rng: &mut Dice, reads: ReadMode) -> Self {
        let shards = rng.random_range(1..=3);
        let mut config = Config::new(id);
        config.shards = shards;
        config.limits = limits(rng, reads);
        config.forward_ticks = 40;
        config.lead_again_ticks = rng.random_range(0..40);
        config.snapshot_entries = rng.random_range(20..300);
        config.snapshot_bytes = rng.random_range(2_000..40_000);
        config.retain_entries = rng.random_range(0..50);
        config.entry_cache_bytes = rng.random_range(0..4_000);
        config.apply_bytes = rng.random_range(1..20_000);
        config.fetch_bytes = rng.random_range(2_000..20_000);
        Self {
            id,
            incarnation: u64::from(id.get()),
            roster: None,
            is_retired: false,
            disk: SimDisk::new(),
            snapshot_disk: SimDisk::new(),
            machine: Arc::new(Machine::new(rng.random())),
            process: None,
            restart_at: 0,
            paused_until: 0,
            stuck_until: 0,
            full_until: 0,
            clock: Clock::default(),
            config,
            relied_on: BTreeMap::new(),
            shards,
            log: Settings::draw(rng),
        }
    }

    /// A full disk has room again when it is time, whether anything runs on it or not.
    pub fn free_disk(&mut self, tick: u64) {
        if self.full_until > 0 && tick >= self.full_until {
            self.full_until = 0;
            self.disk.set_free_bytes(1 << 30);
            self.snapshot_disk.set_free_bytes(1 << 30);
        }
    }

    /// Whether its disk was replaced.
    pub fn has_new_disk(&self) -> bool {
        self.incarnation >= LIFE
    }

    /// The disk is replaced by an empty one.
    pub fn wipe(&mut self) {
        Volume::empty(self, self.incarnation + LIFE).attach(self);
        self.roster = None;
        self.full_until = 0;
    }

    /// Whether two of these nodes admit each other.
    pub fn connect(nodes: &[Self], one: NodeId, other: NodeId) -> bool {
        let end = |id: NodeId| {
            let node = &nodes[id.get() as usize - 1];
            (id, node.incarnation, node.roster.as_ref())
        };
        multiraft_judges_scenarios::handshake::connect(end(one), end(other))
    }

    /// Deletes its replica of a group, as the host does it.
    pub fn discard(&mut self, group: GroupId) {
        if let Some(process) = &mut self.process {
            let shard = process.shard_of(group);
            process.shards[shard].discard(group);
        }
    }

    /// Deletes its replica of a group, if that waits for its export.
    pub fn discard_exported(&mut self, group: GroupId) {
        if let Some(process) = &mut self.process {
            let shard = process.shard_of(group);
            process.shards[shard].discard_exported(group);
        }
    }

    fn open_log(&self) -> Option<(Arc<LogDb>, Writer)> {
        let identity = Identity {
            cluster_id: 1,
            node: self.id,
        };
        let options = Options {
            segment_bytes: 256 << 10,
            batch_bytes: 16 << 10,
            cache_bytes: 4 << 10,
            min_free_bytes: 1,
            ..Options::new("", identity)
        };
        let options = self.log.apply_to(options);
        self.disk.set_writes(options.writes);
        let disk = Arc::<SimDisk>::clone(&self.disk);
        match LogDb::open_on(disk, self.incarnation, options) {
            Ok(opened) => Some(opened),
            Err(Error::Io { .. }) => None,
            Err(error) => panic!("node {} does not start again: {error}", self.id),
        }
    }

    /// Nothing is left of a group in the log but its description, and a term and vote as they may be read of
    /// an older one. `None`: there is no whole replica of it, or the disk failed.
    pub fn lose(&mut self, group: GroupId, is_forgotten: bool) -> Option<HardState> {
        let (log, mut writer) = self.open_log()?;
        let stored = log.take_stored_groups();
        let stored = stored.iter().find(|stored| stored.group == group)?;
        let description = Description::decode(&stored.meta).expect("as it was encoded");
        if description.standing != Standing::Member {
            return None;
        }
        let hard_state = HardState {
            commit: Index::ZERO,
            ..stored.hard_state
        };
        let hard_state = if is_forgotten {
            HardState::default()
        } else {
            hard_state
        };
        let write = GroupWrite {
            remove: true,
            meta: Some(Description::lost(Some(&stored.meta)).encode()),
            hard_state: Some(hard_state),
            ..GroupWrite::new(group)
        };
        let batch = WriteBatch {
            shard: 0,
            ticket: 1,
            writes: vec![write],
            node_record: None,
        };
        log.append(batch).ok()?;
        (writer.turn() == Turn::Worked).then_some(hard_state)
    }

    /// Starts the process on what the disk holds; gives what the log found. `None`: the disk failed,
    /// and whoever operates the node tries again.
    pub fn start(&mut self, seed: u64) -> Option<Vec<StoredGroup>> {
        self.log = Settings::draw(&mut SmallRng::seed_from_u64(seed));
        let (log, writer) = self.open_log()?;
        let disk = Arc::<SimDisk>::clone(&self.snapshot_disk);
        let store = match SnapshotDir::open(disk, self.incarnation) {
            Ok(store) => store,
            Err(Error::Io { .. }) => return None,
            Err(error) => panic!("node {} does not start again: {error}", self.id),
        };
        self.check_snapshots(&store);
        self.config.incarnation = self.incarnation;
        let marks = Arc::new(Marks::default());
        log.set_observer(Arc::<Marks>::clone(&marks));
        let volume = if seed.is_multiple_of(2) {
            space::Volume::large(0) // unused snapshot files go early
        } else {
            space::Volume::UNLIMITED
        };
        let budget = Arc::new(PeerBudget::new(Account::fixed(volume)));
        let mut config = self.config.clone();
        if seed.is_multiple_of(8) {
            // A few entries for a slow peer exceed the budget.
            (config.snapshot_bytes, config.retain_entries) = (400, 0);
        }
        let new_shard = |id: u32| {
            let log: Arc<dyn Log> = log.clone();
            let seed = seed ^ (u64::from(id) << 50);
            let keeps_state = self.machine.keeps_state();
            Shard::new(id, config.clone(), log, keeps_state, seed)
                .with_peer_budget(Arc::clone(&budget))
                .checking_invariants()
        };
        let mut shards: Vec<_> = (0..self.shards).map(new_shard).collect();
        let supervision = Arc::<Supervision>::default();
        supervision.enable_exports();
        (supervision.meetings).load(&log.stored_node(), self.incarnation, seed);
        for shard in &mut shards {
            shard.supervise(Arc::clone(&supervision));
        }
        Shard::share_leader_balance(&mut shards);
        let stored = log.take_stored_groups();
        for group in &stored {
            let description = Description::decode(&group.meta).expect("as it was encoded");
            let shard = &mut shards[group.group.0 as usize % self.shards as usize];
            let failed = |error| panic!("node {}: {error}", self.id);
            if description.standing == Standing::Left {
                let forgotten = finish_deletion(group.group, &*self.machine, &*store);
                forgotten.unwrap_or_else(failed);
                shard.restore_left(group, description);
                self.relied_on.remove(&group.group);
                continue;
            }
            let loaded = load(group, description, &*self.machine, &*store);
            shard.restore(
                group,
                loaded.unwrap_or_else(|error| panic!("node {}: {error}", self.id)),
            );
        }
        let count = shards.len();
        self.process = Some(Process {
            log,
            writer,
            idle_turns: 0,
            marks,
            shards,
            inboxes: (0..count).map(|_| Vec::new()).collect(),
            moved: BTreeMap::new(),
            waiting_messages: 0,
            appliers: (0..count)
                .map(|_| Applier::new(Arc::clone(&self.machine)))
                .collect(),
            tasks: (0..count).map(|_| Vec::new()).collect(),
            receiver: Receiver::new(store.clone(), &transfers::limits()),
            store,
            fetches: Vec::new(),
            snapshot_tasks: Vec::new(),
            is_fenced: false,
            supervision,
            noted: BTreeMap::new(),
        });
        Some(stored)
    }

    /// A snapshot that was told of, or that the log has restarted behind, outlives the process, unless the state machine
    /// keeps as much by itself.
    fn check_snapshots(&self, store: &SnapshotDir) {
        for (&group, &index) in &self.relied_on {
            let newest = store.of(group).pop().map(|snapshot| snapshot.index);
            assert!(
                newest >= Some(index) || self.machine.keeps(group, index),
                "node {}: the snapshot of group {group} at {index} is gone, the newest is {newest:?}",
                self.id
            );
        }
    }

    /// A tick of the world passes. As in the host, a pause is one tick however long it was, and two ticks are never
    /// closer than a period.
    pub fn pass_time(&mut self, tick: u64) {
        for _ in 0..LOOKS {
            self.clock.now += u64::from(self.clock.rate / LOOKS);
            if self.clock.now >= self.clock.next_tick && self.is_awake(tick) {
                self.clock.next_tick = self.clock.now + 1_000;
                self.push_all(|| ShardInput::Tick);
            }
        }
    }

    /// What the clock shows.
    pub fn moment(&self) -> Moment {
        Moment(self.clock.now)
    }

    /// Whether it can do something at `tick`.
    pub fn is_awake(&self, tick: u64) -> bool {
        self.process.is_some() && tick >= self.paused_until
    }

    /// Puts something into the inbox of a group's shard.
    pub fn push(&mut self, group: GroupId, input: Input) {
        if let Some(process) = &mut self.process {
            let shard = process.shard_of(group);
            process.inboxes[shard].push(input);
        }
    }

    /// Puts something into every inbox.
    pub fn push_all(&mut self, input: impl Fn() -> Input) {
        if let Some(process) = &mut self.process {
            for inbox in &mut process.inboxes {
                inbox.push(input());
            }
        }
    }

    /// A frame has arrived; dropped if too much waits.
    pub fn receive(&mut self, mut envelopes: Vec<multiraft_engine::raft::message::Envelope>) {
        let Some(process) = &mut self.process else {
            return;
        };
        if process.waiting_messages + envelopes.len() > INBOX_MESSAGES {
            envelopes.retain(|it| it.message == Message::WakeUp); // as in the host
        }
        process.waiting_messages += envelopes.len();
        let mut by_shard = vec![Vec::new(); process.shards.len()];
        for envelope in envelopes {
            let shard = process.shard_of(envelope.group);
            by_shard[shard].push(envelope);
        }
        for (inbox, envelopes) in process.inboxes.iter_mut().zip(by_shard) {
            if !envelopes.is_empty() {
                inbox.push(ShardInput::Messages(envelopes));
            }
        }
    }

    /// One turn of the log's writer, and what it tells.
    pub fn turn_writer(&mut self) -> Vec<(u32, u64)> {
        let Some(process) = &mut self.process else {
            return Vec::new();
        };
        let mut turn = process.writer.turn();
        process.idle_turns = if turn == Turn::Idle {
            process.idle_turns + 1
        } else {
            0
        };
        if process.idle_turns == IDLE_TURNS {
            process.writer.prove_tail();
            turn = process.writer.turn(); // it tells whether that failed
        }
        if let Some(error) = process.marks.take_fenced() {
            assert!(turn == Turn::Fenced, "fenced in secret");
            process.is_fenced = true;
            self.push_all(|| ShardInput::Fence(NodeFailure::Log(error.clone())));
            return Vec::new();
        }
        let durable = process.marks.take_durable();
        assert!(
            durable.is_empty() || !process.is_fenced,
            "acknowledged after a failed sync"
        );
        for (group, index) in process.marks.take_reclaimed() {
            let shard = process.shard_of(group);
            process.inboxes[shard].push(ShardInput::Reclaimed(group, index));
        }
        for (group, index) in process.marks.take_unreadable() {
            let shard = process.shard_of(group);
            process.inboxes[shard].push(ShardInput::Unreadable(group, index));
        }
        for &(shard, ticket) in &durable {
            process.inboxes[shard as usize].push(ShardInput::Durable(ticket));
        }
        durable
    }
}

/// How all nodes of a run make sure of their reads: a lease counts on the patience of all others.
pub fn read_mode(rng: &mut Dice) -> ReadMode {
    if rng.random_bool(0.3) {
        ReadMode::Lease { drift_ticks: 2 }
    } else {
        ReadMode::Index
    }
}

/// The rates that clocks may have: with leases up to their stated bound, without them half to twice the right one.
pub fn rates(reads: ReadMode) -> RangeInclusive<u32> {
    match reads {
        ReadMode::Lease { .. } => 900..=1_000, // eight periods here are less than nine there
        ReadMode::Index => 500..=2_000,
    }
}

/// The limits of a node: small, so that every limit is reached, and other ones at each, as during a change of the
/// settings.
fn limits(rng: &mut Dice, reads: ReadMode) -> Limits {
    let careful = rng.random_bool(0.8);
    let has_leases = reads != ReadMode::Index;
    Limits {
        reads,
        pre_vote: careful || rng.random(),
        check_quorum: careful || has_leases || rng.random(),
        window: Window {
            messages: rng.random_range(1..8),
            bytes: 4 << 10,
        },
        append_bytes: rng.random_range(300..1200),
        uncommitted_bytes: rng.random_range(1 << 10..4 << 10),
        cache_bytes: rng.random_range(0..800),
        apply_bytes: rng.random_range(300..1600),
        rest_ticks: [0, 20, 100][rng.random_range(0..3)],
        commit_notice: [CommitNotice::AtOnce, CommitNotice::OnDemand][rng.random_range(0..2)],
        ..Limits::default()
    }
}
