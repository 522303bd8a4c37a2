//! Transfers ("hands over") the leadership of all groups that a node leads: for maintenance, before a shutdown, or while its disk
//! is full or stalled.
//!
//! A group may have a *preferred leader*. That node normally *requests* the leadership: it asks the current leader for a transfer.
//! A node that hands over its leaderships must therefore also stop these requests.
//!
//! `Host::hand_over_to` runs a hand-over:
//!
//! 1. It starts a transfer in each group that this node leads, and then *polls* the status of these groups.
//! 2. A leader aborts a transfer after an election timeout. The hand-over therefore starts the unfinished transfers again about once
//!    a second. Each such interval is an *attempt*.
//! 3. The hand-over ends when each group either has another leader or has no possible target, or when the caller's timeout expires.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Host, Inner};
use crate::raft::RoleName;
use crate::raft::membership::MemberRole;
use crate::shard::{GroupStatus, ShardInput};
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

/// The time between two checks of the groups that this node still leads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The ticks within which a live peer responds to a heartbeat.
const HEARTBEAT_RESPONSE_TICKS: u32 = 3;
/// The number of polls after which the unfinished transfers are started again.
const POLLS_PER_ATTEMPT: u32 = 50;

/// The reason for keeping a leadership when no voter is reachable. This condition may be temporary, because a single dropped message
/// makes a follower look unreachable.
const NO_REACHABLE_VOTER: &str = "no other voter with data can be reached";

/// The progress of a hand-over for one group that this node still leads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transfer {
    /// The group has a target, which has not taken over yet.
    Pending,
    /// The group has no target, for this reason.
    Impossible(&'static str),
}

impl Transfer {
    /// Returns the reason to report if the hand-over ends in this state.
    fn reason_for_keeping(self) -> &'static str {
        match self {
            Self::Pending => "no follower took over in time",
            Self::Impossible(reason) => reason,
        }
    }
}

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
        self.inner.lead_again();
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
        // The groups that this node led at the last poll. The timeout may expire before a shard responds to the first one.
        let mut still_led: BTreeMap<GroupId, Transfer> = (self.inner.leading.groups().into_iter())
            .map(|group| (group, Transfer::Pending))
            .collect();
        let mut initially_led_count: Option<usize> = None;
        let mut polls_in_attempt = 0;
        // With an empty list, `status` returns all groups: a *full scan*. Scanning ten thousand groups 50 times a second is too
        // expensive, so only the first and the final polls do so. The other polls list the groups that this node still leads.
        let mut groups_to_poll = Vec::new();
        let mut has_waited_for_heartbeats = false;
        let no_reachable_voter = Transfer::Impossible(NO_REACHABLE_VOTER);
        let hand_over = async {
            loop {
                let is_full_scan = groups_to_poll.is_empty();
                let groups = self.status(&groups_to_poll).await;
                let led_groups = groups
                    .iter()
                    .filter(|status| status.role == RoleName::Leader);
                let led_groups: Vec<&GroupStatus> = led_groups.collect();
                groups_to_poll = led_groups.iter().map(|status| status.group).collect();
                moved = initially_led_count
                    .get_or_insert(led_groups.len())
                    .saturating_sub(led_groups.len());
                let previous_poll = std::mem::take(&mut still_led);
                for status in led_groups {
                    let target = transfer_target(status, &is_eligible, attempt);
                    let had_no_reachable_voter =
                        previous_poll.get(&status.group) == Some(&no_reachable_voter);
                    // A transfer is started at the beginning of each attempt, and as soon as a voter becomes reachable.
                    if let Ok(target) = &target
                        && (polls_in_attempt == 0 || had_no_reachable_voter)
                    {
                        self.transfer_leadership(status.group, *target);
                    }
                    let transfer = match target {
                        Ok(_) => Transfer::Pending,
                        Err(reason) => Transfer::Impossible(reason),
                    };
                    still_led.insert(status.group, transfer);
                }
                // The hand-over can end when no transfer is pending. Before it returns:
                // 1. A full scan must find no pending transfer either, because this node may have begun to lead a group that is not polled.
                // 2. If a group has no reachable voter, the hand-over waits once for heartbeat responses, and scans again.
                if still_led.values().all(|state| *state != Transfer::Pending) {
                    let has_unreachable_voters =
                        still_led.values().any(|state| *state == no_reachable_voter);
                    if is_full_scan && (has_waited_for_heartbeats || !has_unreachable_voters) {
                        return;
                    }
                    if is_full_scan {
                        has_waited_for_heartbeats = true;
                        tokio::time::sleep(self.inner.config.tick * HEARTBEAT_RESPONSE_TICKS).await;
                    }
                    (groups_to_poll, polls_in_attempt) = (Vec::new(), 0); // the next poll is a full scan
                    continue;
                }
                polls_in_attempt = (polls_in_attempt + 1) % POLLS_PER_ATTEMPT;
                if polls_in_attempt == 0 {
                    attempt += 1;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(timeout, hand_over).await.is_ok();
        if initially_led_count != Some(0) {
            tracing::info!(
                moved,
                kept = still_led.len(),
                in_time,
                "handed over what this node led"
            );
        }
        HandedOver {
            moved,
            kept: still_led
                .into_iter()
                .map(|(group, transfer)| (group, transfer.reason_for_keeping()))
                .collect(),
        }
    }
}

impl<M: StateMachine> Inner<M> {
    pub(super) fn lead_again(&self) {
        let is_drained = self.is_drained.lock();
        if !*is_drained {
            self.broadcast(|| ShardInput::LeadAgain);
        }
    }
}

/// Chooses a group's next leader among the reachable and eligible voters with the highest match index, or returns the reason why
/// there is none. A witness (a member that votes but stores no data) cannot lead, and does not have the role `Voter`.
///
/// The choice rotates with the group id, so that one node does not get all groups. It also rotates with `attempt`, because the
/// previous target may have failed or refused.
pub(super) fn transfer_target(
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
