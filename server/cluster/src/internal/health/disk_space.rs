//! Decides whether a group's quorum has disk space for new data. The node's periodic health evaluation (`Health::step`) calls it.
//!
//! A node's *reserve* is the disk space that it keeps for deletions. In this module, a node is *full* when it has at most the reserve
//! left. A full node refuses the puts of its own clients, but still appends the entries that leaders send.
//!
//! A group *needs a full voter* if each quorum of its working voters includes a full node. For example, voter 1 is down, voter 2 is
//! full, and voter 3 leads. Such a group must refuse puts on all members. Otherwise the leader's puts would use up the reserve of
//! voter 2, and no deletion could commit any more.
//!
//! Nodes therefore send their peers a *notice* with two facts:
//! - Whether the sender is full.
//! - Which of the groups that the sender leads need a full voter. Only a leader knows which voters acknowledge entries.
//!
//! A group that has a quorum without the full node keeps accepting puts, and their entries use that node's reserve too. The full node
//! can therefore *decline* such a group: it rejects the group's entries, to save the reserve for the groups that need a full voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::outage::Backoff;
use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::PeerRequest;

use super::progress::Progress;
use super::{Action, FreeSpace, LedGroup, StepContext, Verdicts, is_quorum};
use crate::is_directory;

/// How often a node repeats its notice while the notice reports a lack of space.
const REPEAT_PERIOD: Duration = Duration::from_secs(1);
/// How long a notice is valid. It expires because its sender may restart with more free space.
const NOTICE_LIFETIME: Duration = Duration::from_secs(6);
/// The maximum number of groups in one part of a notice. An id takes up to five bytes, and the transport accepts 4 KiB.
const MAX_GROUPS_PER_PART: usize = 800;

/// One node's report about full disks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Notice {
    /// Whether the sender is full.
    lacks_room: bool,
    /// The groups that the sender leads, and that need a full voter.
    groups: Arc<BTreeSet<GroupId>>,
}

impl Notice {
    fn reports_shortage(&self) -> bool {
        self.lacks_room || !self.groups.is_empty()
    }

    /// Splits the notice into requests. Each part covers a range of group ids, and the ranges together cover all ids.
    fn parts(&self) -> Arc<[PeerRequest]> {
        let mut ids = self.groups.iter().map(|group| group.0).peekable();
        let (mut parts, mut next) = (Vec::new(), Some(0));
        while let Some(first) = next {
            let full_groups = ids.by_ref().take(MAX_GROUPS_PER_PART).collect();
            next = ids.peek().copied();
            parts.push(PeerRequest {
                lacks_room: Some(self.lacks_room),
                full_groups,
                full_groups_first: first,
                full_groups_end: next,
                ..PeerRequest::default()
            });
        }
        parts.into()
    }

    /// Merges one received part, which replaces the groups in its range of ids.
    fn merge_part(&mut self, part: &PeerRequest) {
        self.lacks_room = part.lacks_room();
        let is_covered = |group: &GroupId| {
            group.0 >= part.full_groups_first
                && part.full_groups_end.is_none_or(|end| group.0 < end)
        };
        let groups = Arc::make_mut(&mut self.groups);
        groups.retain(|group| !is_covered(group));
        groups.extend(
            part.full_groups
                .iter()
                .copied()
                .map(GroupId)
                .filter(is_covered),
        );
    }
}

/// This node's view of the full disks in the cluster.
#[derive(Debug, Default)]
pub(super) struct FullDisks {
    /// The notice that this node sends.
    own_notice: Notice,
    /// The peers' notices that report a lack of space, with their times of arrival.
    received: BTreeMap<NodeId, (Duration, Notice)>,
    /// The last notice that was sent to each peer, with the time of sending. Only notices that report a lack of space are kept.
    sent: BTreeMap<NodeId, (Duration, Notice)>,
    /// The peers to which a notice is in flight.
    sending: BTreeSet<NodeId>,
    /// The local groups whose quorum needs a full voter. They may use this node's reserve. The set is empty while this node has space.
    needing_reserve: Arc<BTreeSet<GroupId>>,
    /// The groups whose entries this node rejects, to save space.
    declined: Arc<BTreeSet<GroupId>>,
    /// The backoff between attempts to transfer the leadership of groups that this node wants to decline.
    transfer_backoff: Backoff,
}

impl FullDisks {
    /// Merges one part of a peer's notice.
    pub fn on_notice(&mut self, now: Duration, from: NodeId, part: &PeerRequest) {
        let (received_at, notice) = self.received.entry(from).or_default();
        *received_at = now;
        notice.merge_part(part);
    }

    /// Records that a notice to `peer` is no longer in flight.
    pub fn on_notice_sent(&mut self, peer: NodeId) {
        self.sending.remove(&peer);
    }

    /// Adds the conclusions about full disks to `verdicts`, and adds the notices and other work for the node to `actions`.
    ///
    /// `led_groups` describes all groups that this node leads, with their followers. It is `None` if they were not read in this step.
    /// `progress` tells which of those followers are stalled.
    pub fn step(
        &mut self,
        context: StepContext,
        led_groups: Option<&[LedGroup]>,
        progress: &Progress,
        verdicts: &mut Verdicts,
        actions: &mut Vec<Action>,
    ) {
        let node = context.settings.node;
        self.received.retain(|_, (received_at, notice)| {
            context.now < *received_at + NOTICE_LIFETIME && notice.reports_shortage()
        });
        for (&peer, (_, notice)) in &self.received {
            verdicts
                .full_nodes
                .extend(notice.lacks_room.then_some(peer));
            verdicts
                .needing_full_voter_by_leader
                .insert(peer, Arc::clone(&notice.groups));
        }
        self.own_notice.lacks_room = context.observed.disk.refuses_puts();
        verdicts
            .full_nodes
            .extend(self.own_notice.lacks_room.then_some(node));

        // When no disk is full, evaluating an empty list of groups clears the state of an earlier shortage.
        let led_groups = if verdicts.full_nodes.is_empty() {
            Some(&[][..])
        } else {
            led_groups
        };
        if let Some(led_groups) = led_groups {
            self.evaluate_groups(context, led_groups, progress, verdicts, actions);
        }
        verdicts
            .needing_full_voter_by_leader
            .insert(node, Arc::clone(&self.own_notice.groups));
        verdicts.needing_reserve = Arc::clone(&self.needing_reserve);
        verdicts.declined = Arc::clone(&self.declined);
        self.notify(context, actions);
    }

    /// Finds the groups led by this node that need a full voter, and declines the groups that have a quorum without this node.
    fn evaluate_groups(
        &mut self,
        context: StepContext,
        led_groups: &[LedGroup],
        progress: &Progress,
        verdicts: &Verdicts,
        actions: &mut Vec<Action>,
    ) {
        let full = &verdicts.full_nodes;
        let needs_full_voter = |led: &&LedGroup| {
            let mut working: BTreeSet<_> = working_followers(led, progress).collect();
            working.insert(context.settings.node);
            // A full voter counts as working even without progress, because it may merely be declining the group.
            working.extend(full);
            quorum_needs_full_voter(&led.members, &working, full)
        };
        self.own_notice.groups = Arc::new(
            led_groups
                .iter()
                .filter(needs_full_voter)
                .map(|led| led.group)
                .collect(),
        );

        let (needing_reserve, mut declined) = self.partition_by_need(context, verdicts);
        // `declined` starts with all groups that do not need the reserve. They are declined only if another group needs it, and half
        // of it is already used. The variants of `FreeSpace` are ordered from most space to least, so `>=` means "at most this space".
        let is_half_of_reserve_used = context.observed.disk.free_space >= FreeSpace::FewDeletions;
        if needing_reserve.is_empty() || !is_half_of_reserve_used {
            declined.clear();
        }
        self.needing_reserve = Arc::new(needing_reserve);
        let mut transfers = Vec::new();
        for led in led_groups {
            let is_target = |node: &NodeId| led.members.may_lead(*node) && !full.contains(node);
            // A leader cannot decline its own group, so it transfers the leadership first.
            if declined.remove(&led.group)
                && let Some(target) = working_followers(led, progress).find(is_target)
            {
                transfers.push(Action::Transfer(led.group, target));
            }
        }
        if transfers.is_empty() {
            self.transfer_backoff = Backoff::default();
        } else if self.transfer_backoff.is_due(context.now) {
            self.transfer_backoff
                .on_attempt(context.now, context.settings.election_time);
            actions.append(&mut transfers);
        }
        if *self.declined != declined {
            self.declined = Arc::new(declined);
            actions.push(Action::Decline(Arc::clone(&self.declined)));
        }
    }

    /// Returns the local groups that need a full voter, and the other local groups. Both sets are empty while this node has
    /// space.
    fn partition_by_need(
        &self,
        context: StepContext,
        verdicts: &Verdicts,
    ) -> (BTreeSet<GroupId>, BTreeSet<GroupId>) {
        if !self.own_notice.lacks_room {
            return Default::default();
        }
        let lookups = context.observed.lookups;
        let needs_reserve = |group: &GroupId| {
            let members_and_leader =
                || Some((lookups.members(*group)?, lookups.replica(*group).leader));
            self.own_notice.groups.contains(group)
                || verdicts.needs_full_voter(*group, members_and_leader)
        };
        // The directory (the cluster's metadata group) may always use the reserve, so it is never declined.
        let user_groups = lookups
            .groups()
            .into_iter()
            .filter(|group| !is_directory(group.0));
        user_groups.partition(needs_reserve)
    }

    /// Sends the notice to each connected peer after each change, and repeats it while space is lacking. Each peer has at most one
    /// notice in flight, so a slow peer does not delay the others.
    fn notify(&mut self, context: StepContext, actions: &mut Vec<Action>) {
        self.sent
            .retain(|_, (sent_at, _)| context.now < *sent_at + NOTICE_LIFETIME);
        let mut parts = None;
        for &peer in &context.observed.connected {
            let must_send = match self.sent.get(&peer) {
                Some((sent_at, notice)) => {
                    context.now >= *sent_at + REPEAT_PERIOD || *notice != self.own_notice
                }
                None => self.own_notice.reports_shortage(),
            };
            if !must_send || !self.sending.insert(peer) {
                continue;
            }
            if self.own_notice.reports_shortage() {
                self.sent
                    .insert(peer, (context.now, self.own_notice.clone()));
            } else {
                self.sent.remove(&peer);
            }
            let parts = parts.get_or_insert_with(|| self.own_notice.parts());
            actions.push(Action::SendDiskNotice(peer, Arc::clone(parts)));
        }
    }
}

/// Returns the followers that are reachable and make progress.
fn working_followers(led: &LedGroup, progress: &Progress) -> impl Iterator<Item = NodeId> {
    let reached = led.followers.iter().filter(|follower| follower.is_reached);
    reached
        .map(|follower| follower.node)
        .filter(|node| !progress.stands_still(led.group, *node))
}

/// Whether the `working` voters can commit, but not without those whose disks are `full`. A group that has no quorum at all
/// yields `false`, because its clients get a different error.
pub(super) fn quorum_needs_full_voter(
    members: &Configuration,
    working: &BTreeSet<NodeId>,
    full: &BTreeSet<NodeId>,
) -> bool {
    // A commit needs a quorum, and a member that can be the leader. A witness votes but stores no data, so it cannot lead.
    let can_commit = |nodes: &BTreeSet<NodeId>| {
        is_quorum(members, |node| nodes.contains(&node))
            && nodes.iter().any(|&node| members.may_lead(node))
    };
    can_commit(working) && !can_commit(&(working - full))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// Parses a set of nodes in which each digit is one node id.
    fn nodes<T: FromIterator<NodeId>>(digits: &str) -> T {
        let ids = digits.chars().filter_map(|digit| digit.to_digit(10));
        ids.filter_map(NodeId::new).collect()
    }

    #[test]
    fn puts_are_refused_when_each_live_quorum_has_a_full_voter() {
        for case @ (voters, outgoing, witnesses, live, full, is_refused) in [
            ("12", "", "", "12", "2", true),
            ("123", "", "", "123", "2", false),
            ("123", "", "", "123", "23", true),
            ("123", "", "", "12", "2", true),
            ("123", "", "", "12", "3", false),
            ("12", "", "", "124", "4", false), // a learner
            ("12", "", "", "124", "2", true),
            ("12345", "", "", "12", "2", false), // no quorum
            ("123", "", "3", "123", "2", false),
            ("123", "", "23", "123", "1", true),
            ("134", "12", "", "1234", "2", true),
        ] {
            let configuration = Configuration {
                voters: nodes(voters),
                outgoing: nodes(outgoing),
                witnesses: nodes(witnesses),
                ..Configuration::default()
            };
            let found = quorum_needs_full_voter(&configuration, &nodes(live), &nodes(full));
            assert_eq!(found, is_refused, "{case:?}");
        }
    }

    #[test]
    fn a_notice_of_any_length_fits_the_transport_and_replaces_the_earlier_one() {
        let mut received = Notice::default();
        for (count, stride) in [
            (900, 1),
            (5000, 3),
            (MAX_GROUPS_PER_PART, 7),
            (MAX_GROUPS_PER_PART + 1, 2),
            (0, 1),
        ] {
            let ids = (0..=u32::MAX).rev().step_by(stride).take(count);
            let sent = Notice {
                lacks_room: count > 0,
                groups: Arc::new(ids.map(GroupId).collect()),
            };
            for part in sent.parts().iter() {
                assert!(part.encoded_len() <= 4 << 10, "{count} groups");
                received.merge_part(part);
            }
            assert_eq!(received, sent);
        }
    }
}
