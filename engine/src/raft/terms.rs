//! What every replica does with a message before its role does: who may speak, and the rules of terms
//! (Raft Figure 2, all servers).
//!
//! # Messages from non-members
//!
//! What a replica takes from a stranger: a node that is not in its configuration.
//!
//! A stranger proposes nothing, moves no leadership, and asks to join only for itself. It cannot always be refused as a
//! leader or a candidate, because it may have been added while this replica was behind (thesis §4.1). So the replica
//! hears it only when it has a reason to doubt its own configuration.
//!
//! A dropped message is always safe. The group also stays live: 1. a majority elects a leader that this replica does not
//! know; 2. the former leader loses its quorum and steps down; 3. the replica hears no leader, and follows the new one.
//! Step 2 needs check-quorum, so a group without it hears every leader.

use super::Group;
use super::effects::{ReadOutcome, Refusal};
use super::extensions::recovery::epoch;
use super::extensions::removal::Coverage;
use super::message::{Envelope, Scope};
use super::read_index::ReadMode;
use super::rpc::{Incoming, Rpc, Sender};
use crate::compat::messages::{self, Nonces};
use crate::types::{NodeId, Term};

/// No replica comes this far by elections and messages. One whose disk says so is lost: it could only drive
/// its group's term up.
pub(super) const LAST_TERM: Term = Term(u64::MAX / 2);
/// The most by which one message raises a replica's term: a hundred years of elections, one a second.
/// It takes four billion messages to come to the largest term.
const MAX_TERM_STEP: u64 = 1 << 32;

impl Group {
    pub(super) fn on_message(&mut self, envelope: Envelope) {
        if envelope.to != self.node || envelope.from == self.node {
            tracing::debug!(group = %self.id, from = %envelope.from, "misdirected message");
            return;
        }
        if self.is_stopped() || self.leaves_out(envelope.from) {
            return;
        }
        let has_incarnations = self.incarnation != 0 && envelope.incarnation != 0;
        let nonces = Nonces {
            history: has_incarnations.then(|| self.history.nonce()),
            barrier: self.lifecycle.barrier().map(|barrier| barrier.question),
        };
        let Incoming { sender, rpc } = messages::decode(envelope, nonces);
        if has_incarnations {
            self.check_history(sender, rpc);
        } else {
            self.on_checked_message(sender, rpc);
        }
    }

    pub(super) fn on_checked_message(&mut self, sender: Sender, rpc: Rpc) {
        let (from, term) = (sender.node, sender.term);
        if let Rpc::BarrierResponse { index, .. } = rpc {
            return self.on_barrier_response(term, index);
        }
        if self.is_lost() {
            return self.on_message_while_lost(sender, rpc);
        }
        // A new replica learns of its group from the requests of non-members. A response always comes from a member.
        if rpc.is_response() && !self.configuration.contains(from) {
            tracing::debug!(group = %self.id, %from, "message from no member");
            return;
        }
        if !self.is_admitted(sender, &rpc) {
            tracing::debug!(group = %self.id, %from, "message from another incarnation of a member");
            return;
        }
        if rpc.proposes_malformed_address() {
            tracing::debug!(group = %self.id, %from, "message with a malformed address");
            return;
        }
        if !self.configuration.contains(from) && self.refuses_stranger(from, term, &rpc) {
            return;
        }
        if self.takes_recovery_pre_vote(from, term, &rpc) {
            return;
        }
        if rpc.scope() == Scope::AnyTerm || self.check_term(from, term, &rpc) {
            self.dispatch(from, term, rpc);
        }
    }

    /// The rules that all servers follow (Raft Figure 2): newer terms rule, older ones are told so. Returns whether
    /// the message is of this replica's term now, and still to be handled.
    fn check_term(&mut self, from: NodeId, term: Term, rpc: &Rpc) -> bool {
        if term < self.hard_state.term {
            self.on_old_term(from, rpc);
            return false;
        }
        term == self.hard_state.term || self.enter_newer_term(from, term, rpc)
    }

    fn dispatch(&mut self, from: NodeId, term: Term, rpc: Rpc) {
        match rpc {
            Rpc::Propose {
                first_request,
                payloads,
            } => {
                self.on_forwarded_proposals(from, first_request, payloads);
            }
            Rpc::ProposeResponse {
                first_request,
                count,
                outcome,
            } => {
                self.on_propose_response(first_request, count, outcome, term);
            }
            Rpc::ReadIndex { request } => self.on_forwarded_read(from, request, term),
            Rpc::ReadIndexResponse { request, index } => {
                let index = index.ok_or(Refusal::NoLeader);
                self.effects().reads.push(ReadOutcome { request, index });
            }
            Rpc::ProposeConfChange { request, change } => {
                self.on_forwarded_conf_change(from, request, *change);
            }
            Rpc::TransferLeadership { to } => self.on_transfer(to),
            Rpc::LeadershipRequest | Rpc::LeadershipOffer => self.on_want_leadership(from),
            Rpc::MembershipRequest | Rpc::WakeUp => self.on_membership_request(from),
            Rpc::RemovalNotice(report)
            | Rpc::CommitNotice(report)
            | Rpc::HistoryResponse(report) => {
                if let Some(account) = &report.history {
                    self.learn_commit(from, account);
                }
                self.on_removed(
                    from,
                    term,
                    &report.membership,
                    report.applied,
                    Coverage::Unknown,
                );
            }
            Rpc::BarrierRequest { nonce } => self.on_barrier_request(from, nonce),
            // The steps before the dispatch have handled these. The term is the whole content of `StaleTerm`.
            Rpc::HistoryRequest { .. }
            | Rpc::HistoryUnsupported
            | Rpc::BarrierResponse { .. }
            | Rpc::StaleTerm => {}
            Rpc::Join(request) => self.on_join(from, *request),
            Rpc::JoinRefused(reason) => self.on_join_refused(reason),
            Rpc::PreVote(request) => self.on_pre_vote(from, term, request),
            Rpc::RequestVote(request) => self.on_request_vote(from, request),
            Rpc::PreVoteResponse { granted } => self.on_pre_vote_response(from, granted),
            Rpc::RequestVoteResponse {
                granted,
                last_index,
                last_term,
            } => self.on_vote_response(from, granted, (last_index, last_term)),
            Rpc::InstallSnapshot { snapshot } => self.on_install_snapshot(from, snapshot),
            Rpc::AppendEntries {
                prev_index,
                prev_term,
                commit,
                blocks,
            } => {
                self.on_append(from, prev_index, prev_term, commit, &blocks);
            }
            Rpc::Heartbeat { commit, read_round } => {
                self.on_heartbeat(from, commit, read_round);
            }
            Rpc::Quiesce { commit, ticks } => self.on_rest(from, commit, ticks),
            Rpc::AppendEntriesResponse(response) => self.on_append_response(from, response),
            Rpc::HeartbeatResponse { read_round } => {
                self.on_heartbeat_response(from, read_round);
            }
            Rpc::TimeoutNow => self.on_timeout_now(),
        }
    }

    /// A message of a newer term. Returns whether it is still to be handled.
    fn enter_newer_term(&mut self, from: NodeId, term: Term, rpc: &Rpc) -> bool {
        match rpc {
            Rpc::PreVote(request) | Rpc::RequestVote(request)
                if !request.transfer && self.leader_is_alive() =>
            {
                false // thesis §4.2.3: a removed or cut-off server must not disturb the others
            }
            Rpc::PreVote(request) => {
                self.on_pre_vote(from, term, *request); // promises nothing, so changes nothing
                false
            }
            Rpc::PreVoteResponse { granted: true } => {
                self.on_pre_vote_response_ahead(from, term);
                false
            }
            _ => self.follow_term(term, (rpc.scope() == Scope::Leader).then_some(from)),
        }
    }

    /// Enters a newer term, or comes nearer to one that is far away. Returns whether it is there.
    ///
    /// Terms only rise. Could one message name the largest of them, two would end a group for good. First
    /// a heartbeat of the last term but one is followed, and that term is durable. Then a `TimeoutNow`
    /// has the replica campaign in the last one, and no election can follow.
    pub(super) fn follow_term(&mut self, term: Term, leader: Option<NodeId>) -> bool {
        let farthest = Term(self.hard_state.term.0.saturating_add(MAX_TERM_STEP));
        if term > farthest {
            tracing::warn!(group = %self.id, %term, "a term that no election has led to");
            self.become_follower(farthest, None);
            return false;
        }
        self.become_follower(term, leader);
        true
    }

    /// A message of an old term. Its sender learns the newer one (Raft Figure 2), or it could wait for ever: a
    /// node that came back with a higher term ignores the leader, and cannot tell the term by a campaign.
    /// With pre-vote and check-quorum the others ignore that; and who joins has no vote to campaign for.
    fn on_old_term(&mut self, from: NodeId, rpc: &Rpc) {
        match rpc {
            Rpc::AppendEntries { .. } | Rpc::Heartbeat { .. } | Rpc::Quiesce { .. } => {
                self.promise(from, Rpc::StaleTerm);
            }
            Rpc::PreVote(_) => self.send(from, Rpc::PreVoteResponse { granted: false }),
            // Or two that campaign by turns, one always a few terms behind, could do so for ever.
            Rpc::RequestVote(request) => {
                let response = Rpc::RequestVoteResponse {
                    granted: false,
                    last_index: request.last_index,
                    last_term: request.last_term,
                };
                self.send(from, response);
            }
            _ => {} // the sender waits for no answer
        }
    }

    /// Whether a leader's lease may rest on this replica, which has lately echoed a heartbeat or started.
    ///
    /// That promise outlasts its term. Otherwise: 1. a follower echoes a heartbeat; 2. a late response tells it a candidate's
    /// term, in which it knows no leader; 3. it votes, and the former leader serves stale reads by its lease.
    pub(super) fn may_back_lease(&self) -> bool {
        self.limits.reads != ReadMode::Index
            && self.election.promise_elapsed < self.limits.election_ticks
    }

    /// Whether a leader may live that counts on our patience (thesis §6.2, §4.2.3).
    fn leader_is_alive(&self) -> bool {
        let is_heard = self.leader.is_some()
            && !self.election.is_leader_down
            && self.election.elapsed < self.limits.election_ticks;
        self.limits.check_quorum && (is_heard || self.may_back_lease())
    }
}

/// Election timeouts without a leader after which a stranger is heard. An election among the members begins earlier.
const LEADERLESS_TIMEOUTS: u32 = 2;

impl Group {
    /// Returns whether the message is dropped. A sender that waits for an answer gets a refusal.
    pub(super) fn refuses_stranger(&mut self, from: NodeId, term: Term, rpc: &Rpc) -> bool {
        let may_be_member = self.leader == Some(from) || self.may_lack_members();
        let is_left_out = epoch(term) < epoch(self.term());
        match rpc {
            Rpc::Propose {
                first_request,
                payloads,
            } => self.refuse_forwarded(from, *first_request, payloads.len(), Refusal::NoLeader),
            Rpc::ProposeConfChange { request, .. } => {
                self.refuse_forwarded(from, *request, 1, Refusal::NoLeader);
            }
            Rpc::TransferLeadership { .. } => {}
            Rpc::TimeoutNow if self.leader != Some(from) => {}
            Rpc::Join(request) if request.node != from => {}
            Rpc::JoinRefused(_) if !may_be_member => {}
            // A member that a recovery has left out must not learn the term. Else: 1. it is elected in a higher one by others
            // like it; 2. a survivor restarts, and follows it; 3. two histories are mixed.
            _ if is_left_out && rpc.scope() != Scope::AnyTerm => {}
            // A message of an older term changes nothing, and its sender is told the newer one.
            _ if may_be_member || rpc.scope() == Scope::AnyTerm || term < self.term() => {
                return false;
            }
            // The question keeps a true leader from resting before this replica follows it.
            Rpc::Heartbeat { .. } | Rpc::Quiesce { .. } => self.send(from, Rpc::WakeUp),
            _ => {}
        }
        tracing::debug!(group = %self.id, %from, "refused a message from a node that is no member");
        true
    }

    /// Whether the group may have members that this replica does not know and has to hear.
    fn may_lack_members(&self) -> bool {
        self.is_joining()
            || self.log.may_hold_conf_change()
            || !self.limits.check_quorum
            || self.election.leaderless_ticks >= LEADERLESS_TIMEOUTS * self.limits.election_ticks
    }
}
