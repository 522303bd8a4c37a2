//! Chooses the groups that a stopping node still uploads to the backup bucket.
//!
//! The node stays responsible for the groups that it led when its stop began, even after it has transferred their leadership.
//! If it becomes the leader of another group during its stop, it uploads that group only if the group's data changes.
//!
//! That restriction prevents this failure:
//! 1. All nodes stop together, and transfer the leadership of all groups to each other.
//! 2. Each new leader lists the objects of each such group in the bucket.
//! 3. The time for the final uploads runs out before they begin.

use std::collections::BTreeMap;

use multiraft_engine::types::{GroupId, Term};

/// The groups that this node leads or has led, each with the Raft term of that leadership.
pub(super) type Led = BTreeMap<GroupId, Term>;

/// The state of a node's groups when the node began to stop. `V` identifies a version of a group's data.
pub(super) struct Duties<V> {
    /// The groups that the node led at that time.
    pub led: Led,
    /// The version of each group's state. A group that is missing here counts as changed.
    pub versions: BTreeMap<GroupId, V>,
}

impl<V: PartialEq> Duties<V> {
    /// Returns the groups that the node led when it began to stop, plus those in `led_now` that have changed since.
    ///
    /// `version` returns a group's current version, or `None` if the version is unavailable. An unavailable version counts as a change.
    pub fn groups_to_upload(&self, led_now: Led, version: impl Fn(GroupId) -> Option<V>) -> Led {
        let mut groups = led_now;
        groups.retain(|group, _| {
            version(*group)
                .is_none_or(|current_version| self.versions.get(group) != Some(&current_version))
        });
        groups.extend(&self.led);
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopping_node_uploads_the_groups_it_led_and_newly_led_groups_that_changed() {
        let [transferred, regained, idle, written, unreadable, new] =
            [1, 2, 3, 4, 5, 6].map(GroupId);
        let duties = Duties {
            led: [transferred, regained].map(|it| (it, Term(1))).into(),
            versions: [transferred, regained, idle, written, unreadable]
                .map(|it| (it, 0))
                .into(),
        };
        let led = [regained, idle, written, unreadable, new].map(|it| (it, Term(3)));
        let version =
            |group| (group != unreadable).then_some(u8::from([regained, written].contains(&group)));
        let want = [
            (transferred, 1),
            (regained, 1),
            (written, 3),
            (unreadable, 3),
            (new, 3),
        ];
        assert_eq!(
            duties.groups_to_upload(led.into(), version),
            want.map(|(group, term)| (group, Term(term))).into()
        );
    }
}
