//! Decides which side the directory believes when a quorum recovery has split a group into two divergent histories.
//!
//! The directory is the cluster's metadata group. It keeps a record of each group's members, and updates it from the reports
//! (`Sighting`s) of the group's leader. Each quorum recovery raises the group's *epoch*, a number that is derived from its term.
//! After a split, both sides may report. The members of the losing side become *outcasts*, which export and delete their replicas.
//!
//! The rules are:
//! - A recovery on a member that the record lists wins, because the operator has asked for it.
//! - Any other history is a *rival*. The directory then challenges the recorded voters to prove that they still have a quorum, by
//!   committing one entry. If they do, the rival loses.
//! - If they do not commit it within 30 s, a rival with a later history wins.
//!
//! Without the challenge:
//! 1. a node is cut off, and an operator recovers the group on it by mistake;
//! 2. the real group replaces that node, and runs for months;
//! 3. the node returns with a higher epoch, and the others delete their replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, PendingFence, Sighting};

use super::Directory;
use crate::internal::recovery::{has_member, shows_unrecorded_recovery};
use crate::{members, same_group};

/// The time that the recorded voters have to commit the challenge's entry. After it, a rival with a later history wins.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes that report another history of a group and are not in its record, and the time of their first report.
#[derive(Debug)]
pub(super) struct Rival {
    nodes: BTreeSet<u32>,
    since: Duration,
}

fn is_recorded_member(group: &GroupRecord, node: u32) -> bool {
    members(group).any(|member| member == node)
}

/// Whether the report refers to this version of the record. A report counts only for the version that its sender has seen.
fn refers_to_record(old: &GroupRecord, sighting: &Sighting) -> bool {
    sighting.revision == old.revision && old.state() != State::Purged && same_group(old, sighting)
}

/// Updates the record from a credible report: the nodes that the report proves to be in another history become outcasts.
pub(super) fn record_recovery(group: &mut GroupRecord, sighting: &Sighting, rival: Option<Rival>) {
    let rivals = rival.into_iter().flat_map(|rival| rival.nodes);
    let mut new_outcasts: BTreeSet<u32> = rivals
        .filter(|node| !is_recorded_member(group, *node))
        .collect();
    if shows_unrecorded_recovery(group, sighting) {
        new_outcasts.extend(members(group));
        // The recovery also cancels any move of a replica, and the group's initial members no longer need to bootstrap.
        (group.epoch, group.r#move, group.destination) = (sighting.epoch, None, Vec::new());
        group.founders.clear();
    }
    new_outcasts.retain(|node| !has_member(sighting, *node) && !group.outcasts.contains(node));
    group.outcasts.extend(new_outcasts);
}

impl Directory {
    /// Whether a report comes from the history that the record should follow.
    ///
    /// The epoch alone does not decide, because outcasts may have learnt the survivors' term while they were being removed.
    pub(super) fn is_credible(&self, old: &GroupRecord, sighting: &Sighting) -> bool {
        let recorded_voters = sighting
            .nodes
            .iter()
            .filter(|node| is_recorded_member(old, **node))
            .count();
        // `now.led` is the directory leader's clock: the time for which it has been able to receive reports.
        let has_challenge_timed_out = self
            .rivals
            .get(&old.group_id)
            .is_some_and(|rival| rival.since + CHALLENGE_TIMEOUT <= self.now.led);
        // `configuration` is the log index of a membership.
        let is_later = (sighting.epoch, sighting.configuration) >= (old.epoch, old.configuration);
        refers_to_record(old, sighting)
            && !old.outcasts.iter().any(|node| has_member(sighting, *node))
            // Either all reported voters are recorded members, or the history is later and one of these holds: it includes a
            // recorded member, it has had no recovery, or the challenge has timed out.
            && (recorded_voters == sighting.nodes.len()
                || (is_later && (recorded_voters > 0 || sighting.epoch == 0 || has_challenge_timed_out)))
    }

    /// Notes the rival behind a report that is not credible. Returns the updated record if the challenge must be started.
    ///
    /// The challenge is a *fence* entry, which the record asks the group to commit. A fence normally makes a group refuse a former
    /// name. Here, only its commit matters.
    pub(super) fn challenge(
        &mut self,
        old: &GroupRecord,
        sighting: &Sighting,
    ) -> Option<GroupRecord> {
        let nodes = sighting
            .nodes
            .iter()
            .chain(&sighting.other_members)
            .copied();
        let nodes: BTreeSet<u32> = nodes
            .filter(|node| !is_recorded_member(old, *node) && !old.outcasts.contains(node))
            .collect();
        // No challenge starts while any node runs a release that would halt at a fence entry.
        if nodes.is_empty()
            || !refers_to_record(old, sighting)
            || !self.catalog.nodes_on_older_release().is_empty()
        {
            return None;
        }
        let new_rival = Rival {
            nodes: BTreeSet::new(),
            since: self.now.led,
        };
        self.rivals
            .entry(old.group_id)
            .or_insert(new_rival)
            .nodes
            .extend(nodes);
        old.pending.is_none().then(|| GroupRecord {
            pending: Some(PendingFence::default()),
            ..old.clone()
        })
    }
}
