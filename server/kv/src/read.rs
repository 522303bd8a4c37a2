//! Executes range reads at any revision, with etcd's semantics (`server/etcdserver/txn/range.go`). Both standalone ranges and the ranges
//! inside transactions use this module.
//!
//! A group's *index* is an in-memory map from each key to the revisions of its changes (puts and deletions).
//!
//! A read has two phases:
//! 1. Under the group's lock, it finds in the index which change of each key is visible at the read's revision. `select` does this at
//!    once, and `FoundKeys::begin` and `advance` do it in steps. The caller also takes a consistent view of the on-disk store.
//! 2. Without the lock, it builds the result (`build_response`, `part` or `all`). The callback `fetch` reads from that view the changes
//!    that are not in memory.
//!
//! The index has the keys in order, but not their values. A request's `limit` thus applies at one of three points:
//!
//! | Request | Keys collected in phase 1 | Keys fetched in phase 2 |
//! |---|---|---|
//! | Ascending by key, without filters | The first `limit` | All collected keys |
//! | Descending by key, without filters | All | The last `limit` |
//! | With filters, or with a sort order for another field | All | All; the limit applies after filtering and sorting |

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use multiraft_proto::mvccpb::KeyValue;

use super::change::Change;
use super::check::check_range;
use super::error::{Refusal, StoreError};
use super::group::Group;
use super::rows::Revision;
use super::span::Span;

/// Returns the revision at which a request reads. `current` is the newest revision.
pub(crate) fn revision_of(
    group: &Group,
    request: &RangeRequest,
    current: i64,
) -> Result<i64, Refusal> {
    match request.revision {
        i64::MIN..=0 => Ok(current),
        at if at > current => Err(Refusal::FutureRevision),
        at if at < group.state.compacted => Err(Refusal::Compacted),
        at => Ok(at),
    }
}

/// The memory limit for a response. A response that exceeds the limit is omitted entirely. The limit exists because every replica
/// holds the responses to a whole batch of entries in memory at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseBudget {
    /// `None` once the budget is exceeded.
    remaining_bytes: Option<usize>,
}

impl ResponseBudget {
    pub fn new(bytes: usize) -> Self {
        Self {
            remaining_bytes: Some(bytes),
        }
    }

    /// Returns the remaining bytes, or `None` if the budget was exceeded.
    pub fn remaining(self) -> Option<usize> {
        self.remaining_bytes
    }

    /// Subtracts the size of a change, and returns whether it fits.
    pub fn try_spend(&mut self, change: &Change) -> bool {
        self.remaining_bytes = self
            .remaining_bytes
            .and_then(|left| left.checked_sub(change.bytes()));
        self.remaining_bytes.is_some()
    }
}

/// One part of a streamed range: its keys, and the request for the remaining keys if there are any.
pub(crate) type Part = (Vec<KeyValue>, Option<RangeRequest>);

/// The keys that the first phase of a read has found in the index. Filters and the limit may still remove some of them.
pub(crate) struct FoundKeys {
    /// One change for each collected key, in key order.
    changes: Vec<VisibleChange>,
    /// The number of keys in the range, regardless of the limit and the filters.
    count: i64,
    /// The revision that is read.
    revision: i64,
    /// The maximum number of keys to collect in `changes`.
    max_keys: usize,
    /// The key at which the next call of [`Self::advance`] continues.
    next_key: Option<Box<[u8]>>,
}

/// A key's newest change as of the read's revision. It is either in memory, or still to be fetched from the store.
enum VisibleChange {
    InMemory(Arc<Change>),
    /// The revision of a stored change, and the size of its row.
    Stored(Revision, u64),
}

impl VisibleChange {
    /// Returns the change, and calls `fetch` if it is not in memory.
    fn get_or_fetch(
        self,
        fetch: &mut impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<Arc<Change>, StoreError> {
        match self {
            Self::InMemory(change) => Ok(change),
            Self::Stored(revision, _) => fetch(revision),
        }
    }
}

/// Runs the whole first phase of a read at once. `current` is the newest revision that the reader sees.
pub(crate) fn select(
    group: &Group,
    request: &RangeRequest,
    current: i64,
) -> Result<FoundKeys, Refusal> {
    let mut found_keys = FoundKeys::begin(group, request, current)?;
    found_keys.advance(group, request, usize::MAX);
    Ok(found_keys)
}

impl FoundKeys {
    /// Validates a request, and starts with no keys found.
    pub fn begin(group: &Group, request: &RangeRequest, current: i64) -> Result<Self, Refusal> {
        check_range(request)?;
        let max_keys = match usize::try_from(request.limit) {
            _ if request.count_only => 0,
            // Only the first `limit` keys are needed. A request with a sort target but no sort order collects one extra key, which shows
            // after the sort whether the response must set `more`.
            Ok(limit) if limit > 0 && !must_collect_all_keys(request) => {
                limit.saturating_add(usize::from(filters_or_sorts_after_fetch(request)))
            }
            Ok(_) | Err(_) => usize::MAX,
        };
        Ok(Self {
            changes: Vec::new(),
            count: 0,
            revision: revision_of(group, request, current)?,
            max_keys,
            next_key: None,
        })
    }

    /// Visits up to `max_visits` more keys of the index. Returns whether the end of the range was reached.
    pub fn advance(&mut self, group: &Group, request: &RangeRequest, max_visits: usize) -> bool {
        let next_key = self.next_key.take();
        let start = next_key.as_deref().unwrap_or(&request.key);
        let span = Span::new(start, &request.range_end);
        for (visited, (key, history)) in group.keys.range(span).enumerate() {
            if visited == max_visits {
                self.next_key = Some(key.into());
                return false;
            }
            let Some(revision) = history.revision_at(self.revision) else {
                continue;
            };
            self.count += 1;
            if self.changes.len() < self.max_keys {
                self.changes
                    .push(match group.cached_change_of(Some(history), revision) {
                        Some(change) => VisibleChange::InMemory(Arc::clone(change)),
                        None => VisibleChange::Stored(
                            revision,
                            history.bytes_at(self.revision).unwrap_or(0),
                        ),
                    });
            }
        }
        true
    }

    /// Returns a lower bound for the response's size, so that an oversized read can be cancelled before it fetches anything.
    /// The bound is zero if the response may omit keys or values, because the index then cannot predict its size.
    pub fn min_response_bytes(&self, request: &RangeRequest) -> usize {
        if request.keys_only || may_omit_keys(request) {
            return 0;
        }
        let bytes = self.changes.iter().map(|found| match found {
            VisibleChange::InMemory(change) => change.row().len(),
            VisibleChange::Stored(_, bytes) => usize::try_from(*bytes).unwrap_or(0),
        });
        bytes.sum()
    }

    /// Returns a lower bound for the memory that the read will need for the keys that `advance` has found so far.
    ///
    /// Each key takes at least one `KeyValue` in the response. If the response may omit keys, only the list `changes` is certain.
    pub fn min_memory_so_far(&self, request: &RangeRequest) -> usize {
        if may_omit_keys(request) {
            return self.changes.capacity() * size_of::<VisibleChange>();
        }
        self.changes.len() * size_of::<KeyValue>()
    }

    /// Whether the read's revision is still available, which means that it has not been compacted.
    pub fn is_revision_readable(&self, group: &Group) -> bool {
        group.state.compacted <= self.revision
    }

    /// Whether the response can be built without the store.
    pub fn is_in_memory(&self) -> bool {
        let is_cached = |found: &VisibleChange| matches!(found, VisibleChange::InMemory(_));
        self.changes.iter().all(is_cached)
    }

    /// Whether `predicate` is true for every found key, for a transaction's comparison. Returns false if no key was found.
    pub fn all(
        self,
        predicate: impl Fn(&KeyValue) -> bool,
        mut fetch: impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<bool, StoreError> {
        let has_keys = !self.changes.is_empty();
        for found in self.changes {
            if !predicate(&found.get_or_fetch(&mut fetch)?.kv) {
                return Ok(false);
            }
        }
        Ok(has_keys)
    }

    /// Returns one part of a streamed range: the first keys, about `bytes_left` in total, and a request for the remaining keys.
    ///
    /// `should_continue` gets the size of each key with its value. The result is `None` if that callback cancels the read.
    pub fn part(
        self,
        request: &RangeRequest,
        mut bytes_left: usize,
        mut should_continue: impl FnMut(usize) -> bool,
        mut fetch: impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<Option<Part>, StoreError> {
        let mut kvs = Vec::new();
        let (mut next_key, mut remaining_limit) = (self.next_key, request.limit);
        let mut changes = self.changes.into_iter();
        while let Some(visible) = changes.next() {
            let mut kv = visible.get_or_fetch(&mut fetch)?.kv.clone();
            bytes_left = bytes_left.saturating_sub(size(&kv));
            if request.keys_only {
                drop_value(&mut kv);
            }
            if !should_continue(size(&kv)) {
                return Ok(None);
            }
            let is_part_full = bytes_left == 0 && changes.len() > 0;
            if is_part_full {
                // The next part starts at the smallest key after this one.
                next_key = Some([&kv.key, &b"\0"[..]].concat().into());
            }
            kvs.push(kv);
            remaining_limit = remaining_limit.saturating_sub(1);
            if is_part_full {
                break;
            }
        }
        // Without a limit, `remaining_limit` is zero or negative, which also means "no limit" in the next request.
        let is_limit_reached = request.limit > 0 && remaining_limit <= 0;
        let next_request = next_key
            .filter(|_| !is_limit_reached)
            .map(|key| RangeRequest {
                key: key.into(),
                limit: remaining_limit,
                revision: self.revision,
                ..request.clone()
            });
        Ok(Some((kvs, next_request)))
    }

    /// Builds the response: fetches the missing changes, then filters, sorts and applies the limit.
    pub fn build_response(
        self,
        request: &RangeRequest,
        header: ResponseHeader,
        fetch: impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<RangeResponse, StoreError> {
        let response = self.build_response_while(|_, _| true, request, header, fetch)?;
        Ok(response.unwrap_or_default())
    }

    /// Works like [`Self::build_response`], but returns an empty response if the budget is exceeded.
    pub fn build_response_within(
        self,
        budget: &mut ResponseBudget,
        request: &RangeRequest,
        header: ResponseHeader,
        fetch: impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<RangeResponse, StoreError> {
        // A change is not charged to the budget if it has not made the response grow, as when a filter has rejected it.
        let fits = |change: &Change, added_bytes| added_bytes == 0 || budget.try_spend(change);
        Ok(self
            .build_response_while(fits, request, header, fetch)?
            .unwrap_or_default())
    }

    /// Works like [`Self::build_response`]. `should_continue` gets each change and the bytes by which the response has grown.
    /// Returns `None` if it cancels the read.
    pub fn build_response_while(
        self,
        mut should_continue: impl FnMut(&Change, usize) -> bool,
        request: &RangeRequest,
        header: ResponseHeader,
        mut fetch: impl FnMut(Revision) -> Result<Arc<Change>, StoreError>,
    ) -> Result<Option<RangeResponse>, StoreError> {
        // A sort by value needs the values even for `keys_only`. They are then removed after the sort.
        let drops_values_early =
            request.keys_only && request.sort_target != SortTarget::Value as i32;
        let mut found = self.changes;
        if !filters_or_sorts_after_fetch(request) {
            // The order is by key, so the keys beyond the limit need not be fetched.
            if descends(request) {
                found.reverse();
            }
            truncate_to_limit(&mut found, request.limit);
        }
        // With a limit, the loop below bounds its memory: it periodically sorts `kvs`, and keeps only the first `limit` keys. One extra
        // key shows whether the response must set `more`.
        let max_kept_keys = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .map_or(usize::MAX, |limit| limit.saturating_add(1));
        let capacity = if has_filters(request) {
            0
        } else {
            found.len().min(max_kept_keys)
        };
        let (mut kvs, mut freed_bytes) = (Vec::with_capacity(capacity), 0);
        for visible in found {
            let change = visible.get_or_fetch(&mut fetch)?;
            let mut added_bytes = 0;
            if matches_filters(&change.kv, request) {
                let mut kv = change.kv.clone();
                if drops_values_early {
                    drop_value(&mut kv);
                }
                // `freed_bytes` is the memory of the keys that earlier sorts have dropped. A new key reuses that memory first: with 30
                // freed bytes, a key of 100 bytes adds only 70.
                added_bytes = size(&kv).saturating_sub(freed_bytes);
                freed_bytes -= size(&kv) - added_bytes;
                kvs.push(kv);
                // Sorting only when the list has twice the needed length keeps the total cost low.
                if kvs.len() / 2 >= max_kept_keys {
                    sort(&mut kvs, request);
                    freed_bytes += kvs
                        .drain(max_kept_keys..)
                        .map(|kv| size(&kv))
                        .sum::<usize>();
                }
            }
            if !should_continue(&change, added_bytes) {
                return Ok(None);
            }
        }
        let mut more = !request.count_only && request.limit > 0 && self.count > request.limit;
        if filters_or_sorts_after_fetch(request) {
            sort(&mut kvs, request);
            more = truncate_to_limit(&mut kvs, request.limit);
        }
        if request.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        Ok(Some(RangeResponse {
            header: Some(header),
            kvs,
            more,
            count: self.count,
        }))
    }
}

/// Returns the memory that a key and its value take in a response, in bytes.
fn size(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

/// Removes the value. The key and the value share one allocation, so the key is copied to let that allocation be freed.
fn drop_value(kv: &mut KeyValue) {
    (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::new());
}

/// Whether a request asks for a range in ascending key order without filters, so that it can be read in parts.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    !(request.range_end.is_empty()
        || request.count_only
        || descends(request)
        || filters_or_sorts_after_fetch(request))
}

/// Whether a request reads the value of every key in its range, regardless of its limit.
pub(crate) fn reads_all_values(request: &RangeRequest) -> bool {
    must_collect_all_keys(request) && filters_or_sorts_after_fetch(request)
}

/// Whether the response may omit some of the keys that were found in the index.
fn may_omit_keys(request: &RangeRequest) -> bool {
    has_filters(request)
        || (request.limit > 0
            && (must_collect_all_keys(request) || filters_or_sorts_after_fetch(request)))
}

/// Whether the first phase must collect every key of the range, because the limit applies only after a filter or a sort.
///
/// A sort target alone, without a sort order, does not require all keys: etcd then applies the limit first, and sorts afterwards.
fn must_collect_all_keys(request: &RangeRequest) -> bool {
    let is_by_key = request.sort_target == SortTarget::Key as i32;
    let is_ordered = request.sort_order != SortOrder::None as i32;
    descends(request) || has_filters(request) || (is_ordered && !is_by_key)
}

/// Whether a request filters or sorts by a field other than the key. Such fields are known only after the changes are fetched.
fn filters_or_sorts_after_fetch(request: &RangeRequest) -> bool {
    let is_by_key = request.sort_target == SortTarget::Key as i32;
    !request.count_only && (has_filters(request) || !is_by_key)
}

/// Whether a request filters by create or mod revision.
pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    filters.iter().any(|&bound| bound != 0)
}

/// Whether a key passes the request's revision filters. A bound of 0 is ignored.
fn matches_filters(kv: &KeyValue, request: &RangeRequest) -> bool {
    let within = |revision: i64, min: i64, max: i64| {
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    within(
        kv.mod_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        kv.create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// Sorts by the request's target. Ties stay in ascending key order, in both directions.
fn sort(kvs: &mut [KeyValue], request: &RangeRequest) {
    let sort_key = |kv: &KeyValue| match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Version) => kv.version,
        Ok(SortTarget::Create) => kv.create_revision,
        Ok(SortTarget::Mod) => kv.mod_revision,
        Ok(SortTarget::Key | SortTarget::Value) | Err(_) => 0,
    };
    match (SortTarget::try_from(request.sort_target), descends(request)) {
        (Ok(SortTarget::Key), false) => {} // the index has listed the keys in this order
        (Ok(SortTarget::Key), true) => kvs.sort_by(|a, b| b.key.cmp(&a.key)),
        (Ok(SortTarget::Value), false) => kvs.sort_by(|a, b| a.value.cmp(&b.value)),
        (Ok(SortTarget::Value), true) => kvs.sort_by(|a, b| b.value.cmp(&a.value)),
        (_, false) => kvs.sort_by_key(sort_key),
        (_, true) => kvs.sort_by_key(|kv| Reverse(sort_key(kv))),
    }
}

/// Whether a request asks for descending order.
pub(crate) fn descends(request: &RangeRequest) -> bool {
    request.sort_order == SortOrder::Descend as i32
}

/// Truncates the rows to the limit, if that is positive. Returns whether any row was removed.
fn truncate_to_limit<T>(rows: &mut Vec<T>, limit: i64) -> bool {
    match usize::try_from(limit) {
        Ok(limit) if limit > 0 && rows.len() > limit => {
            rows.truncate(limit);
            true
        }
        Ok(_) | Err(_) => false,
    }
}
