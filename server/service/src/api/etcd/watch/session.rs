//! A session serves one watch stream: it handles the client's requests, and sends the events of all its watchers.
//!
//! The group's [`Dispatcher`] compares the changed keys of each revision with the watched ranges. Its *position* is the last revision
//! that it has compared. A watcher's `next` is the first revision that the watcher still needs. Each watcher repeats this cycle:
//! 1. The watcher waits at the dispatcher, until a key in its range changes.
//! 2. The dispatcher wakes the watcher, which makes it *active*.
//! 3. [`history`] reads the group's changes from `next` on, and [`delivery`] sends them as events.
//! 4. The watcher waits again once it has all events up to the position.
//!
//! [`requests`] creates and cancels watchers, and [`access`] checks their permissions. [`progress`] sends progress notifications, and
//! [`ending`] ends the stream.
//!
//! The group's rate limit delays the session's work: `pay` charges a cost, and waits for that limit.
//!
//! The state machine's methods that end in `_now` read only memory, and return `None` instead of blocking. `Gate::ask_on` runs a query
//! on a thread that may block on the disk. `Lane::Watches` selects the threads and the rate limit for watches.

mod access;
mod delivery;
mod ending;
mod history;
mod progress;
mod requests;

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use multiraft_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};

use self::access::PermissionChecks;
use super::dispatcher::Dispatcher;
use super::encoding::EncodedResponse;
use super::watchers::Watchers;
use crate::admission::{Cost, Lane, PendingCost, Tenant};
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;
use crate::groups::outage::Outage;

/// The watch id of responses that concern no watcher, or all watchers.
const NO_WATCHER: i64 = -1;

/// The error that reports the end of the stream: the client has disconnected, or was sent the final status.
struct Ended;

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
        let mut progress_timer = tokio::time::interval(self.gate.config().progress_interval() / 4);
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
}

#[cfg(test)]
mod tests;
