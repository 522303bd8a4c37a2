//! Waits until the local replica may serve a read, and runs queries on its state machine.
//!
//! The main methods are:
//! - `barrier` waits until the replica is recent enough. A linearizable *read barrier* waits until the read index is applied.
//! - `ask` runs a query on a thread that may block. Its variants add the sender's credentials, or choose the lane.
//! - `read_counted` runs a query whose response may be large. The response counts against the *response budget*, which bounds the memory
//!   of responses that clients have not read yet.
//!
//! A *lane* is a group's queue for one kind of work, such as range reads or watches. Each lane has its own rate limit.

use std::sync::Arc;
use std::time::Instant;

use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::{Credentials, KvError, KvMachine};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::Gate;
use crate::admission::responses::ResponseReservation;
use crate::admission::{Cost, Lane};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::status::failed;

impl<B: Backend> Gate<B> {
    /// Waits until the replica may serve a read, and returns the log index that its state must include.
    ///
    /// A linearizable read waits for all entries that were committed before the call. A serializable read waits only until the replica
    /// has caught up once since its start. It falls back to the linearizable wait in two cases:
    /// - `is_current` is false: the replica's state was replaced meanwhile, and has not caught up again.
    /// - `may_read_locally` is false: the client has chosen the group by a name that may have passed to another group.
    pub async fn barrier(&self, group: GroupId, is_serializable: bool) -> Result<Index, Status> {
        self.backend.catch_up(group).await?;
        if is_serializable {
            let required_index = self.backend.check_local(group)?;
            if self.backend.is_current(group) && self.may_read_locally(group) {
                return Ok(required_index);
            }
        }
        // `linearizable_barrier` also fails if the group has been renamed or deleted.
        self.linearizable_barrier(group).await
    }

    /// Runs a query on the state machine, on a thread that may block. The query may wait for the disk, or take long.
    pub async fn ask<T: Send + 'static>(
        &self,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        self.ask_on(Lane::Background, group, ask).await
    }

    /// As [`Self::ask`], with the threads and the rate limit of one lane. A large range read thus delays neither the single-key
    /// reads nor the watches of its group.
    pub(crate) async fn ask_on<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let thread_permit = self.admission.store_reads.take((group, lane)).await;
        // Only these two lanes wait for the rate limit here. A request in any other lane has already waited when it was admitted
        // (`Gate::ticket`). A second wait could queue the request behind the permit that it got at its admission.
        if matches!(lane, Lane::Background | Lane::Watches) {
            self.tenant(group).bucket.wait(lane).await;
        }
        self.ask_in(thread_permit, Some(lane), group, ask).await
    }

    /// Runs a query on the state machine with the sender's credentials. An unknown auth token causes one retry after a read barrier.
    pub async fn ask_about<T: Send + 'static>(
        &self,
        group: GroupId,
        from: &Credentials,
        ask: impl Fn(&KvMachine, &Credentials) -> Result<T, KvError> + Clone + Send + 'static,
    ) -> Result<T, Status> {
        self.ask_about_on(Lane::Background, group, from, ask).await
    }

    /// As `ask_about`, in the given lane.
    async fn ask_about_on<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        from: &Credentials,
        ask: impl Fn(&KvMachine, &Credentials) -> Result<T, KvError> + Clone + Send + 'static,
    ) -> Result<T, Status> {
        let attempt = || {
            let (from, ask) = (from.clone(), ask.clone());
            self.ask_on(lane, group, move |machine| ask(machine, &from))
        };
        self.retry_if_unknown_token(group, attempt).await
    }

    /// Runs a query, and repeats it after a read barrier if the sender's auth token is unknown. Another node may have issued the token in
    /// an entry that this replica has not applied yet.
    pub(super) async fn retry_if_unknown_token<T, F: Future<Output = Result<T, Status>>>(
        &self,
        group: GroupId,
        ask: impl Fn() -> F,
    ) -> Result<T, Status> {
        match ask().await {
            Err(status) if status.code() == Code::Unauthenticated => {
                let is_serializable = false;
                self.barrier(group, is_serializable).await?;
                ask().await
            }
            response => response,
        }
    }

    /// As [`Self::ask`], for a caller that brings its own thread permit. All other `ask` methods end here.
    /// The thread's time is charged to `lane`, if one is given. The call does not wait for that lane's rate limit.
    pub async fn ask_in<T: Send + 'static>(
        &self,
        thread_permit: OwnedSemaphorePermit,
        lane: Option<Lane>,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let (backend, tenant) = (Arc::clone(&self.backend), self.tenant(group));
        let query_task = tokio::task::spawn_blocking(move || {
            let started_at = Instant::now();
            let response = ask(backend.machine());
            if let Some(lane) = lane {
                tenant
                    .bucket
                    .charge(lane, Cost::of_time(started_at.elapsed()));
            }
            drop(thread_permit); // held until here even if the client has left
            response
        });
        let response = query_task
            .await
            .map_err(|error| Status::internal(format!("the read did not end: {error}")))?;
        response.map_err(|error| {
            if error.is_damage() {
                self.backend.report_damage(group, error.to_string());
            }
            failed(&error)
        })
    }

    /// Runs a read on a blocking thread, and charges its result to the response budget.
    ///
    /// `read` passes each increase of the response's size, in bytes, to its callback, and must stop when the callback returns false.
    /// That happens if the client leaves or the budget is exhausted. In the second case, the read waits for memory and starts again.
    ///
    /// Returns the response with its memory reservation. A small response has no reservation.
    pub async fn read_counted<T: Send + 'static>(
        &self,
        group: GroupId,
        from: &Credentials,
        read: impl Fn(&KvMachine, &Credentials, &mut dyn FnMut(usize) -> bool) -> Result<T, KvError>
        + Clone
        + Send
        + 'static,
    ) -> Result<(T, Option<ResponseReservation>), Status> {
        self.read_in_lane(Lane::Background, group, from, read).await
    }

    /// As [`Self::read_counted`], in the lane in which the request was admitted.
    pub(crate) async fn read_in_lane<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        from: &Credentials,
        read: impl Fn(&KvMachine, &Credentials, &mut dyn FnMut(usize) -> bool) -> Result<T, KvError>
        + Clone
        + Send
        + 'static,
    ) -> Result<(T, Option<ResponseReservation>), Status> {
        // `next_reservation` has two purposes:
        // - It passes the memory that was reserved for a retry to the reading thread.
        // - It tells that thread when the client has left. This future is then dropped, and with it the only strong reference.
        let (next_reservation, responses) = (Arc::new(Mutex::new(None)), self.answers());
        let deadline = tokio::time::Instant::now() + self.admission.limits.timeout;
        loop {
            let (read, budget, weak_reservation) = (
                read.clone(),
                responses.clone(),
                Arc::downgrade(&next_reservation),
            );
            let attempt = self.ask_about_on(lane, group, from, move |machine, from| {
                let reserved = weak_reservation
                    .upgrade()
                    .and_then(|shared| shared.lock().take());
                // `partial` accounts for the memory of the response while that response grows.
                let mut partial = reserved.unwrap_or_else(|| budget.begin_read(group));
                let mut may_grow_by = |bytes| {
                    let is_client_waiting = weak_reservation.strong_count() > 0;
                    is_client_waiting && partial.add(bytes)
                };
                match read(machine, from, &mut may_grow_by) {
                    // The callback has stopped the read. `retry_bytes` is `None` if the response can never fit.
                    Err(KvError::Interrupted) => Ok(match partial.retry_bytes() {
                        Some(bytes) => ReadAttempt::NeedsMemory(bytes),
                        None => ReadAttempt::TooLarge(partial.refusal()),
                    }),
                    response => Ok(ReadAttempt::Done(response?, partial.end())),
                }
            });
            let wanted_bytes = match attempt.await? {
                ReadAttempt::Done(response, reservation) => {
                    // The replica's state may have been replaced while the read waited for a thread or for memory.
                    return self
                        .check_still_current(group)
                        .map(|()| (response, reservation));
                }
                ReadAttempt::NeedsMemory(bytes) => bytes,
                ReadAttempt::TooLarge(refusal) => return Err(refusal),
            };
            let memory_wait =
                tokio::time::timeout_at(deadline, responses.wait_for(group, wanted_bytes));
            let reservation = Box::pin(memory_wait)
                .await
                .map_err(|_| BackendError::Busy)??;
            *next_reservation.lock() = Some(reservation);
        }
    }
}

/// The outcome of one attempt to read within the response budget.
enum ReadAttempt<T> {
    /// The response, with its memory reservation unless it is small.
    Done(T, Option<ResponseReservation>),
    /// The read was stopped. The next attempt must first reserve this many bytes.
    NeedsMemory(usize),
    /// The response can never fit. The status is the error for the client.
    TooLarge(Status),
}
