//! Leadership transfer (Raft thesis §3.10).
//!
//! 1. The leader stops accepting proposals.
//! 2. It replicates its whole log to the target, which is the **transferee**.
//! 3. It sends `TimeoutNow`. The transferee campaigns before any other timer expires, and so very likely wins.
//!
//! The leader abandons a transfer that has not finished within an election timeout.

use super::message::Message;
use super::progress::Wanted;
use super::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Handles a request to transfer the leadership to `to`. A follower forwards the request to its leader.
    ///
    /// A leader starts the transfer if `to` may lead, which means that it is a voter and stores the data. A request that names the
    /// leader itself cancels the transfer in progress. Any other request is ignored.
    pub(super) fn on_transfer(&mut self, to: NodeId) {
        // An operator may have forced this leader's election after a loss of quorum. The previous leader may then still hold a lease
        // for reads, and no transfer starts until that lease has ended.
        if self.awaits_lease_end() {
            return;
        }
        let last = self.log.last();
        let may_lead = self.configuration.may_lead(to) && !self.is_in_doubt(to);
        match &mut self.role {
            Role::Leader(leader) => {
                let Some(peer) = leader.peers.get_mut(&to).filter(|_| may_lead) else {
                    // `to` may not lead, or it is the leader itself, which is not among its own peers.
                    if to == self.node {
                        leader.transferee = None;
                    }
                    return;
                };
                let previous_transferee = leader.transferee.replace(to);
                if previous_transferee == Some(to) {
                    return; // this transfer is already in progress
                }
                // `requesting_transferee` is set only for a transfer that the transferee itself has requested. In that case,
                // `on_leadership_request` sets it after this call.
                leader.requesting_transferee = None;
                self.election.elapsed = 0; // on a leader, this counter also times the transfer
                if peer.matched == last {
                    leader.timeout_now_due = true;
                } else {
                    peer.schedule(Wanted::Append);
                }
            }
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                if let Some(leader) = self.leader {
                    self.send(leader, Message::TransferLeadership { to });
                }
            }
        }
    }

    /// Sends `TimeoutNow` if the transferee has the whole log (`timeout_now_due`). The leader calls this after it has sent its appends.
    pub(super) fn send_timeout_now(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if std::mem::take(&mut leader.timeout_now_due)
            && let Some(to) = leader.transferee
        {
            leader.timeout_now_sent = true;
            self.send(to, Message::TimeoutNow);
        }
    }

    /// Campaigns at once, at the leader's request. No pre-vote is needed, because the leader wants to be replaced. The vote
    /// requests have the `transfer` flag (the argument of `become_candidate`), so that voters respond although their leader is alive.
    pub(super) fn on_timeout_now(&mut self) {
        if matches!(self.role, Role::Follower) && self.may_campaign() {
            self.become_candidate(true);
        }
    }

    /// Returns the best transferee and its match index: the most up-to-date peer that may lead and satisfies `is_eligible`.
    /// `rotation` breaks ties, so a caller that increments it tries peers with equal logs in turn.
    pub(super) fn best_transferee(
        &self,
        rotation: u64,
        is_eligible: impl Fn(&super::progress::Progress) -> bool,
    ) -> Option<(NodeId, Index)> {
        let candidates = self.progress().filter(|(id, _)| !self.is_in_doubt(*id));
        let candidates =
            candidates.filter(|(id, peer)| self.configuration.may_lead(*id) && is_eligible(peer));
        let mut candidates: Vec<_> = candidates.map(|(id, peer)| (id, peer.matched)).collect();
        // `checked_rem` returns `None` if there is no candidate. `max_by_key` picks the last of the peers with equal logs, and the
        // rotation changes which peer that is.
        let steps = usize::try_from(rotation)
            .ok()?
            .checked_rem(candidates.len())?;
        candidates.rotate_right(steps);
        candidates.into_iter().max_by_key(|&(_, matched)| matched)
    }
}
