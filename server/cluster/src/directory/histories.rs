//! Decides which side the directory believes when a quorum recovery has split a group into two divergent histories. A quorum
//! recovery is an operator's command that forces a group to continue with only some of its members.
//!
//! The directory is the cluster's metadata group. It keeps a record of each group's members, and updates it from the reports
//! (`Sighting`s) of the group's leader. Each quorum recovery raises the group's *epoch*, a number that is derived from its term.
//! After a split, both sides may report. The members of the losing side become *outcasts*, which export and delete their replicas.
//!
//! The rules are:
//! - A recovery wins if it was run on a member that the record lists, because the operator has asked for that recovery.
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

/// A history of a group that diverges from the recorded one.
#[derive(Debug)]
pub(super) struct Rival {
    /// The nodes that are members in the rival history, but not in the record.
    nodes: BTreeSet<u32>,
    first_report_at: Duration,
}

fn is_recorded_member(group: &GroupRecord, node: u32) -> bool {
    members(group).any(|member| member == node)
}

/// Whether the report refers to this version of the record. A report counts only for the version that its sender has seen, and never
/// for a group whose data has been purged.
fn refers_to_record(old: &GroupRecord, sighting: &Sighting) -> bool {
    sighting.revision == old.revision && old.state() != State::Purged && same_group(old, sighting)
}

/// Updates the record from a credible report, which is a report from the winning history. The nodes that the report proves to be in
/// another history become outcasts: those of `rival`, and after a new recovery the recorded members that it has left out.
pub(super) fn record_recovery(group: &mut GroupRecord, sighting: &Sighting, rival: Option<Rival>) {
    let rivals = rival.into_iter().flat_map(|rival| rival.nodes);
    let mut new_outcasts: BTreeSet<u32> = rivals
        .filter(|node| !is_recorded_member(group, *node))
        .collect();
    if shows_unrecorded_recovery(group, sighting) {
        new_outcasts.extend(members(group));
        group.epoch = sighting.epoch;
        // The recovery also cancels any move of a replica, and the group's initial members no longer need to bootstrap.
        group.r#move = None;
        group.destination.clear();
        group.founders.clear();
    }
    new_outcasts.retain(|node| !has_member(sighting, *node) && !group.outcasts.contains(node));
    group.outcasts.extend(new_outcasts);
}

impl Directory {
    /// Whether a report is credible, which means that it comes from the history that the record should follow.
    ///
    /// The epoch alone does not decide, because outcasts may have learnt the survivors' term while they were being removed.
    pub(super) fn is_credible(&self, old: &GroupRecord, sighting: &Sighting) -> bool {
        let includes_outcast = old.outcasts.iter().any(|node| has_member(sighting, *node));
        if !refers_to_record(old, sighting) || includes_outcast {
            return false;
        }
        let is_recorded = |voter: &u32| is_recorded_member(old, *voter);
        if sighting.nodes.iter().all(is_recorded) {
            return true;
        }
        // The report has voters that the record does not know. `configuration` is the log index of a membership.
        let is_later = (sighting.epoch, sighting.configuration) >= (old.epoch, old.configuration);
        let has_recorded_voter = sighting.nodes.iter().any(is_recorded);
        let was_never_recovered = sighting.epoch == 0;
        let rival = self.rivals.get(&old.group_id);
        let has_challenge_timed_out = rival
            .is_some_and(|rival| rival.first_report_at + CHALLENGE_TIMEOUT <= self.monotonic_now());
        is_later && (has_recorded_voter || was_never_recovered || has_challenge_timed_out)
    }

    /// Records the history of a report that is not credible as a rival. Returns the updated record if the challenge must be started.
    ///
    /// The challenge is a *fence* entry, which the record asks the group to commit. A fence normally makes a group refuse a former
    /// name. Here, only its commit matters.
    pub(super) fn challenge(
        &mut self,
        old: &GroupRecord,
        sighting: &Sighting,
    ) -> Option<GroupRecord> {
        let rival_nodes: BTreeSet<u32> = sighting
            .nodes
            .iter()
            .chain(&sighting.other_members)
            .copied()
            .filter(|node| !is_recorded_member(old, *node) && !old.outcasts.contains(node))
            .collect();
        // A node on an older release cannot apply a fence entry, so its replica would stop there.
        let has_older_release = !self.catalog.nodes_on_older_release().is_empty();
        if rival_nodes.is_empty() || !refers_to_record(old, sighting) || has_older_release {
            return None;
        }
        let new_rival = Rival {
            nodes: BTreeSet::new(),
            first_report_at: self.monotonic_now(),
        };
        let rival = self.rivals.entry(old.group_id).or_insert(new_rival);
        rival.nodes.extend(rival_nodes);
        old.pending.is_none().then(|| GroupRecord {
            pending: Some(PendingFence::default()),
            ..old.clone()
        })
    }
}
