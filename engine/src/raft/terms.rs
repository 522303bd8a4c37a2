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
use super::message::{Envelope, Message, Scope};
use super::read_index::ReadMode;
use crate::types::{Index, NodeId, Term};

/// No replica comes this far by elections and messages. One whose disk says so is lost: it could only drive
/// its group's term up.
pub(super) const LAST_TERM: Term = Term(u64::MAX / 2);
/// The most by which one message raises a replica's term: a hundred years of elections, one a second.
/// It takes four billion messages to come to the largest term.
const MAX_TERM_STEP: u64 = 1 << 32;

impl Group {
    pub(super) fn on_message(&mut self, envelope: Envelope) {
        if self.is_stopped() || self.leaves_out(envelope.from) {
            return;
        }
        let has_incarnations = self.incarnation != 0 && envelope.incarnation != 0;
        if has_incarnations && envelope.to == self.node && envelope.from != self.node {
            self.check_history(envelope);
        } else {
            self.on_checked_message(envelope);
        }
    }

    pub(super) fn on_checked_message(&mut self, envelope: Envelope) {
        if self.takes_barrier(&envelope) {
            return;
        }
        if self.is_lost() {
            self.on_message_while_lost(envelope);
            return;
        }
        // Who is new learns of its group from requests of strangers; answers come from those asked.
        let is_known =
            !envelope.message.is_response() || self.configuration.contains(envelope.from);
        if envelope.to != self.node || envelope.from == self.node || !is_known {
            tracing::debug!(group = %self.id, from = %envelope.from, "message from no member");
            return;
        }
        if !self.is_admitted(&envelope) {
            tracing::debug!(group = %self.id, from = %envelope.from, "message of a member's other life");
            return;
        }
        if envelope.message.proposes_malformed_address() {
            tracing::debug!(group = %self.id, from = %envelope.from, "message with a malformed address");
            return;
        }
        let Envelope {
            from,
            term,
            message,
            ..
        } = envelope;
        if !self.configuration.contains(from) && self.refuses_stranger(from, term, &message) {
            return;
        }
        if self.takes_recovery_pre_vote(from, term, &message) {
            return;
        }
        if message.scope() == Scope::AnyTerm || self.check_term(from, term, &message) {
            self.dispatch(from, term, message);
        }
    }

    /// The rules that all servers follow (Raft Figure 2): newer terms rule, older ones are told so. Returns whether
    /// the message is of this replica's term now, and still to be handled.
    fn check_term(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        if term < self.hard_state.term {
            self.on_old_term(from, message);
            return false;
        }
        term == self.hard_state.term || self.enter_newer_term(from, term, message)
    }

    fn dispatch(&mut self, from: NodeId, term: Term, message: Message) {
        match message {
            Message::Propose {
                first_request,
                payloads,
            } => {
                self.on_forwarded_proposals(from, first_request, payloads);
            }
            Message::ProposeResponse {
                first_request,
                count,
                outcome,
            } => {
                self.on_propose_response(first_request, count, outcome, term);
            }
            Message::ReadIndex { request } => self.on_forwarded_read(from, request, term),
            Message::ReadIndexResponse { request, index } => {
                let index = index.ok_or(Refusal::NoLeader);
                self.effects().reads.push(ReadOutcome { request, index });
            }
            Message::ProposeConfChange { request, change } => {
                self.on_forwarded_conf_change(from, request, *change);
            }
            Message::TransferLeadership { to } => self.on_transfer(to),
            Message::WantLeadership => self.on_want_leadership(from),
            Message::AmIMember => self.on_am_i_member(from),
            Message::Removed {
                membership,
                applied,
            } => {
                if let Some(account) = membership.account() {
                    self.learn_commit(from, account);
                }
                self.on_removed(from, term, &membership, applied, Coverage::Unknown);
            }
            Message::Join(request) => self.on_join(from, *request),
            Message::JoinRefused(reason) => self.on_join_refused(reason),
            Message::PreVote(request) => self.on_pre_vote(from, term, request),
            Message::RequestVote(request) => self.on_request_vote(from, request),
            Message::PreVoteResponse { granted } => self.on_pre_vote_response(from, granted),
            Message::RequestVoteResponse {
                granted,
                last_index,
                last_term,
            } => self.on_vote_response(from, granted, (last_index, last_term)),
            Message::InstallSnapshot { snapshot } => self.on_install_snapshot(from, snapshot),
            Message::AppendEntries {
                prev_index,
                prev_term,
                commit,
                blocks,
            } => {
                self.on_append(from, prev_index, prev_term, commit, &blocks);
            }
            Message::Heartbeat { commit, read_round } => {
                self.on_heartbeat(from, commit, read_round);
            }
            Message::Rest { commit, ticks } => self.on_rest(from, commit, ticks),
            Message::AppendEntriesResponse(response) => self.on_append_response(from, response),
            Message::HeartbeatResponse { read_round } => {
                self.on_heartbeat_response(from, read_round);
            }
            Message::TimeoutNow => self.on_timeout_now(),
        }
    }

    /// A message of a newer term. Returns whether it is still to be handled.
    fn enter_newer_term(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        match message {
            Message::PreVote(request) | Message::RequestVote(request)
                if !request.transfer && self.leader_is_alive() =>
            {
                false // thesis §4.2.3: a removed or cut-off server must not disturb the others
            }
            Message::PreVote(request) => {
                self.on_pre_vote(from, term, *request); // promises nothing, so changes nothing
                false
            }
            Message::PreVoteResponse { granted: true } => {
                self.on_pre_vote_response_ahead(from, term);
                false
            }
            _ => self.follow_term(term, (message.scope() == Scope::Leader).then_some(from)),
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
    fn on_old_term(&mut self, from: NodeId, message: &Message) {
        match message {
            Message::AppendEntries { .. } | Message::Heartbeat { .. } | Message::Rest { .. } => {
                self.accept_up_to(from, Index::ZERO); // only its term matters
            }
            Message::PreVote(_) => self.send(from, Message::PreVoteResponse { granted: false }),
            // Or two that campaign by turns, one always a few terms behind, could do so for ever.
            Message::RequestVote(request) => {
                let response = Message::RequestVoteResponse {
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
        self.limits.reads != ReadMode::Index && self.age < self.limits.election_ticks
    }

    /// Whether a leader may live that counts on our patience (thesis §6.2, §4.2.3).
    fn leader_is_alive(&self) -> bool {
        let is_heard = self.leader.is_some()
            && !self.leader_lost
            && self.election_elapsed < self.limits.election_ticks;
        self.limits.check_quorum && (is_heard || self.may_back_lease())
    }
}

/// Election timeouts without a leader after which a stranger is heard. An election among the members begins earlier.
const LEADERLESS_TIMEOUTS: u32 = 2;

impl Group {
    /// Returns whether the message is dropped. A sender that waits for an answer gets a refusal.
    pub(super) fn refuses_stranger(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        let may_be_member = self.leader == Some(from) || self.may_lack_members();
        let is_left_out = epoch(term) < epoch(self.term());
        match message {
            Message::Propose {
                first_request,
                payloads,
            } => self.refuse_forwarded(from, *first_request, payloads.len(), Refusal::NoLeader),
            Message::ProposeConfChange { request, .. } => {
                self.refuse_forwarded(from, *request, 1, Refusal::NoLeader);
            }
            Message::TransferLeadership { .. } => {}
            Message::TimeoutNow if self.leader != Some(from) => {}
            Message::Join(request) if request.node != from => {}
            Message::JoinRefused(_) if !may_be_member => {}
            // A member that a recovery has left out must not learn the term. Else: 1. it is elected in a higher one by others
            // like it; 2. a survivor restarts, and follows it; 3. two histories are mixed.
            _ if is_left_out && message.scope() != Scope::AnyTerm => {}
            // A message of an older term changes nothing, and its sender is told the newer one.
            _ if may_be_member || message.scope() == Scope::AnyTerm || term < self.term() => {
                return false;
            }
            // The question keeps a true leader from resting before this replica follows it.
            Message::Heartbeat { .. } | Message::Rest { .. } => self.send(from, Message::AmIMember),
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
            || self.silence >= LEADERLESS_TIMEOUTS * self.limits.election_ticks
    }
}
