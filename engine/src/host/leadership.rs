//! Handing over all that a node leads: for maintenance, before it stops, and while its disk is full or hangs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Host;
use crate::raft::RoleName;
use crate::raft::membership::MemberRole;
use crate::shard::{GroupStatus, ShardInput};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

/// How often it looks who leads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Ticks until a peer that is there has answered a heartbeat.
const HEARTBEAT_RESPONSE_TICKS: u32 = 3;
/// Looks after which it asks again: a leader gives up handing over after an election timeout.
const POLLS_PER_ATTEMPT: u32 = 50;

/// Why a group keeps its leader for the moment: what was sent to the others may only have been dropped once.
const NOT_REACHED: &str = "no other voter with data can be reached";

/// What became of the groups that a node led.
#[derive(Debug, Default)]
pub struct HandedOver {
    /// How many have another leader.
    pub moved: usize,
    /// Those that it still leads, and why.
    pub kept: BTreeMap<GroupId, &'static str>,
}

impl<M: StateMachine> Host<M> {
    /// Asks for what this node is to lead and has handed over: its disk has room again, say. A drained node does not.
    /// After a restart a node asks by itself.
    pub fn lead_again(&self) {
        let is_drained = self.inner.is_drained.lock();
        if !*is_drained {
            self.inner.broadcast(|| ShardInput::LeadAgain);
        }
    }

    /// The node asks for no group until [`Host::lead_again`]. It keeps those that it leads.
    pub fn give_way(&self) {
        self.inner.broadcast(|| ShardInput::GiveWay);
    }

    /// As [`Host::hand_over_all`], for maintenance: the node asks for no group until its next start.
    pub async fn drain(&self, timeout: Duration) -> HandedOver {
        *self.inner.is_drained.lock() = true;
        self.hand_over_all(timeout).await
    }

    /// Hands over all that this node leads, all groups at once. Returns when it leads nothing that another node could
    /// lead, and no later than `patience`. The node asks for no group until [`Host::lead_again`].
    pub async fn hand_over_all(&self, timeout: Duration) -> HandedOver {
        self.hand_over_to(|_| true, timeout).await
    }

    /// Whether [`Host::drain`] was called.
    #[doc(hidden)]
    pub fn is_drained(&self) -> bool {
        *self.inner.is_drained.lock()
    }

    /// As [`Host::hand_over_all`], to the nodes that are fit.
    #[doc(hidden)]
    pub async fn hand_over_to(
        &self,
        is_eligible: impl Fn(NodeId) -> bool,
        timeout: Duration,
    ) -> HandedOver {
        if self.metrics().fenced.get() != 0 {
            return HandedOver::default(); // its peers hear nothing of it, and have elected others
        }
        self.give_way();
        let mut attempt = 0;
        let mut moved = 0;
        let mut kept = BTreeMap::new();
        let mut led: Option<usize> = None;
        let mut polls = 0;
        // Empty: all groups. So at first and in the end; between, ten thousand would be told 50 times a second.
        let mut still_led = Vec::new();
        let mut has_waited = false;
        let transfers = async {
            loop {
                let is_full_scan = still_led.is_empty();
                let groups = self.status(&still_led).await;
                let leads = groups.iter().filter(|s| s.role == RoleName::Leader);
                let leads: Vec<&GroupStatus> = leads.collect();
                still_led = leads.iter().map(|status| status.group).collect();
                moved = led.get_or_insert(leads.len()).saturating_sub(leads.len());
                let before = std::mem::take(&mut kept);
                for status in leads {
                    let target = transfer_target(status, &is_eligible, attempt);
                    let was_unreachable = before.get(&status.group) == Some(&Some(NOT_REACHED));
                    if let Ok(target) = &target
                        && (polls == 0 || was_unreachable)
                    {
                        self.transfer_leadership(status.group, *target);
                    }
                    kept.insert(status.group, target.err());
                }
                if kept.values().all(Option::is_some) {
                    let is_waiting = kept.values().any(|reason| *reason == Some(NOT_REACHED));
                    if is_full_scan && (has_waited || !is_waiting) {
                        return; // nobody is left to hand anything to
                    }
                    if is_full_scan {
                        has_waited = true;
                        tokio::time::sleep(self.inner.config.tick * HEARTBEAT_RESPONSE_TICKS).await;
                    }
                    (still_led, polls) = (Vec::new(), 0);
                    continue;
                }
                polls = (polls + 1) % POLLS_PER_ATTEMPT;
                attempt += usize::from(polls == 0);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(timeout, transfers).await.is_ok();
        if led != Some(0) {
            tracing::info!(
                moved,
                kept = kept.len(),
                in_time,
                "handed over what this node led"
            );
        }
        let too_late = "no follower took over in time";
        let kept = kept.into_iter();
        HandedOver {
            moved,
            kept: kept
                .map(|(group, reason)| (group, reason.unwrap_or(too_late)))
                .collect(),
        }
    }
}

/// Who is to lead a group instead of this node: a voter with data that can be reached, and of those who
/// have all of the log another one for each group, so that one node does not get them all. Each attempt
/// takes the next one: the last may have failed, or refused.
fn transfer_target(
    status: &GroupStatus,
    is_eligible: impl Fn(NodeId) -> bool,
    attempt: usize,
) -> Result<NodeId, &'static str> {
    let members = &status.membership.members;
    let may_lead = |id: &NodeId| members.get(id).map(|m| m.role) == Some(MemberRole::Voter);
    let voters = status.followers.iter().filter(|f| may_lead(&f.node));
    let voters: Vec<_> = voters.collect();
    if voters.is_empty() {
        return Err("it has no other voter with data");
    }
    let reached = voters
        .iter()
        .filter(|f| f.is_reached && is_eligible(f.node));
    let reached: Vec<_> = reached.collect();
    let max_matched = reached.iter().map(|f| f.matched).max();
    let max_matched = max_matched.ok_or(NOT_REACHED)?;
    let best: Vec<_> = reached
        .iter()
        .filter(|f| f.matched == max_matched)
        .collect();
    Ok(best[(status.group.0 as usize + attempt) % best.len()].node)
}
