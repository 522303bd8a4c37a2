//! Handles an operator's request for a **quorum recovery**.
//!
//! A recovery shrinks a group that has permanently lost its quorum to its remaining members, the **survivors**. The protocol is in
//! [`crate::raft::extensions::recovery`].

use std::collections::BTreeSet;

use super::{Answer, RecoverReply, Shard};
use crate::error::RecoverError;
use crate::raft::effects::Input;
use crate::raft::extensions::recovery::Seen;
use crate::types::{GroupId, NodeId};

impl<P, R> Shard<P, R> {
    /// Starts a quorum recovery with these survivors. The response is immediate, and the group's status shows the progress.
    ///
    /// `seen` identifies the state of the replica on which the operator has based the decision. The request is refused if that
    /// state has changed, or if the shard is fenced (stopped by a failure of its log or state machine).
    pub(super) fn on_recover(
        &mut self,
        group: GroupId,
        survivors: BTreeSet<NodeId>,
        seen: Seen,
        reply: RecoverReply,
    ) {
        let checked = match (&self.turn.fenced, self.groups.get(&group)) {
            (Some(error), _) => Err(RecoverError::Fenced(error.clone())),
            (None, None) => Err(RecoverError::UnknownGroup(group)),
            (None, Some(replica)) => {
                (replica.raft.check_recovery(&survivors, seen)).map_err(RecoverError::Refused)
            }
        };
        if checked.is_ok() {
            self.with_replica(group, |replica, turn| {
                replica.clear_outcast(turn); // an earlier recovery may have excluded and stopped this replica
                replica.step(turn, Input::Recover(survivors));
            });
        }
        self.turn.answer(Answer::Recover(reply, checked));
    }
}
