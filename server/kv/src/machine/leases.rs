//! Answers clients' queries about leases, and expires overdue leases on the leader.
//!
//! A replica must not delete a lease by its own clock, because the replicas would then differ. The Raft engine therefore calls
//! [`KvMachine::maintain_leases`] periodically, and proposes the commands that it returns for the groups that this node leads:
//!
//! - An *expiry* for each lease whose age exceeds its TTL. The *age* is the time since the lease's last renewal, without the
//!   periods in which the group had no leader.
//! - From time to time a [`LeaseCheckpoint`], which logs the ages of all leases. The next leader continues from these ages, so an
//!   election does not restart every TTL.
//!
//! The leader measures time only within its [`Tenure`], the continuous period in which it has led the group.
//!
//! A group's *slot* holds its in-memory state and its locks. The keys of a lease are known only while the group's index of keys is
//! loaded. `read_with_index` loads that index on demand, and `read_without_index` does not need it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_engine::leading::Leading;
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_proto::etcdserverpb::ResponseHeader;
use multiraft_proto::kv_command::LeaseExpiry;

use super::KvMachine;
use super::reads::check_applied;
use crate::command::{Request, encode_command};
use crate::error::KvError;
use crate::group::Group;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::lease::clock::Tenure;

/// The time that clients get to reach a new leader. Until its tenure is this long, a leader adds this time to every lease's TTL.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(2);
/// The time after which an expiry that has not been applied is proposed again.
const EXPIRY_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of expiries that one call proposes for each group. The engine calls about twice a second, which gives the
/// same rate as etcd.
pub(super) const MAX_EXPIRIES_PER_CALL: usize = 500;

/// An expiry that was proposed and may not be applied yet. It is remembered so that it is not proposed again at every call.
#[derive(Debug)]
pub(super) struct PendingExpiry {
    /// The log index of the lease's last renewal when the expiry was proposed.
    renewal_index: u64,
    proposed_at: Instant,
}

/// The recently proposed expiries, by group and lease id.
pub(super) type PendingExpiries = BTreeMap<(GroupId, i64), PendingExpiry>;

/// A lease, as a client sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct LeaseInfo {
    /// The granted TTL, in seconds.
    pub ttl: i64,
    /// The time until the lease expires unless it is renewed. It is accurate only on the group's leader; see [`LeaseTime`].
    pub remaining: Duration,
    /// The keys that are attached to the lease.
    pub keys: Vec<bytes::Bytes>,
}

/// The remaining time of a lease by this node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseTime {
    /// The term of the group's last applied entry.
    pub term: Term,
    /// A lower bound for the remaining time. The bound is valid only if this node is the leader of `term`.
    pub remaining: Duration,
}

/// The expiries and the lease checkpoint that are due in a group that this node leads.
pub(super) struct LeaseWork {
    pub group: GroupId,
    pub expired: Vec<LeaseExpiry>,
    pub checkpoint: Option<LeaseCheckpoint>,
}

impl KvMachine {
    /// The delay between the end of a lease's TTL and its expiry. A client starts its countdown only when the response to its renewal
    /// arrives. If that response is delayed by at most this margin, it can still promise the full TTL.
    pub const LEASE_MARGIN: Duration = Duration::from_millis(400);

    /// Returns the remaining time of the lease `id`, which is zero if it does not exist. Never waits: returns `None` while the group
    /// is being changed or loaded, or has not applied the log index `needed`.
    pub fn lease_time_now(&self, group_id: GroupId, needed: Index, id: i64) -> Option<LeaseTime> {
        let slot = self.inner.find_slot(group_id)?;
        let memory = slot.memory.try_read()?;
        let group = memory.up_to_date_group()?;
        check_applied(group, needed).ok()?;
        let lease = group.leases.get(id);
        Some(LeaseTime {
            term: group.state.term,
            remaining: lease.map_or(Duration::ZERO, |lease| group.leases.remaining(lease)),
        })
    }

    /// Returns a response header and the lease, or `None` if it does not exist. The group must have applied the entry `needed`.
    pub fn lease(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
    ) -> Result<(ResponseHeader, Option<LeaseInfo>), KvError> {
        self.lease_while(group, needed, id, Some(&mut |_| true))
    }

    /// Works like [`Self::lease`], but lets the caller limit the response's memory.
    ///
    /// `should_continue` gets the size of each attached key before it is copied, and cancels the read by returning false. If it is
    /// `None`, the keys are omitted.
    pub fn lease_while(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
        should_continue: Option<&mut dyn FnMut(usize) -> bool>,
    ) -> Result<(ResponseHeader, Option<LeaseInfo>), KvError> {
        self.inner.read_with_index(group, |group| {
            self.inner.check_not_corrupt(group)?;
            check_applied(group, needed)?;
            let Some(lease) = group.leases.get(id) else {
                return Ok((group.header(), None));
            };
            let mut keys = Vec::new();
            if let Some(should_continue) = should_continue {
                for key in &lease.keys {
                    if !should_continue(size_of::<Bytes>() + key.len()) {
                        return Err(KvError::Interrupted);
                    }
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
            let info = LeaseInfo {
                ttl: lease.ttl,
                remaining: group.leases.remaining(lease),
                keys,
            };
            Ok((group.header(), Some(info)))
        })?
    }

    /// Returns a response header and the ids of all leases. The group must have applied the entry `needed`.
    pub fn leases(
        &self,
        group: GroupId,
        needed: Index,
    ) -> Result<(ResponseHeader, Vec<i64>), KvError> {
        self.inner.read_without_index(group, |group| {
            self.inner.check_not_corrupt(group)?;
            check_applied(group, needed)?;
            let ids = group.leases.iter().map(|(id, _)| id).collect();
            Ok((group.header(), ids))
        })?
    }

    /// Returns up to `limit` of a group's leases, those with the most keys first. Each item is the key count, the id and the TTL.
    pub fn largest_leases(
        &self,
        group: GroupId,
        limit: usize,
    ) -> Result<Vec<(usize, i64, i64)>, KvError> {
        let mut leases: Vec<_> = self.inner.read_with_index(group, |group| {
            group
                .leases
                .iter()
                .map(|(id, lease)| (lease.keys.len(), id, lease.ttl))
                .collect()
        })?;
        leases.sort_unstable_by_key(|&lease| Reverse(lease));
        leases.truncate(limit);
        Ok(leases)
    }

    /// Makes the leader log a new lease checkpoint, after a snapshot was taken. A snapshot omits the ages of the leases, so its
    /// receiver must get them through the log.
    pub(crate) fn request_lease_checkpoint(&self, group: GroupId) {
        if let Some(slot) = self.inner.find_slot(group) {
            slot.with_group_mut(|group| group.leases.clock.on_snapshot());
        }
    }

    /// Sets the function that selects the groups whose leases are *paused*: they do not age. This serves groups that clients cannot
    /// reach yet, as during an import. Only the first call has an effect.
    pub fn hold_leases_of(&self, is_paused: Box<dyn Fn(GroupId) -> bool + Send + Sync>) {
        self.inner.lease_pause_filter.get_or_init(|| is_paused);
    }

    /// Returns the expiry and checkpoint commands that are due in the groups that this node leads. An expiry is repeated if its
    /// lease still exists after [`EXPIRY_RETRY_INTERVAL`].
    pub(crate) fn maintain_leases(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        // Clients cannot renew their leases while a full disk makes this node refuse requests, so that time must not age them.
        if self.lacks_room() || self.is_store_full() {
            leading.begin_anew(); // restarts the tenure in every group
        }
        let mut due_work = self.find_lease_work(leading);
        for paused in due_work.extract_if(.., |work| self.are_leases_paused(work.group)) {
            // Restarting the clock keeps the paused time from ageing the leases.
            if let Some(slot) = self.inner.find_slot(paused.group) {
                slot.with_group_mut(|group| group.leases.clock.restart());
            }
        }
        let mut pending = self.inner.pending_expiries.lock();
        pending.retain(|_, expiry| expiry.proposed_at.elapsed() < EXPIRY_RETRY_INTERVAL);
        let mut commands = Vec::new();
        for work in due_work {
            let new_expiries = work
                .expired
                .into_iter()
                .filter(|expiry| mark_pending(&mut pending, work.group, expiry));
            for expiry in new_expiries.take(MAX_EXPIRIES_PER_CALL) {
                if let Ok(command) = encode_command(Request::LeaseExpire(expiry)) {
                    commands.push((work.group, command));
                }
            }
            if let Some(checkpoint) = work.checkpoint {
                commands.push((work.group, checkpoint.to_command()));
            }
        }
        commands
    }

    fn are_leases_paused(&self, group: GroupId) -> bool {
        let filter = self.inner.lease_pause_filter.get();
        filter.is_some_and(|is_paused| is_paused(group))
    }

    /// Finds the work that is due in each group that this node leads. A group is skipped while it is being changed or loaded, and
    /// while this member has the CORRUPT alarm in it.
    pub(super) fn find_lease_work(&self, leading: &Leading) -> Vec<LeaseWork> {
        let now = Instant::now();
        let slots = self.inner.all_slots().into_iter();
        let work = slots.filter_map(|(id, slot)| {
            let since = leading.since(id)?;
            let memory = slot.memory.try_read()?;
            let group = memory.up_to_date_group()?;
            if slot.is_corrupt.load(Ordering::Relaxed) {
                return None;
            }
            lease_work_in(group, Tenure { since, now })
        });
        work.collect()
    }
}

/// Records an expiry as proposed. Returns false if the same expiry is already pending.
fn mark_pending(pending: &mut PendingExpiries, group: GroupId, expiry: &LeaseExpiry) -> bool {
    let (lease_key, renewal_index) = ((group, expiry.id), expiry.renewed_by);
    let earlier = pending.get(&lease_key);
    if earlier.is_some_and(|earlier| earlier.renewal_index == renewal_index) {
        return false;
    }
    let proposed = PendingExpiry {
        renewal_index,
        proposed_at: Instant::now(),
    };
    pending.insert(lease_key, proposed);
    true
}

/// Returns the expiries and the checkpoint that are due in a group, or `None` if there are none.
fn lease_work_in(group: &Group, tenure: Tenure) -> Option<LeaseWork> {
    let (leases, clock) = (&group.leases, &group.leases.clock);
    // The time before the clock's last restart does not count.
    let tenure = clock.measured_part_of(tenure);
    let mut expiry_margin = KvMachine::LEASE_MARGIN;
    if tenure.length() < NEW_LEADER_GRACE {
        expiry_margin += NEW_LEADER_GRACE;
    }
    let (mut expired, mut needs_checkpoint) = (Vec::new(), false);
    for (id, lease) in leases.iter() {
        if clock.age(lease, tenure) >= lease.ttl_duration() + expiry_margin {
            expired.push(LeaseExpiry {
                id,
                renewed_by: lease.renewal_index.0,
            });
        }
        needs_checkpoint |= clock.needs_checkpoint(lease, tenure);
    }
    let checkpoint = needs_checkpoint.then(|| {
        let ages = leases
            .iter()
            .map(|(_, lease)| (lease.renewal_index, clock.age(lease, tenure)));
        LeaseCheckpoint::new(group.state.term, ages)
    });
    (needs_checkpoint || !expired.is_empty()).then_some(LeaseWork {
        group: group.id,
        expired,
        checkpoint,
    })
}
