//! Quorum recovery: an operator shrinks a group that has permanently lost its quorum to the remaining members, the **survivors**.
//! All other members are the **lost** members, even if their nodes still run.
//!
//! This is outside Raft's guarantees. Entries that only the lost members had are gone, even if they were committed. Lost members
//! that return with their old data may form a second group. A recovery therefore runs only at an operator's request, on the
//! survivor with the most complete log:
//!
//! 1. The replica campaigns in a term that no lost member can have reached ([`TERM_LEAP`]). It needs the votes of all survivors.
//!    These votes prove that no survivor has a more complete log. A pre-vote comes first, so that a hopeless recovery changes no term.
//! 2. The replica leads without a quorum, and commits an entry when all survivors have it. It sends only to survivors, accepts no
//!    proposals, and can confirm no reads.
//! 3. It removes the lost members one at a time, with ordinary configuration changes. Each survivor thus reaches the same
//!    membership through the log, and a lagging one catches up as usual.
//! 4. The normal rules apply again as soon as the survivors are a quorum of the shrinking membership. That quorum commits the
//!    remaining removals. For example, two survivors of five voters are a quorum after two removals, and the third is a normal one.
//!
//! The recovery keeps every entry that a survivor knows to be committed. The leader's log is at least as up to date as each
//! survivor's log, so it has those entries by Raft's usual argument (Raft §5.4.1, §5.4.3).
//!
//! The operator first inspects the survivors, and then confirms the recovery. The replica refuses if its log or membership has
//! changed in between ([`RecoveryBasis`]), or if no recovery is needed. The replica gives up when a survivor refuses its vote, or
//! does not respond.
//!
//! Some survivors cannot lead a recovery: a *witness*, which is a voter that stores no data, and a replica that lacks the group's
//! *state*, which is the data of its state machine.

use std::collections::BTreeSet;

use crate::raft::candidate::Candidate;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{Configuration, MemberRole};
use crate::raft::message::Scope;
use crate::raft::progress::{Progress, Wanted};
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::read_index::ReadMode;
use crate::raft::rpc::Rpc;
use crate::raft::terms::MAX_TERM;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The number of terms by which a quorum recovery advances the term.
///
/// Lost members that still run can advance by one term in each election timeout. They need more than a day to cover this distance.
pub const TERM_LEAP: u64 = 1 << 20;

/// Election timeouts for which a recovery waits for a survivor's response.
const SURVIVOR_TIMEOUTS: u32 = 10;

/// Returns the number of quorum recoveries before a term. Each one advances the term by [`TERM_LEAP`].
pub(in crate::raft) fn recovery_count(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

/// A replica's membership and last entry, as the operator has seen them when deciding on a quorum recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryBasis {
    /// The [index](crate::raft::membership::Membership::index) of the replica's applied membership.
    pub membership: Index,
    /// The index and term of the last entry in its log.
    pub last: (Index, Term),
}

/// The reason why a replica refuses a quorum recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum RecoveryRefusal {
    #[error(
        "node {0} leads the group in this node's eyes: it needs no recovery, or try again later"
    )]
    HasLeader(NodeId),
    #[error("node {0} is no member of the group, so it cannot be a survivor")]
    NotAMember(NodeId),
    #[error(
        "the survivors are a quorum: they elect a leader by themselves, which can remove the others; if they cannot, leave out witnesses and \
         nodes that wait for the group's state"
    )]
    HasQuorum,
    #[error("this node is not among the survivors")]
    NotASurvivor,
    #[error("this node is a witness: it has no data to go on with; ask a survivor that has")]
    NoData,
    #[error("this node waits for the group's state itself; ask a survivor that has it")]
    NoState,
    #[error("this node's log ends with its own removal; ask another survivor")]
    Leaving,
    #[error("this node has not applied a change of the membership yet: try again")]
    Changing,
    #[error("the replica has changed since it was looked at: look again")]
    Changed,
    #[error("the group's term has come to its end")]
    LastTerm,
}

impl Group {
    /// Returns the facts that an operator must confirm for a quorum recovery on this replica.
    pub(crate) fn recovery_basis(&self) -> RecoveryBasis {
        RecoveryBasis {
            membership: self.membership.index,
            last: (self.log.last(), self.log.last_term()),
        }
    }

    /// Checks whether this replica may recover the group with only these members. `basis` is what the operator has confirmed.
    ///
    /// # Errors
    /// Each variant of [`RecoveryRefusal`] says what to do instead.
    pub fn check_recovery(
        &self,
        survivors: &BTreeSet<NodeId>,
        basis: RecoveryBasis,
    ) -> Result<(), RecoveryRefusal> {
        if let Some(leader) = self.leader {
            return Err(RecoveryRefusal::HasLeader(leader));
        }
        let members = &self.membership.members;
        let is_non_member = |id: &&NodeId| !members.contains_key(id);
        if let Some(&non_member) = survivors.iter().find(is_non_member) {
            return Err(RecoveryRefusal::NotAMember(non_member));
        }
        if !survivors.contains(&self.node) {
            return Err(RecoveryRefusal::NotASurvivor);
        }
        // A recovery is refused as unnecessary in two cases:
        // - The other survivors can elect a leader without this node, for example after a crash near the end of an earlier recovery.
        //   That election may already be running, and its winner could overwrite the entries that this recovery commits.
        // - All voters are survivors.
        //
        // `halves` are the new and the old voters of a joint configuration. The old half is empty in a simple configuration.
        // `joint_vote` counts an imagined election, in which exactly the other survivors vote yes.
        let halves = self.configuration.halves();
        let is_other_survivor = |id: NodeId| id != self.node && survivors.contains(&id);
        let may_lead = |&id: &NodeId| is_other_survivor(id) && self.configuration.may_lead(id);
        let others_can_elect = joint_vote(halves, |id| Some(is_other_survivor(id)))
            == VoteResult::Won
            && survivors.iter().any(may_lead);
        if others_can_elect || halves.into_iter().all(|half| half.is_subset(survivors)) {
            return Err(RecoveryRefusal::HasQuorum);
        }
        let role = members.get(&self.node).map(|member| member.role);
        if role == Some(MemberRole::Witness) {
            return Err(RecoveryRefusal::NoData);
        }
        // A replica lacks the state while it joins, while it cannot apply entries, and after its disk was wiped. A wipe shows in the id
        // of the node's data directory (its incarnation), which then differs from the one that the group has recorded.
        if self.is_joining() || self.cannot_apply() || self.group_has_other_incarnation() {
            return Err(RecoveryRefusal::NoState);
        }
        // `next` is the configuration that results from a change in the log that is not applied yet.
        let pending = self.pending_configuration();
        if pending.is_some_and(|(_, next)| !next.contains(self.node)) {
            return Err(RecoveryRefusal::Leaving);
        }
        // The checks above use the applied membership, so no committed change may still wait to be applied.
        if self.log.has_waiting_conf_change(self.applied_conf_index) {
            return Err(RecoveryRefusal::Changing);
        }
        if basis != self.recovery_basis() {
            return Err(RecoveryRefusal::Changed);
        }
        if self.hard_state.term >= MAX_TERM {
            return Err(RecoveryRefusal::LastTerm);
        }
        Ok(())
    }

    /// Begins a recovery with these survivors, unless [`Group::check_recovery`] refuses it.
    ///
    /// The caller must already have checked the operator's `RecoveryBasis`. This method repeats only the other checks.
    pub(in crate::raft) fn on_recover(&mut self, survivors: BTreeSet<NodeId>) {
        if let Err(reason) = self.check_recovery(&survivors, self.recovery_basis()) {
            tracing::error!(group = %self.id, %reason, "no recovery");
            return;
        }
        tracing::warn!(group = %self.id, ?survivors, "starting the quorum recovery that an operator has requested");
        let mut candidate = Candidate::for_recovery(survivors);
        candidate.is_own_vote_queued = true; // This replica's pre-vote is counted below, instead of after a disk write.
        self.role = Role::PreCandidate(candidate);
        self.reset_election_timer();
        self.request_survivor_votes();
        self.count_survivor_vote(self.node, /* granted */ true);
    }

    /// Returns the term in which this replica would lead a recovery.
    fn recovery_term(&self) -> Term {
        Term(self.hard_state.term.0 + TERM_LEAP)
    }

    /// Handles a message during the pre-vote of a recovery, and returns whether it has consumed the message.
    pub(in crate::raft) fn intercept_in_recovery_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        rpc: &Rpc,
    ) -> bool {
        if !(self.is_recovery_candidate() && matches!(self.role, Role::PreCandidate(_))) {
            return false;
        }
        match *rpc {
            // A granted pre-vote carries the term that was requested. A refusal carries the survivor's own term.
            Rpc::PreVoteResponse { granted: true } if term == self.recovery_term() => {
                self.count_survivor_vote(from, /* granted */ true);
            }
            Rpc::PreVoteResponse { granted: false } => {
                self.count_survivor_vote(from, /* granted */ false);
                if term > self.term() {
                    self.follow_term(term, None); // The next attempt starts from this term.
                }
            }
            // The caller handles the messages that are valid in any term. All others are dropped, so that a survivor's own campaign
            // does not end this pre-vote.
            _ => return rpc.scope() != Scope::AnyTerm,
        }
        true
    }

    /// Enters the recovery's term and requests the votes, after all survivors have granted the pre-vote.
    ///
    /// This replica's own vote is counted later, when it is durable.
    ///
    /// The pre-vote keeps a failed recovery from raising the term. That matters when two diverged copies of a group meet, because
    /// only the copy whose term shows more recoveries (`recovery_count`) continues. Without the pre-vote:
    ///
    /// 1. A recovery on replica A fails, but A keeps the high term.
    /// 2. A second recovery, on replica B, succeeds and excludes A.
    /// 3. A returns, and other excluded members elect it. Two copies of the group now exist.
    /// 4. The copies meet. Both terms show one recovery, so neither copy prevails, and both stop serving.
    fn enter_recovery_term(&mut self, survivors: BTreeSet<NodeId>) {
        self.hard_state.term = self.recovery_term();
        self.hard_state.vote = Some(self.node);
        self.role = Role::Candidate(Candidate::for_recovery(survivors));
        self.set_leader(None);
        self.reset_election_timer();
        self.request_survivor_votes();
    }

    /// Sends the pre-vote or the vote request to all survivors.
    ///
    /// The request is flagged as a leadership transfer, so a survivor responds even if it has a leader. A survivor that has already
    /// voted gets the request too. Granting the vote again resets its election timer, which keeps it from campaigning.
    fn request_survivor_votes(&mut self) {
        let request = self.vote_request(/* transfer */ true);
        let (term, rpc) = match self.role {
            Role::PreCandidate(_) => (self.recovery_term(), Rpc::PreVote(request)),
            _ => (self.term(), Rpc::RequestVote(request)),
        };
        for survivor in self.survivors().cloned().unwrap_or_default() {
            if survivor != self.node {
                self.send_in_term(survivor, term, rpc.clone());
            }
        }
    }

    /// Repeats the requests for the survivors' votes, or ends the recovery after its timeout.
    pub(in crate::raft) fn tick_recovery(&mut self) {
        self.election.elapsed += 1;
        if self.election.elapsed < SURVIVOR_TIMEOUTS * self.limits.election_ticks {
            return self.request_survivor_votes();
        }
        let nodes = self.survivors_yet_to_vote();
        tracing::error!(group = %self.id, ?nodes, "the recovery ends, because these survivors do not respond");
        self.become_follower(self.term(), None);
    }

    /// Returns the ids of the survivors that have not voted yet.
    fn survivors_yet_to_vote(&self) -> Vec<u32> {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return Vec::new();
        };
        let survivors = candidate.survivors.iter().flatten();
        let missing = survivors.filter(|id| !candidate.votes.contains_key(id));
        missing.map(|id| id.get()).collect()
    }

    /// Counts a survivor's pre-vote or vote, and takes the next step once all survivors have granted it. Any refusal ends the recovery.
    ///
    /// A witness's refusal counts too, because the witness may know a committed entry that this replica would replace.
    pub(in crate::raft) fn count_survivor_vote(&mut self, from: NodeId, granted: bool) {
        if !granted {
            tracing::error!(group = %self.id, node = %from, "the recovery ends, because a survivor refuses its vote: it has a more complete log, or waits for the group's state");
            return self.become_follower(self.term(), None);
        }
        if let Role::PreCandidate(candidate) | Role::Candidate(candidate) = &mut self.role {
            candidate.votes.insert(from, true);
        }
        if let Some(survivors) = self.survivors().cloned()
            && self.survivors_yet_to_vote().is_empty()
        {
            match self.role {
                Role::PreCandidate(_) => self.enter_recovery_term(survivors),
                _ => self.lead_survivors(survivors),
            }
        }
    }

    /// Whether a survivor has stopped responding to this recovery's leader.
    ///
    /// The leader must then step down. It would otherwise lead for ever, and prevent a recovery with fewer survivors.
    pub(in crate::raft) fn has_silent_survivor(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let timeout_ticks = u64::from(SURVIVOR_TIMEOUTS * self.limits.election_ticks);
        // `leader.ticks` counts from the election, so no peer is silent until the leader has led for the whole timeout.
        let cutoff_tick = leader.ticks.checked_sub(timeout_ticks);
        let is_silent = |peer: &Progress| cutoff_tick.is_some_and(|at| !peer.is_heard_since(at));
        let Some((node, _)) = self.progress().find(|(_, peer)| is_silent(peer)) else {
            return false;
        };
        tracing::error!(group = %self.id, %node, "the recovery ends, because a survivor has fallen silent");
        true
    }

    /// Returns the survivors, while this replica is recovering the group.
    pub(in crate::raft) fn survivors(&self) -> Option<&BTreeSet<NodeId>> {
        match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                candidate.survivors.as_ref()
            }
            Role::Leader(leader) => leader.survivors.as_ref(),
            Role::Follower => None,
        }
    }

    /// Whether this replica's recovery excludes that node. The replica ignores the messages of such a node. Otherwise:
    ///
    /// 1. The replica's rejection of a message reveals the new term to members that were considered lost.
    /// 2. These members elect a leader in a higher term.
    /// 3. That leader deposes the survivors' leader.
    pub(in crate::raft) fn own_recovery_excludes(&self, node: NodeId) -> bool {
        let survivors = self.survivors();
        survivors.is_some_and(|survivors| !survivors.contains(&node))
    }

    /// Becomes the recovery's leader. All survivors have voted, and this replica's own vote is durable.
    fn lead_survivors(&mut self, survivors: BTreeSet<NodeId>) {
        self.start_leading();
        if let Role::Leader(leader) = &mut self.role {
            leader.peers.retain(|id, _| survivors.contains(id));
            leader.survivors = Some(survivors);
        }
        // This call sends all `peers` a *term mark*, a random number by which replicas detect diverged logs (`history.rs`). A lost member
        // that received the mark would mistake the recovery for a divergence. The call therefore comes after `peers` is reduced.
        self.create_term_mark();
    }

    /// Whether this recovery's leader waits for a former leader's read lease to end. It neither commits nor transfers meanwhile.
    ///
    /// A normal leader needs no such wait, because voters refuse to vote during a lease. In a recovery, they vote anyway.
    ///
    /// The lost members have no quorum to renew a lease, so any lease ends within one election timeout. The wait is one tick longer
    /// than that, because the leader's first tick may come immediately after its election.
    pub(in crate::raft) fn awaits_lease_end(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let is_within_first_timeout = leader.ticks <= u64::from(self.limits.election_ticks);
        leader.survivors.is_some()
            // Only `ReadMode::Index` uses no leases.
            && self.limits.reads != ReadMode::Index
            && is_within_first_timeout
    }

    /// Returns the last index that the survivors may commit without being a quorum, or `None` if they are a quorum already.
    ///
    /// One of the recovery's configuration changes, called Q here, makes the survivors a quorum. The limit depends on Q:
    ///
    /// | Q is | Limit |
    /// |---|---|
    /// | Not in the log yet | The end of the log |
    /// | In the log, but not applied | The index of Q, so that later entries need a normal quorum |
    /// | Applied | `None` |
    /// | Possibly among the stored entries, which are not scanned yet after a restart | The commit index, so nothing new commits |
    ///
    /// Without the limit:
    ///
    /// 1. The leader removes the last lost member, and is the only one to apply that change.
    /// 2. The leader crashes.
    /// 3. The other survivors elect a leader, which appends another entry at the index of that change.
    pub(in crate::raft) fn recovery_commit_limit(
        &self,
        survivors: &BTreeSet<NodeId>,
    ) -> Option<Index> {
        let are_quorum = |configuration: &Configuration| {
            let votes = |id| Some(survivors.contains(&id));
            joint_vote(configuration.halves(), votes) == VoteResult::Won
        };
        if are_quorum(&self.configuration) {
            return None;
        }
        if self.log.has_unscanned_entries() {
            return Some(self.log.commit()); // The index of that change is not known yet after a restart.
        }
        match self.pending_configuration() {
            Some((index, next)) if are_quorum(&next) => Some(index),
            Some(_) | None => Some(self.log.last()),
        }
    }

    /// Appends the recovery's next configuration change once the previous one is applied, or completes the recovery.
    pub(in crate::raft) fn advance_recovery(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let leads_recovery = leader.survivors.is_some();
        if !leads_recovery || !self.may_append_conf_change() {
            return;
        }
        if let Some(change) = self.next_recovery_change() {
            self.try_append_conf_change(&change);
            return;
        }
        tracing::warn!(group = %self.id, membership = ?self.membership, "the quorum recovery is complete");
        if let Role::Leader(leader) = &mut self.role {
            leader.survivors = None;
            leader.schedule_for_all(Wanted::Append);
        }
    }

    /// Returns the recovery's next change, or `None` if none remains or this replica leads no recovery.
    ///
    /// The leader first leaves a joint configuration, then makes itself a voter if necessary, and then removes each lost member.
    pub(in crate::raft) fn next_recovery_change(&self) -> Option<ConfChange> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let survivors = leader.survivors.as_ref()?;
        if self.configuration.is_joint() {
            return Some(ConfChange::default()); // An empty change leaves the joint configuration.
        }
        let change = if self.configuration.votes(self.node) {
            let mut members = self.membership.members.keys();
            let lost_member = members.find(|id| !survivors.contains(id))?;
            Change::Remove(*lost_member)
        } else {
            Change::Voter(self.node)
        };
        Some(ConfChange::new(Transition::Auto, vec![change]))
    }
}
