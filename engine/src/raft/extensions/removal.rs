//! How a replica learns that it was removed, and when it may go.
//!
//! Who is removed may never get the entry that says so: the leader stops sending to it. So a replica
//! that hears from no leader, or that is no member by its own word, asks the others: *am I a member?*
//! ([`Rpc::MembershipRequest`]); who has applied a configuration without it tells so
//! ([`Rpc::RemovalNotice`]). Until it may go it answers as before. Else:
//!
//! 1. Leader 1 of {1, 2} removes itself. Both hold the entry: it is committed, and 1 applies it.
//! 2. Node 1 deletes its replica. Node 2 does not know that the entry is committed.
//! 3. Node 2 campaigns in {1, 2} and needs the vote of 1, for ever.
//!
//! So a replica goes when a quorum of the newest configuration that it was told of has told it of that
//! one: these have applied the removal, durably, and can go on by themselves. Whatever the group
//! committed before, they hold, so nothing is lost with the one that goes.
//!
//! It must not go by the word of those who do not know that it came back. Who tells says up to where
//! it has applied, and a replica believes nobody who has not applied the last change of the membership
//! that it holds itself: it acknowledges entries of a configuration only behind the change that made it.
//!
//! # Voters that lack the commit index
//!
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
use std::collections::{BTreeMap, BTreeSet};

use super::recovery::epoch;
use crate::raft::membership::Membership;
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::rpc::{Report, Rpc};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// Election timeouts of silence after which a member asks whether it still is one.
const PATIENCE: u32 = 3;

/// Whether a member has all entries that this replica knows to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum Coverage {
    Proven,
    Unknown,
}

/// What a replica was told of configurations without it.
#[derive(Debug, Default)]
pub(in crate::raft) struct Farewell {
    newest: Membership,
    pub(in crate::raft) told: BTreeMap<NodeId, Coverage>,
    /// The highest term of the members in `told`.
    pub(in crate::raft) term: Term,
    /// Where changes are in our own log has to be known first.
    needs_kinds: bool,
}

impl Farewell {
    /// Whether it has to be known where changes are in the log.
    pub(in crate::raft) fn needs_kinds(&self) -> bool {
        self.needs_kinds
    }

    /// Whether anybody has told of a configuration without us.
    pub(in crate::raft) fn has_begun(&self) -> bool {
        !self.told.is_empty()
    }

    pub(in crate::raft) fn newest(&self) -> &Membership {
        &self.newest
    }

    /// Whether a quorum of the newest configuration has told of it.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    fn has_quorum_of(&self, counts: impl Fn(Coverage) -> bool) -> bool {
        let is_told = |id| self.told.get(&id).copied().map(&counts);
        joint_vote(self.newest.configuration().halves(), is_told) == VoteResult::Won
    }
}

impl Group {
    /// Asks the others whether this replica still is a member, if there is reason to doubt it.
    pub(in crate::raft) fn maybe_ask(&mut self) {
        let election = self.limits.election_ticks;
        let period = if self.is_stranger() {
            (election / 3).max(1)
        } else {
            PATIENCE * election
        };
        let is_due = self.election.leaderless_ticks > 0
            && self.election.leaderless_ticks.is_multiple_of(period);
        if !(self.tick_doubt() || is_due) || self.wants_to_join() || self.is_lost() {
            return;
        }
        for to in self.known_others() {
            self.send(to, Rpc::MembershipRequest);
        }
    }

    /// All others who are members by what is known here, or by what was told.
    pub(in crate::raft) fn known_others(&self) -> BTreeSet<NodeId> {
        let mut all = self.configuration.all();
        if let Some(farewell) = self.lifecycle.farewell() {
            all.extend(farewell.newest.configuration().all());
        }
        all.extend(self.lifecycle.named());
        all.remove(&self.node);
        all
    }

    /// Whether this replica is no member by its own word.
    fn is_stranger(&self) -> bool {
        self.is_joining() || !self.configuration.contains(self.node)
    }

    /// Tells the asker of its removal, or the commit index of a voter without a leader. The response waits for the disk.
    pub(in crate::raft) fn on_membership_request(&mut self, from: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.forget_echo(from); // it may be the last call of a failed node
        }
        if !self.configuration.contains(from) {
            self.send_report(from, Rpc::RemovalNotice);
        } else if self.is_leaderless_voter() {
            self.send_report(from, Rpc::CommitNotice);
        }
    }

    /// Sends this replica's membership and history as a message of this kind, once they are durable. A joining replica has none.
    pub(in crate::raft) fn send_report(&mut self, to: NodeId, kind: fn(Report) -> Rpc) {
        if self.is_joining() {
            return;
        }
        self.promise(to, kind(self.report(self.account())));
    }

    /// Tells the transport where the members of a told membership are reached.
    pub(in crate::raft) fn learn_addresses(&mut self, told: &Membership) {
        let addresses = told.addresses().map(|(id, address)| (id, address.clone()));
        self.effects().learned.extend(addresses);
    }

    /// A member has applied a configuration without us, and everything up to `applied`.
    pub(in crate::raft) fn on_removed(
        &mut self,
        from: NodeId,
        term: Term,
        membership: &Membership,
        applied: Index,
        coverage: Coverage,
    ) {
        let is_known = self.leader == Some(from) || self.known_others().contains(&from);
        if !is_known && !self.was_founded_before(membership) {
            return; // it was not asked: a stranger could name a membership in which it alone is the quorum
        }
        // A wiped replica has nothing to lose, and may have its term from a recovery that has failed.
        let is_wiped =
            self.log.last() == Index::ZERO && membership.disowns(self.node, self.incarnation);
        if epoch(term) < epoch(self.term()) && !is_wiped {
            return; // a recovery has left the sender out, and may have undone its changes
        }
        if self.joins_as_witness() && self.awaits_barrier() {
            self.hear_of(membership.configuration().all());
            self.learn_addresses(membership);
        }
        let is_old = if self.is_stranger() || self.is_amnesiac() {
            membership.index < self.membership.index
        } else {
            membership.index <= self.membership.index
        };
        let configuration = membership.configuration();
        let is_group = !configuration.voters.is_empty() && membership.index <= applied;
        let is_disowned = membership.disowns(self.node, self.incarnation);
        let is_without_us = is_group && (is_disowned || !configuration.contains(self.node));
        // A caller's Join turns out to be the return of a wiped member. Such a replica holds nothing.
        let is_return = is_disowned && self.is_joining() && !self.is_amnesiac();
        let comes_back = self.wants_to_join() && !self.is_lost() && !is_return;
        // The sender may not know that we have come.
        let is_behind = self.is_joining() && !is_return && Some(applied) < self.lifecycle.told();
        if is_old || is_behind || !is_without_us || comes_back || self.may_have_forgotten(applied) {
            return;
        }
        let is_readable = self.log.unreadable() <= self.log.applied();
        let needs_kinds = is_readable && self.log.has_unknown_kinds();
        self.lifecycle.farewell_mut().needs_kinds = needs_kinds;
        let last_change = if is_readable {
            self.log.last_conf_change()
        } else {
            self.log.last() // any entry may be one
        };
        if needs_kinds || last_change > applied {
            return; // it asks again
        }
        self.learn_addresses(membership);
        let farewell = self.lifecycle.farewell_mut();
        if farewell.told.is_empty() || membership.index > farewell.newest.index {
            *farewell = Farewell {
                newest: membership.clone(),
                told: BTreeMap::from([(from, coverage)]),
                term,
                ..Farewell::default()
            };
        } else if membership.index == farewell.newest.index {
            farewell.told.insert(from, coverage);
            farewell.term = farewell.term.max(term);
        }
        self.maybe_go();
    }

    /// Whether a recovery separates this log from the members that have told of its removal. They may lack its entries.
    pub(crate) fn is_cast_out(&self) -> bool {
        let differs = |told: &Farewell| epoch(told.term) != epoch(self.log.last_term());
        let farewell = self.lifecycle.farewell().filter(|told| told.has_begun());
        !self.is_joining() && !self.is_lost() && farewell.is_some_and(differs)
    }

    /// Whether the quorum that goes on without this replica may lack some of its data. A removal that somebody has asked for
    /// needs no further proof. An uncounted or rolled-back replica goes by its own decision, and does.
    pub(crate) fn may_hold_last_copy(&self) -> bool {
        let Some(told) = self.lifecycle.farewell() else {
            return false;
        };
        if self.log.last() == Index::ZERO || self.log.last_term() > self.term() {
            // A quarantined replica still has its state.
            return self.is_lost()
                && self.term() > Term::ZERO
                && epoch(told.term) != epoch(self.term());
        }
        let is_unasked = self.is_lost() || self.disowned_by().is_some();
        epoch(told.term) != epoch(self.log.last_term())
            || (is_unasked && !told.has_quorum_of(|it| it == Coverage::Proven))
    }

    fn maybe_go(&mut self) {
        if self.disowned_by().is_some() {
            return self.on_disowned();
        }
        let Some(farewell) = self.lifecycle.farewell().filter(|told| told.has_quorum()) else {
            return;
        };
        let newest = farewell.newest.clone();
        if matches!(self.role, Role::Leader(_)) {
            self.become_follower(self.hard_state.term, None);
        }
        self.effects().left = Some(Box::new(newest));
    }
}

impl Group {
    /// A refused candidate has applied the changes up to `known`.
    pub(in crate::raft) fn tell_commit(&mut self, to: NodeId, known: Index) {
        if known < self.membership.index && !self.configuration.votes(self.node) {
            self.send_report(to, Rpc::CommitNotice);
        }
    }

    /// Whether this replica votes, and has heard no leader for an election timeout.
    pub(in crate::raft) fn is_leaderless_voter(&self) -> bool {
        let is_leaderless = self.election.leaderless_ticks >= self.limits.election_ticks;
        is_leaderless && self.configuration.votes(self.node)
    }

    pub(in crate::raft) fn learn_commit(&mut self, from: NodeId, account: &Account) {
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
