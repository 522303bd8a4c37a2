//! A session serves one watch stream: it handles the client's requests, and sends the events of all its watchers.
//!
//! The group's [`Dispatcher`] compares the changed keys of each revision with the watched ranges. Its *position* is the last revision
//! that it has compared. A watcher's `next` is the first revision that the watcher still needs. Each watcher repeats this cycle:
//! 1. The watcher waits at the dispatcher, until a key in its range changes.
//! 2. The dispatcher wakes the watcher, which makes it *active*.
//! 3. `send_events` reads the group's history from `next` on, and sends the events.
//! 4. The watcher waits again once it has all events up to the position.
//!
//! Two limits of the group apply. The rate limit delays the session's work: `pay` charges a cost, and waits for that limit. The
//! response budget (`Gate::answers`) bounds the memory of responses that clients have not read yet.
//!
//! The state machine's methods that end in `_now` read only memory, and return `None` instead of blocking. `Gate::ask_on` runs a query
//! on a thread that may block on the disk. `Lane::Watches` selects the threads and the rate limit for watches.

mod access;
mod delivery;

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use interavl::IntervalTree;
use multiraft_engine::types::GroupId;
use multiraft_kv::machine::{Changes, CompactedAt};
use multiraft_kv::{Credentials, KvMachine};
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use self::access::PermissionChecks;
use super::dispatcher::Dispatcher;
use super::encoding::EncodedResponse;
use super::watchers::{Watcher, Watchers};
use super::{CHUNK_BYTES, ranges};
use crate::admission::{Cost, Lane, PendingCost, Tenant};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;
use crate::groups::outage::Outage;

/// The number of copies of a change that exist while it is encoded: the change and its encoding. A read from the store checks the
/// budget for both. Otherwise a session could repeat a read whose result the budget then has no room to encode.
const ENCODING_COPIES: usize = 2;
/// Upper bound for the random delay of a session whose group has exhausted its response budget.
const MAX_BUDGET_BACKOFF: Duration = Duration::from_secs(1);
/// The watch id of responses that concern no watcher, or all watchers.
const NO_WATCHER: i64 = -1;

/// The error that reports the end of the stream: the client has disconnected, or was sent the final status.
struct Ended;

/// The outcome of reading changes from the store.
enum StoreRead {
    /// The changes, or the compaction revision if the first requested revision is compacted.
    Done(Result<Changes, CompactedAt>),
    /// The response budget cannot hold the changes.
    BudgetExhausted,
}

/// The state of one watch stream.
pub(super) struct Session<B> {
    /// The handle through which the session reads the group's state.
    gate: Gate<B>,
    group: GroupId,
    /// Ties the stream to the name by which its client chose the group. The binding *breaks* if the group is renamed or deleted.
    binding: Arc<Binding<B>>,
    credentials: Credentials,
    /// The time at which the stream was opened. The client's token is checked against this time.
    opened_at: SystemTime,
    permission_checks: PermissionChecks,
    /// Whether the client has asked for the stream to end when the group has no leader.
    needs_leader: bool,
    responses: mpsc::Sender<Result<EncodedResponse, Status>>,
    dispatcher: Arc<Dispatcher>,
    watchers: Watchers,
    /// The id at which the search for an unused watch id starts.
    next_watch_id: i64,
    /// The group's newest revision, as far as the session knows.
    newest: i64,
    /// The dispatcher's position at the last refresh. No later event is sent, so that all watchers reach this common revision.
    position: i64,
    /// Receives each new position of the dispatcher.
    position_updates: watch::Receiver<i64>,
    /// Set while a `ProgressRequest` of the client is unanswered. The value is the revision that the position must reach first.
    progress_request: Option<i64>,
    /// Whether any watcher has requested periodic progress notifications.
    wants_periodic_progress: bool,
    /// Whether the response budget refused the last events.
    is_budget_exhausted: bool,
    /// Measures how long the group has been without a leader.
    outage: Outage,
    /// The group's rate limit and watch statistics.
    tenant: Arc<Tenant>,
    /// The cost of work that has not been charged to the rate limit yet.
    pending_cost: PendingCost,
}

impl<B: Backend> Session<B> {
    pub fn new(
        gate: Gate<B>,
        dispatcher: Arc<Dispatcher>,
        binding: Binding<B>,
        credentials: Credentials,
        needs_leader: bool,
        responses: mpsc::Sender<Result<EncodedResponse, Status>>,
    ) -> Self {
        let group = binding.group;
        Self {
            binding: Arc::new(binding),
            tenant: gate.tenant(group),
            pending_cost: PendingCost::default(),
            gate,
            group,
            credentials,
            // `agreed` returns the wall-clock time, checked against the clocks of the peers.
            opened_at: SystemTime::UNIX_EPOCH + multiraft_kv::clock::agreed(),
            permission_checks: PermissionChecks::NoneSkipped,
            needs_leader,
            responses,
            watchers: Watchers::new(Arc::clone(&dispatcher)),
            position: 0,
            position_updates: dispatcher.position(),
            dispatcher,
            next_watch_id: 0,
            newest: 0,
            progress_request: None,
            wants_periodic_progress: false,
            is_budget_exhausted: false,
            outage: Outage::default(),
        }
    }

    /// Serves the stream until it ends. `Gate::wait_for_eviction` completes when the client must resume at another member. That wait
    /// runs beside the main loop, so that the stream ends even while a read hangs.
    pub async fn run(mut self, requests: Streaming<WatchRequest>) {
        let (binding, group) = (Arc::clone(&self.binding), self.group);
        tokio::select! {
            biased;
            () = self.run_loop(requests) => {}
            status = binding.gate.wait_for_eviction(group) => self.end(status).await.unwrap_or(()),
        }
    }

    async fn run_loop(&mut self, mut requests: Streaming<WatchRequest>) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let mut group_left_node = pin!(dispatcher.closed());
        // This signal fires each second while the group is out of service on this node.
        let outage_signal = self.gate.alarm(self.group);
        // The timer checks four times per interval, so that a notification is at most a quarter of an interval late.
        let mut progress_timer =
            tokio::time::interval(self.gate.settings().watch_progress_interval / 4);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_more_requests = true;
        let binding = Arc::clone(&self.binding);
        let mut binding_broken = pin!(binding.wait_until_broken());
        loop {
            let has_more_events = match self.send_events().await {
                Ok(has_more_events) => has_more_events,
                Err(Ended) => return,
            };
            // An arm that only yields `Ok(())` wakes the loop, so that `send_events` runs again.
            let outcome = tokio::select! {
                request = requests.next(), if has_more_requests => match request {
                    Some(Ok(request)) => self.on_request(request).await,
                    Some(Err(status)) => {
                        self.responses.try_send(Err(status)).ok(); // the client may have disconnected
                        Err(Ended)
                    }
                    None => {
                        has_more_requests = false; // the client has half-closed the stream, and still reads
                        Ok(())
                    }
                },
                () = self.responses.closed() => Err(Ended),
                status = &mut binding_broken => self.end(status).await,
                () = &mut group_left_node => self.end_elsewhere().await,
                () = self.watchers.woken() => Ok(()),
                _ = self.position_updates.changed(), if self.progress_request.is_some() || self.watchers.has_active() => Ok(()),
                () = outage_signal.notified() => self.check_leader().await,
                _ = progress_timer.tick(), if self.wants_periodic_progress => self.send_progress().await,
                () = ready(()), if has_more_events => Ok(()),
            };
            if outcome.is_err() {
                return;
            }
        }
    }

    async fn on_request(&mut self, request: WatchRequest) -> Result<(), Ended> {
        self.pay(Cost::of_message(request.encoded_len())).await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => Box::pin(self.create(request)).await,
            Some(RequestUnion::CancelRequest(request)) => {
                let id = request.watch_id;
                if !self.watchers.remove(id) {
                    return Ok(());
                }
                let mut response = self.response(id, self.newest);
                response.canceled = true;
                self.send(response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.update_newest().await?;
                self.progress_request = Some(self.newest);
                Ok(())
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Ended> {
        self.update_newest().await?;
        let wanted_id = request.watch_id;
        let mut watcher = Watcher::new(&request, self.newest);
        // Reserve the watcher's memory. If that fails, `accounting` stays `None`, and `check_watcher` refuses the watcher.
        let reservation = self
            .gate
            .tenants()
            .room_for_watch(self.group, request.key.len() + request.range_end.len());
        watcher.accounting = reservation.map(|reservation| {
            (
                self.tenant.count_watch(&request.key, &request.range_end),
                reservation,
            )
        });
        // `next` is negative only if the client has requested a negative start revision.
        let has_valid_start = watcher.next >= 0;
        let refusal = match self.read_permission_refusal(&watcher).await? {
            // A missing permission is reported first, unless the start is invalid, which `check_watcher` reports.
            Some(refusal) if has_valid_start => Some(refusal),
            _ => self.check_watcher(wanted_id, &watcher).err(),
        };
        // A requested id of 0 lets the node choose the id.
        let id = match (&refusal, wanted_id) {
            (Some(_), _) => NO_WATCHER,
            (None, 0) => self.allocate_id(),
            (None, id) => id,
        };
        let mut response = self.response(id, self.newest);
        response.created = true;
        response.canceled = refusal.is_some();
        response.cancel_reason = refusal.unwrap_or_default();
        if !response.canceled {
            self.wants_periodic_progress |= watcher.wants_progress;
            self.watchers.insert(id, watcher);
        }
        self.send(response).await
    }

    /// Validates a new watcher. The error is the cancel reason, with etcd's text where etcd has one. An `id` of 0 means that the
    /// node chooses the id.
    fn check_watcher(&self, id: i64, watcher: &Watcher) -> Result<(), String> {
        let refusal = if watcher.next < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if watcher.filter.is_empty() {
            "mvcc: watcher range is empty"
        } else if id != 0 && self.watchers.contains(id) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if watcher.accounting.is_none() {
            "multiraft: the group has too many watches: end some, or raise the node's --request-memory"
        } else {
            return Ok(());
        };
        Err(refusal.to_owned())
    }

    /// Returns an unused watch id, for a client that has not chosen one.
    fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains(self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }

    /// Updates `newest` with the local replica's current revision.
    async fn update_newest(&mut self) -> Result<(), Ended> {
        let group = self.group;
        let newest = match self.gate.backend().machine().revision_now(group) {
            Some(newest) => Ok(newest),
            None => {
                self.gate
                    .ask_on(Lane::Watches, group, move |machine| machine.revision(group))
                    .await
            }
        };
        match newest {
            Ok(newest) => {
                self.newest = self.newest.max(newest);
                self.dispatcher.observe(newest);
                Ok(())
            }
            Err(status) => self.end(status).await,
        }
    }

    /// Updates `position` from the dispatcher, and activates the watchers that have a match up to that position. Ends the stream
    /// if the binding is broken, or if authentication was enabled after a watcher was created.
    async fn refresh(&mut self) -> Result<(), Ended> {
        self.position = *self.position_updates.borrow_and_update();
        self.newest = self.newest.max(self.position);
        let woken_count = self.watchers.collect_woken();
        if woken_count > 0 {
            self.pay(Cost::of_waking(woken_count)).await;
        }
        match self.binding.check() {
            Ok(()) => self.end_if_auth_enabled().await,
            Err(status) => self.end(status).await,
        }
    }

    /// Sends one chunk of events to the watchers that are most behind, and one to those that are least behind. The second chunk keeps
    /// a long catch-up from holding back the other watchers.
    ///
    /// Returns whether more events are ready. The result is false if the watchers need revisions that the replica does not have yet,
    /// which happens after its state was replaced by an older one. The session then waits until the log brings those revisions.
    async fn send_events(&mut self) -> Result<bool, Ended> {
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
            if least_behind != most_behind
                && self
                    .watchers
                    .active(least_behind, least_behind)
                    .next()
                    .is_some()
            {
                has_advanced |= self.send_from(least_behind).await?;
            }
        }
        let is_behind = self.watchers.active(i64::MIN, position).next().is_some();
        if !is_behind
            && self
                .progress_request
                .is_some_and(|revision| revision <= position)
        {
            self.respond_to_progress_request().await?;
        }
        self.watchers.wait_at_dispatcher();
        Ok(is_behind && has_advanced)
    }

    /// Sends the requested progress notification, if all watchers have reached the position.
    async fn respond_to_progress_request(&mut self) -> Result<(), Ended> {
        let is_synced = |watcher: &Watcher| watcher.is_at(self.position) || watcher.has_ended();
        let synced_count = self
            .watchers
            .iter()
            .take_while(|(_, watcher)| is_synced(watcher))
            .count();
        // `of_looking` is the cost of checking this number of watchers.
        self.pay(Cost::of_looking(synced_count)).await;
        if synced_count < self.watchers.len() {
            return Ok(());
        }
        self.progress_request = None;
        self.send(self.response(NO_WATCHER, self.position)).await
    }

    /// Sends one chunk of changes, starting at revision `from`, to the active watchers. If the response budget is exhausted, this
    /// method sleeps, and leaves the rest to the next call.
    ///
    /// Returns false only if the replica does not have revision `from` yet, so that an immediate retry would be useless.
    async fn send_from(&mut self, from: i64) -> Result<bool, Ended> {
        let group = self.group;
        // A new watcher that starts at a past revision needs the *compaction check*: it must be cancelled if that revision is
        // compacted. Any other watcher may continue with compacted changes, as long as they are still in memory.
        let needs_compaction_check = self
            .watchers
            .active(from, from)
            .any(|(_, watcher)| watcher.needs_compaction_check);
        let machine = self.gate.backend().machine();
        // `changes_now` reads with the compaction check, and `rest_now` without it.
        let from_memory = if needs_compaction_check {
            machine.changes_now(group, from)
        } else {
            machine.rest_now(group, from)
        };
        let read = if let Some(read) = from_memory {
            read
        } else if self.is_budget_exhausted
            && self
                .gate
                .answers()
                .room_for(group, ENCODING_COPIES * CHUNK_BYTES)
                .is_none()
        {
            // The budget has refused the last events, and still cannot hold a full chunk. The read of the store is postponed.
            self.wait_for_budget().await?;
            return Ok(true);
        } else {
            match self.read_store(from, needs_compaction_check).await {
                Ok(StoreRead::Done(read)) => read,
                Ok(StoreRead::BudgetExhausted) => {
                    self.is_budget_exhausted = true;
                    self.wait_for_budget().await?;
                    return Ok(true);
                }
                Err(status) => return self.end(status).await.map(|()| false), // `end` always fails, so `false` is unused
            }
        };
        match read {
            Ok(changes) => {
                let has_advanced = changes.next > from;
                let has_sent_all = self.send_changes(from, changes).await?;
                self.is_budget_exhausted = !has_sent_all;
                if self.is_budget_exhausted {
                    self.wait_for_budget().await?;
                    Ok(true)
                } else {
                    Ok(has_advanced)
                }
            }
            Err(CompactedAt(compacted)) => {
                self.cancel_compacted(from, needs_compaction_check, compacted)
                    .await?;
                Ok(true)
            }
        }
    }

    /// Reads the changes in the ranges of the active watchers from the store.
    async fn read_store(
        &mut self,
        from: i64,
        needs_compaction_check: bool,
    ) -> Result<StoreRead, Status> {
        let (group, budget) = (self.group, self.gate.answers().clone());
        let (mut watched_ranges, mut watcher_count) = (IntervalTree::default(), 0);
        for (_, watcher) in self.watchers.active(from, self.position) {
            watched_ranges.insert(watcher.filter.range(), ());
            watcher_count += 1;
        }
        self.pay(Cost::of_waking(watcher_count)).await;
        let read = move |machine: &KvMachine| {
            let (mut bytes, mut fits_budget) = (0, true);
            // A change is read only if its key is watched, and only while the budget can hold all changes read so far.
            let mut should_read = |_revision, key: &_, size| {
                if !fits_budget
                    || watched_ranges
                        .iter_overlaps(&ranges::single(key))
                        .next()
                        .is_none()
                {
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
                StoreRead::Done(read)
            } else {
                StoreRead::BudgetExhausted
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

    /// Ends a stream that needs a leader, once its group has been without a leader for too long.
    async fn check_leader(&mut self) -> Result<(), Ended> {
        let backend = self.gate.backend();
        let lacks_leader = self.needs_leader && !backend.has_leader(self.group);
        // `check_news` fails if the replica is cut off from new writes. `run` handles that case through `Gate::wait_for_eviction`, so a
        // missing leader counts here only while `check_news` succeeds.
        let leader_check = match backend.check_news(self.group) {
            Ok(()) if lacks_leader => Err(BackendError::NoLeader),
            Ok(()) | Err(_) => Ok(()),
        };
        // `look` records the result, and returns the error only once the outage has lasted too long.
        match self.outage.look(leader_check) {
            Ok(()) => Ok(()),
            Err(error) => self.end(error.into()).await,
        }
    }

    /// Sends a progress notification to each idle watcher that has requested periodic ones.
    async fn send_progress(&mut self) -> Result<(), Ended> {
        self.pay(Cost::of_looking(self.watchers.len())).await;
        self.refresh().await?;
        let (now, interval) = (Instant::now(), self.gate.settings().watch_progress_interval);
        let is_idle = |watcher: &Watcher| {
            watcher.wants_progress
                && now - watcher.last_response >= interval
                && watcher.is_at(self.position)
        };
        let idle = self.watchers.iter().filter(|(_, watcher)| is_idle(watcher));
        for id in idle.map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(watcher) = self.watchers.get_mut(id) {
                watcher.last_response = now;
            }
            self.pay(Cost::MESSAGE).await;
            self.send(self.response(id, self.position)).await?;
        }
        Ok(())
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: self.gate.header(self.group, revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Queues a response. Waits while the client has too many unread responses.
    async fn send(&self, response: impl Into<EncodedResponse>) -> Result<(), Ended> {
        self.responses
            .send(Ok(response.into()))
            .await
            .map_err(|_| Ended)
    }

    /// Ends the stream with the error after which etcd's clients resume at another node that has the group.
    async fn end_elsewhere(&self) -> Result<(), Ended> {
        self.end(BackendError::Elsewhere(self.group).into()).await
    }

    /// Ends the stream with `status`, and always returns `Err`. If the group was renamed or deleted, the broken binding's error is
    /// sent instead, because the rename or deletion may be the cause of `status`.
    async fn end(&self, mut status: Status) -> Result<(), Ended> {
        if let Err(binding_broken) = self.binding.check() {
            self.cancel_all(binding_broken.message()).await?;
            status = binding_broken;
        } else if status.code() == Code::DataLoss {
            // This replica is corrupt. etcd's clients resume at another node only after UNAVAILABLE.
            status = Status::unavailable(status.message());
        }
        self.responses.send(Err(status)).await.ok();
        Err(Ended)
    }

    /// Cancels all watchers with etcd's "compacted" response, which makes clients read their keys again. After UNAVAILABLE alone, the
    /// clients would resume at their old revisions, which mean nothing in another group that takes over the name.
    async fn cancel_all(&self, reason: &str) -> Result<(), Ended> {
        for (id, _) in self
            .watchers
            .iter()
            .filter(|(_, watcher)| !watcher.has_ended())
        {
            let mut response = self.response(id, self.newest);
            (response.canceled, response.cancel_reason) = (true, reason.to_owned());
            // Some clients watch again from this revision. Revision 1 is not in the future of any group.
            response.compact_revision = 1;
            self.send(response).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
