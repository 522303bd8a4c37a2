//! The checks that each received message passes before its handler runs: the sender's membership, and the rules of terms.
//!
//! Terms are Raft's logical clock (Raft §5.1, Figure 2). A replica that sees a newer term adopts it and becomes a follower.
//! A message of an older term is rejected, and its sender learns the current term unless a quorum recovery has excluded it.
//!
//! A message passes through four steps:
//!
//! 1. `on_message` checks that the sender's log has not diverged from this replica's. This is the *history check*.
//! 2. `on_history_checked_message` checks whether the sender is a member.
//! 3. `check_term` applies the rules of terms. A message that is valid in any term ([`Scope::AnyTerm`]), such as a forwarded proposal or
//!    a join request, skips this step.
//! 4. `dispatch` calls the message's handler.
//!
//! The checks also cover two failures that the paper excludes:
//!
//! - A node can lose data. To reveal the loss of a whole disk, each data directory has a random id, its **incarnation**. A replica
//!   that may have lost only some votes or entries is **in doubt**, and marks its responses.
//! - A group can lose its quorum for good. An operator then continues it with the surviving members, in a **quorum recovery**.
//!
//! # Messages from non-members
//!
//! A non-member is a node outside this replica's configuration. It cannot propose entries or request a leadership transfer, and it
//! can ask to join only for itself.
//!
//! A non-member may still be a valid leader or candidate, because the group may have added it while this replica was behind (thesis
//! §4.1). The replica accepts such a leader or candidate only if it has reason to think that its own configuration is out of date.
//!
//! The replica may therefore drop the messages of a valid leader. That is safe, and it lasts only for a while:
//!
//! 1. A majority elects a leader that this replica does not know.
//! 2. The former leader loses its quorum and steps down.
//! 3. The replica hears from no known leader for a while. It then assumes that its configuration is out of date, and accepts the new
//!    leader.
//!
//! Step 2 needs check-quorum. Without that setting, a replica accepts every leader.

use super::Group;
use super::effects::{ReadOutcome, Refusal};
use super::extensions::removal::PeerLog;
use super::message::{Envelope, Message, Scope, Sender};
use super::read_index::ReadMode;
use crate::block::lists;
use crate::types::{NodeId, Term};

/// The highest plausible term. A replica that has stored a higher term treats its disk as damaged, and is in doubt. Otherwise the
/// replica would spread that term to its group.
pub(super) const MAX_TERM: Term = Term(u64::MAX / 2);
/// The most that one message can raise a replica's term. Real terms do not differ that much: it would take over a hundred years of
/// one election per second. With this limit, it takes four billion faulty messages to reach the largest term.
const MAX_TERM_STEP: u64 = 1 << 32;

impl Group {
    /// Checks that the sender's log has not diverged from this replica's ([`super::extensions::history`]).
    /// For example, a group that was bootstrapped twice has two unrelated logs.
    pub(super) fn on_message(&mut self, envelope: Envelope) {
        if envelope.to != self.node || envelope.from == self.node {
            tracing::debug!(group = %self.id, from = %envelope.from, "misdirected message");
            return;
        }
        // A replica is stopped if its group has continued without it, or while its data is saved to a file. It ignores all messages.
        // A replica that runs a quorum recovery ignores all members except the survivors.
        if self.is_stopped() || self.own_recovery_excludes(envelope.from) {
            return;
        }
        // The logs are compared only if both nodes have an incarnation. The value 0 means that a node has none.
        let has_incarnations = self.incarnation != 0 && envelope.incarnation != 0;
        let (sender, mut message) = (envelope.sender(), envelope.message);
        if let Message::InDoubt { response, .. } = message {
            message = *response; // `sender` keeps the doubt
        }
        if has_incarnations {
            self.check_history(sender, message); // calls `on_history_checked_message` if the check passes
        } else {
            self.on_history_checked_message(sender, message);
        }
    }

    /// Runs the checks that follow the comparison of the logs: the sender's membership, incarnation and term. Then calls the
    /// message's handler.
    pub(super) fn on_history_checked_message(&mut self, sender: Sender, message: Message) {
        let (from, term) = (sender.node, sender.term);
        // Any sender may name the barrier, because a replica in doubt may not know the members.
        if let Message::Barrier { nonce, index } = message {
            return self.on_barrier(nonce, term, index);
        }
        // A valid response always comes from a member. Requests from non-members pass here, because a new replica learns of its group
        // from them.
        if message.is_response() && !self.configuration.contains(from) && !self.needs_vote_of(from)
        {
            tracing::debug!(group = %self.id, %from, "dropped a response from a non-member");
            return;
        }
        if !self.accepts_sender_incarnation(sender, &message) {
            tracing::debug!(group = %self.id, %from, "message from another incarnation of a member");
            return;
        }
        if message.proposes_malformed_address() {
            tracing::debug!(group = %self.id, %from, "message with a malformed address");
            return;
        }
        if !self.configuration.contains(from)
            && self.intercept_non_member_message(from, term, &message)
        {
            return;
        }
        if let Some(mark) = sender.doubt {
            self.record_peer_doubt(sender, mark, &message);
        } else {
            self.record_sure_response(sender, &message);
        }
        // The pre-vote of a quorum recovery uses a term far above the current one, so its responses are handled before `check_term`.
        if self.intercept_in_recovery_pre_vote(from, term, &message) {
            return;
        }
        // The history check refuses a quorum recovery's candidate that may lack an entry that this replica has committed. That check was
        // skipped if either node has no incarnation, so the same rule is applied here, from the terms in the vote request.
        if self.must_refuse_unchecked_recovery(sender, &message) {
            return self.refuse_recovery(sender, &message);
        }
        if message.scope() == Scope::AnyTerm || self.check_term(from, term, &message) {
            self.dispatch(from, term, message);
        }
    }

    /// Applies the rules of terms (Raft Figure 2, "All Servers"). Returns whether the message is now of the current term and
    /// still needs its handler.
    fn check_term(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        if self.hides_term_from(from, term) {
            self.withdraw_recovery_vote(from, term);
            return false;
        }
        if term < self.hard_state.term {
            self.on_old_term(from, message);
            return false;
        }
        term == self.hard_state.term || self.on_newer_term(from, term, message)
    }

    /// Calls the handler of a message that has passed all checks.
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
            Message::LeadershipRequest => self.on_leadership_request(from),
            Message::WakeUp => self.on_wake_up(from),
            Message::MembershipRequest => self.on_membership_request(from),
            // These messages report the sender's configuration, and may summarise its log. This replica can learn from them that it
            // has been removed, or that more entries are committed.
            Message::RemovalNotice(report)
            | Message::CommitNotice(report)
            | Message::HistoryResponse(report) => {
                if let Some(summary) = &report.history {
                    self.adopt_peer_commit(from, summary);
                }
                self.on_membership_report(
                    from,
                    term,
                    &report.membership,
                    report.applied,
                    // This path has not compared the two logs (`check_history` does), so it assumes that the sender may be behind.
                    PeerLog::MayLackCommittedEntries,
                );
            }
            // Earlier steps have handled these messages. `StaleTerm` carries nothing but its term, so `check_term` was all that it needed.
            // The last two concern the balance of the node's leaderships, which the shard keeps (`shard/leader_transfers.rs`).
            Message::HistoryRequest { .. }
            | Message::Barrier { .. }
            | Message::InDoubt { .. }
            | Message::StaleTerm
            | Message::LeadershipOffer
            | Message::WillingToLead => {}
            Message::Join(request) => self.on_join(from, *request),
            Message::JoinRefused(reason) => self.on_join_refused(reason),
            Message::DoubtRequest { nonce, founders } => {
                self.on_doubt_request(from, term, nonce, founders);
            }
            Message::DoubtResponse { nonce, presence } => {
                self.on_doubt_response(from, term, nonce, presence);
            }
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
                lists::recycle(blocks);
            }
            Message::Heartbeat { commit, read_round } => {
                self.on_heartbeat(from, commit, read_round);
            }
            Message::Quiesce { commit, ticks } => self.on_quiesce(from, commit, ticks),
            Message::AppendEntriesResponse(response) => self.on_append_response(from, response),
            Message::HeartbeatResponse { read_round } => {
                self.on_heartbeat_response(from, read_round);
            }
            Message::TimeoutNow => self.on_timeout_now(),
        }
    }

    /// Handles a message of a newer term. Returns whether the message still needs its handler.
    ///
    /// The replica adopts the newer term, with two exceptions:
    ///
    /// - It ignores a candidate while its leader is alive.
    /// - A pre-vote and its grant carry the term of a planned election, which has not begun yet.
    fn on_newer_term(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        match message {
            Message::PreVote(request) | Message::RequestVote(request)
                if !request.transfer && self.leader_is_alive() =>
            {
                // The request is ignored, because a removed or partitioned server must not disrupt the group (thesis §4.2.3). The
                // candidate of a leadership transfer is exempt, because the leader has told it to campaign.
                false
            }
            Message::PreVote(request) => {
                self.on_pre_vote(from, term, *request); // a pre-vote changes no term (thesis §9.6)
                false
            }
            Message::PreVoteResponse { granted: true } => {
                self.on_pre_vote_granted(from, term);
                false
            }
            // A message that only a leader sends (`Scope::Leader`) also identifies the new term's leader.
            _ => self.follow_term(term, (message.scope() == Scope::Leader).then_some(from)),
        }
    }

    /// Becomes a follower in a newer term, advancing by at most [`MAX_TERM_STEP`]. Returns whether it has reached `term`.
    ///
    /// Terms never decrease, so without the limit two faulty messages could stop a group permanently:
    ///
    /// 1. A heartbeat carries the second largest term, which the replica stores.
    /// 2. A `TimeoutNow` makes the replica campaign in the largest term, and no further election is possible.
    pub(super) fn follow_term(&mut self, term: Term, leader: Option<NodeId>) -> bool {
        let max_term = Term(self.hard_state.term.0.saturating_add(MAX_TERM_STEP));
        if term > max_term {
            tracing::warn!(group = %self.id, %term, "a term that no election has led to");
            self.become_follower(max_term, None);
            return false;
        }
        self.become_follower(term, leader);
        true
    }

    /// Responds to a message of an older term, so that its sender learns the current one (Raft Figure 2).
    ///
    /// The response may be the only way for a leader to learn of this replica's higher term. Without it, the replica could ignore that
    /// leader forever. A campaign would not spread the term: peers with pre-vote and check-quorum ignore it, and a joining replica never
    /// campaigns.
    fn on_old_term(&mut self, from: NodeId, message: &Message) {
        match message {
            Message::AppendEntries { .. } | Message::Heartbeat { .. } | Message::Quiesce { .. } => {
                self.send_when_durable(from, Message::StaleTerm);
            }
            Message::PreVote(_) => self.send(from, Message::PreVoteResponse { granted: false }),
            // Without this refusal, two candidates could campaign alternately forever, with one always a few terms behind.
            Message::RequestVote(request) => {
                let response = Message::RequestVoteResponse {
                    granted: false,
                    last_index: request.last_index,
                    last_term: request.last_term,
                };
                self.send(from, response);
            }
            _ => {} // the sender expects no response
        }
    }

    /// Whether this replica has promised not to vote, because a leader's read lease may depend on it. Each heartbeat response is
    /// such a promise for one election timeout. A restart counts as one too, because the promise is not stored.
    ///
    /// The promise still holds after the term changes. Otherwise:
    ///
    /// 1. A follower responds to a heartbeat.
    /// 2. A delayed message moves the follower to a candidate's term, in which it knows no leader.
    /// 3. The follower votes for that candidate, and the former leader serves stale reads under its lease.
    pub(super) fn has_lease_promise(&self) -> bool {
        self.limits.reads != ReadMode::Index
            && self.election.promise_elapsed < self.limits.election_ticks
    }

    /// Whether a leader may be alive that relies on this replica to ignore candidates (thesis §4.2.3, §6.2).
    fn leader_is_alive(&self) -> bool {
        let has_recent_leader = self.leader.is_some()
            && !self.election.is_leader_down
            && self.election.elapsed < self.limits.election_ticks;
        self.limits.check_quorum && (has_recent_leader || self.has_lease_promise())
    }
}

/// After this many election timeouts without a leader, a replica accepts a non-member as leader or candidate. The members that it
/// knows have had time to campaign by then.
const LEADERLESS_TIMEOUTS: u32 = 2;

impl Group {
    /// Filters a non-member's message by the rules in the module documentation. Returns true if the message is dropped.
    ///
    /// The arm with `return false` accepts the message, and all other arms drop it. The sender of a dropped proposal gets a refusal.
    pub(super) fn intercept_non_member_message(
        &mut self,
        from: NodeId,
        term: Term,
        message: &Message,
    ) -> bool {
        // The group may have added the sender in a configuration that this replica does not have yet.
        let may_be_new_member = self.leader == Some(from) || self.may_have_stale_configuration();
        match message {
            Message::Propose {
                first_request,
                payloads,
            } => self.refuse_forwarded(from, *first_request, payloads.len(), Refusal::NoLeader),
            Message::ProposeConfChange { request, .. } => {
                self.refuse_forwarded(from, *request, 1, Refusal::NoLeader);
            }
            Message::TransferLeadership { .. } => {} // dropped: only a member may request a transfer
            Message::TimeoutNow if self.leader != Some(from) => {} // dropped: only the leader may start a transfer
            Message::Join(request) if request.node != from => {} // dropped: only a member may forward a request
            Message::JoinRefused(_) if !may_be_new_member => {} // dropped: the sender cannot be the leader
            // A remaining message passes if its sender may be a new member, or if it is valid in any term. A message of an older term
            // passes too: it changes nothing, and `check_term` decides whether its sender learns the current term.
            _ if may_be_new_member || message.scope() == Scope::AnyTerm || term < self.term() => {
                return false;
            }
            // The message is dropped, but its sender may still be a valid leader. The leader of an idle group pauses its heartbeats.
            // `WakeUp` prevents that pause, so that this replica can follow the sender later (step 3 in the module documentation).
            Message::Heartbeat { .. } | Message::Quiesce { .. } => self.send(from, Message::WakeUp),
            _ => {} // dropped: a non-member may not lead or campaign while the configuration is current
        }
        tracing::debug!(group = %self.id, %from, "dropped a message from a non-member");
        true
    }

    /// Whether this replica's configuration may be out of date, so that a non-member could be a valid leader or candidate.
    ///
    /// The configuration may be out of date in four cases:
    ///
    /// - The replica has no log yet (`must_join`).
    /// - Its log may hold a configuration change that is not applied yet.
    /// - It is a sole voter that [listens](Self::listen_for).
    /// - It has heard from no leader for [`LEADERLESS_TIMEOUTS`] election timeouts.
    ///
    /// Without check-quorum, the result is always true. A deposed leader may then keep sending heartbeats, so this replica would
    /// never count as leaderless.
    fn may_have_stale_configuration(&self) -> bool {
        self.must_join()
            || self.log.may_hold_conf_change()
            || self.is_listening()
            || !self.limits.check_quorum
            || self.election.leaderless_ticks >= LEADERLESS_TIMEOUTS * self.limits.election_ticks
    }
}
