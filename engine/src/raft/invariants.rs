//! The invariants of one replica, which hold between any two steps. The simulator checks them after each step.

use super::progress::ProgressState;
use super::{Group, Role};

impl Group {
    /// Returns the first invariant that does not hold.
    #[doc(hidden)]
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        let (log, term) = (&self.log, self.hard_state.term);
        let leads = matches!(self.role, Role::Leader(_));
        let has_campaigned = leads || matches!(self.role, Role::Candidate(_));
        let indexes = [log.applied(), log.applying(), log.commit(), log.last()];
        let keeps_vote =
            self.writes.hard_state.vote.is_none() || self.writes.hard_state.vote == self.vote();
        let mut members = self.membership.members.iter();
        let rules = [
            (indexes.is_sorted(), "applied <= applying <= commit <= last"),
            (
                log.first().prev() <= log.commit(),
                "only committed entries are compacted",
            ),
            (
                self.applied_conf_index <= log.commit().max(self.membership.index),
                "no change counts as followed before it is committed",
            ),
            (
                // A replica that has lost records on its disk may have lost its term too.
                log.last_term() <= term || self.is_quarantined(),
                "no entry has a future term",
            ),
            (
                self.writes.hard_state.term < term
                    || (self.writes.hard_state.term == term && keeps_vote),
                "a written vote stays in its term",
            ),
            (
                self.writes
                    .pending
                    .iter()
                    .is_sorted_by_key(|write| write.number),
                "writes complete in order",
            ),
            (
                self.writes
                    .pending
                    .iter()
                    .all(|write| write.last <= log.last()),
                "no write covers truncated entries",
            ),
            (
                leads == (self.leader == Some(self.node)),
                "only a leader names itself as the leader",
            ),
            (
                !has_campaigned || self.vote() == Some(self.node),
                "a candidate and a leader have their own vote",
            ),
            (
                !leads || log.last_term() == term,
                "a leader's log ends in its term",
            ),
            (
                // A replica is not counted as a member if the group knows its node with another data directory, as after a wipe.
                !has_campaigned
                    || (!self.is_joining() && self.report_of_other_incarnation().is_none()),
                "only a counted member campaigns",
            ),
            (
                self.progress()
                    .all(|(id, _)| id != self.node && self.configuration.contains(id)),
                "a leader replicates only to other members",
            ),
            (
                self.progress().all(|(_, peer)| {
                    peer.matched <= log.last()
                        && (peer.matched < peer.next
                            || matches!(peer.state, ProgressState::Snapshot(_)))
                }),
                "match <= last, and match < next outside a snapshot",
            ),
            (
                members.all(|(id, member)| {
                    member.role.votes() == self.configuration.voters.contains(id)
                }),
                "the configuration follows the membership",
            ),
        ];
        rules
            .iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(()), |(_, rule)| Err(rule))
    }
}
