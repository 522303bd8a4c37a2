//! The state machine's part in detecting replicas whose data differs, and the CORRUPT alarm that marks such a replica.
//!
//! The members of a group compare their states through log entries, called *checks* (see `compare.rs`):
//!
//! 1. One member logs the check that begins a comparison.
//! 2. Each member applies that check, and computes its *fingerprint*: a hash of the group's whole state.
//! 3. The state machine publishes the applied check on a channel, which the node's corruption detection task reads.
//! 4. The first member logs its fingerprint in a second check. Any member that sees a fingerprint other than its own logs its own too.
//! 5. A member whose fingerprint is not that of a majority proposes the alarm for itself.
//!
//! This file implements steps 2 and 3, and applies the alarm. The detection task performs the other steps.
//!
//! The alarm belongs to one member, but is part of the replicated state, so every member knows which members have it.
//!
//! A method that is marked "Never waits" does not take the group's lock. It reads an atomic copy of a flag from the group's *slot*,
//! which holds the group's in-memory state and its locks.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use multiraft_proto::kv_command::HistoryCheck;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::{Inner, KvMachine};
use crate::compare::{begins_comparison, compares_digests};
use crate::error::{KvError, Refusal};
use crate::group::Group;
use crate::rows::Setting;
use crate::txn::Writer;

/// The capacity of the channel of applied checks. A node with 10,000 busy groups applies 1,000 checks a second. The channel may
/// overflow during the replay after a start. It then drops the oldest checks, and later comparisons make up for them.
pub(super) const MAX_PENDING_CHECKS: usize = 4096;

/// The groups that applied a check while the channel had no subscriber, as during the replay at a start.
pub(super) type MissedChecks = Mutex<BTreeSet<GroupId>>;

/// An applied log entry in which a member begins a comparison or reports its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AppliedCheck {
    /// The entry's group.
    pub group: GroupId,
    /// The entry's index.
    pub index: Index,
    /// The entry's content. If the entry begins a comparison, `hash` is replaced by this member's fingerprint.
    pub check: HistoryCheck,
}

impl KvMachine {
    /// Subscribes to the checks that are applied from now on.
    pub fn checks(&self) -> broadcast::Receiver<AppliedCheck> {
        self.inner.checks.subscribe()
    }

    /// Takes the groups that applied a check while no subscriber of [`Self::checks`] existed.
    pub fn take_missed_checks(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut *self.inner.missed_checks.lock())
    }

    /// Returns the groups that need a comparison. Never waits. A group needs one in any of these cases:
    ///
    /// - It has changed since its last comparison.
    /// - It is unverified (see `Self::is_unverified`).
    /// - Any of its members has the CORRUPT alarm.
    pub fn uncompared(&self) -> Vec<GroupId> {
        let slots = self.inner.slots.read();
        let to_compare = slots.iter().filter(|(_, slot)| {
            slot.needs_comparison.load(Ordering::Relaxed) || slot.has_alarm.load(Ordering::Relaxed)
        });
        to_compare.map(|(id, _)| *id).collect()
    }

    /// Whether this node has read a group from its store or from a snapshot, and has not compared it since. Never waits.
    ///
    /// The other members do not know about that read, so this node must begin the comparison even as a follower.
    pub fn is_unverified(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_unverified.load(Ordering::Relaxed))
    }

    /// Returns the members that have the CORRUPT alarm.
    pub fn corrupt_members(&self, group: GroupId) -> Result<BTreeSet<u64>, KvError> {
        self.inner
            .read_without_index(group, |group| group.corrupt_members.clone())
    }

    /// Whether any member has the CORRUPT alarm. Never waits.
    pub fn has_alarm(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.has_alarm.load(Ordering::Relaxed))
    }

    /// Whether this member has the CORRUPT alarm. Never waits.
    pub fn is_corrupt(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_corrupt.load(Ordering::Relaxed))
    }
}

impl Inner {
    /// Refuses a read of a group in which this member has the CORRUPT alarm.
    pub(super) fn check_not_corrupt(&self, group: &Group) -> Result<(), KvError> {
        if group.corrupt_members.contains(&self.member) {
            return Err(Refusal::Corrupt.into());
        }
        Ok(())
    }

    /// Publishes an applied check of digests, or records it as missed if there is no subscriber.
    pub(super) fn publish_check(&self, group: GroupId, index: Index, check: HistoryCheck) {
        if !compares_digests(&check) {
            return;
        }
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

// A `Writer` is the context for applying one entry to a group.
impl Writer<'_> {
    /// Inserts this member's fingerprint into a check that begins a comparison. All members compute their fingerprints at this entry,
    /// so equal states give equal results.
    pub(super) fn with_fingerprint(&mut self, mut check: HistoryCheck) -> HistoryCheck {
        if begins_comparison(&check) {
            check.hash = self.group.fingerprint();
            self.group.mark_compared();
        }
        check
    }

    /// Raises or disarms a member's CORRUPT alarm. A request for any other alarm changes nothing.
    ///
    /// A member's NOSPACE alarm needs no log entry, because each node derives it from its own disk. The alarms that clients raise
    /// through etcd's API are handled in `options.rs`.
    pub(super) fn change_alarm(&mut self, request: &AlarmRequest) -> AlarmResponse {
        let member_id = request.member_id;
        let corrupt = &mut self.group.corrupt_members;
        let is_changed = match AlarmAction::try_from(request.action) {
            _ if request.alarm != AlarmType::Corrupt as i32 => false,
            Ok(AlarmAction::Activate) => corrupt.insert(member_id),
            Ok(AlarmAction::Deactivate) => corrupt.remove(&member_id),
            Ok(AlarmAction::Get) | Err(_) => false,
        };
        if is_changed {
            // Each alarm has a row in the store. A value of `None` deletes that row.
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
