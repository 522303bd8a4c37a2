//! Serves one client's `LeaseKeepAlive` stream. Many lease renewals run concurrently, and their responses are sent in order.
//!
//! etcd's client repeats the request for each lease every half second until it gets a response. Requests are therefore read as
//! they arrive, and requests for the same lease share one unfinished renewal. Without this sharing, each repetition
//! would be proposed, and a group that has stalled would never catch up. Each request still gets its own response.
//!
//! `keep_alive` is the entry point. It passes each renewal through three stages:
//! 1. The renewal is *waiting* in a queue.
//! 2. It is *proposed* to the Raft log, by a task of its own.
//! 3. Its result is sent, once for each request that has shared it.
//!
//! The first two stages reserve memory from the Raft group's budget. If that budget is exhausted, the stream still renews one lease at
//! a time.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::{Duration, Instant};

use multiraft_kv::KvMachine;
use multiraft_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// Upper bound for the concurrent renewal proposals of one client.
pub(super) const MAX_PROPOSALS: usize = 64;
/// Upper bound for the leases of one client that wait to be proposed. The stream is not read while the bound is reached.
const MAX_WAITING_LEASES: usize = 16 << 10;
/// The memory that a renewal uses while it is proposed.
const PROPOSAL_BYTES: usize = 4 << 10;
/// Requests are charged to the rate limit in batches of this size.
pub(super) const REQUESTS_PER_CHARGE: usize = 128;

pub(super) type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

/// The pending renewals of one stream. `R` is the memory reservation of a renewal.
struct Renewals<R> {
    /// The number of requests for each waiting lease.
    request_counts: BTreeMap<i64, usize>,
    /// The ids of the leases whose renewal is not proposed yet, each with its memory reservation, the oldest first.
    waiting: VecDeque<(i64, Option<R>)>,
    /// The renewals in progress, the oldest first.
    proposed: VecDeque<Proposed<R>>,
}

/// A renewal that is being proposed.
struct Proposed<R> {
    id: i64,
    task: JoinHandle<RenewalResult>,
    /// The time of the proposal. The leader cannot have applied the renewal earlier, so the remaining TTL is counted from here.
    started_at: Instant,
    /// The number of requests that wait for this renewal.
    requests: usize,
    reservation: Option<R>,
}

impl<R> Drop for Proposed<R> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<R> Renewals<R> {
    /// Adds a request for lease `id`. The request shares an unfinished renewal of that lease, if one exists.
    fn add(&mut self, id: i64, reservation: Option<R>) {
        let is_unfinished_renewal =
            |proposed: &&mut Proposed<R>| proposed.id == id && !proposed.task.is_finished();
        if let Some(proposed) = self.proposed.iter_mut().find(is_unfinished_renewal) {
            proposed.requests += 1;
            return;
        }
        self.enqueue(id, 1, reservation);
    }

    /// Adds `requests` to the count of a waiting lease, and queues the lease if it is not waiting yet.
    fn enqueue(&mut self, id: i64, requests: usize, reservation: Option<R>) {
        let request_count = self.request_counts.entry(id).or_default();
        if *request_count == 0 {
            self.waiting.push_back((id, reservation));
        }
        *request_count += requests;
    }

    /// Waits for the oldest proposal, and returns its result with the number of responses to send.
    ///
    /// A renewal may take so long that its TTL has already run out. The lease is then queued again, and the number of responses is zero.
    /// Returns `None` if nothing is proposed.
    async fn finish_oldest(&mut self) -> Option<(RenewalResult, usize)> {
        let result = (&mut self.proposed.front_mut()?.task).await;
        let mut result = result.unwrap_or_else(|error| {
            let text = format!("the lease may have been renewed: {error}");
            Err(Status::internal(text))
        });
        let mut finished = self.proposed.pop_front()?;
        // A TTL of zero in the result means that the lease does not exist. The client gets that response unchanged.
        if let Ok(renewed) = &mut result
            && renewed.ttl > 0
        {
            renewed.ttl = seconds_left(renewed.ttl, finished.started_at.elapsed());
            if renewed.ttl <= 0 {
                self.enqueue(finished.id, finished.requests, finished.reservation.take());
                return Some((result, 0));
            }
        }
        Some((result, finished.requests))
    }
}

/// Returns the whole seconds that a lease is guaranteed to have left. The client starts its countdown when the response arrives,
/// so the time that the response has waited, for a leader or behind a slower renewal, is subtracted.
pub(super) fn seconds_left(ttl: i64, since_renewal: Duration) -> i64 {
    // The leader keeps a lease for `LEASE_MARGIN` beyond its TTL. Only the time beyond that margin is subtracted, rounded up
    // to whole seconds.
    let excess = since_renewal.saturating_sub(KvMachine::LEASE_MARGIN);
    ttl.saturating_sub_unsigned(excess.as_secs() + u64::from(excess.subsec_nanos() > 0))
}

/// Applies the rate limit to a stream: awaits `charge` once for every [`REQUESTS_PER_CHARGE`] requests.
pub(super) fn rate_limited<T, F>(
    requests: impl Stream<Item = T>,
    charge: impl Fn() -> F,
) -> impl Stream<Item = T>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut requests_read = 0_usize;
    requests.then(move |request| {
        requests_read += 1;
        // `charge` waits for the rate limit. It runs in a separate task, which the `JoinSet` aborts on drop. Without that task:
        // 1. the client stops reading responses;
        // 2. this stream is no longer polled;
        // 3. its unfinished wait blocks all others in the rate limit's queue.
        let charging = requests_read
            .is_multiple_of(REQUESTS_PER_CHARGE)
            .then(|| JoinSet::from_iter([charge()]));
        async move {
            if let Some(mut charging) = charging {
                charging.join_next().await;
            }
            request
        }
    })
}

/// Renews the requested leases until the request stream has ended and all responses are sent, or until the client disconnects.
///
/// - `reserve` reserves the given bytes plus a fixed overhead, and returns `None` if the memory budget is exhausted.
/// - `renew` proposes the renewal of the lease with the given id.
pub(super) async fn keep_alive<F, R>(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
    responses: mpsc::Sender<RenewalResult>,
    reserve: impl Fn(usize) -> Option<R>,
    renew: impl Fn(i64) -> F,
) where
    F: Future<Output = RenewalResult> + Send + 'static,
{
    let mut renewals = Renewals {
        request_counts: BTreeMap::new(),
        waiting: VecDeque::new(),
        proposed: VecDeque::new(),
    };
    let (mut requests, mut has_more_requests) = (pin!(requests), true);
    loop {
        // Propose the waiting renewals. Without a memory reservation, a renewal starts only if no other is in progress.
        while renewals.proposed.len() < MAX_PROPOSALS
            && let reservation = reserve(PROPOSAL_BYTES)
            && (reservation.is_some() || renewals.proposed.is_empty())
            && let Some((id, _)) = renewals.waiting.pop_front()
        {
            renewals.proposed.push_back(Proposed {
                id,
                started_at: Instant::now(),
                task: tokio::spawn(renew(id)),
                requests: renewals.request_counts.remove(&id).unwrap_or_default(),
                reservation,
            });
        }
        if !has_more_requests && renewals.proposed.is_empty() {
            return;
        }
        // Reserve memory for one more waiting lease, which needs only the fixed overhead.
        let next_reservation = reserve(0);
        // Without a reservation, a request is read only if no renewal is in progress, so that the stream never stalls completely.
        let may_read = has_more_requests
            && (next_reservation.is_some() || renewals.proposed.is_empty())
            && renewals.waiting.len() < MAX_WAITING_LEASES;
        let (result, response_count) = tokio::select! {
            request = requests.next(), if may_read => match request {
                Some(Ok(request)) => {
                    renewals.add(request.id, next_reservation);
                    continue;
                }
                // An error in the request stream is sent once, and ends the call.
                Some(Err(status)) => (Err(status), 1),
                None => {
                    has_more_requests = false;
                    continue;
                }
            },
            Some(completed) = renewals.finish_oldest() => completed,
            () = responses.closed() => return,
        };
        // Each request that has shared the renewal gets its own response. An error is sent only once, and ends the call.
        for _ in 0..response_count {
            if responses.send(result.clone()).await.is_err() || result.is_err() {
                return;
            }
        }
    }
}
