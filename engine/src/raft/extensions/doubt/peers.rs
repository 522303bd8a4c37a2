//! What a candidate and a leader record of a peer in doubt, and the barrier that a leader names for it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::block::EntryKind;
use crate::raft::effects::Snapshot;
use crate::raft::message::{AppendResponse, DoubtMark, Message, Sender};
use crate::raft::progress::Wanted;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

/// The newest doubt that a leader has heard of from a peer. The record stays after that doubt has ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct PeerDoubt {
    mark: DoubtMark,
    barrier: Index,
    /// Whether the peer has stored the end of this doubt.
    has_stored_end: bool,
}

impl PeerDoubt {
    fn new(mark: DoubtMark, barrier: Index) -> Self {
        Self {
            mark,
            barrier,
            has_stored_end: false,
        }
    }
}

impl Group {
    /// Lets a leader learn from an unmarked response that a newcomer has stored the end of its doubt.
    ///
    /// Only an acknowledgement shows that, because it waits for the peer's disk. The leader asks for one if a heartbeat response comes first.
    pub(in crate::raft) fn record_sure_response(&mut self, sender: Sender, response: &Message) {
        let is_current = sender.term == self.term();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let doubt = leader.doubts.get_mut(&sender.node);
        let Some(doubt) =
            doubt.filter(|it| is_current && it.mark.is_newcomer && !it.has_stored_end)
        else {
            return;
        };
        match response {
            Message::AppendEntriesResponse(AppendResponse::Accepted { last }) => {
                doubt.has_stored_end = *last >= doubt.barrier;
                self.maybe_leave_joint();
            }
            Message::HeartbeatResponse { .. } => {
                if let Some(peer) = leader.peers.get_mut(&sender.node) {
                    peer.schedule(Wanted::Append);
                }
            }
            _ => {}
        }
    }

    /// Whether this leader must expect the member to be a newcomer after a restart.
    pub(in crate::raft) fn may_restart_as_newcomer(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        (leader.doubts.get(&id)).is_some_and(|it| it.mark.is_newcomer && !it.has_stored_end)
    }

    /// Records the doubt with which a peer has marked a response. The response's own handler runs afterwards.
    pub(in crate::raft) fn record_peer_doubt(
        &mut self,
        sender: Sender,
        mark: DoubtMark,
        response: &Message,
    ) {
        let is_from_peer = sender.term == self.term() && self.configuration.contains(sender.node);
        match (&mut self.role, response) {
            (Role::PreCandidate(candidate), Message::PreVoteResponse { .. })
            | (Role::Candidate(candidate), Message::RequestVoteResponse { .. }) => {
                candidate.doubts.insert(sender.node, mark);
            }
            (Role::Leader(_), Message::HeartbeatResponse { .. }) if is_from_peer => {
                self.name_barrier(sender.node, mark);
            }
            (Role::Leader(_), Message::AppendEntriesResponse(response)) if is_from_peer => {
                self.name_barrier(sender.node, mark);
                self.forget_stale_match(sender.node, *response);
            }
            _ => {} // The response's handler ignores it too.
        }
    }

    /// Makes a new leader's first entry the barrier of the doubts that it knows: its own, and those of its voters.
    pub(in crate::raft) fn name_first_barriers(&mut self, doubts: &BTreeMap<NodeId, DoubtMark>) {
        let (term, barrier) = (self.term(), self.log.last());
        if let Some(doubt) = &mut self.doubt {
            doubt.barrier = Some((term, barrier));
        }
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for (&id, &mark) in doubts {
            leader.doubts.insert(id, PeerDoubt::new(mark, barrier));
        }
    }

    /// Ends the doubt of a witness before its addition. A witness is a voter from then on, and could not wait for a quorum.
    ///
    /// The witness gets a snapshot, which has no file, once its barrier is committed. Returns whether it was sent. No change of the
    /// membership may be pending.
    pub(in crate::raft) fn prepare_witness(&mut self, to: NodeId, mark: DoubtMark) -> bool {
        let index = self.log.commit();
        let is_committed = self
            .name_barrier(to, mark)
            .is_some_and(|barrier| barrier <= index);
        if is_committed {
            let snapshot = Snapshot {
                index,
                term: self.term(),
                membership: Box::new(self.membership().clone()),
            };
            self.send(to, Message::InstallSnapshot { snapshot });
        }
        is_committed
    }

    /// Tells a node its barrier, and returns it. For a new doubt, the leader first appends that entry, and forgets what the node has
    /// acknowledged.
    fn name_barrier(&mut self, to: NodeId, mark: DoubtMark) -> Option<Index> {
        let (term, last) = (self.term(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return None;
        };
        let known = leader.doubts.get(&to).filter(|doubt| doubt.mark == mark);
        let barrier = known.map_or(last.next(), |doubt| doubt.barrier);
        if known.is_none() {
            if let Some(peer) = leader.peers.get_mut(&to) {
                peer.forget_match(last);
            }
            leader.doubts.insert(to, PeerDoubt::new(mark, barrier));
            // A leader that leaves the group appends nothing more. The peer then gets its barrier from the next one.
            if !leader.is_leaving {
                self.log.stage(term, EntryKind::Noop, Bytes::new());
                leader.schedule_for_all(Wanted::Entries);
            }
        }
        self.record_waiting_client(to, barrier); // The peer learns of the commit at once.
        let (nonce, index) = (mark.nonce, barrier);
        self.send(to, Message::Barrier { nonce, index });
        Some(barrier)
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

    /// Whether this leader or candidate must take the member for one in doubt. The member may be the replica itself.
    pub(in crate::raft) fn is_in_doubt(&self, id: NodeId) -> bool {
        self.doubt_of(id).is_some()
    }

    /// Whether this leader or candidate must take the member for a newcomer.
    pub(in crate::raft) fn is_newcomer(&self, id: NodeId) -> bool {
        self.doubt_of(id).is_some_and(|mark| mark.is_newcomer)
    }

    /// Returns a member's present doubt, as far as this replica knows.
    ///
    /// For a leader, a member is sure from the moment at which it holds its committed barrier, even before it learns of that commit.
    fn doubt_of(&self, id: NodeId) -> Option<DoubtMark> {
        match &self.role {
            Role::Leader(_) if id == self.node => {
                self.doubt_mark().filter(|_| !self.has_committed_in_term())
            }
            _ if id == self.node => self.doubt_mark(),
            Role::Leader(leader) => {
                let (doubt, peer) = (leader.doubts.get(&id)?, leader.peers.get(&id)?);
                (peer.matched.min(self.log.commit()) < doubt.barrier).then_some(doubt.mark)
            }
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                candidate.doubts.get(&id).copied()
            }
            Role::Follower => None,
        }
    }

    /// Whether this replica leads, and must take any member for one in doubt.
    pub(in crate::raft) fn leads_in_doubt(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        self.is_in_doubt(self.node) || leader.doubts.keys().any(|&id| self.is_in_doubt(id))
    }
}
