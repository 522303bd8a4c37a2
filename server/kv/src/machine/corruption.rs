//! What the members of a group tell each other of their history, and the alarm CORRUPT.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use multiraft_proto::kv_command::HistoryCheck;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::{Inner, KvMachine};
use crate::compare::begins_with_digests;
use crate::error::{KvError, Refusal};
use crate::group::Group;
use crate::rows::Setting;
use crate::txn::Writer;

/// Checks that wait for this node to compare them. Older ones are forgotten, as when the log is applied again after a
/// start: there will be others. A node with 10,000 busy groups applies 1,000 a second.
pub(super) const MAX_PENDING_CHECKS: usize = 4096;

pub(super) type MissedChecks = Mutex<BTreeSet<GroupId>>;

/// What a member has told of its history, as an entry of the log.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AppliedCheck {
    /// Its group.
    pub group: GroupId,
    /// The entry.
    pub index: Index,
    /// What it says. The entry that begins a comparison of digests has the fingerprint of this member as its hash.
    pub check: HistoryCheck,
}

impl KvMachine {
    /// What members tell of their history from now on.
    pub fn checks(&self) -> broadcast::Receiver<AppliedCheck> {
        self.inner.checks.subscribe()
    }

    /// The groups that applied a check before [`Self::checks`] was called.
    #[doc(hidden)]
    pub fn take_missed_checks(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut *self.inner.missed_checks.lock())
    }

    /// Those of some groups that are in memory, each with its newest revision and whether a member has the alarm CORRUPT.
    /// A group that nobody has used since the start has not changed since then.
    pub fn comparable(&self, groups: &[GroupId]) -> Vec<(GroupId, i64, bool)> {
        let loaded = groups.iter().filter(|group| self.inner.is_loaded(**group));
        let describe = |group: &Group| (group.id, group.state.revision, !group.corrupt.is_empty());
        loaded
            .filter_map(|group| self.inner.read_without_index(*group, describe).ok())
            .collect()
    }

    /// The groups that were opened, restored or changed since their last comparison of digests, or in which a member has the alarm
    /// CORRUPT. Never waits.
    pub fn uncompared(&self) -> Vec<GroupId> {
        let slots = self.inner.slots.read();
        let due = slots.iter().filter(|(_, slot)| {
            slot.is_uncompared.load(Ordering::Relaxed) || slot.has_alarm.load(Ordering::Relaxed)
        });
        due.map(|(id, _)| *id).collect()
    }

    /// Whether a group was not compared since it was opened or restored here. Its leader cannot know that. Never waits.
    pub fn is_unverified(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_unverified.load(Ordering::Relaxed))
    }

    /// The members with the alarm CORRUPT.
    pub fn corrupt_members(&self, group: GroupId) -> Result<BTreeSet<u64>, KvError> {
        self.inner
            .read_without_index(group, |group| group.corrupt.clone())
    }

    /// Whether any member has that alarm. Never waits.
    pub fn has_alarm(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.has_alarm.load(Ordering::Relaxed))
    }

    /// Whether this member has that alarm. Never waits.
    pub fn is_corrupt(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_corrupt.load(Ordering::Relaxed))
    }
}

impl Inner {
    /// Refuses to read a group of which this member's data is known to be wrong.
    pub(super) fn check_not_corrupt(&self, group: &Group) -> Result<(), KvError> {
        if group.corrupt.contains(&self.member) {
            return Err(Refusal::Corrupt.into());
        }
        Ok(())
    }

    /// An entry with a check was applied.
    pub(super) fn publish_check(&self, group: GroupId, index: Index, check: HistoryCheck) {
        let applied = AppliedCheck {
            group,
            index,
            check,
        };
        let mut missed = self.missed_checks.lock();
        if self.checks.send(applied).is_err() {
            missed.insert(group);
        }
    }
}

impl Writer<'_> {
    /// The entry that begins a comparison of digests gets this member's fingerprint: each member takes it here.
    pub(super) fn fingerprinted(&mut self, mut check: HistoryCheck) -> HistoryCheck {
        if begins_with_digests(&check) {
            check.hash = self.group.fingerprint();
            self.group.mark_compared();
        }
        check
    }

    /// Only CORRUPT is kept: NOSPACE is what a node finds on its disk.
    pub(super) fn change_alarm(&mut self, request: &AlarmRequest) -> AlarmResponse {
        let (member_id, corrupt) = (request.member_id, &mut self.group.corrupt);
        let is_changed = match AlarmAction::try_from(request.action) {
            _ if request.alarm != AlarmType::Corrupt as i32 => false,
            Ok(AlarmAction::Activate) => corrupt.insert(member_id),
            Ok(AlarmAction::Deactivate) => corrupt.remove(&member_id),
            Ok(AlarmAction::Get) | Err(_) => false,
        };
        if is_changed {
            let is_corrupt = corrupt.contains(&member_id);
            let setting = is_corrupt.then(|| Setting::Corrupt(member_id).encode());
            self.group
                .settings
                .put(Setting::corrupt_key(member_id), setting);
        }
        let changed = AlarmMember {
            member_id,
            alarm: request.alarm,
        };
        AlarmResponse {
            header: Some(self.header()),
            alarms: is_changed.then_some(changed).into_iter().collect(),
        }
    }
}
