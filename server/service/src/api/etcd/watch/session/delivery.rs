//! Converts changes into events for the watchers of one stream, in bounded time and memory.
//!
//! A session serves the watchers of one stream. A watcher is *active* while the session reads the history for it. Watchers with the
//! same filter share their events, which are built in batches of whole revisions.
//!
//! The session calls `send_changes` with each part of the history that it has read:
//!
//! 1. `send_changes` selects the changes for each filter.
//! 2. `next_batch` turns about `CHUNK_BYTES` of them into events, and adds the keys' previous values if the filter asks for them.
//! 3. `send_batch` encodes the batch once, and sends it to each watcher with that filter.
//!
//! Each step reserves memory in the node's budget for responses, `gate.answers()`. If that budget is exhausted, the session drops all
//! unsent events. The watchers continue later from their current revisions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use multiraft_kv::Change;
use multiraft_kv::machine::Changes;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Ended, Session};
use crate::admission::responses::PartialResponse;
use crate::admission::{Cost, Lane};
use crate::api::etcd::watch::CHUNK_BYTES;
use crate::api::etcd::watch::encoding::{Event, Part};
use crate::api::etcd::watch::filter::WatchFilter;
use crate::groups::backend::Backend;

/// The number of comparisons between changes and filters after which the session yields to other tasks.
const COMPARISONS_PER_YIELD: usize = 16 << 10;

/// The events to send next, and the changes that follow them.
struct EventBatch {
    events: Vec<Event>,
    /// The encoded size of the keys and values in `events`.
    bytes: usize,
    /// The memory reservation for the keys' previous values, which a watcher can request with `prev_kv`.
    reservation: PartialResponse,
    /// The changes that follow this batch.
    rest: VecDeque<Arc<Change>>,
}

impl EventBatch {
    /// Moves changes from `rest` to `events`, until the batch has [`CHUNK_BYTES`] and a revision ends. Returns false if the
    /// response budget is exhausted.
    ///
    /// `previous_of` returns the previous version of a changed key.
    fn fill<E>(
        &mut self,
        previous_of: impl Fn(&Change) -> Result<Option<Arc<Change>>, E>,
    ) -> Result<bool, E> {
        while let Some(change) = self.rest.front() {
            let last_revision = self.events.last().map(|(last, _)| last.revision.main);
            if self.bytes >= CHUNK_BYTES && last_revision != Some(change.revision.main) {
                break;
            }
            let previous = previous_of(change)?;
            let previous_bytes = previous
                .as_ref()
                .map_or(0, |previous| previous.encoded().len());
            if !self.reservation.add(previous_bytes) {
                return Ok(false);
            }
            self.bytes += previous_bytes + change.encoded().len();
            self.events
                .extend(self.rest.pop_front().map(|change| (change, previous)));
        }
        Ok(true)
    }
}

impl<B: Backend> Session<B> {
    /// Sends `changes`, which cover the revisions `from..until`, to the active watchers. Each watcher gets the changes from its own
    /// `next` revision on. Returns false if the response budget was exhausted before all events were sent.
    pub(super) async fn send_changes(
        &mut self,
        from: i64,
        Changes {
            mut changes,
            next: until,
        }: Changes,
    ) -> Result<bool, Ended> {
        // `self.position` is the last revision that the group's dispatcher has matched against the watched ranges. No later event is
        // sent yet, so that all watchers reach that common revision.
        let until = until.min(self.position + 1);
        // Watchers with the same filter and the same next revision get the same events.
        let mut ids_by_filter_and_start = BTreeMap::<(Arc<WatchFilter>, i64), Vec<i64>>::new();
        // A new watcher that starts at a past revision must be cancelled if that revision is compacted (`needs_compaction_check`).
        // A read of the history checks only its first revision, `from`. Such a watcher is therefore skipped until a read starts at
        // its own revision.
        let active = self.watchers.active(from, until - 1);
        for (id, watcher) in
            active.filter(|(_, watcher)| watcher.next == from || !watcher.needs_compaction_check)
        {
            ids_by_filter_and_start
                .entry((Arc::clone(&watcher.filter), watcher.next))
                .or_default()
                .push(id);
        }
        changes.retain(|change| (from..until).contains(&change.revision.main));
        // `WatchFilter::within` needs the changes sorted by key.
        changes.sort_by(|one, other| one.kv.key.cmp(&other.kv.key));
        // Drop the unwatched changes, so that a small watch reserves no memory for the large values of other keys. This step
        // is skipped if several filters would need too many comparisons.
        let filter_count = ids_by_filter_and_start.len();
        if filter_count == 1 || filter_count * changes.len() <= COMPARISONS_PER_YIELD {
            changes.retain(|change| {
                let single_change = std::slice::from_ref(change);
                ids_by_filter_and_start.keys().any(|(filter, _)| {
                    filter.accepts(change) && !filter.within(single_change).is_empty()
                })
            });
        }
        let bytes = changes.iter().map(|change| change.encoded().len()).sum();
        let Some(_reservation) = self.gate.answers().room_for(self.group, bytes) else {
            return Ok(false);
        };
        let mut comparisons = 0;
        for ((filter, start_revision), ids) in ids_by_filter_and_start {
            let in_range = filter.within(&changes);
            let wanted = in_range
                .iter()
                .filter(|change| change.revision.main >= start_revision && filter.accepts(change));
            let mut wanted: Vec<_> = wanted.cloned().collect();
            wanted.sort_unstable_by_key(|change| change.revision);
            let mut rest = VecDeque::from(wanted);
            while let Some(first_unsent) = rest.front() {
                // The watchers resume here if the budget refuses this batch.
                self.advance(&ids, first_unsent.revision.main);
                match Box::pin(self.send_batch(&filter, &ids, rest, until - 1)).await? {
                    Some(remaining) => rest = remaining,
                    None => return Ok(false),
                }
            }
            self.advance(&ids, until);
            comparisons += in_range.len() + ids.len();
            if comparisons >= COMPARISONS_PER_YIELD {
                // The comparisons count against the group's rate limit.
                self.pay(Cost::of_looking(std::mem::take(&mut comparisons)))
                    .await;
                tokio::task::yield_now().await;
                if self.responses.is_closed() {
                    return Err(Ended);
                }
            }
        }
        Ok(true)
    }

    /// Sets the next revision of the watchers `ids`.
    fn advance(&mut self, ids: &[i64], next: i64) {
        for &id in ids {
            self.watchers.advance(id, next);
        }
    }

    /// Cancels the watchers `ids`, and sends the reason to the client.
    async fn cancel(&mut self, ids: &[i64], reason: &str) -> Result<(), Ended> {
        for &id in ids {
            self.watchers.cancel(id);
            let mut response = self.response(id, self.newest);
            (response.canceled, response.cancel_reason) = (true, reason.to_owned());
            self.send(response).await?;
        }
        Ok(())
    }

    /// Charges work to the group, and waits for its rate limit.
    pub(super) async fn pay(&mut self, cost: Cost) {
        self.pending_cost.add(&self.tenant, cost).await;
    }

    /// Sends one batch to the watchers `ids`, with `revision` in the response headers. Returns the remaining changes, or `None` if
    /// the response budget is exhausted.
    async fn send_batch(
        &mut self,
        filter: &WatchFilter,
        ids: &[i64],
        changes: VecDeque<Arc<Change>>,
        revision: i64,
    ) -> Result<Option<VecDeque<Arc<Change>>>, Ended> {
        let EventBatch {
            events,
            bytes,
            reservation,
            rest,
        } = match self.next_batch(filter, changes).await {
            Ok(Some(batch)) => batch,
            Ok(None) => return Ok(None),
            // The watchers are cancelled, for example because the batch can never fit into the budget. No changes remain for them.
            Err(status) if status.code() == Code::ResourceExhausted => {
                self.cancel(ids, status.message()).await?;
                return Ok(Some(VecDeque::new()));
            }
            Err(status) => return self.end(status).await.map(|()| None), // always `Err(Ended)`
        };
        drop(reservation); // the encoded parts get their own reservation
        let (budget, event_count) = (self.gate.answers(), events.len() as u64);
        // `Part::all` encodes the events as one or more messages. The reservation from `room_for` lasts only during the encoding.
        // `budget.count` then keeps each message's bytes reserved until the client has read them.
        let encode = |_reservation| {
            Part::all(&events, filter.fragments, |bytes| {
                budget.count(self.group, bytes)
            })
        };
        let Some(parts) = budget.room_for(self.group, bytes).map(encode) else {
            return Ok(None);
        };
        drop(events);
        // The initial value makes the first message wait for the rate limit.
        let mut bytes_since_wait = CHUNK_BYTES;
        for &id in ids {
            for part in &parts {
                // Wait for the rate limit once per chunk, so that a stream with many watchers does not queue for each message.
                // `tenant.bucket` is the group's token bucket, and `Lane::Watches` selects its rate limit for watches.
                if bytes_since_wait >= CHUNK_BYTES {
                    self.tenant.bucket.wait(Lane::Watches).await;
                    bytes_since_wait = 0;
                }
                // Each message counts as at least 1 KiB.
                bytes_since_wait += part.bytes().max(1 << 10);
                self.tenant
                    .bucket
                    .charge(Lane::Watches, Cost::of_answer(part.bytes()));
                self.send(part.response(self.response(id, revision)))
                    .await?;
            }
            if let Some(watcher) = self.watchers.get_mut(id) {
                watcher.last_response = Instant::now();
                if let Some((counter, _)) = &watcher.accounting {
                    counter.events.fetch_add(event_count, Ordering::Relaxed);
                }
            }
        }
        Ok(Some(rest))
    }

    /// Builds the next batch from `rest`. Returns `None` if the response budget is exhausted.
    async fn next_batch(
        &self,
        filter: &WatchFilter,
        rest: VecDeque<Arc<Change>>,
    ) -> Result<Option<EventBatch>, Status> {
        let (group, machine) = (self.group, self.gate.backend().machine());
        let mut batch = EventBatch {
            events: Vec::new(),
            bytes: 0,
            reservation: self.gate.answers().begin(group),
            rest,
        };
        // `previous_state_now` returns a key's previous version without blocking, and only if that version is in memory.
        let from_memory = batch.fill(|change| {
            if filter.prev_kv {
                machine.previous_state_now(group, change).ok_or(())
            } else {
                Ok(None)
            }
        });
        let (fits_budget, batch) = match from_memory {
            Ok(fits_budget) => (fits_budget, batch),
            // A previous version is not in memory. `ask_on` completes the batch on a thread that may read the store.
            Err(()) => {
                self.gate
                    .ask_on(Lane::Watches, group, move |machine| {
                        Ok((
                            batch.fill(|change| machine.previous_state(group, change))?,
                            batch,
                        ))
                    })
                    .await?
            }
        };
        // The batch and its encoding must both fit into the group's share of the budget, so each may take half. The limit applies only
        // with `prev_kv`, which the client can turn off.
        let group_share = self.gate.answers().most();
        if batch.bytes > group_share / 2 && filter.prev_kv {
            return Err(Status::resource_exhausted(
                "multiraft: the previous values of one revision are too large: watch without them, or raise the node's --answer-memory",
            ));
        }
        Ok(fits_budget.then_some(batch))
    }
}
