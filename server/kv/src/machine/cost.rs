//! Estimates the cost of applying a request, for requests whose cost depends on the group's state.
//!
//! A request of a few bytes can visit millions of keys, copy large values, or rebuild the permissions of thousands of users. Every
//! replica does that work, while the other groups that share its thread wait. The work is therefore counted before the request is
//! proposed, so that it can be refused or charged to the rate limit. A committed entry is never refused because of its cost.
//!
//! The estimate has two stages:
//! 1. `KvMachine::reach` extracts the request's *reach*: the key ranges, leases and users that it touches. A cheap request has none.
//! 2. `KvMachine::work` *counts* the work: it walks those ranges in the group's in-memory index of keys, and reads no values.
//!
//! The result is a `Work`. Its field `looks` counts *visits*: one visit is the cost of looking at one key in the index. Its other fields
//! count the deleted keys, and the bytes that are read or copied.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use multiraft_proto::kv_command::auth_change::Change;

use super::apply::MAX_RESPONSE_BYTES;
use super::budget::Budget;
use super::reads::STEP_KEYS;
use super::{KvMachine, Memory};
use crate::check::{MAX_COPIED_BYTES, MAX_DELETED_BYTES, MAX_DELETED_KEYS};
use crate::command::Request;
use crate::error::{KvError, Refusal};
use crate::group::Group;
use crate::lease::{DELETED_KEY_BYTES, Lease};
use crate::read::{descends, has_filters, reads_all_values};
use crate::span::Span;
use crate::txn::compares_value;
use crate::work::Work;

/// The maximum number of key visits by the ranges of one transaction. In a group with more keys than this, a transaction may make as
/// many visits as the group has keys. Tests use a small limit.
const MAX_TXN_VISITS: u64 = if cfg!(test) { 12 } else { 10_000_000 };
/// The cost of fetching one value from the disk, in key visits.
const VISITS_PER_VALUE: u64 = if cfg!(test) { 4 } else { 1_000 };
/// The cost of one value of a sorted range, in key visits. It is low because etcd's lock recipe sorts all waiters in a transaction,
/// which must not be refused.
const VISITS_PER_SORTED_VALUE: u64 = if cfg!(test) { 1 } else { 16 };
/// A request with at most this many single-key reads is not counted. Each transaction of Kubernetes has one such read.
const MAX_UNCOUNTED_READS: usize = 1;
/// The maximum length of a *short* key. A deletion has two limits: its number of keys (`MAX_DELETED_KEYS`), and their total length
/// (`MAX_DELETED_BYTES`). If all keys are short and their number is within its limit, their total length is within its limit too.
const SHORT_KEY_BYTES: u64 = MAX_DELETED_BYTES / MAX_DELETED_KEYS;
/// The number of copies of a deleted key's name that are in memory until the deletion is stored.
const KEY_COPIES: u64 = 3;
/// The maximum number of steps of a non-blocking count. One step visits up to `STEP_KEYS` keys.
const MAX_NONBLOCKING_STEPS: usize = 6;
/// A read at this revision sees the newest state.
const NEWEST_REVISION: i64 = i64::MAX;

/// The parts of a request whose cost depends on its group's state: key ranges, leases, and changes of users or roles.
#[derive(Debug, Clone, Default)]
pub struct Reach {
    ranges: Vec<Range>,
    /// The keys that the request attaches to leases, each with its lease id.
    lease_attachments: Vec<(i64, Bytes)>,
    /// The id of the lease that the request revokes.
    revoked_lease: Option<i64>,
    /// The change of users or roles that the request makes.
    auth_change: Option<Change>,
}

/// A key range that a request touches.
#[derive(Debug, Clone)]
struct Range {
    key: Bytes,
    /// etcd's `range_end`, which is empty for a single key.
    end: Bytes,
    /// The revision that is read, or [`NEWEST_REVISION`].
    at: i64,
    usage: KeyUse,
}

/// How a request uses the keys of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyUse {
    /// The keys are visited, and the values of the first `max_values` keys are returned. A returned value adds only to the bytes that
    /// are read. It is not charged as further visits, because the size limit of responses already bounds that work.
    Return { max_values: u64 },
    /// The values of the last `limit` keys are returned. The count visits keys in ascending order, so it does not know which are the
    /// last. It estimates their size as `limit * largest`, but at most `total`.
    ReturnLast {
        limit: u64,
        /// The size of the largest value that was counted so far.
        largest: u64,
        /// The size of all values that were counted so far.
        total: u64,
    },
    /// All values are fetched, whether or not they are returned. Each value is charged as `visits_per_value` further visits.
    Fetch { visits_per_value: u64 },
    /// The keys are deleted, and the values of the first `max_values` are returned.
    Delete { max_values: u64 },
    /// The key's existing value is written again, by a put with `ignore_value`.
    Copy,
}

/// A function that provides access to the group for one step of a count. It gets the step as a closure, and calls that closure under
/// the group's read lock. A count works in steps so that the lock can be released between them.
type WithGroup<'a> = &'a dyn Fn(&mut dyn FnMut(&Group)) -> Result<(), KvError>;

impl KvMachine {
    /// Returns the parts of a proposal whose cost must be counted, or `None` if it is cheap. Never waits.
    pub fn reach(&self, id: GroupId, request: &Request) -> Option<Reach> {
        let mut reach = Reach::default();
        match request {
            Request::Txn(txn) => reach.add_txn(txn),
            Request::Put(put) => reach.add_put(put),
            Request::DeleteRange(delete) => reach.add_deletion(delete),
            Request::LeaseRevoke(revoke) => reach.revoked_lease = Some(revoke.id),
            Request::Auth(auth) => reach.auth_change.clone_from(&auth.change),
            Request::Compact(_)
            | Request::AutoCompact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRenew(_)
            | Request::LeaseExpire(_)
            | Request::Name(_)
            | Request::Check(_)
            | Request::Alarm(_) => {}
        }
        self.keep_if_costly(id, reach)
    }

    /// Works like [`Self::reach`], for a read-only transaction that is evaluated without the log. Only the key visits of its ranges
    /// are counted. Its values are not: fetching them blocks no other request, and the time for that is charged separately.
    pub fn reach_of_read_only_txn(&self, id: GroupId, txn: &TxnRequest) -> Option<Reach> {
        let mut reach = Reach::default();
        reach.add_txn(txn);
        // The visit of a single key is not worth counting.
        reach.ranges.retain(|range| !range.end.is_empty());
        for range in &mut reach.ranges {
            range.usage = KeyUse::Return { max_values: 0 };
        }
        // In the worst case each range visits all keys. Counting is needed only if that could exceed the limit.
        let max_visits = self
            .key_count_bound(id)
            .saturating_mul(reach.ranges.len() as u64);
        (max_visits > MAX_TXN_VISITS).then_some(reach)
    }

    /// Returns `reach`, or `None` if the request is too cheap to need counting.
    fn keep_if_costly(&self, id: GroupId, mut reach: Reach) -> Option<Reach> {
        // A lease's expiry deletes all its keys, so the two limits of a deletion also apply to each lease. If the whole group has fewer
        // than `MAX_DELETED_KEYS` keys, short keys cannot make a lease exceed either limit. Only the long keys are then checked.
        if !reach.lease_attachments.is_empty() && self.key_count_bound(id) < MAX_DELETED_KEYS {
            let is_long = |key: &Bytes| key.len() as u64 > SHORT_KEY_BYTES;
            reach.lease_attachments.retain(|(_, key)| is_long(key));
        }
        let is_more_than_a_get =
            |range: &Range| !range.end.is_empty() || matches!(range.usage, KeyUse::Fetch { .. });
        let needs_counting = reach.ranges.len() > MAX_UNCOUNTED_READS
            || reach.ranges.iter().any(is_more_than_a_get)
            || !reach.lease_attachments.is_empty()
            || reach.revoked_lease.is_some()
            || reach.amplifies_writes();
        needs_counting.then_some(reach)
    }

    /// Returns an upper bound for the number of a group's keys. Never waits.
    fn key_count_bound(&self, id: GroupId) -> u64 {
        let slots = self.inner.slots.read();
        let slot = slots.get(&id);
        slot.map_or(u64::MAX, |slot| slot.keys.load(Ordering::Relaxed))
    }

    /// Counts the work of a request against the group's current state, and refuses a request that exceeds a limit.
    pub fn work(&self, id: GroupId, reach: &Reach) -> Result<Work, KvError> {
        // The pin keeps the group's index of keys in memory between the steps.
        let _pin = self.pin(id);
        reach.count(self.inner.budget, &|step| {
            self.inner.read_with_index(id, step)
        })
    }

    /// Works like [`Self::work`], but never blocks: returns `None` if it would have to wait, or would take long.
    pub fn work_now(&self, id: GroupId, reach: &Reach) -> Option<Result<Work, KvError>> {
        // A change of users or roles visits all users in one step, which may take long.
        if reach.auth_change.is_some() {
            return None;
        }
        let slot = self.inner.find_slot(id)?;
        let Memory::Loaded(group) = &*slot.memory.try_read()? else {
            return None;
        };
        let step_count = Cell::new(0);
        let counted = reach.count(self.inner.budget, &|step| {
            let earlier_steps = step_count.replace(step_count.get() + 1);
            // This error only ends the count. It becomes `None` below.
            if earlier_steps == MAX_NONBLOCKING_STEPS {
                return Err(KvError::Interrupted);
            }
            step(group);
            Ok(())
        });
        (!matches!(counted, Err(KvError::Interrupted))).then_some(counted)
    }
}

impl Reach {
    /// Whether the request can store more bytes than it carries. For example, a put with `ignore_value` stores the key's old value
    /// again. The stored size then depends on the requests that are applied before this one.
    pub fn amplifies_writes(&self) -> bool {
        self.auth_change.is_some() || self.ranges.iter().any(|range| range.usage == KeyUse::Copy)
    }

    fn add(&mut self, key: &Bytes, end: &Bytes, usage: KeyUse) {
        self.add_at(key, end, NEWEST_REVISION, usage);
    }

    fn add_at(&mut self, key: &Bytes, end: &Bytes, at: i64, usage: KeyUse) {
        let (key, end) = (key.clone(), end.clone());
        self.ranges.push(Range {
            key,
            end,
            at,
            usage,
        });
    }

    fn add_put(&mut self, put: &PutRequest) {
        if put.ignore_value {
            self.add(&put.key, &Bytes::new(), KeyUse::Copy);
        } else if put.prev_kv {
            self.add(&put.key, &Bytes::new(), KeyUse::Return { max_values: 1 });
        }
        if put.lease != 0 {
            self.lease_attachments.push((put.lease, put.key.clone()));
        }
    }

    fn add_deletion(&mut self, delete: &DeleteRangeRequest) {
        if delete.prev_kv {
            self.add(
                &delete.key,
                &delete.range_end,
                KeyUse::Delete {
                    max_values: u64::MAX,
                },
            );
        } else if !delete.range_end.is_empty() {
            self.add(
                &delete.key,
                &delete.range_end,
                KeyUse::Delete { max_values: 0 },
            );
        }
    }

    fn add_range(&mut self, range: &RangeRequest) {
        // A limit of 0, or a negative limit, means that all keys are returned.
        let usage = match u64::try_from(range.limit) {
            _ if range.count_only => KeyUse::Return { max_values: 0 },
            _ if has_filters(range) => KeyUse::Fetch {
                visits_per_value: VISITS_PER_VALUE,
            },
            _ if reads_all_values(range) => KeyUse::Fetch {
                visits_per_value: VISITS_PER_SORTED_VALUE,
            },
            Ok(limit @ 1..) if descends(range) => KeyUse::ReturnLast {
                limit,
                largest: 0,
                total: 0,
            },
            Ok(limit @ 1..) => KeyUse::Return { max_values: limit },
            Ok(0) | Err(_) => KeyUse::Return {
                max_values: u64::MAX,
            },
        };
        let at = if range.revision > 0 {
            range.revision
        } else {
            NEWEST_REVISION
        };
        self.add_at(&range.key, &range.range_end, at, usage);
    }

    /// Adds a transaction's comparisons, both its branches, and all nested transactions.
    fn add_txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            if compares_value(compare) {
                self.add(
                    &compare.key,
                    &compare.range_end,
                    KeyUse::Fetch {
                        visits_per_value: VISITS_PER_VALUE,
                    },
                );
            } else if !compare.range_end.is_empty() {
                self.add(
                    &compare.key,
                    &compare.range_end,
                    KeyUse::Return { max_values: 0 },
                );
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => self.add_range(range),
                Some(Op::RequestDeleteRange(delete)) => self.add_deletion(delete),
                Some(Op::RequestPut(put)) => self.add_put(put),
                Some(Op::RequestTxn(txn)) => self.add_txn(txn),
                None => {}
            }
        }
    }

    /// Returns the size limit for the deleted values (`prev_kv`) in the response. Returns `None` unless all ranges are deletions.
    pub fn max_prev_kv_bytes(&self) -> Option<usize> {
        let deletes = |range: &Range| matches!(range.usage, KeyUse::Delete { .. });
        (self.auth_change.is_none() && self.ranges.iter().all(deletes))
            .then_some(MAX_RESPONSE_BYTES)
    }

    /// Counts the work in steps, each of which `with_group` runs under the group's lock. Fails as soon as a limit is exceeded.
    /// `budget` has the limits for deletions, which depend on the node's memory.
    fn count(&self, budget: Budget, with_group: WithGroup<'_>) -> Result<Work, KvError> {
        let mut initial_counter = Ok(WorkCounter::default());
        with_group(&mut |group| initial_counter = self.count_leases_and_auth(group))?;
        let mut counter = initial_counter?;
        for range in &self.ranges {
            let span = Span::new(&range.key, &range.end);
            let (mut usage, mut next_key) = (range.usage, None::<Box<[u8]>>);
            loop {
                let start = next_key.take();
                let remaining_span = start
                    .as_deref()
                    .map_or(span, |start| span.starting_at(start));
                with_group(&mut |group| {
                    next_key = counter.step(group, remaining_span, range.at, &mut usage);
                })?;
                counter.check(budget)?;
                if next_key.is_none() {
                    break;
                }
            }
        }
        Ok(counter.work)
    }

    /// Counts the work on leases and auth rules, and refuses to attach a key to a full lease.
    fn count_leases_and_auth(&self, group: &Group) -> Result<WorkCounter, Refusal> {
        for (id, key) in &self.lease_attachments {
            // An expiry deletes all keys of a lease at once and cannot be refused, so the limit is enforced here.
            let is_full = |lease: &Lease| {
                lease.keys.len() as u64 >= MAX_DELETED_KEYS
                    || lease.key_bytes + key.len() as u64 > MAX_DELETED_BYTES
            };
            // A key that is already attached to the lease does not make it grow.
            if group.leases.get(*id).is_some_and(is_full)
                && group
                    .keys
                    .get(key)
                    .is_none_or(|existing| existing.lease != *id)
            {
                return Err(Refusal::LeaseFull);
            }
        }
        let mut work = Work::default();
        if let Some(lease) = self.revoked_lease.and_then(|id| group.leases.get(id)) {
            (work.deleted, work.deleted_bytes) = (lease.keys.len() as u64, lease.key_bytes);
        }
        if let Some(change) = &self.auth_change {
            work = group.auth.work_of(change)?;
        }
        Ok(WorkCounter {
            work,
            fetched_bytes: 0,
            max_visits: MAX_TXN_VISITS.max(group.keys.count()),
        })
    }
}

/// The running totals of one request.
#[derive(Default)]
struct WorkCounter {
    work: Work,
    /// The bytes of the values that are read without being returned, which the limit on responses does not cover.
    fetched_bytes: u64,
    /// The limit for the number of key visits (`work.looks`).
    max_visits: u64,
}

impl WorkCounter {
    /// Counts up to `STEP_KEYS` keys of a span, as a read at revision `at` sees them. Returns the key at which the next step
    /// starts, or `None` at the end of the span. Updates the counters in `usage`, such as the number of values that remain to return.
    fn step(
        &mut self,
        group: &Group,
        span: Span<'_>,
        at: i64,
        usage: &mut KeyUse,
    ) -> Option<Box<[u8]>> {
        let (mut keys, work) = (group.keys.range(span), &mut self.work);
        for (name, history) in keys.by_ref().take(STEP_KEYS) {
            work.looks += 1;
            // `bytes` is the stored size of the key with its value. A key that did not exist at that revision costs only the visit.
            let Some(bytes) = history.bytes_at(at) else {
                continue;
            };
            if matches!(usage, KeyUse::Delete { .. }) {
                work.deleted += 1;
                work.deleted_bytes += name.len() as u64;
            }
            match usage {
                KeyUse::Return { max_values: 0 } | KeyUse::Delete { max_values: 0 } => {} // no more values are returned
                KeyUse::Return { max_values } | KeyUse::Delete { max_values } => {
                    *max_values -= 1;
                    work.read_bytes += bytes;
                }
                KeyUse::ReturnLast {
                    limit,
                    largest,
                    total,
                } => {
                    // Replace the previous estimate with one that includes this key.
                    work.read_bytes -= limit.saturating_mul(*largest).min(*total);
                    (*largest, *total) = (bytes.max(*largest), *total + bytes);
                    work.read_bytes += limit.saturating_mul(*largest).min(*total);
                }
                KeyUse::Fetch { visits_per_value } => {
                    work.looks += *visits_per_value;
                    work.read_bytes += bytes;
                    self.fetched_bytes += bytes;
                }
                KeyUse::Copy => work.copied_bytes += bytes,
            }
        }
        keys.next().map(|(name, _)| name.into())
    }

    /// Refuses the request if the totals so far exceed a limit.
    fn check(&self, budget: Budget) -> Result<(), Refusal> {
        let (deleted, key_bytes) = (self.work.deleted, self.work.deleted_bytes);
        let deletion_memory = deleted * DELETED_KEY_BYTES + key_bytes * KEY_COPIES;
        let reads_too_much =
            self.work.looks > self.max_visits || self.fetched_bytes > MAX_RESPONSE_BYTES as u64;
        let deletes_too_much = deleted > budget.deleted_keys
            || key_bytes > budget.deleted_keys * SHORT_KEY_BYTES
            || deletion_memory > budget.deletion_bytes;
        if reads_too_much {
            Err(Refusal::TooManyOps)
        } else if deletes_too_much {
            Err(Refusal::TooManyKeys)
        } else if self.work.copied_bytes > MAX_COPIED_BYTES {
            Err(Refusal::TooLarge)
        } else {
            Ok(())
        }
    }
}
