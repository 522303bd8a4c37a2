//! A quorum recovery can leave a group with two histories. The record follows one, and casts out the members of the other.
//!
//! A recovery by a recorded member wins, as the operator has asked. Any other history is a rival. The recorded voters are then
//! challenged to log a fence, and the rival is cast out if they can. Otherwise: 1. a node is cut off, and recovered by mistake;
//! 2. the group replaces it, and runs for months; 3. the node returns with a higher epoch, and the others delete their replicas.
//!
//! A rival with a later history wins if the recorded voters do not log that fence within 30 s.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, PendingFence, Sighting};

use super::Directory;
use crate::internal::recovery::{has_member, is_unrecorded};
use crate::{members, same_group};

/// The time after which a later history wins against recorded voters that do not answer its challenge.
const CHALLENGE_TIME: Duration = Duration::from_secs(30);

/// The members of other histories that the record does not list.
#[derive(Debug)]
pub(super) struct Rival {
    nodes: BTreeSet<u32>,
    since: Duration,
}

fn is_listed(group: &GroupRecord, node: u32) -> bool {
    members(group).any(|member| member == node)
}

/// A report counts only for the version of the record that its sender has seen.
fn is_about(old: &GroupRecord, seen: &Sighting) -> bool {
    seen.revision == old.revision && old.state() != State::Purged && same_group(old, seen)
}

/// Casts out what a credible report proves to be another history.
pub(super) fn note_recovery(group: &mut GroupRecord, seen: &Sighting, rival: Option<Rival>) {
    let rivals = rival.into_iter().flat_map(|rival| rival.nodes);
    let mut others: BTreeSet<u32> = rivals.filter(|node| !is_listed(group, *node)).collect();
    if is_unrecorded(group, seen) {
        others.extend(members(group));
        (group.epoch, group.r#move, group.destination) = (seen.epoch, None, Vec::new());
        group.founders.clear();
    }
    others.retain(|node| !has_member(seen, *node) && !group.outcasts.contains(node));
    group.outcasts.extend(others);
}

impl Directory {
    /// Whether a report is from the history that the record is to follow.
    ///
    /// Outcasts can have learnt the survivors' term while they were being removed, so the epoch alone does not decide.
    pub(super) fn is_credible(&self, old: &GroupRecord, seen: &Sighting) -> bool {
        let known = seen
            .nodes
            .iter()
            .filter(|node| is_listed(old, **node))
            .count();
        let has_won = self
            .rivals
            .get(&old.group_id)
            .is_some_and(|rival| rival.since + CHALLENGE_TIME <= self.now.led);
        let is_later = (seen.epoch, seen.configuration) >= (old.epoch, old.configuration);
        is_about(old, seen)
            && !old.outcasts.iter().any(|node| has_member(seen, *node))
            && (known == seen.nodes.len()
                || (is_later && (known > 0 || seen.epoch == 0 || has_won)))
    }

    /// The record after a report that is not credible, if it changes.
    pub(super) fn challenge(&mut self, old: &GroupRecord, seen: &Sighting) -> Option<GroupRecord> {
        let nodes = seen.nodes.iter().chain(&seen.other_members).copied();
        let nodes: BTreeSet<u32> = nodes
            .filter(|node| !is_listed(old, *node) && !old.outcasts.contains(node))
            .collect();
        if nodes.is_empty() || !is_about(old, seen) || !self.catalog.older_nodes().is_empty() {
            return None;
        }
        let first = Rival {
            nodes: BTreeSet::new(),
            since: self.now.led,
        };
        self.rivals
            .entry(old.group_id)
            .or_insert(first)
            .nodes
            .extend(nodes);
        old.pending.is_none().then(|| GroupRecord {
            pending: Some(PendingFence::default()),
            ..old.clone()
        })
    }
}
