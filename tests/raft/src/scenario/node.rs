//! One replica of a scenario: the real core over the model disk.

use std::collections::VecDeque;

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::enrolment::Roster;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::effects::{Effects, Input, ProposalOutcome, Snapshot, Source};
use multiraft_engine::raft::formats::FIRST_FORMAT;
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::joining::DesiredMembership;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::raft::scenarios::Control;
use multiraft_engine::raft::{Group, Limits};
use multiraft_engine::traits::{GroupWrite, LogError};
use multiraft_engine::types::{HardState, Index, Moment, NodeId, Term};

use crate::stored::{Disk, StoredLog};

/// The last entry in a state machine. A script's state is durable at once.
type Applied = (Index, Term);

/// What the core reads: the disk's entries, and a snapshot of the applied ones.
struct Reader<'a>(&'a Disk, Applied);

impl Reader<'_> {
    fn newest(&self) -> Snapshot {
        let &Self(disk, (index, term)) = self;
        Snapshot {
            index,
            term,
            membership: Box::new(disk.description.membership.clone()),
        }
    }
}

impl Source for Reader<'_> {
    fn blocks(&mut self, first: Index, last: Index, _: usize) -> Result<Vec<Block>, LogError> {
        Ok(self.0.log.blocks(first, last))
    }

    fn snapshot(&mut self, from: Index) -> Option<Snapshot> {
        Some(self.newest()).filter(|snapshot| snapshot.index >= from)
    }
}

/// What the append thread has to do: a write, if there is one, then what it makes true.
pub struct AppendWork {
    /// With the number by which the core knows it.
    pub write: Option<(u64, GroupWrite)>,
    /// To send afterwards.
    pub messages: Vec<Envelope>,
    /// A snapshot to take over afterwards.
    pub install: Option<Snapshot>,
}

/// How a node is made.
#[derive(Debug, Clone)]
pub struct Setup {
    /// See [`super::cluster::Cluster::has_joiners`].
    pub has_joiners: bool,
    /// Its limits.
    pub limits: Limits,
    /// Whether append and apply are steps of their own.
    pub is_async: bool,
    /// What it boots from.
    pub snapshot: Snapshot,
    /// Whether the lives of its data are told apart.
    pub has_incarnations: bool,
}

/// Incarnations of a node's data: its id, then which life.
const LIVES: u64 = 10;

/// One replica.
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// The real core.
    pub raft: Group,
    /// Its disk.
    pub disk: Disk,
    applied: Applied,
    /// Work of the append thread, in order.
    pub append_work: VecDeque<AppendWork>,
    /// Work of the apply thread, in order.
    pub apply_work: VecDeque<Vec<Block>>,
    /// Crashed and not restarted, or its disk failed.
    pub is_down: bool,
    /// The next write fails.
    pub fails_sync: bool,
    /// What its clock shows.
    ticks: u64,
    /// `None`: it is not enrolled.
    pub roster: Option<Roster>,
    /// The incarnation of its data.
    life: u64,
    /// The newest form of commands that its version knows.
    format: u32,
    setup: Setup,
    /// What was handed to the append thread last.
    handed: HardState,
}

impl Node {
    /// A node that boots from a snapshot, or empty.
    pub fn new(id: NodeId, setup: Setup) -> Self {
        let applied = (setup.snapshot.index, setup.snapshot.term);
        let log = StoredLog {
            compacted: applied,
            hard_state: HardState {
                commit: applied.0,
                ..HardState::default()
            },
            ..StoredLog::default()
        };
        let disk = disk_of(log, Standing::Member, *setup.snapshot.membership.clone());
        let life = if setup.has_incarnations {
            u64::from(id.get()) * LIVES
        } else {
            0
        };
        let raft = Self::boot(id, (life, FIRST_FORMAT), &disk, applied.0, &setup);
        Self {
            id,
            ticks: 0,
            roster: None,
            life,
            format: FIRST_FORMAT,
            raft,
            handed: disk.log.hard_state,
            disk,
            applied,
            append_work: VecDeque::new(),
            apply_work: VecDeque::new(),
            is_down: false,
            fails_sync: false,
            setup,
        }
    }

    fn boot(
        id: NodeId,
        (life, format): (u64, u32),
        disk: &Disk,
        applied: Index,
        setup: &Setup,
    ) -> Group {
        let seed = u64::from(id.get());
        let first_candidate = false;
        let own = Identity {
            node: id,
            incarnation: life,
            format,
        };
        let mut raft = Group::restore(
            own,
            &disk.log.stored(),
            disk.description.clone(),
            applied,
            setup.limits,
            first_candidate,
            seed,
        );
        if !setup.has_joiners {
            raft.expect_blank_voters();
        }
        raft
    }

    fn reboot(&mut self) {
        let version = (self.life, self.format);
        self.raft = Self::boot(self.id, version, &self.disk, self.applied.0, &self.setup);
    }

    /// A snapshot of what the node has applied.
    pub fn snapshot(&self) -> Snapshot {
        Reader(&self.disk, self.applied).newest()
    }

    /// Loses everything but the disk.
    pub fn crash(&mut self) {
        self.append_work.clear();
        self.apply_work.clear();
        self.reboot();
        self.handed = self.disk.log.hard_state;
        self.is_down = true;
        self.fails_sync = false;
    }

    /// Loses the disk too, and is started as at the beginning: what an operator must not do.
    pub fn wipe(&mut self) {
        let life = self.life;
        *self = Self::new(self.id, self.setup.clone());
        if life > 0 {
            self.life = life + 1;
            self.reboot();
        }
    }

    /// What it says and checks in a handshake.
    pub fn end(&self) -> crate::handshake::End<'_> {
        (self.id, self.life, self.roster.as_ref())
    }

    /// The group goes on without this node. What it was last can still be shown.
    pub fn go(&mut self, membership: Membership) {
        self.disk.log.hard_state = self.raft.state_to_keep();
        self.disk
            .describe(|it| (it.standing, it.membership) = (Standing::Left, membership));
        self.append_work.clear();
        self.apply_work.clear();
        self.is_down = true;
    }

    /// Begins to join a group whose members are said to be these. Who has left has kept term and vote,
    /// and by which configuration it is gone.
    pub fn join(&mut self, mut told: Membership) {
        if self.disk.description.standing == Standing::Left {
            told.index = self.disk.description.membership.index;
        }
        let member = told.members[&self.id].clone();
        let log = StoredLog::with_vote_of(self.disk.log.hard_state);
        self.disk = disk_of(log, Standing::Joining, told);
        self.applied = Applied::default();
        self.crash();
        self.is_down = false;
        self.step(Input::Wish(Some(DesiredMembership::Join(member))));
    }

    /// Starts again in another version.
    pub fn change_version(&mut self, format: u32) {
        self.format = format;
        self.crash();
        self.is_down = false;
    }

    /// Loses the state machine's state and its snapshot, but not the log.
    pub fn lose_state(&mut self) {
        self.applied.0 = Index::ZERO;
        self.crash();
        self.is_down = false;
    }

    /// Loses log, term and vote, as after a repair that gave the group up, and starts again: the membership
    /// is all that it knows.
    pub fn lose_log(&mut self) {
        let membership = self.disk.description.membership.clone();
        let place = membership.members[&self.id].clone();
        self.disk = disk_of(StoredLog::default(), Standing::Quarantined, membership);
        self.applied = Applied::default();
        self.crash();
        self.is_down = false;
        self.step(Input::Wish(Some(DesiredMembership::Join(place))));
    }

    /// Its clock goes on by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.step(Input::Time(Moment::of_tick(self.ticks)));
        self.step(Input::Tick);
    }

    /// Its process stands still for longer than anybody is patient.
    pub fn pause(&mut self) {
        self.ticks += 100;
        self.step(Input::Time(Moment::of_tick(self.ticks)));
    }

    /// One input, and the messages that follow from it alone.
    pub fn step(&mut self, input: Input) {
        self.raft.step(input);
        self.raft
            .send_appends(&mut Reader(&self.disk, self.applied));
    }

    /// The same for what only a scenario can ask.
    pub fn control(&mut self, control: Control) {
        self.raft.control(control);
        self.raft
            .send_appends(&mut Reader(&self.disk, self.applied));
    }

    /// Drops entries from disk and memory.
    pub fn compact(&mut self, index: Index) {
        self.step(Input::Compact(index));
        self.disk.log.compact(index.min(self.raft.log().applied()));
    }

    /// Whether [`Node::take_batch`] would give something.
    pub fn has_work(&self) -> bool {
        !self.is_down && (self.raft.has_effects() || self.raft.hard_state() != self.handed)
    }

    /// One batch of effects, split by who does it.
    pub fn take_batch(&mut self) -> (Effects, Option<AppendWork>) {
        let mut effects = self
            .raft
            .take_effects(&mut Reader(&self.disk, self.applied));
        let hard_state = self.raft.hard_state();
        // The core answers a pre-vote at once, for it promises nothing; in the order of a scenario
        // all answers follow what was asked.
        let is_answer = |e: &mut Envelope| matches!(e.message, Message::PreVoteResponse { .. });
        effects.send = effects.send.into_iter().flat_map(one_by_one).collect();
        let mut messages: Vec<Envelope> = effects.send.extract_if(.., is_answer).collect();
        messages.append(&mut effects.send_when_durable);
        for envelope in effects.send.iter_mut().chain(&mut messages) {
            envelope.incarnation = self.life; // as the connection would say
        }
        let work = AppendWork {
            write: effects.write.take(),
            messages,
            install: effects.install.take(),
        };
        let is_work = work.write.is_some() || !work.messages.is_empty();
        let has_work = is_work || hard_state != self.handed;
        self.handed = hard_state;
        (effects, has_work.then_some(work))
    }

    /// Makes a write durable. False: the disk fails, and the node with it.
    pub fn write(&mut self, work: &AppendWork) -> bool {
        let Some((_, write)) = &work.write else {
            return true;
        };
        if self.fails_sync {
            self.crash(); // what was not durable is lost, and nothing of it was promised
            return false;
        }
        self.disk.write(write);
        if let Some(snapshot) = &work.install {
            let membership = *snapshot.membership.clone();
            self.applied = (snapshot.index, snapshot.term);
            self.disk
                .describe(|it| (it.standing, it.membership) = (Standing::Member, membership));
        }
        true
    }

    /// Applies entries: configuration changes count from here on.
    pub fn apply(&mut self, blocks: &[Block]) -> Option<Index> {
        for entry in blocks.iter().flat_map(|b| b.entries().collect::<Vec<_>>()) {
            if entry.kind == EntryKind::ConfChange
                && let Ok(change) = ConfChange::decode(&entry.payload)
            {
                self.step(Input::ConfChange(entry.index, Box::new(change)));
            }
            self.applied = (entry.index, entry.term);
            self.disk
                .describe(|it| it.membership.clone_from(self.raft.membership()));
        }
        blocks.last().map(Block::last)
    }

    /// Whether the last proposal was refused.
    pub fn was_refused(&mut self) -> bool {
        let outcomes = self.raft.take_outcomes();
        let refused = |o: &ProposalOutcome| matches!(o, ProposalOutcome::Refused { .. });
        outcomes.iter().any(refused)
    }

    /// Whether commands go through threads of their own.
    pub fn is_async(&self) -> bool {
        self.setup.is_async
    }
}

fn disk_of(log: StoredLog, standing: Standing, membership: Membership) -> Disk {
    let description = Description::new(standing, membership);
    Disk::new(log, description)
}

/// The core gathers the proposals that it forwards in a turn; in a scenario each travels alone.
fn one_by_one(envelope: Envelope) -> Vec<Envelope> {
    let Message::Propose {
        first_request,
        payloads,
    } = &envelope.message
    else {
        return vec![envelope];
    };
    let alone = |(request, payload): (u64, &Bytes)| Envelope {
        message: Message::Propose {
            first_request: request,
            payloads: vec![payload.clone()],
        },
        ..envelope
    };
    (*first_request..).zip(payloads).map(alone).collect()
}
