//! Transfers ("hands over") the leadership of all groups that a node leads: for maintenance, before a shutdown, or while its disk
//! is full or stalled.
//!
//! A group may have a *preferred leader*. That node normally *requests* the leadership: it asks the current leader for a transfer.
//! A node that hands over its leaderships must therefore also stop these requests.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Host;
use crate::raft::RoleName;
use crate::raft::membership::MemberRole;
use crate::shard::{GroupStatus, ShardInput};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

/// The time between two checks of the groups that this node still leads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The ticks within which a live peer responds to a heartbeat.
const HEARTBEAT_RESPONSE_TICKS: u32 = 3;
/// The polls in one attempt. Each attempt starts the transfers again, because a leader aborts a transfer after an election timeout.
const POLLS_PER_ATTEMPT: u32 = 50;

/// The reason for keeping a leadership when no voter is reachable. It may be temporary, because a single dropped message makes a
/// follower look unreachable.
const NO_REACHABLE_VOTER: &str = "no other voter with data can be reached";

/// The outcome of handing over all leaderships of a node.
#[derive(Debug, Default)]
pub struct HandedOver {
    /// The number of groups that this node has stopped leading.
    pub moved: usize,
    /// The groups that this node still leads, each with the reason.
    pub kept: BTreeMap<GroupId, &'static str>,
}

impl<M: StateMachine> Host<M> {
    /// Makes this node request the leadership of the groups whose preferred leader it is. Call it, for example, when the disk has
    /// free space again. Does nothing after [`Host::drain`]. After a restart, a node makes these requests automatically.
    pub fn lead_again(&self) {
        let is_drained = self.inner.is_drained.lock();
        if !*is_drained {
            self.inner.broadcast(|| ShardInput::LeadAgain);
        }
    }

    /// Stops this node from requesting leaderships until [`Host::lead_again`] is called. This transfers no leadership.
    pub fn give_way(&self) {
        self.inner.broadcast(|| ShardInput::GiveWay);
    }

    /// Like [`Host::hand_over_all`], for maintenance: the node requests no leadership until it is restarted.
    pub async fn drain(&self, timeout: Duration) -> HandedOver {
        *self.inner.is_drained.lock() = true;
        self.hand_over_all(timeout).await
    }

    /// Transfers all of this node's leaderships concurrently. Returns when the node leads no group that another node could
    /// lead, or after `timeout`. The node then requests no leadership until [`Host::lead_again`] is called.
    pub async fn hand_over_all(&self, timeout: Duration) -> HandedOver {
        self.hand_over_to(|_| true, timeout).await
    }

    /// Whether [`Host::drain`] was called.
    #[doc(hidden)]
    pub fn is_drained(&self) -> bool {
        *self.inner.is_drained.lock()
    }

    /// Like [`Host::hand_over_all`], but transfers only to the nodes for which `is_eligible` returns true.
    #[doc(hidden)]
    pub async fn hand_over_to(
        &self,
        is_eligible: impl Fn(NodeId) -> bool,
        timeout: Duration,
    ) -> HandedOver {
        if self.metrics().fenced.get() != 0 {
            return HandedOver::default(); // this node has stopped serving after a fatal error, so its peers elect other leaders
        }
        self.give_way(); // otherwise this node would request the leaderships back
        let mut attempt = 0;
        // The number of groups that this node has stopped leading.
        let mut moved = 0;
        // The groups that this node still leads. The value is the reason why no transfer is possible, or `None` during a transfer.
        let mut kept = BTreeMap::new();
        let mut initially_led_count: Option<usize> = None;
        let mut polls_in_attempt = 0;
        // The groups to poll. An empty list makes `status` scan all groups. Only the first and the final polls do that, because
        // scanning ten thousand groups 50 times a second is too expensive.
        let mut still_led = Vec::new();
        let mut has_waited = false;
        let transfers = async {
            loop {
                let is_full_scan = still_led.is_empty();
                let groups = self.status(&still_led).await;
                let led_groups = groups
                    .iter()
                    .filter(|status| status.role == RoleName::Leader);
                let led_groups: Vec<&GroupStatus> = led_groups.collect();
                still_led = led_groups.iter().map(|status| status.group).collect();
                moved = initially_led_count
                    .get_or_insert(led_groups.len())
                    .saturating_sub(led_groups.len());
                let previously_kept = std::mem::take(&mut kept);
                for status in led_groups {
                    let target = transfer_target(status, &is_eligible, attempt);
                    let was_unreachable =
                        previously_kept.get(&status.group) == Some(&Some(NO_REACHABLE_VOTER));
                    // A transfer is started at the beginning of each attempt, and as soon as a voter becomes reachable.
                    if let Ok(target) = &target
                        && (polls_in_attempt == 0 || was_unreachable)
                    {
                        self.transfer_leadership(status.group, *target);
                    }
                    kept.insert(status.group, target.err());
                }
                // If every remaining group has a reason to stay, no transfer is in progress. Before returning:
                // 1. Confirm that with a full scan.
                // 2. If voters are unreachable, wait once for their heartbeat responses, and scan again.
                if kept.values().all(Option::is_some) {
                    let has_unreachable_voters = kept
                        .values()
                        .any(|reason| *reason == Some(NO_REACHABLE_VOTER));
                    if is_full_scan && (has_waited || !has_unreachable_voters) {
                        return; // no remaining group has a transfer target
                    }
                    if is_full_scan {
                        has_waited = true;
                        tokio::time::sleep(self.inner.config.tick * HEARTBEAT_RESPONSE_TICKS).await;
                    }
                    (still_led, polls_in_attempt) = (Vec::new(), 0); // the next poll is a full scan
                    continue;
                }
                polls_in_attempt = (polls_in_attempt + 1) % POLLS_PER_ATTEMPT;
                attempt += usize::from(polls_in_attempt == 0);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(timeout, transfers).await.is_ok();
        if initially_led_count != Some(0) {
            tracing::info!(
                moved,
                kept = kept.len(),
                in_time,
                "handed over what this node led"
            );
        }
        let timeout_reason = "no follower took over in time";
        let kept = kept.into_iter();
        HandedOver {
            moved,
            kept: kept
                .map(|(group, reason)| (group, reason.unwrap_or(timeout_reason)))
                .collect(),
        }
    }
}

/// Chooses a group's next leader among the reachable and eligible voters with the highest match index, or returns the reason why
/// there is none. A witness (a member that votes but stores no data) cannot lead, and does not have the role `Voter`.
///
/// The choice rotates with the group id, so that one node does not get all groups. It also rotates with `attempt`, because the
/// previous target may have failed or refused.
fn transfer_target(
    status: &GroupStatus,
    is_eligible: impl Fn(NodeId) -> bool,
    attempt: usize,
) -> Result<NodeId, &'static str> {
    let members = &status.membership.members;
    let may_lead =
        |id: &NodeId| members.get(id).map(|member| member.role) == Some(MemberRole::Voter);
    let voters = status
        .followers
        .iter()
        .filter(|follower| may_lead(&follower.node));
    let voters: Vec<_> = voters.collect();
    if voters.is_empty() {
        return Err("it has no other voter with data");
    }
    let reachable = voters
        .iter()
        .filter(|follower| follower.is_reached && is_eligible(follower.node));
    let reachable: Vec<_> = reachable.collect();
    let max_matched = reachable.iter().map(|follower| follower.matched).max();
    let max_matched = max_matched.ok_or(NO_REACHABLE_VOTER)?;
    let best: Vec<_> = reachable
        .iter()
        .filter(|follower| follower.matched == max_matched)
        .collect();
    Ok(best[(status.group.0 as usize + attempt) % best.len()].node)
}
