//! The inputs and outputs of a **shard**, an event loop that runs this node's replicas of many Raft groups.
//!
//! A **turn** ([`super::Shard::turn`]) is one iteration of that loop. It takes [`ShardInput`]s, and returns [`TurnEffects`] for its
//! caller to carry out. The **apply stage** is the worker that applies the shard's committed entries to the state machine.
//!
//! Two kinds of load balancing appear here:
//!
//! - A group can **move** from one shard of a node to another.
//! - Each group has a **preferred leader**, so that the leaders spread evenly over the nodes. That node asks for a leadership
//!   transfer whenever another node leads the group.
//!
//! `P` and `R` are the handles of the clients that wait for a proposal and for a read.

use std::collections::BTreeSet;

use super::fetches::{Fetch, Fetched};
use super::moving::Moved;
use super::status::{GroupStatus, GroupSummary};
use crate::apply::{ApplyState, Halted};
use crate::block::Block;
use crate::error::{
    BootstrapError, ChangeMembershipError, JoinError, LeaveError, NodeFailure, ProposeError,
    ReadError, RecoverError,
};
use crate::events::GroupEvent;
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Snapshot;
use crate::raft::extensions::recovery::Seen;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::snapshot::{SnapshotDone, SnapshotSending, SnapshotTask, Travelling};
use crate::state_machine::GroupError;
use crate::traits::{PeerAddress, Unsent, WriteBatch};
use crate::types::{GroupId, Index, Moment, NodeId, Term};

/// The callback for the result of a bootstrap or an import.
pub type BootstrapReply = Box<dyn FnOnce(Result<(), BootstrapError>) + Send>;
/// The callback for the result of a membership change.
pub type MembershipReply = Box<dyn FnOnce(Result<Membership, ChangeMembershipError>) + Send>;
/// The callback for the result of a request to join.
pub type JoinReply = Box<dyn FnOnce(Result<(), JoinError>) + Send>;
/// The callback for the result of a request to leave.
pub type LeaveReply = Box<dyn FnOnce(Result<(), LeaveError>) + Send>;
/// The callback for the result of a quorum recovery.
pub type RecoverReply = Box<dyn FnOnce(Result<(), RecoverError>) + Send>;
/// The callback for the result of a status request.
pub type StatusReply = Box<dyn FnOnce(Vec<GroupStatus>) + Send>;

/// An event or a request for a shard.
pub enum ShardInput<P, R> {
    /// One tick passed for all groups.
    Tick,
    /// The clock reading at which the following inputs were dequeued.
    Time(Moment),
    /// Messages from peers for groups of this shard.
    Messages(Vec<Envelope>),
    /// A client's proposal.
    Propose(GroupId, bytes::Bytes, P),
    /// A client's linearizable read.
    Read(GroupId, R),
    /// All batches of log writes up to this sequence number are durable.
    Durable(u64),
    /// The apply stage has applied each group's entries up to the given index.
    Applied(Vec<(GroupId, Index)>),
    /// The transport has dropped these `AppendEntries` messages of the previous turn.
    Unsent(Vec<Unsent>),
    /// A background read of log entries ([`Fetch`]) has completed.
    Fetched(Fetched),
    /// The apply stage has stopped applying the entries of these groups, because the state machine has failed for them.
    Halted(Vec<Halted>),
    /// The log cannot read this entry.
    Unreadable(GroupId, Index),
    /// A read from the state machine has found that a group's state is corrupt.
    Damaged(GroupId, GroupError),
    /// The connection to this peer has ended.
    PeerDown(NodeId),
    /// The log has freed the disk space of a group's entries up to this index.
    Reclaimed(GroupId, Index),
    /// Creates a group with these initial members.
    Bootstrap(GroupId, Membership, BootstrapReply),
    /// Creates a group with existing data, from a snapshot whose file is already on this node.
    Import(GroupId, Snapshot, BootstrapReply),
    /// Proposes a membership change.
    ChangeMembership(GroupId, ConfChange, MembershipReply),
    /// Joins a running group. The membership gives this node's role, and the peers to contact.
    Join(GroupId, Membership, JoinReply),
    /// Removes this node from a group, and deletes its replica.
    Leave(GroupId, LeaveReply),
    /// Cancels this node's pending requests to join or leave the group.
    GiveUp(GroupId),
    /// Forces a group that has lost its quorum to continue with only these members. [`Seen`] is the replica's state when
    /// the operator inspected it. The request is refused if that state has changed since.
    Recover(GroupId, BTreeSet<NodeId>, Seen, RecoverReply),
    /// Ends the doubt of the replicas that wait for the nodes in the set, and replies with their groups. The list selects groups as
    /// in [`ShardInput::Status`].
    ContinueWithout(
        Vec<GroupId>,
        BTreeSet<NodeId>,
        Box<dyn FnOnce(Vec<GroupId>) + Send>,
    ),
    /// Transfers a group's leadership to this voter.
    TransferLeadership(GroupId, NodeId),
    /// Stops this node from asking for leaderships as a preferred leader, until [`ShardInput::LeadAgain`]. A node that gives its
    /// leaderships away would otherwise request them back. This input itself transfers nothing.
    GiveWay,
    /// Lets this node ask for leaderships again, after [`ShardInput::GiveWay`].
    LeadAgain,
    /// `Move(group, destination_shard)` moves the group, if it can move now.
    Move(GroupId, u32),
    /// `Relieve(destination_shard, load)` makes this shard choose one of its groups and move it. `load` is the amount of work to
    /// move, in thousandths of this shard's load.
    Relieve(u32, u32),
    /// The apply stage has released a group that is about to move, in response to [`ApplyTask::Detach`]. [`ApplyState`] holds the
    /// group's last applied entry and its waiting proposals.
    Detached(GroupId, ApplyState<P>),
    /// A group arrives from another shard.
    Adopt(Box<Moved<P, R>>),
    /// Compacts a group's log up to this index, but not beyond the state machine's durable state.
    Compact(GroupId, Index),
    /// Creates a snapshot of a group now, if any entry was applied since the last one.
    MakeSnapshot(GroupId),
    /// A worker is ready to write the group's pending snapshot, from the current state. The shard responds with
    /// [`ApplyTask::Save`] or [`SnapshotTask::Postpone`].
    BeginSnapshot(GroupId),
    /// Work on a group's snapshot has ended.
    SnapshotDone(GroupId, SnapshotDone),
    /// `SnapshotSending(transfer_id, status)` reports the new status of a snapshot transfer to a peer.
    SnapshotSending(Travelling, SnapshotSending),
    /// A leader's snapshot has arrived. Its file is complete and durable.
    SnapshotReceived(Envelope),
    /// Requests the status of these groups, or of all groups if the list is empty.
    Status(Vec<GroupId>, StatusReply),
    /// Requests a summary of each group. The list names the peers that are reachable.
    Survey(Vec<NodeId>, Box<dyn FnOnce(Vec<GroupSummary>) + Send>),
    /// The log or the state machine has failed. The shard stops serving permanently.
    Fence(NodeFailure),
}

impl<P, R> ShardInput<P, R> {
    /// Whether the shard sorts this input into its [run queue](super::run_queue), to handle all inputs of one replica together.
    pub(super) fn uses_run_queue(&self) -> bool {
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

    /// Returns the group by which the input is routed, if there is one.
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
            // These inputs concern several groups, or respond to a request of this particular shard.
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
            | Self::ContinueWithout(..)
            | Self::Fence(_) => None,
        }
    }
}

/// A task for the apply stage, which runs a group's tasks in order.
#[derive(Debug)]
pub enum ApplyTask<P> {
    /// Registers a proposal that waits for the output of the entry with this index and term.
    Await(GroupId, Index, Term, P),
    /// Applies entries that are committed and durable.
    Apply(GroupId, Vec<Block>),
    /// `Pass(group, index)` advances the applied index to `index`, and does not call the state machine. It is used for a witness,
    /// which is a voter that stores no state machine data.
    Pass(GroupId, Index),
    /// Creates a snapshot of the state that results from all earlier tasks.
    Save(GroupId, Snapshot),
    /// `Keep(group, applied, delete_before)` flushes the state machine, which makes the state up to index `applied` durable. It then
    /// deletes the group's snapshots before index `delete_before`. A state machine that stores its own data uses this task in place
    /// of [`ApplyTask::Save`], to allow log compaction without a snapshot file.
    Keep(GroupId, Index, Index),
    /// Restores the state from a snapshot. Its file is on this node, and the log has been durably reset to continue after it.
    Restore(GroupId, Snapshot),
    /// Stops applying the group's entries, because a read or a failed snapshot has found damage in its state.
    Stop(GroupId, GroupError),
    /// Lets a stopped group apply entries again, because the replacement of its damaged state has begun.
    Resume(GroupId),
    /// Deletes a group's state and snapshots, after the node's log has deleted the group's entries.
    Remove(GroupId),
    /// Returns the group's apply state in [`ShardInput::Detached`], because the group is moving to another shard.
    Detach(GroupId),
    /// Installs a group's apply state, for example after a move to this shard or a cancelled move. If this replaces an earlier apply
    /// state, the proposals that wait in that one fail with an unknown outcome.
    Attach(GroupId, ApplyState<P>),
    /// Fails the waiting proposals of all groups, because the shard has stopped and no more entries will come. This task is
    /// unrelated to [`ShardInput::GiveUp`].
    GiveUp,
}

/// The result of an administrative request, with the callback that receives it.
pub enum AdminResponse {
    /// The result of a bootstrap or an import.
    Bootstrap(BootstrapReply, Result<(), BootstrapError>),
    /// The result of a membership change.
    Membership(MembershipReply, Result<Membership, ChangeMembershipError>),
    /// The result of a request to join.
    Join(JoinReply, Result<(), JoinError>),
    /// The result of a request to leave.
    Leave(LeaveReply, Result<(), LeaveError>),
    /// The result of a quorum recovery.
    Recover(RecoverReply, Result<(), RecoverError>),
}

impl AdminResponse {
    /// Calls the callback with the result.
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

/// The work that one turn has caused. The caller does it in the order of the fields.
#[must_use = "dropped effects are lost writes and lost messages"]
pub struct TurnEffects<P, R> {
    /// The batch to append to the log.
    pub write: Option<WriteBatch>,
    /// Messages to send to peers.
    pub send: Vec<Envelope>,
    /// [`crate::raft::message::Message::InstallSnapshot`] messages, each to be sent with its snapshot file.
    pub send_snapshots: Vec<Envelope>,
    /// Tasks for the apply stage.
    pub apply: Vec<ApplyTask<P>>,
    /// Tasks for the snapshot workers.
    pub snapshot_tasks: Vec<SnapshotTask>,
    /// Log reads to run on another thread. Each result must come back as [`ShardInput::Fetched`].
    pub fetches: Vec<Fetch>,
    /// Inputs for other shards of this node, by shard number: groups that move there, and inputs forwarded for those groups.
    pub for_shards: Vec<(u32, ShardInput<P, R>)>,
    /// Proposals that end with an error. This includes those whose outcome is unknown, and which may still take effect.
    pub refused: Vec<(P, ProposeError)>,
    /// Reads that may be served now, and reads that have failed.
    pub reads: Vec<(R, Result<Index, ReadError>)>,
    /// Events for subscribers.
    pub events: Vec<GroupEvent>,
    /// Results of administrative requests.
    pub answers: Vec<AdminResponse>,
    /// The peer addresses of each group. A list replaces the group's previous one, and is empty if the replica was removed.
    pub peers: Vec<(GroupId, Vec<(NodeId, PeerAddress)>)>,
    /// Addresses of nodes that no membership lists yet.
    pub learned: Vec<(NodeId, PeerAddress)>,
    /// Whether the caller must run the next turn at once, because work remains that needs no input.
    pub wants_turn: bool,
    /// How often this turn has looked up a replica by its group id. The count measures the turn's cost.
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
