//! The calls with which a node creates, joins and leaves groups. Each changes only this node's own membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::error::{BootstrapError, JoinError, LeaveError};
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, NodeId};

use crate::builder::{StartError, parse_address};
use crate::node::Node;

/// Why a group was not created or joined. This is not the error type of state machines, [`crate::machine::GroupError`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// A member's id or address is invalid.
    #[error(transparent)]
    Member(#[from] StartError),
    /// The engine refused to create the group.
    #[error(transparent)]
    Create(#[from] BootstrapError),
    /// The node could not join the group.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// [`Node::create_all`] failed for these groups. It created the others.
    #[error("not created: {}", summary(.0))]
    NotCreated(Vec<(GroupId, BootstrapError)>),
    /// [`Node::join_all`] failed for these groups. It joined the others.
    #[error("not joined: {}", summary(.0))]
    NotJoined(Vec<(GroupId, JoinError)>),
}

/// Formats the first failure of a batch, and the number of the others.
fn summary(failures: &[(GroupId, impl std::fmt::Display)]) -> String {
    match failures {
        [] => "no group".to_owned(),
        [(group, error)] => format!("group {group} ({error})"),
        [(group, error), rest @ ..] => format!("group {group} ({error}) and {} more", rest.len()),
    }
}

/// Creating, joining and leaving groups.
impl<M: StateMachine> Node<M> {
    /// Creates a group with these voters, given by id and address. Each of those nodes must make the same call. Any number is a
    /// valid group id, including 0.
    ///
    /// The call has no effect if this node already has the group, whatever its members are. A service can therefore
    /// repeat it at each start.
    ///
    /// A *wiped* node is one that has lost its data directory. The other members detect that, and count the node again only after it
    /// has rejoined the group. This call starts the rejoin, which needs a quorum of the other voters. Reads on the wiped node fail until
    /// it has caught up.
    ///
    /// The first group of some nodes elects a leader only when all of them run, because a new node cannot tell itself from a wiped one.
    /// Later groups among these nodes need a majority. A sole voter leads only when its node has run for 3 s, and the call waits for that.
    ///
    /// Acknowledged commands can be lost if all `members` are wiped, and no later member reaches them in time. They then start the
    /// group again, empty.
    ///
    /// # Errors
    /// The members are invalid or omit this node, or the log cannot be written. A node that has left the group gets
    /// [`BootstrapError::HasLeft`], and can only [join](Self::join) it. So can a wiped node whose state machine has kept its state
    /// of the group, which gets [`BootstrapError::HasState`], and a node whose peer knows the group with other members, which gets
    /// [`BootstrapError::ExistsElsewhere`].
    pub async fn create<A: AsRef<str>>(
        &self,
        group: u32,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let members = membership(members)?;
        match self.host.bootstrap(GroupId(group), members).await {
            Ok(()) | Err(BootstrapError::Exists(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates many groups with the same members in one batch. Each is created as by [`Self::create`].
    ///
    /// # Errors
    /// [`GroupError::NotCreated`] lists the groups that failed.
    pub async fn create_all<A: AsRef<str>>(
        &self,
        groups: impl IntoIterator<Item = u32>,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let batch = batch(groups, &membership(members)?);
        let mut failed = self.host.bootstrap_all(batch).await;
        failed.retain(|(_, error)| !matches!(error, BootstrapError::Exists(_)));
        if failed.is_empty() {
            Ok(())
        } else {
            Err(GroupError::NotCreated(failed))
        }
    }

    /// Adds this node to a running group. `members` lists this node and at least one running member. The node catches up
    /// as a learner, and the call returns when it is a voter.
    ///
    /// A voter needs only the log, so the state machine may still be restoring a large snapshot then. Reads time out until it has finished.
    ///
    /// The call waits for a leader without a time limit, so wrap it in a timeout. Calling again is safe.
    ///
    /// # Errors
    /// The members are invalid, the leader refuses the node, or the log cannot be written.
    pub async fn join<A: AsRef<str>>(
        &self,
        group: u32,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        self.join_as(group, MemberRole::Voter, members).await
    }

    /// Like [`Self::join`], in a role of the caller's choice. This is how a learner or a witness is added to a group. The call
    /// returns when this node has that role.
    ///
    /// # Errors
    /// Those of [`Self::join`]. A node that is a member in another role is refused, so a promoted learner must not repeat this call.
    pub async fn join_as<A: AsRef<str>>(
        &self,
        group: u32,
        role: MemberRole,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let mut members = contacts(members)?;
        let is_alone = members.members.len() == 1;
        match members.members.get_mut(&self.id) {
            Some(_) if is_alone && role != MemberRole::Voter => {
                return Err(JoinError::NobodyToAsk.into());
            }
            Some(own) => own.role = role,
            None => {} // the engine refuses the call
        }
        Ok(self.host.join(GroupId(group), members).await?)
    }

    /// Joins many groups with the same members in one batch, each as by [`Self::join`]. Waits for at most `timeout`.
    ///
    /// # Errors
    /// [`GroupError::NotJoined`] lists the groups that failed or need more time. Calling again is safe.
    pub async fn join_all<A: AsRef<str>>(
        &self,
        groups: impl IntoIterator<Item = u32>,
        members: impl IntoIterator<Item = (u32, A)>,
        timeout: Duration,
    ) -> Result<(), GroupError> {
        let batch = batch(groups, &contacts(members)?);
        let failed = self.host.join_all(batch, timeout).await;
        if failed.is_empty() {
            Ok(())
        } else {
            Err(GroupError::NotJoined(failed))
        }
    }

    /// Removes this node from a group, and returns when its replica is deleted. A repeated call succeeds.
    ///
    /// If [`StateMachine::remove`] returns a [`machine::GroupError`](crate::machine::GroupError), the call still succeeds and the node logs
    /// an error. The next start deletes that state, and until then the group cannot be joined again.
    ///
    /// The call waits for a quorum without a time limit, so wrap it in a timeout.
    ///
    /// # Errors
    /// The node is not a member, or has stopped serving. The last voter that stores data cannot leave while the group has other
    /// members, such as learners.
    pub async fn leave(&self, group: u32) -> Result<(), LeaveError> {
        self.host.leave(GroupId(group)).await
    }
}

/// Builds a membership in which all these members are voters. A repeated id is an error.
pub(crate) fn membership<A: AsRef<str>>(
    members: impl IntoIterator<Item = (u32, A)>,
) -> Result<Membership, StartError> {
    let mut voters = BTreeMap::new();
    for (id, text) in members {
        let member = Member {
            role: MemberRole::Voter,
            address: parse_address(text.as_ref())?,
        };
        let node = NodeId::new(id).ok_or(StartError::Id)?;
        if voters.insert(node, member).is_some() {
            return Err(StartError::RepeatedId(id));
        }
    }
    Ok(Membership::new(voters))
}

/// Like [`membership`], for the members to contact in a join. A member may be repeated with the same address, which loses nothing.
fn contacts<A: AsRef<str>>(
    members: impl IntoIterator<Item = (u32, A)>,
) -> Result<Membership, StartError> {
    let owned = |(id, text): (u32, A)| (id, text.as_ref().to_owned());
    membership(members.into_iter().map(owned).collect::<BTreeSet<_>>())
}

/// Pairs each group with a copy of the membership.
fn batch(
    groups: impl IntoIterator<Item = u32>,
    members: &Membership,
) -> Vec<(GroupId, Membership)> {
    let with_members = |group| (GroupId(group), members.clone());
    groups.into_iter().map(with_members).collect()
}
