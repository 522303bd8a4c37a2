//! Answers lease queries. On the leader, it also finds the expired leases and decides when to log a lease checkpoint.
//!
//! A lease's *age* is the time since its last renewal, without the periods in which the group had no leader. A *lease checkpoint*
//! is a log entry with these ages, from which the next leader continues. A *tenure* is a continuous period in which this node
//! leads the group.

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
use crate::lease::Lease;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::lease::clock::Tenure;

/// The time that clients get to reach a new leader. During this time, the leader adds the same amount to every lease's TTL.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(2);
/// The time after which an expiry that has not been applied is proposed again.
const EXPIRY_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of expiries that one call proposes for each group. This gives the same rate as etcd.
pub(super) const MAX_EXPIRIES_PER_CALL: usize = 500;

/// An expiry that was proposed and may not be applied yet.
#[derive(Debug)]
pub(super) struct PendingExpiry {
    /// The log index of the lease's last renewal when the expiry was proposed.
    renewed_by: u64,
    since: Instant,
}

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
    /// A lower bound for the remaining time, if this node is the leader of that term.
    pub remaining: Duration,
    /// The TTL minus the time since this node applied the last renewal, including any periods without a leader.
    pub remaining_without_pauses: Duration,
}

/// The expiries and the lease checkpoint that are due in a group that this node leads.
pub(super) struct LeaseWork {
    pub group: GroupId,
    pub expired: Vec<LeaseExpiry>,
    pub checkpoint: Option<LeaseCheckpoint>,
}

impl KvMachine {
    /// A lease expires this long after its TTL. The response to a renewal may therefore state the full TTL, as long as the renewal
    /// has taken at most this time.
    pub const LEASE_MARGIN: Duration = Duration::from_millis(400);

    /// Returns the remaining time of a lease, which is zero if it does not exist. Never waits: returns `None` while the group is
    /// being changed or loaded, or has not applied the entry `needed`.
    pub fn lease_time_now(&self, group: GroupId, needed: Index, id: i64) -> Option<LeaseTime> {
        let slot = self.inner.find_slot(group)?;
        let memory = slot.memory.try_read()?;
        let group = memory.up_to_date_group()?;
        check_applied(group, needed).ok()?;
        let lease = group.leases.get(id);
        Some(LeaseTime {
            term: group.state.term,
            remaining: lease.map_or(Duration::ZERO, |lease| group.leases.remaining(lease)),
            remaining_without_pauses: lease.map_or(Duration::ZERO, Lease::remaining_without_pauses),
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

    /// Works like [`Self::lease`]. `should_continue` gets the size of each key before it is copied, and may cancel the read.
    /// Without that callback the keys are omitted.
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
            let (ttl, remaining) = (lease.ttl, group.leases.remaining(lease));
            Ok((
                group.header(),
                Some(LeaseInfo {
                    ttl,
                    remaining,
                    keys,
                }),
            ))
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
        let mut all: Vec<_> = self.inner.read_with_index(group, |group| {
            group
                .leases
                .iter()
                .map(|(id, lease)| (lease.keys.len(), id, lease.ttl))
                .collect()
        })?;
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.truncate(limit);
        Ok(all)
    }

    /// Requests a new lease checkpoint. A snapshot does not include one, so the snapshot's receiver must get it through the log.
    pub(crate) fn request_lease_checkpoint(&self, group: GroupId) {
        if let Some(slot) = self.inner.find_slot(group) {
            slot.with_group_mut(|group| group.leases.clock.on_snapshot());
        }
    }

    /// Pauses the leases of the groups that `is_paused` selects, because clients cannot reach those groups yet. Later calls are
    /// ignored.
    #[doc(hidden)]
    pub fn hold_leases_of(&self, is_paused: Box<dyn Fn(GroupId) -> bool + Send + Sync>) {
        self.inner.lease_pause_filter.get_or_init(|| is_paused);
    }

    /// Returns the expiry and checkpoint commands that are due in the groups that this node leads. An expiry is repeated if its
    /// lease still exists after [`EXPIRY_RETRY_INTERVAL`].
    pub(crate) fn maintain_leases(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        // Clients cannot renew their leases while a full disk makes this node refuse requests. Restarting all tenures keeps that
        // time from ageing the leases. `is_store_full` means that the store's last flush has failed for lack of space.
        if self.lacks_room() || self.is_store_full() {
            leading.begin_anew();
        }
        let mut all_work = self.find_lease_work(leading);
        let is_paused = |work: &mut LeaseWork| {
            self.inner
                .lease_pause_filter
                .get()
                .is_some_and(|selects| selects(work.group))
        };
        for paused in all_work.extract_if(.., is_paused) {
            // `restart` restarts the lease clock, as a new term does, so that the paused time does not age the leases.
            if let Some(slot) = self.inner.find_slot(paused.group) {
                slot.with_group_mut(|group| group.leases.clock.restart());
            }
        }
        let mut pending = self.inner.pending_expiries.lock();
        pending.retain(|_, pending| pending.since.elapsed() < EXPIRY_RETRY_INTERVAL);
        let mut commands = Vec::new();
        for work in all_work {
            let is_new = |&LeaseExpiry { id, renewed_by }: &LeaseExpiry| {
                let proposed = pending.get(&(work.group, id));
                let is_new = proposed.is_none_or(|proposed| proposed.renewed_by != renewed_by);
                if is_new {
                    let since = Instant::now();
                    pending.insert((work.group, id), PendingExpiry { renewed_by, since });
                }
                is_new
            };
            let expiries = work
                .expired
                .into_iter()
                .filter(is_new)
                .take(MAX_EXPIRIES_PER_CALL);
            let expiries =
                expiries.filter_map(|expiry| encode_command(Request::LeaseExpire(expiry)).ok());
            let checkpoint = work.checkpoint.as_ref().map(LeaseCheckpoint::to_command);
            commands.extend(
                expiries
                    .chain(checkpoint)
                    .map(|command| (work.group, command)),
            );
        }
        commands
    }

    /// Finds the work that is due in each group that this node leads. A group that is being changed or loaded waits for the next
    /// call.
    pub(super) fn find_lease_work(&self, leading: &Leading) -> Vec<LeaseWork> {
        let now = Instant::now();
        let slots = self.inner.all_slots().into_iter();
        let work = slots.filter_map(|(id, slot)| {
            let since = leading.since(id)?;
            let memory = slot.memory.try_read()?;
            let group = memory.up_to_date_group();
            let intact = group.filter(|_| !slot.is_corrupt.load(Ordering::Relaxed));
            lease_work_in(intact?, Tenure { since, now })
        });
        work.collect()
    }
}

/// Returns the expiries and the checkpoint that are due in a group, or `None` if there are none.
fn lease_work_in(group: &Group, tenure: Tenure) -> Option<LeaseWork> {
    let (leases, clock) = (&group.leases, &group.leases.clock);
    // Only the part of the tenure in the current term counts.
    let tenure = clock.limit_to_current_term(tenure);
    let mut expiry_margin = KvMachine::LEASE_MARGIN;
    if tenure.length() < NEW_LEADER_GRACE {
        expiry_margin += NEW_LEADER_GRACE;
    }
    let (mut expired, mut needs_checkpoint) = (Vec::new(), false);
    for (id, lease) in leases.iter() {
        if clock.age(lease, tenure) >= lease.ttl_duration() + expiry_margin {
            let Index(renewed_by) = lease.renewal_index;
            expired.push(LeaseExpiry { id, renewed_by });
        }
        needs_checkpoint |= clock.needs_checkpoint(lease, tenure);
    }
    let checkpoint = needs_checkpoint.then(|| {
        let leases = leases.iter().map(|(_, lease)| lease);
        let ages = leases.map(|lease| (lease.renewal_index, clock.age(lease, tenure)));
        LeaseCheckpoint::new(group.state.term, ages)
    });
    (needs_checkpoint || !expired.is_empty()).then_some(LeaseWork {
        group: group.id,
        expired,
        checkpoint,
    })
}
