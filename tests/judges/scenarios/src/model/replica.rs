//! One node: its core, its disk, and the work that waits between them.

use std::collections::VecDeque;

use multiraft_engine::block::Block;
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::effects::{Snapshot, Source};
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::log::cut;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::traits::{GroupWrite, LogError, Room};
use multiraft_engine::types::Index;

use super::{Act, Flag, Letter, Setup};
use crate::judge::{Node, id_of};
use crate::stored::StoredLog;

/// What a node finds again after a crash.
pub struct Disk {
    pub log: StoredLog,
    /// A node that never had a replica counts as one that has left.
    pub standing: Standing,
    pub membership: Membership,
    /// The last entry that the state machine has.
    pub state: Index,
    pub snapshot: Option<Snapshot>,
}

impl Disk {
    pub fn empty(standing: Standing, membership: Membership) -> Self {
        Self {
            log: StoredLog::default(),
            standing,
            membership,
            state: Index::ZERO,
            snapshot: None,
        }
    }

    pub fn of_founder(setup: &Setup) -> Self {
        let founders = setup.membership(setup.voters, setup.learners);
        Self::empty(Standing::Member, founders)
    }
}

/// One turn's write, and what waits for it.
#[derive(Default)]
pub struct Write {
    /// With the core's number for it.
    pub log: Option<(u64, GroupWrite)>,
    pub description: Option<(Standing, Membership)>,
    pub promises: Vec<Letter>,
    pub install: Option<Snapshot>,
    /// The end of a batch with a configuration change, which is applied when the membership is durable.
    pub applied: Option<Index>,
}

/// See the module's documentation.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Replica {
    pub node: Node,
    /// `None`: the node is down, or has no replica.
    pub raft: Option<Group>,
    pub disk: Disk,
    /// Oldest first.
    pub writes: VecDeque<Write>,
    /// Batches of committed entries, oldest first.
    pub committed: VecDeque<Vec<Block>>,
    /// The membership has changed in this turn.
    pub is_undescribed: bool,
    /// The [`Write::applied`] of this turn.
    pub held: Option<Index>,
    pub is_stalled: bool,
    /// The inputs of this turn come from several steps.
    pub has_batched: bool,
    /// The core has asked for entries that its disk has not delivered.
    pub awaits_entries: bool,
    /// The disk delivers entries in the next turn.
    pub has_entries: bool,
    /// A peer needs a snapshot that covers this entry.
    pub wanted: Option<Index>,
    /// A recovery has left it out.
    pub is_dead: bool,
    pub wipes: u64,
    pub starts: u64,
    pub last_tick: u64,
}

impl Replica {
    pub fn new(node: Node) -> Self {
        Self {
            node,
            raft: None,
            disk: Disk::empty(Standing::Left, Membership::default()),
            writes: VecDeque::new(),
            committed: VecDeque::new(),
            is_undescribed: false,
            held: None,
            is_stalled: false,
            has_batched: false,
            awaits_entries: false,
            has_entries: false,
            wanted: None,
            is_dead: false,
            wipes: 0,
            starts: 0,
            last_tick: 0,
        }
    }

    pub fn exists(&self) -> bool {
        self.disk.standing != Standing::Left
    }

    pub fn is_down(&self) -> bool {
        self.exists() && self.raft.is_none() && !self.is_dead
    }

    pub fn leads(&self) -> bool {
        let raft = self.raft.as_ref();
        raft.is_some_and(|raft| raft.role() == RoleName::Leader)
    }

    /// Whether a batch of committed entries waits, and no change before it waits for the disk.
    pub fn may_apply(&self) -> bool {
        !self.committed.is_empty() && !self.is_reconfiguring()
    }

    /// The steps that its disk and its state machine can take.
    pub fn work(&self) -> impl Iterator<Item = Act> + use<> {
        let work = [
            (!self.writes.is_empty()).then_some(Act::Write),
            self.may_apply().then_some(Act::Apply),
            (self.awaits_entries && !self.has_entries).then_some(Act::Fetch),
        ];
        work.into_iter().flatten()
    }

    fn is_reconfiguring(&self) -> bool {
        self.held.is_some() || self.writes.iter().any(|write| write.applied.is_some())
    }

    pub fn incarnation(&self, setup: &Setup) -> u64 {
        u64::from(setup.has(Flag::Incarnations)) * (100 * self.node as u64 + self.wipes)
    }

    pub fn set_room(&mut self, room: Room) {
        if let Some(raft) = &mut self.raft {
            raft.set_room(room);
        }
    }

    /// Starts a core from the disk.
    pub fn boot(&mut self, setup: &Setup) {
        self.starts += 1;
        let own = Identity {
            incarnation: self.incarnation(setup),
            ..Identity::new(id_of(self.node))
        };
        let disk = &mut self.disk;
        if setup.has(Flag::VolatileState) {
            disk.state = disk.snapshot.as_ref().map_or(Index::ZERO, |it| it.index);
        }
        let description = Description {
            standing: disk.standing,
            is_witness: setup.witnesses.contains(self.node),
            membership: disk.membership.clone(),
        };
        let (stored, seed) = (disk.log.stored(), self.starts << 8 | self.node as u64);
        let limits = setup.limits();
        let raft = Group::restore(own, &stored, description, disk.state, limits, false, seed);
        self.raft = Some(raft);
    }

    /// Loses all but the disk.
    pub fn stop(&mut self) {
        let disk = std::mem::replace(&mut self.disk, Self::new(self.node).disk);
        *self = Self {
            disk,
            is_dead: self.is_dead,
            wipes: self.wipes,
            starts: self.starts,
            last_tick: self.last_tick,
            ..Self::new(self.node)
        };
    }

    /// Makes a snapshot of the state, if the core's membership is that of the state's last entry.
    pub fn save(&mut self) -> Option<Index> {
        let (raft, index) = (self.raft.as_ref()?, self.disk.state);
        let log = raft.log();
        let is_settled = log.applying() == index
            && !log.has_pending_snapshot()
            && raft.membership().index <= index
            && index > Index::ZERO;
        self.disk.snapshot = Some(Snapshot {
            index,
            term: log.term(index).filter(|_| is_settled)?,
            membership: Box::new(raft.membership().clone()),
        });
        Some(index)
    }
}

/// What the core reads in one turn.
pub struct Reader<'a> {
    pub disk: &'a Disk,
    pub has_entries: bool,
    pub awaits_entries: &'a mut bool,
    pub wanted: &'a mut Option<Index>,
}

impl Source for Reader<'_> {
    fn blocks(&mut self, first: Index, last: Index, bytes: usize) -> Result<Vec<Block>, LogError> {
        if !self.has_entries {
            *self.awaits_entries = true;
            return Ok(Vec::new());
        }
        let blocks = self.disk.log.blocks(first, last);
        let is_stored = blocks.first().is_some_and(|block| block.first() == first);
        assert!(
            is_stored,
            "the core reads entry {first}, which its disk lacks"
        );
        Ok(cut(&blocks, first, last, bytes))
    }

    fn snapshot(&mut self, from: Index) -> Option<Snapshot> {
        let found = self.disk.snapshot.as_ref().filter(|it| it.index >= from);
        if found.is_none() {
            *self.wanted = Some(from).max(*self.wanted);
        }
        found.cloned()
    }
}
