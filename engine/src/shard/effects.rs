//! What goes into a shard's turn and what comes out.

use std::collections::BTreeSet;

use super::fetches::{Fetch, Fetched};
use super::moving::Moved;
use super::status::{GroupStatus, GroupSummary};
use crate::apply::{Halted, Place};
use crate::block::Block;
use crate::error::{
    BootstrapError, ChangeMembershipError, JoinError, LeaveError, ProposeError, ReadError,
    RecoverError,
};
use crate::events::GroupEvent;
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Snapshot;
use crate::raft::extensions::recovery::Seen;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::snapshot::{SnapshotDone, SnapshotSending, SnapshotTask, Travelling};
use crate::state_machine::GroupError;
use crate::traits::{LogError, PeerAddress, Unsent, WriteBatch};
use crate::types::{GroupId, Index, Moment, NodeId, Term};

/// Answers a bootstrap.
pub type BootstrapReply = Box<dyn FnOnce(Result<(), BootstrapError>) + Send>;
/// Answers a change of the membership.
pub type MembershipReply = Box<dyn FnOnce(Result<Membership, ChangeMembershipError>) + Send>;
/// Answers a request to join.
pub type JoinReply = Box<dyn FnOnce(Result<(), JoinError>) + Send>;
/// Answers a request to leave.
pub type LeaveReply = Box<dyn FnOnce(Result<(), LeaveError>) + Send>;
/// Answers a request to go on without a quorum.
pub type RecoverReply = Box<dyn FnOnce(Result<(), RecoverError>) + Send>;
/// Answers a question for the state of groups.
pub type StatusReply = Box<dyn FnOnce(Vec<GroupStatus>) + Send>;

/// What may happen to a shard.
pub enum ShardInput<P, R> {
    /// One tick passed for all groups.
    Tick,
    /// The clock's reading when the inputs that follow were taken up.
    Time(Moment),
    /// Messages of peers, for groups of this shard.
    Messages(Vec<Envelope>),
    /// A client proposes.
    Propose(GroupId, bytes::Bytes, P),
    /// A client reads.
    Read(GroupId, R),
    /// All batches up to this ticket are durable.
    Durable(u64),
    /// The apply stage is done up to these indexes.
    Applied(Vec<(GroupId, Index)>),
    /// The transport has dropped these appends of the last turn.
    Unsent(Vec<Unsent>),
    /// Entries of a group came from the log.
    Fetched(Fetched),
    /// The apply stage has stopped these groups: their state failed.
    Halted(Vec<Halted>),
    /// The log cannot give this entry of a group back.
    Unreadable(GroupId, Index),
    /// A reader has met damage in a group's state.
    Damaged(GroupId, GroupError),
    /// A node is gone.
    PeerDown(NodeId),
    /// The log has given back the space of a group's entries up to this one.
    Reclaimed(GroupId, Index),
    /// Start a group with these members.
    Bootstrap(GroupId, Membership, BootstrapReply),
    /// Start a group from this snapshot, whose file is here.
    Import(GroupId, Snapshot, BootstrapReply),
    /// Somebody here wants another membership.
    ChangeMembership(GroupId, ConfChange, MembershipReply),
    /// Make this node a member of a running group: in the role it has here, by asking the others here.
    Join(GroupId, Membership, JoinReply),
    /// Take this node out of a group, and delete what is here of it.
    Leave(GroupId, LeaveReply),
    /// Nobody waits any more for this node to join the group, or to leave it.
    GiveUp(GroupId),
    /// Go on with only these members of a group that has lost its quorum, if the replica is as was seen.
    Recover(GroupId, BTreeSet<NodeId>, Seen, RecoverReply),
    /// Hand leadership of a group over to this voter.
    TransferLeadership(GroupId, NodeId),
    /// Ask for no group until [`ShardInput::LeadAgain`]: this node hands over what it leads.
    GiveWay,
    /// Ask for the groups again that this node has given away, though it is to lead them.
    LeadAgain,
    /// Hand a group over to this shard of the same node, if it can go now.
    Move(GroupId, u32),
    /// Hand a group over to this shard that makes up about so many thousandths of the work here.
    Relieve(u32, u32),
    /// The apply stage has given away what it knows of a group.
    Detached(GroupId, Place<P>),
    /// A group comes from another shard.
    Adopt(Box<Moved<P, R>>),
    /// Entries of a group up to this index are not needed any more.
    Compact(GroupId, Index),
    /// Make a snapshot of a group now, if anything was applied since the last one.
    MakeSnapshot(GroupId),
    /// The snapshot that is due of a group can be made now, of the state as it is by now. To be answered with a
    /// [`ApplyTask::Save`] or a [`SnapshotTask::Postpone`].
    BeginSnapshot(GroupId),
    /// Work on a group's snapshot has ended.
    SnapshotDone(GroupId, SnapshotDone),
    /// News of a snapshot on its way to a peer.
    SnapshotSending(Travelling, SnapshotSending),
    /// A leader's snapshot has arrived: its file is here, whole and durable.
    SnapshotReceived(Envelope),
    /// Tell the state of these groups; of all if empty.
    Status(Vec<GroupId>, StatusReply),
    /// Tell a few figures of all groups, given that these peers are reached.
    Survey(Vec<NodeId>, Box<dyn FnOnce(Vec<GroupSummary>) + Send>),
    /// The log or the state machine failed: stop serving, for good.
    Fence(LogError),
}

impl<P, R> ShardInput<P, R> {
    /// Whether it goes through the run queue.
    pub(super) fn is_frequent(&self) -> bool {
        matches!(
            self,
            Self::Tick
                | Self::Messages(_)
                | Self::Propose(..)
                | Self::Read(..)
                | Self::Durable(_)
                | Self::Applied(_)
        )
    }

    /// Which group it is about, if it is about one alone.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            Self::Propose(group, ..)
            | Self::Read(group, _)
            | Self::Unreadable(group, _)
            | Self::Damaged(group, _)
            | Self::Reclaimed(group, _)
            | Self::Bootstrap(group, ..)
            | Self::Import(group, ..)
            | Self::ChangeMembership(group, ..)
            | Self::Join(group, ..)
            | Self::Leave(group, _)
            | Self::GiveUp(group)
            | Self::Recover(group, ..)
            | Self::TransferLeadership(group, _)
            | Self::Move(group, _)
            | Self::Compact(group, _)
            | Self::MakeSnapshot(group)
            | Self::BeginSnapshot(group)
            | Self::SnapshotDone(group, _) => Some(*group),
            Self::SnapshotSending(snapshot, _) => Some(snapshot.group),
            Self::SnapshotReceived(envelope) => Some(envelope.group),
            // Many groups, all of them, or what only this shard has asked for.
            Self::Tick
            | Self::Time(_)
            | Self::Messages(_)
            | Self::Durable(_)
            | Self::Applied(_)
            | Self::Unsent(_)
            | Self::Fetched(_)
            | Self::Halted(_)
            | Self::PeerDown(_)
            | Self::GiveWay
            | Self::LeadAgain
            | Self::Relieve(..)
            | Self::Detached(..)
            | Self::Adopt(_)
            | Self::Status(..)
            | Self::Survey(..)
            | Self::Fence(_) => None,
        }
    }
}

/// Work of the apply stage, in order.
#[derive(Debug)]
pub enum ApplyTask<P> {
    /// Who waits for the output of an entry.
    Await(GroupId, Index, Term, P),
    /// Committed and durable entries.
    Apply(GroupId, Vec<Block>),
    /// Entries up to this index, on a witness: there is nothing to apply them to.
    Pass(GroupId, Index),
    /// Make a snapshot of the state after all entries before this task.
    Save(GroupId, Snapshot),
    /// Make the state after all entries before this task durable, up to the first index; no snapshot before the
    /// second one is needed any more then.
    Keep(GroupId, Index, Index),
    /// Take a snapshot over: its file is here, and the log has restarted behind it, durably.
    Restore(GroupId, Snapshot),
    /// The group's state turned out to be damaged, by a read or by a snapshot that could not be written: apply
    /// nothing more to it.
    Stop(GroupId, GroupError),
    /// The state of a group that the apply stage has stopped is being replaced already: go on when entries come.
    Resume(GroupId),
    /// Delete the state and the snapshots of a group; the log has forgotten it.
    Remove(GroupId),
    /// The group goes to another shard: give away what is known of it here.
    Detach(GroupId),
    /// It is here from now on, or still.
    Attach(GroupId, Place<P>),
    /// Nothing more will come: whoever waits gets no output here.
    GiveUp,
}

/// What became of a request that concerns a whole group, and whom to tell.
pub enum Answer {
    /// A group was started, or not.
    Bootstrap(BootstrapReply, Result<(), BootstrapError>),
    /// The membership was changed, or not.
    Membership(MembershipReply, Result<Membership, ChangeMembershipError>),
    /// This node has joined, or not.
    Join(JoinReply, Result<(), JoinError>),
    /// This node has left, or not.
    Leave(LeaveReply, Result<(), LeaveError>),
    /// This node leads what is left of a group, or not.
    Recover(RecoverReply, Result<(), RecoverError>),
}

impl Answer {
    /// Tells it.
    pub fn deliver(self) {
        match self {
            Self::Bootstrap(reply, result) => reply(result),
            Self::Membership(reply, result) => reply(result),
            Self::Join(reply, result) => reply(result),
            Self::Leave(reply, result) => reply(result),
            Self::Recover(reply, result) => reply(result),
        }
    }
}

/// Everything one turn asks for, in the order in which it is to be done.
#[must_use = "dropped effects are lost writes and lost messages"]
pub struct TurnEffects<P, R> {
    /// For the log.
    pub write: Option<WriteBatch>,
    /// For the transport.
    pub send: Vec<Envelope>,
    /// For the transport: each an [`crate::raft::message::Message::InstallSnapshot`] that goes with its file.
    pub send_snapshots: Vec<Envelope>,
    /// For the apply stage.
    pub apply: Vec<ApplyTask<P>>,
    /// For whoever works on snapshots.
    pub snapshot_tasks: Vec<SnapshotTask>,
    /// Entries to be read from the log, off the shard's thread; each answered with [`ShardInput::Fetched`].
    pub fetches: Vec<Fetch>,
    /// For other shards of this node, by their numbers: groups that go there, and what came here for them.
    pub for_shards: Vec<(u32, ShardInput<P, R>)>,
    /// Proposals that have no result.
    pub refused: Vec<(P, ProposeError)>,
    /// Reads that may be served now, or not at all.
    pub reads: Vec<(R, Result<Index, ReadError>)>,
    /// What happened, for watchers.
    pub events: Vec<GroupEvent>,
    /// What became of requests that concern whole groups.
    pub answers: Vec<Answer>,
    /// Where the members of a group are reached from now on, in place of what was told of it before.
    /// Nobody: the group is not here any more.
    pub peers: Vec<(GroupId, Vec<(NodeId, PeerAddress)>)>,
    /// Where nodes may be reached that no group names yet.
    pub learned: Vec<(NodeId, PeerAddress)>,
    /// There is work left that waits for no input: call the next turn at once.
    pub wants_turn: bool,
    /// How often the turn looked at a replica.
    pub visits: u64,
}

impl<P, R> Default for TurnEffects<P, R> {
    fn default() -> Self {
        Self {
            write: None,
            send: Vec::new(),
            send_snapshots: Vec::new(),
            apply: Vec::new(),
            snapshot_tasks: Vec::new(),
            fetches: Vec::new(),
            for_shards: Vec::new(),
            refused: Vec::new(),
            reads: Vec::new(),
            events: Vec::new(),
            answers: Vec::new(),
            peers: Vec::new(),
            learned: Vec::new(),
            wants_turn: false,
            visits: 0,
        }
    }
}
