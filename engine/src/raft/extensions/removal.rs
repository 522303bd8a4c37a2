//! How a replica learns of its removal, and when it may be deleted.
//!
//! A removed replica may never get the entry that removes it, because the leader stops replicating to it. It asks its peers instead:
//!
//! 1. The replica sends [`Message::MembershipRequest`] when it has no leader, or is not in its own configuration (`maybe_request_membership`).
//! 2. A peer that has applied a configuration without the replica responds with [`Message::RemovalNotice`] (`on_membership_request`).
//! 3. The replica collects the notices that are not outdated (`on_membership_report`).
//! 4. When a quorum has sent notices, the replica tells its node to delete it (`maybe_finish_removal`).
//!
//! A notice holds a **report**: the sender's membership, its applied index, and a summary of its log. A **membership** is a configuration
//! with the members' addresses and the index of its last change. Other kinds of message hold a report too. Any report whose membership
//! lacks the replica counts as a removal notice.
//!
//! This file has the state, and steps 1 and 2. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `removal/notices.rs` | The notices that a replica accepts (step 3) |
//! | `removal/deletion.rs` | The deletion, and whether it may lose data (step 4) |
//! | `removal/commit_notice.rs` | The commit index for voters that have missed a committed change |
//!
//! # Other reasons for a removal
//!
//! A removal notice also tells a replica that the group continues without it in these cases:
//!
//! - The node's disk was wiped. Each data directory has a random id, its [**incarnation**](super::incarnation), and the membership
//!   still records the id of the earlier directory.
//! - An operator has forced a minority of the group to continue alone ([quorum recovery](super::recovery)).

mod commit_notice;
mod deletion;
mod notices;

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::Group;
use crate::raft::membership::Membership;
use crate::raft::message::{Message, Report};
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::types::{NodeId, Term};

/// Election timeouts without a leader after which a member asks whether it was removed.
const MEMBERSHIP_REQUEST_TIMEOUTS: u32 = 3;

/// Whether the peer that has sent a report has all entries that this replica knows to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum PeerLog {
    /// The summary of the peer's log, which the report includes, shows that it has them.
    HasCommittedEntries,
    /// The peer may lack some of them.
    MayLackCommittedEntries,
}

/// The removal notices that a replica has accepted.
#[derive(Debug, Default)]
pub(in crate::raft) struct RemovalNotices {
    /// The newest reported membership that lacks this replica.
    newest: Membership,
    /// The peers that have reported `newest`.
    pub(in crate::raft) senders: BTreeMap<NodeId, PeerLog>,
    /// The highest term in the notices of those peers.
    pub(in crate::raft) term: Term,
    /// Whether a notice was ignored because the replica has restarted, and has not scanned its log for configuration changes yet.
    needs_log_scan: bool,
}

impl RemovalNotices {
    /// Whether the replica must scan its log for configuration changes before it can accept a notice.
    pub(in crate::raft) fn needs_log_scan(&self) -> bool {
        self.needs_log_scan
    }

    /// Whether any removal notice was accepted.
    pub(in crate::raft) fn has_senders(&self) -> bool {
        !self.senders.is_empty()
    }

    pub(in crate::raft) fn newest(&self) -> &Membership {
        &self.newest
    }

    /// Whether the senders of the notices are a quorum of the `newest` membership.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    /// Like [`Self::has_quorum`], but counts only the senders whose log satisfies `is_counted`.
    fn has_quorum_of(&self, is_counted: impl Fn(PeerLog) -> bool) -> bool {
        let has_reported = |id| self.senders.get(&id).copied().map(&is_counted);
        joint_vote(self.newest.configuration().halves(), has_reported) == VoteResult::Won
    }
}

impl Group {
    /// Asks the peers for the membership if this replica may have been removed, and a request is due. Called at each tick.
    pub(in crate::raft) fn maybe_request_membership(&mut self) {
        let election_ticks = self.limits.election_ticks;
        // A non-member asks three times per election timeout, so that it is deleted soon.
        let period = if self.is_non_member() {
            (election_ticks / 3).max(1)
        } else {
            MEMBERSHIP_REQUEST_TIMEOUTS * election_ticks
        };
        let is_period_over = self.election.leaderless_ticks > 0
            && self.election.leaderless_ticks.is_multiple_of(period);
        // A new replica does not ask, because it would mistake its absence from the configuration for a removal. A replica is new if it
        // has no first snapshot yet (`must_join`), and has not been given the role that it has requested (`is_join_pending`).
        //
        // A learner that waits for its promotion has its snapshot, so it does ask. The promotion may be committed without its knowledge,
        // and the group may have no other possible leader.
        let is_new_replica = self.must_join() && self.is_join_pending();
        let needs_more_notices = self.tick_uncounted();
        if is_new_replica || !(is_period_over || needs_more_notices) {
            return;
        }
        for to in self.known_peers() {
            self.send(to, Message::MembershipRequest);
        }
    }

    /// Returns all other nodes in the applied membership, in the newest reported one, and among the nodes that this
    /// replica was told to contact in order to join.
    pub(in crate::raft) fn known_peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.configuration.all();
        if let Some(removal_notices) = self.lifecycle.removal_notices() {
            peers.extend(removal_notices.newest.configuration().all());
        }
        peers.extend(self.lifecycle.contacts());
        peers.remove(&self.node);
        peers
    }

    /// Whether this replica is joining or quarantined, or is missing from its own configuration.
    fn is_non_member(&self) -> bool {
        self.must_join() || !self.configuration.contains(self.node)
    }

    /// Responds to a `MembershipRequest`. A sender outside the configuration gets a removal notice. A member gets a response only if
    /// this replica is a voter without a leader. That response is a `CommitNotice`, from which the member learns the commit index.
    pub(in crate::raft) fn on_membership_request(&mut self, from: NodeId) {
        if !self.configuration.contains(from) {
            self.send_report(from, Message::RemovalNotice);
        } else if self.is_leaderless_voter() {
            self.send_report(from, Message::CommitNotice);
        }
    }

    /// Sends this replica's report once the reported state is durable. `to_message` wraps the report in a message. A joining or
    /// quarantined replica sends nothing.
    pub(in crate::raft) fn send_report(&mut self, to: NodeId, to_message: fn(Report) -> Message) {
        if self.must_join() {
            return;
        }
        self.send_when_durable(to, to_message(self.report(self.history_summary())));
    }

    /// Passes the addresses in a peer's membership to the transport.
    pub(in crate::raft) fn learn_addresses(&mut self, reported: &Membership) {
        let addresses = reported
            .addresses()
            .map(|(id, address)| (id, address.clone()));
        self.effects().learned.extend(addresses);
    }
}
