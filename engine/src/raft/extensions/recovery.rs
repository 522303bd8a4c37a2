//! Shrinking a group that has lost its quorum for good to those of its members that are left.
//!
//! No rule of Raft allows this: what only the lost members held is gone, even if it was acknowledged, and
//! a lost member that comes back with its old data may form a second group with others like it. So it
//! happens only when an operator asks for it, on the survivor with the most complete log:
//!
//! 1. It takes a term that no lost member can have reached ([`TERM_LEAP`]), and needs the votes of all survivors in it.
//!    None of them then has a more complete log, or helps to commit in an earlier term. A pre-vote comes first, so that a
//!    recovery that cannot succeed leaves all terms as they were.
//! 2. It leads without a quorum. An entry is committed when all survivors hold it, so a leader that some of them elect under
//!    another membership has it too. It speaks to survivors only, takes no proposals, and its reads find no quorum.
//! 3. It removes the others by ordinary changes, one after the other, each an entry of the log: so every
//!    survivor comes to the same membership by the same way, and whoever lacks entries gets them as usual.
//! 4. As soon as the survivors are a quorum the rules hold again: the last members that are lost are removed by all of them
//!    together.
//!
//! A survivor's committed entries are all in a log that is at least as complete by the rule of votes (Raft
//! §5.4.1): the entry was held by a quorum, so by every leader of a later term (§5.4.3), and the last
//! entry of the better log is of such a term, or of the same term and behind it (§5.3).
//!
//! The operator confirms a plan, whose code is a checksum of the lost members and of each survivor's log end and membership
//! index. The chosen replica refuses the recovery if its own have changed since ([`Seen`]).
//!
//! The replica also refuses if every voter is a survivor, or if the other survivors can elect a leader without it, because
//! no recovery is needed then. It gives up when a survivor refuses its vote, or stays silent.

use std::collections::BTreeSet;

use crate::raft::candidate::Candidate;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{Configuration, MemberRole};
use crate::raft::message::Scope;
use crate::raft::progress::Progress;
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::read_index::ReadMode;
use crate::raft::rpc::Rpc;
use crate::raft::terms::LAST_TERM;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// How many terms ahead the new leader goes. Lost members that still live could have gone on through some
/// terms, one in each election timeout; they do not come that far in a day.
pub const TERM_LEAP: u64 = 1 << 20;

/// Election timeouts for which a recovery waits for a silent survivor.
const SILENT_TIMEOUTS: u32 = 10;

/// The number of recoveries before a term.
pub(in crate::raft) fn epoch(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

/// What an operator has seen of a replica before deciding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Which configuration, by [`crate::raft::membership::Membership::index`].
    pub membership: Index,
    /// The end of its log.
    pub last: (Index, Term),
}

/// Why a group is not recovered by this replica.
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
    /// What an operator is to have seen of this replica to decide now.
    pub fn seen(&self) -> Seen {
        Seen {
            membership: self.membership.index,
            last: (self.log.last(), self.log.last_term()),
        }
    }

    /// Whether this replica may go on with only these members.
    ///
    /// # Errors
    /// Each variant of [`RecoveryRefusal`] says what to do instead.
    pub fn check_recovery(
        &self,
        survivors: &BTreeSet<NodeId>,
        seen: Seen,
    ) -> Result<(), RecoveryRefusal> {
        if let Some(leader) = self.leader {
            return Err(RecoveryRefusal::HasLeader(leader));
        }
        let members = &self.membership.members;
        let is_stranger = |id: &&NodeId| !members.contains_key(id);
        if let Some(&stranger) = survivors.iter().find(is_stranger) {
            return Err(RecoveryRefusal::NotAMember(stranger));
        }
        if !survivors.contains(&self.node) {
            return Err(RecoveryRefusal::NotASurvivor);
        }
        // Also after a recovery that a crash has cut short when all was done but its last word: from there on a quorum
        // counts, and a leader without one could lose what it commits. So it could where the other survivors elect one of
        // them at this moment, and this node does not know it yet.
        let halves = self.configuration.halves();
        let is_other = |id: NodeId| id != self.node && survivors.contains(&id);
        let may_lead = |&id: &NodeId| is_other(id) && self.configuration.may_lead(id);
        let elect = joint_vote(halves, |id| Some(is_other(id))) == VoteResult::Won
            && survivors.iter().any(may_lead);
        if elect || halves.into_iter().all(|half| half.is_subset(survivors)) {
            return Err(RecoveryRefusal::HasQuorum);
        }
        let role = members.get(&self.node).map(|member| member.role);
        if role == Some(MemberRole::Witness) {
            return Err(RecoveryRefusal::NoData);
        }
        if self.is_joining() || self.is_stateless() || self.is_amnesiac() {
            return Err(RecoveryRefusal::NoState);
        }
        let next = self.pending_configuration();
        if next.is_some_and(|(_, next)| !next.contains(self.node)) {
            return Err(RecoveryRefusal::Leaving);
        }
        // It decides by the membership that it knows.
        if self.log.has_waiting_conf_change(self.applied_change) {
            return Err(RecoveryRefusal::Changing);
        }
        if seen != self.seen() {
            return Err(RecoveryRefusal::Changed);
        }
        if self.hard_state.term >= LAST_TERM {
            return Err(RecoveryRefusal::LastTerm);
        }
        Ok(())
    }

    /// Goes on with only these members, unless [`Group::check_recovery`] says no.
    pub(in crate::raft) fn on_recover(&mut self, survivors: BTreeSet<NodeId>) {
        if let Err(reason) = self.check_recovery(&survivors, self.seen()) {
            tracing::error!(group = %self.id, %reason, "no recovery");
            return;
        }
        tracing::warn!(group = %self.id, ?survivors, "goes on without its quorum: an operator says so");
        let mut candidate = Candidate::without_quorum(survivors);
        candidate.is_own_vote_queued = true; // a pre-vote needs no write
        self.role = Role::PreCandidate(candidate);
        self.reset_election_timer();
        self.ask_survivors();
        self.count_survivor(self.node, true);
    }

    fn recovery_term(&self) -> Term {
        Term(self.hard_state.term.0 + TERM_LEAP)
    }

    /// Handles a message during the pre-vote of a recovery, and returns whether it has. A survivor's own campaign does not end
    /// that pre-vote.
    ///
    /// The term leaps only after it. Otherwise: 1. a recovery fails, and its replica keeps the far term; 2. a second recovery
    /// leaves that replica out; 3. it returns, and is elected by other outcasts; 4. both histories count one recovery, and stop.
    pub(in crate::raft) fn takes_recovery_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        rpc: &Rpc,
    ) -> bool {
        if !(self.begins_recovery() && matches!(self.role, Role::PreCandidate(_))) {
            return false;
        }
        match *rpc {
            Rpc::PreVoteResponse { granted: true } if term == self.recovery_term() => {
                self.count_survivor(from, true);
            }
            Rpc::PreVoteResponse { granted: false } => {
                self.count_survivor(from, false);
                if term > self.term() {
                    self.follow_term(term, None); // the next attempt leaps beyond it
                }
            }
            _ => return rpc.scope() != Scope::AnyTerm,
        }
        true
    }

    /// All survivors would vote.
    fn leap(&mut self, survivors: BTreeSet<NodeId>) {
        self.hard_state.term = self.recovery_term();
        self.hard_state.vote = Some(self.node);
        self.role = Role::Candidate(Candidate::without_quorum(survivors));
        self.set_leader(None);
        self.reset_election_timer();
        self.ask_survivors();
    }

    /// The survivors respond whichever leader they have last heard, as in a transfer. A granted request also keeps a survivor
    /// from campaigning, so it is repeated to all of them.
    fn ask_survivors(&mut self) {
        let request = self.vote_request(true);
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

    /// One tick of a replica that waits for the survivors' votes.
    pub(in crate::raft) fn tick_recovery(&mut self) {
        self.election.elapsed += 1;
        if self.election.elapsed < SILENT_TIMEOUTS * self.limits.election_ticks {
            return self.ask_survivors();
        }
        let nodes = self.missing_votes();
        tracing::error!(group = %self.id, ?nodes, "the recovery ends, because these survivors do not respond");
        self.become_follower(self.term(), None);
    }

    fn missing_votes(&self) -> Vec<u32> {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return Vec::new();
        };
        let survivors = candidate.survivors.iter().flatten();
        let missing = survivors.filter(|id| !candidate.votes.contains_key(id));
        missing.map(|id| id.get()).collect()
    }

    /// A witness's refusal ends the recovery too: it may have committed an entry that this replica would replace.
    pub(in crate::raft) fn count_survivor(&mut self, from: NodeId, granted: bool) {
        if !granted {
            tracing::error!(group = %self.id, node = %from, "the recovery ends, because a survivor refuses its vote: it has a more complete log, or waits for the group's state");
            return self.become_follower(self.term(), None);
        }
        if let Role::PreCandidate(candidate) | Role::Candidate(candidate) = &mut self.role {
            candidate.votes.insert(from, true);
        }
        if let Some(survivors) = self.survivors().cloned()
            && self.missing_votes().is_empty()
        {
            match self.role {
                Role::PreCandidate(_) => self.leap(survivors),
                _ => self.lead_survivors(survivors),
            }
        }
    }

    /// Whether a leader of survivors gives up. It would otherwise lead for ever, and prevent a recovery with fewer of them.
    pub(in crate::raft) fn has_lost_survivor(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let patience = u64::from(SILENT_TIMEOUTS * self.limits.election_ticks);
        let since = leader.ticks.checked_sub(patience);
        let is_silent = |peer: &Progress| since.is_some_and(|since| !peer.is_heard_since(since));
        let Some((node, _)) = self.progress().find(|(_, peer)| is_silent(peer)) else {
            return false;
        };
        tracing::error!(group = %self.id, %node, "the recovery ends, because a survivor has fallen silent");
        true
    }

    /// The members that an operator has named, while this replica recovers the group.
    pub(in crate::raft) fn survivors(&self) -> Option<&BTreeSet<NodeId>> {
        match &self.role {
            Role::PreCandidate(it) | Role::Candidate(it) => it.survivors.as_ref(),
            Role::Leader(leader) => leader.survivors.as_ref(),
            Role::Follower => None,
        }
    }

    /// Whether this replica recovers the group without that node, and takes no message from it. Otherwise: 1. a refusal tells
    /// the new term to members that were taken for lost; 2. they elect a leader in a higher one; 3. it deposes the survivors'.
    pub(in crate::raft) fn leaves_out(&self, node: NodeId) -> bool {
        let survivors = self.survivors();
        survivors.is_some_and(|survivors| !survivors.contains(&node))
    }

    /// All survivors have voted, and this replica's own vote is durable.
    fn lead_survivors(&mut self, survivors: BTreeSet<NodeId>) {
        self.take_office();
        if let Role::Leader(leader) = &mut self.role {
            leader.peers.retain(|id, _| survivors.contains(id));
            leader.survivors = Some(survivors);
        }
        // Only the survivors get its account. The others are still members in it, and would take it for a conflict.
        self.mark_term();
    }

    /// Whether this leader of survivors waits for the end of a former leader's lease. It neither commits nor hands over meanwhile.
    ///
    /// An election waits by the voters' promises, but a recovery overrides them. The lost members renew no lease, so the last
    /// one ends within an election timeout. The first tick does not count, because it may come at once.
    pub(in crate::raft) fn awaits_lease_end(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let is_early = leader.ticks <= u64::from(self.limits.election_ticks);
        leader.survivors.is_some() && self.limits.reads != ReadMode::Index && is_early
    }

    /// The entry up to which the survivors decide without a quorum: that of the change after which they are a quorum. `None`: that
    /// change is applied, and a quorum decides. Else: 1. it removes the last one that is lost, and applies that alone; 2. it
    /// crashes; 3. the other survivors elect one of them, which logs another entry in that place.
    pub(in crate::raft) fn last_decided_alone(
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
        if self.log.has_unknown_kinds() {
            return Some(self.log.commit()); // after a restart it is not known yet where that change is
        }
        match self.pending_configuration() {
            Some((index, next)) if are_quorum(&next) => Some(index),
            Some(_) | None => Some(self.log.last()),
        }
    }

    /// One step towards a group of the survivors only, if an earlier one is done.
    pub(in crate::raft) fn shrink(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        if leader.survivors.is_none() || !self.may_change() {
            return;
        }
        if let Some(change) = self.next_shrinking() {
            self.log_change(&change);
            return;
        }
        tracing::warn!(group = %self.id, membership = ?self.membership, "has recovered");
        if let Role::Leader(leader) = &mut self.role {
            leader.survivors = None;
            leader.want_all(crate::raft::progress::Wanted::Append);
        }
    }

    /// The change that a leader of survivors has to make next: leave a joint configuration, get a vote if
    /// it has none, remove one who is lost. `None` also for every other leader.
    pub(in crate::raft) fn next_shrinking(&self) -> Option<ConfChange> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let survivors = leader.survivors.as_ref()?;
        if self.configuration.is_joint() {
            return Some(ConfChange::default());
        }
        let change = if self.configuration.votes(self.node) {
            let mut all = self.membership.members.keys();
            Change::Remove(*all.find(|id| !survivors.contains(id))?)
        } else {
            Change::Voter(self.node)
        };
        Some(ConfChange::new(Transition::Auto, vec![change]))
    }
}
