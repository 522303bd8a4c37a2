//! Reads a group's past changes for the watchers of one stream, from memory or from the store on disk.
//!
//! The stream's main loop calls `send_events` in each iteration. A change reaches a watcher in these steps:
//! 1. The group's *dispatcher* compares the changed keys of each revision with the watched ranges. The last revision that it has compared
//!    is the *position*. No later event is sent.
//! 2. A watcher with a change in its range becomes *active*. Its field `next` is the first revision that it still needs.
//! 3. This module reads the changes from `next` on, in chunks of a bounded size, and sends them as events.
//! 4. A watcher that has all events up to the position is no longer active, and waits for the dispatcher again.
//!
//! The *response budget* (`Gate::answers`) bounds the memory of responses that clients have not read yet. While it is exhausted, the
//! stream sleeps and retries.

use std::time::Duration;

use interavl::IntervalTree;
use multiraft_kv::KvMachine;
use multiraft_kv::machine::{Changes, CompactedAt};
use tonic::Status;

use super::{Ended, Session};
use crate::admission::{Cost, Lane};
use crate::api::etcd::watch::{CHUNK_BYTES, ranges};
use crate::groups::backend::Backend;

/// The number of copies of a change that exist while it is encoded: the change and its encoding. A read from the store requires room in
/// the budget for both. With room for only one, the read would succeed and the encoding would fail, again and again.
const ENCODING_COPIES: usize = 2;
/// Upper bound for the random delay of a session whose group has exhausted its response budget.
const MAX_BUDGET_BACKOFF: Duration = Duration::from_secs(1);

/// The outcome of reading changes from the history.
enum HistoryRead {
    /// The changes, or the compaction revision if the first requested revision is compacted.
    Done(Result<Changes, CompactedAt>),
    /// The response budget cannot hold the changes.
    BudgetExhausted,
}

impl<B: Backend> Session<B> {
    /// Sends one chunk of events to the watchers that are most behind, and one to those that are least behind. The second chunk keeps a
    /// long catch-up from holding back the other watchers.
    ///
    /// Returns whether more events are ready to be sent. Watchers can be behind although no event is ready: after the replica's state was
    /// replaced by an older one, they must wait until the replica has applied the missing revisions.
    pub(super) async fn send_events(&mut self) -> Result<bool, Ended> {
        // `refresh` fetches the position and the newly active watchers from the dispatcher.
        self.refresh().await?;
        let (position, mut has_advanced) = (self.position, false);
        // `active(first, last)` lists the active watchers whose `next` is in `first..=last`, in ascending order of `next`.
        let most_behind = self
            .watchers
            .active(i64::MIN, position)
            .next()
            .map(|(_, watcher)| watcher.next);
        if let Some(most_behind) = most_behind {
            let least_behind = self
                .watchers
                .active(most_behind, position)
                .next_back()
                .map_or(most_behind, |(_, watcher)| watcher.next);
            has_advanced = self.send_from(most_behind).await?;
            // The first send may already have advanced the watchers at `least_behind`.
            if least_behind != most_behind && self.has_active_between(least_behind, least_behind) {
                has_advanced |= self.send_from(least_behind).await?;
            }
        }
        let is_behind = self.has_active_between(i64::MIN, position);
        // A client's progress request is answered once all watchers have reached the revision in `progress_request`.
        let is_progress_due = self
            .progress_request
            .is_some_and(|revision| revision <= position);
        if is_progress_due && !is_behind {
            self.respond_to_progress_request().await?;
        }
        self.watchers.wait_at_dispatcher();
        Ok(is_behind && has_advanced)
    }

    /// Whether any active watcher has its `next` in `first..=last`.
    fn has_active_between(&self, first: i64, last: i64) -> bool {
        self.watchers.active(first, last).next().is_some()
    }

    /// Sends one chunk of changes, starting at revision `from`, to the active watchers. If the response budget is exhausted, this
    /// method sleeps, and leaves the rest to the next call.
    ///
    /// Returns false only if the replica does not have revision `from` yet, so that an immediate retry would be useless.
    async fn send_from(&mut self, from: i64) -> Result<bool, Ended> {
        // Compacted changes can stay in memory for a while, and a running watcher may still receive them. A new watcher may not: it must
        // be cancelled if its start revision is compacted. A read with the *compaction check* therefore refuses compacted changes even if
        // they are in memory.
        let needs_compaction_check = self
            .watchers
            .active(from, from)
            .any(|(_, watcher)| watcher.needs_compaction_check);
        let read = match self.read_history(from, needs_compaction_check).await {
            Ok(read) => read,
            Err(status) => return self.end(status).await.map(|()| false), // `end` always fails, so `false` is unused
        };
        match read {
            HistoryRead::Done(Ok(changes)) => {
                let has_advanced = changes.next > from;
                let has_sent_all = self.send_changes(from, changes).await?;
                if has_sent_all {
                    self.is_budget_exhausted = false;
                    return Ok(has_advanced);
                }
            }
            HistoryRead::Done(Err(CompactedAt(compacted))) => {
                self.cancel_compacted(from, needs_compaction_check, compacted)
                    .await?;
                return Ok(true);
            }
            HistoryRead::BudgetExhausted => {}
        }
        // The budget has refused either the read or some of the events.
        self.is_budget_exhausted = true;
        self.wait_for_budget().await?;
        Ok(true)
    }

    /// Reads one chunk of changes from memory, or else from the store.
    async fn read_history(
        &mut self,
        from: i64,
        needs_compaction_check: bool,
    ) -> Result<HistoryRead, Status> {
        let machine = self.gate.backend().machine();
        // Only `changes_now` makes the compaction check. Both calls read only memory.
        let from_memory = if needs_compaction_check {
            machine.changes_now(self.group, from)
        } else {
            machine.changes_for_existing_watcher_now(self.group, from)
        };
        if let Some(read) = from_memory {
            return Ok(HistoryRead::Done(read));
        }
        // After the budget has refused events, the store is not read until a full chunk fits.
        if self.is_budget_exhausted && !self.has_room_for_chunk() {
            return Ok(HistoryRead::BudgetExhausted);
        }
        self.read_store(from, needs_compaction_check).await
    }

    fn has_room_for_chunk(&self) -> bool {
        let budget = self.gate.answers();
        budget
            .room_for(self.group, ENCODING_COPIES * CHUNK_BYTES)
            .is_some()
    }

    /// Reads the changes in the ranges of the active watchers from the store.
    async fn read_store(
        &mut self,
        from: i64,
        needs_compaction_check: bool,
    ) -> Result<HistoryRead, Status> {
        let (group, budget) = (self.group, self.gate.answers().clone());
        let (mut watched_ranges, mut watcher_count) = (IntervalTree::default(), 0);
        for (_, watcher) in self.watchers.active(from, self.position) {
            watched_ranges.insert(watcher.filter.range(), ());
            watcher_count += 1;
        }
        // `pay` charges the work for these watchers to the group's rate limit, and waits for that limit.
        self.pay(Cost::of_waking(watcher_count)).await;
        let read = move |machine: &KvMachine| {
            let (mut bytes, mut fits_budget) = (0, true);
            let is_watched = |key: &_| {
                watched_ranges
                    .iter_overlaps(&ranges::single(key))
                    .next()
                    .is_some()
            };
            // A change is read only if its key is watched, and only while the budget can hold all changes read so far.
            let mut should_read = |_revision, key: &_, size| {
                if !fits_budget || !is_watched(key) {
                    return false;
                }
                bytes += size;
                fits_budget = budget.room_for(group, ENCODING_COPIES * bytes).is_some();
                fits_budget
            };
            let read = machine.changes_where(
                group,
                from,
                needs_compaction_check,
                CHUNK_BYTES,
                &mut should_read,
            )?;
            Ok(if fits_budget {
                HistoryRead::Done(read)
            } else {
                HistoryRead::BudgetExhausted
            })
        };
        self.gate.ask_on(Lane::Watches, group, read).await
    }

    /// Ends the streams whose clients have stopped reading, which frees their part of the response budget. Then sleeps for a random
    /// time, in which the remaining clients can read their responses.
    async fn wait_for_budget(&self) -> Result<(), Ended> {
        self.dispatcher.backlogs.evict_unread();
        tokio::time::sleep(MAX_BUDGET_BACKOFF.mul_f64(rand::random())).await;
        if self.responses.is_closed() {
            Err(Ended)
        } else {
            Ok(())
        }
    }

    /// Cancels the watchers whose revision is compacted, and sends them the compaction revision. Their ids stay in use until the
    /// client cancels them, as in etcd.
    async fn cancel_compacted(
        &mut self,
        from: i64,
        read_had_compaction_check: bool,
        compacted: i64,
    ) -> Result<(), Ended> {
        // After a read with the compaction check, the changes may still be in memory. Only the watchers that need the check are then
        // cancelled. After a read without the check, the changes are gone, and all watchers at `from` are cancelled.
        let affected = self
            .watchers
            .active(from, from)
            .filter(|(_, watcher)| watcher.needs_compaction_check || !read_had_compaction_check);
        for id in affected.map(|(id, _)| id).collect::<Vec<_>>() {
            self.watchers.cancel(id);
            let mut response = self.response(id, self.newest);
            response.canceled = true;
            response.compact_revision = compacted;
            self.send(response).await?;
        }
        Ok(())
    }
}
