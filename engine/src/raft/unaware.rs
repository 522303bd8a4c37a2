//! Voters that hold a committed change, and do not know that it is committed.
//!
//! The leader that has committed a change may fail before a voter hears of it. Only a replica whose vote the change has taken
//! may then know. The voters go on counting with that replica, but it refuses a candidate with a shorter log than its own.
//!
//! Such a replica therefore sends its account with the refusal. The account names its last committed entry. A voter whose log
//! has that entry commits it too (Raft §5.3), and applies the change.
//!
//! A remaining voter that knows of the commit may be unable to win, as a witness or with a shorter log. A member that hears no
//! leader asks whether it still is one. Each voter that hears none either responds with its account.

use super::lineage::Account;
use super::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// A refused candidate has applied the changes up to `known`.
    pub(super) fn tell_commit(&mut self, to: NodeId, known: Index) {
        if known < self.membership.index && !self.configuration.votes(self.node) {
            self.tell_membership(to);
        }
    }

    /// Whether this replica votes, and has heard no leader for an election timeout.
    pub(super) fn is_leaderless_voter(&self) -> bool {
        let is_leaderless = self.silence >= self.limits.election_ticks;
        is_leaderless && self.configuration.votes(self.node)
    }

    pub(super) fn learn_commit(&mut self, from: NodeId, account: &Account) {
        let (index, term) = account.commit;
        let is_needed = self.log.commit() < index && self.log.may_hold_conf_change();
        let is_open = !self.is_joining() && !self.begins_recovery();
        let is_trusted = self.configuration.votes(from) && !account.leads;
        if !(is_needed && is_open && is_trusted && self.log.term(index) == Some(term)) {
            return;
        }
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            self.become_follower(self.term(), None); // no candidate has an unapplied change
        }
        self.log.commit_to(index);
    }
}
