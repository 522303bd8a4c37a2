//! The invariants of one Raft replica, which hold between any two calls of [`Group::step`]. The simulator checks them after each call.

use super::progress::ProgressState;
use super::{Group, Role};
use crate::description::Certainty;

impl Group {
    /// Returns the first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        let (log, term) = (&self.log, self.hard_state.term);
        let leads = matches!(self.role, Role::Leader(_));
        let is_candidate_or_leader = leads || matches!(self.role, Role::Candidate(_));
        // `applying` is the last entry that was queued for the state machine.
        let indexes = [log.applied(), log.applying(), log.commit(), log.last()];
        // `written` has the term and the vote that were last submitted to the disk.
        let written = &self.writes.hard_state;
        let keeps_written_vote = written.vote.is_none() || written.vote == self.vote();
        let mut members = self.membership.members.iter();
        let rules = [
            (indexes.is_sorted(), "applied <= applying <= commit <= last"),
            (
                log.first().prev() <= log.commit(),
                "only committed entries are compacted",
            ),
            (
                // `applied_conf_index` is the index of the last applied configuration change. It may exceed the commit index
                // only on a replica whose membership is newer than its log. That happens in two cases:
                // - The replica is *joining*: it awaits its first snapshot.
                // - The replica is *quarantined*: a repair has discarded its log.
                self.applied_conf_index <= log.commit().max(self.membership.index),
                "a configuration change is applied only after it is committed",
            ),
            (log.last_term() <= term, "no entry has a future term"),
            (
                !self.must_join() || self.certainty() == Certainty::Newcomer,
                "a replica without a log is a newcomer",
            ),
            (
                // The term never decreases, and a written vote changes only together with the term.
                written.term < term || (written.term == term && keeps_written_vote),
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
                !is_candidate_or_leader || self.vote() == Some(self.node),
                "a candidate and a leader have their own vote",
            ),
            (
                !leads || log.last_term() == term,
                "a leader's log ends in its term",
            ),
            (
                !is_candidate_or_leader
                    || (!self.must_join() && self.report_of_other_incarnation().is_none()),
                "a replica that must join, or whose disk was replaced, never campaigns",
            ),
            (
                // `progress` yields a leader's replication state for each peer, and nothing in other roles.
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
                // `membership` lists the members with their roles. `configuration` has the sets of ids that are derived from it.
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
