//! How a replica checks a peer's history ([`super::lineage`]) before it follows that peer.
//!
//! ```text
//! a new leader ─ its account, then its first append ─▶ follower: compares, follows, stores the lineage
//! an unchecked leader ─ any message ─▶ follower: holds it back, and asks
//!                     ─ its account, and what this follower has acknowledged ─▶ the message is handled, or never
//! ```
//! A check holds for one term and one connection. A candidate is checked if the membership has not recorded its incarnation,
//! or if its log ends in a term that the voter has been in without getting an entry.
//! Responses need no check, because their senders have checked this replica.

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::conflict::Conflict;
use super::lineage::{Account, Evidence, Lineage, Mark, Relation};
use super::recovery::epoch;
use super::removal::Coverage;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::message::{Scope, blocks_bytes};
use crate::raft::rpc::{Incoming, Report, Rpc, Sender};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The messages that wait for accounts at most. A sender repeats the others.
const MOST_HELD: usize = 8;
/// The largest payload that waits. Thousands of groups ask at once after a restart.
const MOST_HELD_BYTES: usize = 1 << 10;

/// What a replica knows of its own history, and of those of its peers.
#[derive(Debug)]
pub(in crate::raft) struct History {
    pub(in crate::raft) lineage: Lineage,
    /// The log's description of the replica is out of date.
    pub(in crate::raft) is_unsaved: bool,
    /// Differs in each life of the replica. It numbers the questions, and seeds the marks.
    random: u64,
    /// The term and the incarnation in which the present leader was checked.
    checked: Option<(Term, u64)>,
    pending: Option<Box<Pending>>,
    pub(in crate::raft) conflict: Option<Box<Conflict>>,
    export: Export,
}

/// The export that precedes contact with a peer whose lineage has [outgrown](Account::has_outgrown) this replica.
/// Otherwise: 1. all nodes run on earlier copies of their volumes, under many leaders; 2. the original volumes return one at a
/// time; 3. no mark shows the branch, so a snapshot replaces each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Export {
    /// The core's driver does not respond to a request for an export.
    Disabled,
    Unneeded,
    Due,
    /// The export counts until the replica has adopted a leader's lineage.
    Done,
}

/// Checks that are under way.
#[derive(Debug, Default)]
struct Pending {
    held: Vec<Incoming>,
    /// The peers that were asked in this tick, and have not responded.
    asked: Vec<NodeId>,
    /// A leader that has passed its check, and is not followed yet. One of an earlier release has no lineage.
    passed: Option<(Sender, Option<Lineage>)>,
    /// Ticks since the last question or account.
    age: u32,
}

impl History {
    /// Takes the lineage out of a stored membership.
    pub(in crate::raft) fn restore(stored: &mut Membership, seed: u64, incarnation: u64) -> Self {
        Self {
            lineage: stored.take_account().unwrap_or_default().lineage,
            is_unsaved: false,
            random: mix(mix(seed, incarnation), stored.index.0) | 1 << 63,
            checked: None,
            pending: None,
            conflict: None,
            export: Export::Disabled,
        }
    }

    pub(in crate::raft) fn nonce(&self) -> u64 {
        self.random
    }

    /// Whether it needs ticks.
    pub(in crate::raft) fn is_busy(&self) -> bool {
        self.pending.is_some() || self.conflict.is_some()
    }

    fn pending(&mut self) -> &mut Pending {
        let pending = self.pending.get_or_insert_default();
        pending.age = 0;
        pending
    }

    fn set_lineage(&mut self, lineage: Lineage) {
        self.is_unsaved |= self.lineage != lineage;
        self.lineage = lineage;
    }
}

fn mix(seed: u64, number: u64) -> u64 {
    let draw = |seed| SmallRng::seed_from_u64(seed).random::<u64>();
    draw(draw(seed) ^ number)
}

fn is_from_leader(rpc: &Rpc) -> bool {
    rpc.scope() == Scope::Leader || matches!(rpc, Rpc::TimeoutNow)
}

fn is_from_candidate(rpc: &Rpc) -> bool {
    matches!(rpc, Rpc::PreVote(_) | Rpc::RequestVote(_))
}

impl Group {
    /// The membership with the lineage and a joining witness's barrier, as the log stores it.
    pub(crate) fn stored_membership(&self) -> Membership {
        let membership = self.membership().clone();
        let (term, index) = self.barrier_to_store().unwrap_or_default();
        let account = Account {
            lineage: self.history.lineage.clone(),
            commit: (index, term),
            ..Account::default()
        };
        if account == Account::default() {
            return membership;
        }
        membership.with_account(account)
    }

    /// Whether the replica's description has to be stored with this turn's write.
    pub(crate) fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.history.is_unsaved)
    }

    /// A new leader has appended its first entry. Its account goes ahead of that entry, so an election takes no longer.
    pub(in crate::raft) fn mark_term(&mut self) {
        if self.incarnation == 0 {
            return;
        }
        let mark = Mark {
            term: self.term(),
            first: self.log.last(),
            previous: self.log.term(self.log.last().prev()).unwrap_or(self.term()),
            random: (mix(self.history.random, self.term().0) >> 32) as u32,
        };
        let held = self.history.lineage.within(&self.log);
        self.history.pending = None;
        self.announce_lineage(held.continued(mark, self.log.commit()));
    }

    /// A leader drops old marks once all members have entries of its term. An absent member needs them to detect a branch.
    pub(in crate::raft) fn prune_lineage(&mut self) {
        let matched = self.progress().map(|(_, peer)| peer.matched);
        let replicated = matched.fold(self.log.commit(), Index::min);
        if let Some(lineage) = self.history.lineage.pruned(replicated) {
            self.announce_lineage(lineage);
        }
    }

    fn announce_lineage(&mut self, lineage: Lineage) {
        self.history.set_lineage(lineage);
        let rpc = Rpc::HistoryResponse(self.report(self.account()));
        for peer in self.progress().map(|(id, _)| id).collect::<Vec<_>>() {
            self.send(peer, rpc.clone());
        }
    }

    /// The driver promises to call [`Self::on_exported`] whenever [`Self::needs_export`] holds.
    pub(crate) fn enable_exports(&mut self) {
        self.history.export = Export::Unneeded;
    }

    /// Whether the replica ignores a peer until its node has exported its state.
    pub(crate) fn needs_export(&self) -> bool {
        self.history.export == Export::Due
    }

    /// The node has exported the state with all committed entries, or cannot export this replica at all.
    pub(crate) fn on_exported(&mut self) {
        self.history.export = Export::Done;
    }

    /// Passes a message on to the rules of Raft, if its sender has this replica's history.
    pub(in crate::raft) fn check_history(&mut self, sender: Sender, rpc: Rpc) {
        match rpc {
            Rpc::HistoryRequest { nonce } => self.on_question(sender, nonce),
            Rpc::HistoryUnsupported => self.on_no_account(sender),
            Rpc::HistoryResponse(report)
            | Rpc::RemovalNotice(report)
            | Rpc::CommitNotice(report) => self.on_account(sender, report),
            _ if self.is_rival(sender) => {}
            _ if self.needs_check(sender, &rpc) => self.hold(sender, rpc),
            _ => self.on_checked_message(sender, rpc),
        }
    }

    fn needs_check(&self, sender: Sender, rpc: &Rpc) -> bool {
        if self.is_lost() {
            return false; // it neither follows nor votes
        }
        if is_from_leader(rpc) {
            return !self.has_passed(sender);
        }
        let (Rpc::PreVote(request) | Rpc::RequestVote(request)) = rpc else {
            return false;
        };
        let is_recorded =
            self.membership.incarnations.get(&sender.node) == Some(&sender.incarnation);
        // This replica may have refused to follow that term's leader. Otherwise: 1. it elects a candidate that lacks its
        // committed entries; 2. it does not follow, so that leader steps down; 3. the leader's empty entry wins the next election.
        let has_skipped_term =
            self.log.last_term() < request.last_term && request.last_term <= self.term();
        (!is_recorded || has_skipped_term) && self.evidence(&self.account()).is_bound()
    }

    fn has_passed(&self, leader: Sender) -> bool {
        let is_followed = self.leader == Some(leader.node)
            && self.history.checked == Some((leader.term, leader.incarnation));
        let pending = self.history.pending.as_ref();
        let passed = pending.and_then(|pending| pending.passed.as_ref());
        is_followed || passed.is_some_and(|(passed, _)| *passed == leader)
    }

    fn hold(&mut self, sender: Sender, rpc: Rpc) {
        self.ask_for_account(sender.node);
        let may_wait = match &rpc {
            // The shard acts on a snapshot when it arrives.
            Rpc::InstallSnapshot { .. } => false,
            Rpc::AppendEntries { blocks, .. } => blocks_bytes(blocks) <= MOST_HELD_BYTES,
            _ => true,
        };
        if may_wait {
            let held = &mut self.history.pending().held;
            if held.len() == MOST_HELD {
                held.remove(0);
            }
            held.push(Incoming { sender, rpc });
        }
    }

    pub(in crate::raft) fn ask_for_account(&mut self, peer: NodeId) {
        if self.incarnation == 0 || self.history.pending().asked.contains(&peer) {
            return;
        }
        self.history.pending().asked.push(peer);
        let nonce = self.history.random;
        self.send(peer, Rpc::HistoryRequest { nonce });
    }

    fn on_question(&mut self, sender: Sender, question: u64) {
        let peer = self.progress().find(|(id, _)| *id == sender.node);
        let peer = peer.filter(|_| self.incarnation_of(sender.node) == Some(sender.incarnation));
        let report = self.report(Account {
            question,
            acknowledged: peer.map_or(Index::ZERO, |(_, peer)| peer.matched),
            ..self.account()
        });
        if self.membership.counts(sender.node, sender.incarnation) {
            self.send(sender.node, Rpc::HistoryResponse(report));
        } else {
            self.promise(sender.node, Rpc::RemovalNotice(report));
        }
    }

    pub(in crate::raft) fn account(&self) -> Account {
        let commit = self.log.commit();
        Account {
            lineage: self.history.lineage.within(&self.log),
            commit: (commit, self.log.term(commit).unwrap_or_default()),
            leads: matches!(self.role, Role::Leader(_)),
            ..Account::default()
        }
    }

    /// Returns this replica's view of its group, with this history.
    pub(in crate::raft) fn report(&self, history: Account) -> Report {
        let mut membership = self.shared_membership();
        if self.is_joining() {
            // A joining replica has its membership only from its caller. A membership without voters and records proves no removal.
            let mut members = membership.members.clone();
            for member in members.values_mut() {
                member.role = MemberRole::Learner;
            }
            membership = Arc::new(Membership::new(members));
        }
        Report {
            membership,
            applied: self.log.applied(),
            history: Some(Box::new(history)),
        }
    }

    fn evidence<'a>(&'a self, account: &'a Account) -> Evidence<'a> {
        // A removed replica follows its group from one told membership to the next.
        let told = self
            .lifecycle
            .farewell()
            .map(|told| &told.newest().incarnations);
        let own = &self.membership.incarnations;
        let has_records = !own.is_empty() && (self.is_lost() || !self.is_joining());
        let recorded = own.iter().chain(told.into_iter().flatten());
        let recorded = recorded.filter(|_| has_records);
        Evidence {
            account,
            given_up: self.is_lost().then_some(&self.history.lineage),
            recorded: recorded.map(|(&node, &it)| (node, it)).collect(),
            volume: (self.node, self.incarnation),
        }
    }

    fn relation(
        &self,
        own: &Account,
        peer: Sender,
        told: &Membership,
        theirs: &Account,
    ) -> Relation {
        self.evidence(own).relation_to(&Evidence {
            account: theirs,
            given_up: None,
            recorded: told.incarnations.clone().into_iter().collect(),
            volume: (peer.node, peer.incarnation),
        })
    }

    fn on_account(&mut self, sender: Sender, report: Report) {
        let (told, applied) = (Arc::unwrap_or_clone(report.membership), report.applied);
        let (mut own, mut theirs) = (self.account(), *report.history.unwrap_or_default());
        own.leads &= self.term() >= sender.term;
        theirs.leads &= sender.term >= self.term();
        let relation = if self.awaits_election_beside(sender, &theirs) {
            let (own, theirs) = (own.as_candidate_of(&theirs), theirs.as_candidate_of(&own));
            self.relation(&own, sender, &told, &theirs)
        } else {
            self.relation(&own, sender, &told, &theirs)
        };
        let mut held = self.take_held(sender);
        // The survivors of a recovery count an outcast until they have removed it, but their leader sends it nothing.
        let is_led = self.is_rival(sender) || held.iter().any(|it| is_from_leader(&it.rpc));
        let is_member = is_led && told.counts(self.node, self.incarnation);
        match relation {
            Relation::Same if self.has_contradicted(sender, &theirs) => self.on_rival(sender, told),
            Relation::Same => {
                self.forget_rival(sender.node);
                if self.lacks_acknowledged(sender.term, &theirs) {
                    self.history.is_unsaved = true;
                    return self.on_rollback(&told);
                }
                let is_unexported = matches!(self.history.export, Export::Unneeded | Export::Due);
                if is_unexported && !self.is_joining() && theirs.has_outgrown(&own) {
                    self.history.export = Export::Due;
                    return;
                }
                let coverage = if theirs.covers(&own) {
                    Coverage::Proven
                } else {
                    Coverage::Unknown
                };
                self.learn_commit(sender.node, &theirs);
                self.on_removed(sender.node, sender.term, &told, applied, coverage);
                // A candidate that lacks a committed entry cannot win within one history (Raft §5.4.1).
                held.retain(|it| {
                    !is_from_candidate(&it.rpc) || !theirs.as_candidate_of(&own).contradicts(&own)
                });
                if theirs.leads {
                    self.history.pending().passed = Some((sender, Some(theirs.lineage)));
                }
                self.release(held);
            }
            Relation::Unproven => self.on_unproven(sender, held),
            Relation::Branch if self.is_recovery_between(&theirs, is_member) => {
                self.forget_rival(sender.node);
                self.on_removed(sender.node, sender.term, &told, applied, Coverage::Unknown);
            }
            Relation::Branch | Relation::Foreign => self.on_rival(sender, told),
        }
    }

    /// A peer without a history of its own may have a wiped disk.
    ///
    /// A candidate with a shorter log gets its refusal. This replica would otherwise not learn that candidate's term, and each
    /// of its own campaigns could be a term behind.
    fn on_unproven(&mut self, sender: Sender, mut held: Vec<Incoming>) {
        self.forget_rival(sender.node);
        if self.membership.disowns(sender.node, sender.incarnation) {
            return self.send_report(sender.node, Rpc::RemovalNotice);
        }
        let own = (self.log.last_term(), self.log.last());
        held.retain(|it| matches!(it.rpc, Rpc::RequestVote(asked) if (asked.last_term, asked.last_index) < own));
        self.release(held);
    }

    /// Whether an operator has chosen between two branches: a quorum recovery has left one of the two replicas out.
    /// The logs decide, because an outcast can learn the survivors' term. `is_member`: the peer's history replicates to this node.
    fn is_recovery_between(&self, peer: &Account, is_member: bool) -> bool {
        let (own, theirs) = (epoch(self.log.last_term()), epoch(peer.last_term()));
        own > theirs || (theirs > own && !is_member)
    }

    /// Whether the leader of `term` has proved that this replica's disk went back. Only a response to this life's question
    /// counts, and a log never shrinks within a term. A late or repeated account therefore proves nothing false.
    fn lacks_acknowledged(&self, term: Term, leader: &Account) -> bool {
        let is_fresh = leader.leads && leader.question == self.history.random;
        let mark = leader.lineage.mark_of(term);
        let is_of_term = mark.is_some_and(|mark| mark.first <= leader.acknowledged);
        let lacks =
            self.log.last() < leader.acknowledged || (is_of_term && self.log.last_term() != term);
        is_fresh && lacks && !self.is_joining()
    }

    /// The peer runs an earlier release. It is trusted, unless it has another volume than this history has recorded.
    fn on_no_account(&mut self, sender: Sender) {
        let held = self.take_held(sender);
        let is_replaced =
            !self.is_joining() && self.membership.disowns(sender.node, sender.incarnation);
        if is_replaced || self.is_rival(sender) {
            self.send_report(sender.node, Rpc::RemovalNotice);
            self.send(sender.node, Rpc::MembershipRequest);
            return;
        }
        self.history.pending().passed = Some((sender, None));
        self.release(held);
    }

    /// A peer has responded, so its next message may cause another question at once. Otherwise: 1. a candidate's pre-vote
    /// causes this tick's question; 2. its vote request comes in the same tick, and waits for an account that nobody asks for;
    /// 3. each later campaign ends the same way, and the group has no leader.
    fn take_held(&mut self, sender: Sender) -> Vec<Incoming> {
        let is_from = |it: &mut Incoming| {
            (it.sender.node, it.sender.incarnation) == (sender.node, sender.incarnation)
        };
        match &mut self.history.pending {
            Some(pending) => {
                pending.asked.retain(|&node| node != sender.node);
                pending.held.extract_if(.., is_from).collect()
            }
            None => Vec::new(),
        }
    }

    fn release(&mut self, held: Vec<Incoming>) {
        for Incoming { sender, rpc } in held {
            let would_follow = is_from_leader(&rpc) && sender.term >= self.term();
            if !would_follow || self.has_passed(sender) {
                self.on_checked_message(sender, rpc);
            }
        }
    }

    /// The replica follows this leader now. It takes the leader's lineage, if the check has just passed.
    pub(in crate::raft) fn adopt_history(&mut self, leader: NodeId) {
        let pending = self.history.pending.as_mut();
        let Some((sender, lineage)) = pending.and_then(|pending| pending.passed.take()) else {
            return;
        };
        self.history.pending.take_if(|it| it.held.is_empty());
        if (sender.node, sender.term) != (leader, self.term()) {
            return;
        }
        self.history.checked = Some((sender.term, sender.incarnation));
        if self.history.export == Export::Done {
            self.history.export = Export::Unneeded;
        }
        let own = &self.history.lineage;
        let lineage = if self.log.commit() > Index::ZERO {
            let mut lineage = lineage.unwrap_or_else(|| own.clone());
            lineage.founding = own.founding.or(lineage.founding);
            lineage
        } else {
            let lineage = lineage.unwrap_or_default();
            if own.has_founding_of(&lineage) == Some(false) && self.log.last() > Index::ZERO {
                // The logs conflict at entry 1 (Raft §5.3), and a stored founding always belongs to the stored entries.
                self.log.seal();
                self.log.truncate(Index(1));
                self.on_cut(Index(1));
            }
            lineage
        };
        self.history.set_lineage(lineage);
    }

    /// The next connection of this node may come from another copy of its volume.
    pub(in crate::raft) fn forget_checks(&mut self, node: NodeId) {
        if self.leader == Some(node) {
            self.history.checked = None;
        }
        if let Some(pending) = &mut self.history.pending {
            pending.held.retain(|held| held.sender.node != node);
            pending.passed.take_if(|(sender, _)| sender.node == node);
        }
    }

    pub(in crate::raft) fn tick_checks(&mut self) {
        self.history.pending.take_if(|pending| {
            pending.asked.clear();
            pending.age += 1;
            pending.age > self.limits.election_ticks
        });
    }
}

#[cfg(test)]
mod tests;
