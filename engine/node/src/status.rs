//! The status of a node's replicas, and its metrics.

use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::state_machine::{GroupError, StateMachine};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use crate::node::Node;

/// One group as this node sees it. The view may be stale, for example while the node is cut off.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The group's id.
    pub group: u32,
    /// The current term.
    pub term: Term,
    /// The leader's node id, if this node knows a leader.
    pub leader: Option<u32>,
    /// The members, in the order of their ids. The list is provisional while [`Self::is_joining`] is true.
    pub members: Vec<Member>,
    /// The first index that this node's log still has.
    pub first: Index,
    /// The last index that this node knows to be committed.
    pub commit: Index,
    /// The last index that this node has applied.
    pub applied: Index,
    /// Whether this node is a new member that still waits for the group's state.
    pub is_joining: bool,
    /// The reason why this replica does not serve. The node repairs a damaged replica by itself, from its own snapshot or from a
    /// healthy peer. A group stops while all its replicas are damaged. A restart forgets the damage, and asks the state machine again.
    pub failure: Option<GroupError>,
}

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The node's id.
    pub id: u32,
    /// The address that peers dial, as `HOST:PORT`.
    pub address: String,
    /// The member's role.
    pub role: MemberRole,
    /// The last index that the member has stored. Only the leader's status has it, and only for the other members.
    pub matched: Option<Index>,
}

/// Converts a membership. The members have no `matched` index.
pub(crate) fn members_of(membership: &Membership) -> Vec<Member> {
    let members = membership.members.iter().map(|(id, member)| Member {
        id: id.get(),
        address: member.address.to_string(),
        role: member.role,
        matched: None,
    });
    members.collect()
}

fn convert(status: GroupStatus) -> Status {
    let mut members = members_of(&status.membership);
    for member in &mut members {
        let mut followers = status.followers.iter();
        let follower = followers.find(|follower| follower.node.get() == member.id);
        member.matched = follower.map(|follower| follower.matched);
    }
    Status {
        group: status.group.0,
        term: status.term,
        leader: status.leader.map(NodeId::get),
        members,
        first: status.first,
        commit: status.commit,
        applied: status.applied,
        is_joining: status.is_joining,
        failure: status.failure,
    }
}

/// Status and metrics.
impl<M: StateMachine> Node<M> {
    /// Returns the status of a group, or `None` if the group is not on this node or the node has stopped.
    pub async fn status(&self, group: u32) -> Option<Status> {
        self.host.status(&[GroupId(group)]).await.pop().map(convert)
    }

    /// Returns the status of each group on this node, in the order of their ids.
    pub async fn status_all(&self) -> Vec<Status> {
        let all = self.host.status(&[]).await;
        all.into_iter().map(convert).collect()
    }

    /// Returns the metrics of the engine, the log, the snapshots and the transport, in the text format that Prometheus reads.
    /// Each name starts with `multiraft_`. The last line is `# EOF`, so a service puts its own metrics before this text.
    pub fn metrics(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)
            .expect("a string accepts each write");
        text
    }
}
