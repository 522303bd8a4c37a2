//! The events that the engine reports to the application about this node's Raft groups, in the order in which they occurred.

use std::sync::Arc;

use crate::raft::membership::Membership;
use crate::state_machine::GroupError;
use crate::types::{GroupId, Index, NodeId, Term};

/// An event of one group on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupEvent {
    /// The replica has loaded its state machine's data and can serve clients. Reported once after each start, and again whenever
    /// the replica has replaced lost or unusable data.
    MemberReady {
        /// The group.
        group: GroupId,
        /// The membership at that time.
        membership: Arc<Membership>,
    },
    /// A configuration change took effect here.
    MembershipChanged {
        /// The group.
        group: GroupId,
        /// The new membership.
        membership: Arc<Membership>,
        /// The members that were added or removed, or whose role or address changed. Empty when the group leaves a joint
        /// configuration.
        changed: Vec<NodeId>,
    },
    /// The term or the leader known here changed.
    LeaderUpdated {
        /// The group.
        group: GroupId,
        /// The term.
        term: Term,
        /// The leader, or `None` if no leader is known in that term.
        leader: Option<NodeId>,
    },
    /// The replica has stopped because its data is unusable. It serves nothing until the next [`GroupEvent::MemberReady`]. Other
    /// groups are not affected.
    Halted {
        /// The group.
        group: GroupId,
        /// The cause.
        error: GroupError,
    },
    /// This node has left the group or was removed from it, and its replica is being deleted.
    Left {
        /// The group.
        group: GroupId,
    },
    /// An event of a snapshot or of log compaction.
    Snapshot {
        /// The group.
        group: GroupId,
        /// The last index that the snapshot covers. For [`SnapshotEvent::LogCompacted`] and
        /// [`SnapshotEvent::LogDbCompacted`], the last index that was removed from the log.
        index: Index,
        /// The kind of event.
        event: SnapshotEvent,
    },
}

/// The kinds of [`GroupEvent::Snapshot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotEvent {
    /// A snapshot taken on this node is durable.
    Created,
    /// The files of an older snapshot were deleted. Despite the name, this event is not about log compaction.
    Compacted,
    /// The first chunk of the snapshot's file is about to be sent to this peer.
    SendStarted(NodeId),
    /// This peer has confirmed the whole file.
    SendCompleted(NodeId),
    /// The transfer to this peer was aborted. Reported instead of `SendCompleted`.
    SendAborted(NodeId),
    /// A snapshot from this peer is complete, verified and durable.
    Received(NodeId),
    /// The state machine was restored from the snapshot.
    Recovered,
    /// The first step of a log compaction: the group's entries up to the event's `index` can no longer be read.
    LogCompacted,
    /// The second step of a log compaction: the log database has freed the disk space of all of the group's entries up to `index`.
    LogDbCompacted,
}

/// Receives the events of all groups. It is called from the event loops that run the groups, so it must not block.
pub trait EventSink: Send + Sync + 'static {
    /// Receives the events of one loop iteration, in order.
    fn on_events(&self, events: Vec<GroupEvent>);
}
