//! What a candidate and a leader record of a peer in doubt, and the barrier that a leader names for it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::block::EntryKind;
use crate::raft::message::{AppendResponse, Message, Sender};
use crate::raft::progress::Wanted;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

/// The newest doubt that a leader has heard of from a peer. The record stays after that doubt has ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct PeerDoubt {
    nonce: u64,
    barrier: Index,
}

impl Group {
    /// Records the doubt with which a peer has marked a response. The response's own handler runs afterwards.
    pub(in crate::raft) fn record_peer_doubt(
        &mut self,
        sender: Sender,
        nonce: u64,
        response: &Message,
    ) {
        let is_of_own_term = sender.term == self.term();
        match (&mut self.role, response) {
            (Role::PreCandidate(candidate), Message::PreVoteResponse { .. })
            | (Role::Candidate(candidate), Message::RequestVoteResponse { .. }) => {
                candidate.doubts.insert(sender.node, nonce);
            }
            (Role::Leader(_), Message::HeartbeatResponse { .. }) if is_of_own_term => {
                self.name_barrier(sender.node, nonce);
            }
            (Role::Leader(_), Message::AppendEntriesResponse(response)) if is_of_own_term => {
                self.name_barrier(sender.node, nonce);
                self.forget_stale_match(sender.node, *response);
            }
            _ => {} // The response's handler ignores it too.
        }
    }

    /// Makes a new leader's first entry the barrier of the doubts that it knows: its own, and those of its voters.
    pub(in crate::raft) fn name_first_barriers(&mut self, doubts: &BTreeMap<NodeId, u64>) {
        let (term, barrier) = (self.term(), self.log.last());
        if let Some(doubt) = &mut self.doubt {
            doubt.barrier = Some((term, barrier));
        }
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for (&id, &nonce) in doubts {
            leader.doubts.insert(id, PeerDoubt { nonce, barrier });
        }
    }

    /// Tells a peer its barrier. For a new doubt, the leader first appends that entry, and forgets what the peer has acknowledged.
    fn name_barrier(&mut self, to: NodeId, nonce: u64) {
        let (term, last) = (self.term(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&to) else {
            return;
        };
        let known = leader.doubts.get(&to).filter(|doubt| doubt.nonce == nonce);
        let barrier = known.map_or(last.next(), |doubt| doubt.barrier);
        if known.is_none() {
            peer.forget_match(last);
            leader.doubts.insert(to, PeerDoubt { nonce, barrier });
            // A leader that leaves the group appends nothing more. The peer then gets its barrier from the next one.
            if !leader.is_leaving {
                self.log.stage(term, EntryKind::Noop, Bytes::new());
                leader.schedule_for_all(Wanted::Entries);
            }
        }
        self.record_waiting_client(to, barrier); // The peer learns of the commit at once.
        let index = Some(barrier);
        self.send(to, Message::BarrierResponse { nonce, index });
    }

    /// Forgets a match index that the peer's rejection contradicts. An acknowledgement from before the doubt may have arrived late.
    fn forget_stale_match(&mut self, from: NodeId, response: AppendResponse) {
        let (is_in_doubt, last) = (self.is_in_doubt(from), self.log.last());
        if let AppendResponse::Rejected { prev, .. } = response
            && let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&from)
            && is_in_doubt
            && prev <= peer.matched
        {
            peer.forget_match(last);
        }
    }

    /// Whether this leader must take the member for one in doubt. The member may be the leader itself.
    ///
    /// A member is sure from the moment at which it holds its committed barrier, even before it learns of that commit.
    pub(in crate::raft) fn is_in_doubt(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        if id == self.node {
            return self.doubt.is_some() && !self.has_committed_in_term();
        }
        let is_short_of = |doubt: &PeerDoubt| {
            let peer = leader.peers.get(&id);
            peer.is_some_and(|peer| peer.matched.min(self.log.commit()) < doubt.barrier)
        };
        leader.doubts.get(&id).is_some_and(is_short_of)
    }

    /// Whether this replica leads, and must take any member for one in doubt.
    pub(in crate::raft) fn leads_in_doubt(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        self.is_in_doubt(self.node) || leader.doubts.keys().any(|&id| self.is_in_doubt(id))
    }
}
