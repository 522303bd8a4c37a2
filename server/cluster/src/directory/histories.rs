//! Decides which side the directory believes when a quorum recovery has split a group into two divergent histories. A quorum
//! recovery is an operator's command that forces a group to continue with only some of its members.
//!
//! The directory is the cluster's metadata group. It keeps a record of each group's members, and updates it from the reports
//! (`Sighting`s) of the group's leader. In a record and in a report, `nodes` lists the voters with data, and `other_members` the rest.
//! Each quorum recovery raises the group's *epoch*, which is 0 for a group that was never recovered.
//!
//! After a split, both sides may report. The members of the losing side become *outcasts*, which export and delete their replicas.
//! `Directory::record_after_sighting` handles each report. It first calls `is_credible`. A credible report goes to
//! `record_outcasts_and_epoch`, and any other to `challenge_recorded_voters`.
//!
//! The rules are:
//! - A recovery wins if it was run on a member that the record lists, because the operator has asked for that recovery.
//! - A recovery on nodes that the record does not list is a *rival*. The directory then *challenges* the recorded voters: it asks them
//!   to commit one entry, which proves that they still have a quorum. If they do, the rival loses.
//! - The rival wins if the entry is not committed within 30 s. A rival with an older epoch or membership than the record never wins.
//!
//! The challenge prevents this failure:
//! 1. a node is cut off, and an operator recovers the group on it by mistake;
//! 2. the real group replaces that node, and runs for months;
//! 3. the node returns with a higher epoch, and the members of the real group delete their replicas.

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
    /// When the rival first reported. `CHALLENGE_TIMEOUT` runs from this time.
    first_report_at: Duration,
}

fn is_recorded_member(group: &GroupRecord, node: u32) -> bool {
    members(group).any(|member| member == node)
}

/// Whether the report refers to this version (`revision`) of the record. A report counts only for the version that its sender has seen.
/// It never counts for a group whose data has been purged, or for an unrelated group with the same id.
fn refers_to_record(record: &GroupRecord, sighting: &Sighting) -> bool {
    sighting.revision == record.revision
        && record.state() != State::Purged
        && same_group(record, sighting)
}

/// Updates the record from a credible report, which is a report from the winning history. These nodes become outcasts, unless the
/// report lists them as members:
/// - the nodes of `rival`, which has lost;
/// - the recorded members, if the report shows a recovery that the record lacks. The record then also gets the new epoch.
pub(super) fn record_outcasts_and_epoch(
    group: &mut GroupRecord,
    sighting: &Sighting,
    rival: Option<Rival>,
) {
    let rivals = rival.into_iter().flat_map(|rival| rival.nodes);
    let mut new_outcasts: BTreeSet<u32> = rivals
        .filter(|node| !is_recorded_member(group, *node))
        .collect();
    if shows_unrecorded_recovery(group, sighting) {
        new_outcasts.extend(members(group));
        group.epoch = sighting.epoch;
        // The recovery cancels the current replica move, and the operator's request for certain voters (`destination`).
        // The group's initial members (`founders`) no longer need to bootstrap.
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
    /// A report must refer to the current record, and must not include an outcast. This holds even for a report with a high epoch.
    /// A high epoch proves nothing, because the epoch is derived from the term, and outcasts may learn the winning side's term while
    /// they are being removed.
    pub(super) fn is_credible(&self, record: &GroupRecord, sighting: &Sighting) -> bool {
        let includes_outcast = record
            .outcasts
            .iter()
            .any(|node| has_member(sighting, *node));
        if !refers_to_record(record, sighting) || includes_outcast {
            return false;
        }
        let is_recorded = |voter: &u32| is_recorded_member(record, *voter);
        if sighting.nodes.iter().all(is_recorded) {
            return true;
        }
        // The report has voters that the record does not know. An ordinary membership change explains them if the report also has a
        // recorded voter, or if the group was never recovered. Otherwise the report comes from a rival.
        // `configuration` is the index of the log entry that has set the membership.
        let is_not_older =
            (sighting.epoch, sighting.configuration) >= (record.epoch, record.configuration);
        let has_recorded_voter = sighting.nodes.iter().any(is_recorded);
        let was_never_recovered = sighting.epoch == 0;
        let rival = self.rivals.get(&record.group_id);
        let has_challenge_timed_out = rival
            .is_some_and(|rival| rival.first_report_at + CHALLENGE_TIMEOUT <= self.monotonic_now());
        is_not_older && (has_recorded_voter || was_never_recovered || has_challenge_timed_out)
    }

    /// Handles a report that is not credible: remembers its unrecorded nodes as a rival, and starts the challenge.
    ///
    /// Returns the group's new record, whose `pending` field asks the recorded voters to commit a *fence* entry. A fence normally makes
    /// a group refuse its former name, but here only the commit matters. Returns `None` if no challenge starts, or if a fence is
    /// pending already.
    pub(super) fn challenge_recorded_voters(
        &mut self,
        record: &GroupRecord,
        sighting: &Sighting,
    ) -> Option<GroupRecord> {
        let rival_nodes: BTreeSet<u32> = sighting
            .nodes
            .iter()
            .chain(&sighting.other_members)
            .copied()
            .filter(|node| !is_recorded_member(record, *node) && !record.outcasts.contains(node))
            .collect();
        if rival_nodes.is_empty() || !refers_to_record(record, sighting) {
            return None;
        }
        let new_rival = Rival {
            nodes: BTreeSet::new(),
            first_report_at: self.monotonic_now(),
        };
        let rival = self.rivals.entry(record.group_id).or_insert(new_rival);
        rival.nodes.extend(rival_nodes);
        record.pending.is_none().then(|| GroupRecord {
            pending: Some(PendingFence::default()),
            ..record.clone()
        })
    }
}
