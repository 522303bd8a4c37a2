//! Handles an operator's request for a **quorum recovery**.
//!
//! A recovery shrinks a group that has permanently lost its quorum to its remaining members, the **survivors**. The protocol is in
//! [`crate::raft::extensions::recovery`].

use std::collections::BTreeSet;

use super::{AdminResponse, RecoverReply, Shard};
use crate::error::RecoverError;
use crate::raft::effects::Input;
use crate::raft::extensions::recovery::Seen;
use crate::types::{GroupId, NodeId};

impl<P, R> Shard<P, R> {
    /// Starts a quorum recovery with these survivors. The response is immediate, and the group's status shows the progress.
    ///
    /// `basis` identifies the state of the replica on which the operator has based the decision. The request is refused if that
    /// state has changed. It is also refused (`Fenced`) if this shard, the event loop that runs the group, has had a fatal error.
    pub(super) fn on_recover(
        &mut self,
        group: GroupId,
        survivors: BTreeSet<NodeId>,
        basis: Seen,
        reply: RecoverReply,
    ) {
        let checked = match (&self.turn.fatal_error, self.groups.get(&group)) {
            (Some(error), _) => Err(RecoverError::Fenced(error.clone())),
            (None, None) => Err(RecoverError::UnknownGroup(group)),
            (None, Some(replica)) => {
                (replica.raft.check_recovery(&survivors, basis)).map_err(RecoverError::Refused)
            }
        };
        if checked.is_ok() {
            self.with_replica(group, |replica, turn| {
                // An earlier recovery may have left this replica out, which has stopped it as an "outcast". This call resumes it.
                replica.clear_outcast(turn);
                replica.step(turn, Input::Recover(survivors));
            });
        }
        self.turn.respond(AdminResponse::Recover(reply, checked));
    }
}
