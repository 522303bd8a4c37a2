//! Leadership transfer (thesis §3.10): the leader brings a voter up to date, and tells it to campaign at once.

use super::progress::Wanted;
use super::rpc::Rpc;
use super::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Hands leadership to `to`, which must vote and have data: brings it up to date, then tells it
    /// to campaign (thesis §3.10). Given up after an election timeout.
    pub(super) fn on_transfer(&mut self, to: NodeId) {
        if self.awaits_lease_end() {
            return;
        }
        let last = self.log.last();
        let may_lead = self.configuration.may_lead(to);
        match &mut self.role {
            Role::Leader(leader) => {
                let Some(peer) = leader.peers.get_mut(&to).filter(|_| may_lead) else {
                    if to == self.node {
                        leader.transferee = None;
                    }
                    return;
                };
                if leader.transferee.replace(to) == Some(to) {
                    return; // it is under way
                }
                leader.claimant = None;
                self.election.elapsed = 0;
                if peer.matched == last {
                    leader.timeout_now_due = true;
                } else {
                    peer.want(Wanted::Append);
                }
            }
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                if let Some(leader) = self.leader {
                    self.send(leader, Rpc::TransferLeadership { to });
                }
            }
        }
    }

    /// The transferee has everything: it campaigns at once, ahead of all timeouts.
    pub(super) fn send_timeout_now(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if std::mem::take(&mut leader.timeout_now_due)
            && let Some(to) = leader.transferee
        {
            leader.timeout_now_sent = true;
            self.send(to, Rpc::TimeoutNow);
        }
    }

    /// The leader hands over: campaign at once, whatever the others heard (thesis §3.10). There is
    /// no need to ask before, for nobody was cut off.
    pub(super) fn on_timeout_now(&mut self) {
        if matches!(self.role, Role::Follower) && self.may_campaign() {
            self.become_candidate(true);
        }
    }

    /// Of the peers that could lead, the one with most of the log, and how much. `turn` chooses among equals.
    pub(super) fn heir(
        &self,
        turn: u64,
        is_asked: impl Fn(&super::Progress) -> bool,
    ) -> Option<(NodeId, Index)> {
        let heirs = self.progress();
        let heirs = heirs.filter(|(id, peer)| self.configuration.may_lead(*id) && is_asked(peer));
        let mut heirs: Vec<_> = heirs.map(|(id, peer)| (id, peer.matched)).collect();
        let steps = usize::try_from(turn).ok()?.checked_rem(heirs.len())?;
        heirs.rotate_right(steps);
        heirs.into_iter().max_by_key(|heir| heir.1)
    }
}
