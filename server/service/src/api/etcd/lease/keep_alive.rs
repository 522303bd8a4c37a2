//! The renewals that one client asks for: many are under way at a time, and answered in their order.
//!
//! etcd's client asks again each half second until it is answered, for each of its leases. So requests are read as they
//! come, and those for a lease whose renewal has not ended share it; each of them is answered. Else each repeat would be
//! a renewal, and a group that has stalled would never catch up.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::{Duration, Instant};

use multiraft_kv::KvMachine;
use multiraft_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// Renewals of one client that are proposed at a time.
pub(super) const MAX_PROPOSALS: usize = 64;
/// Leases of one client that wait to be proposed. It may ask for more when some were answered.
const MAX_LEASES: usize = 16 << 10;
/// What a renewal takes while it is proposed.
const PROPOSAL_BYTES: usize = 4 << 10;
/// So many requests are paid for at a time.
pub(super) const REQUESTS_PER_CHARGE: usize = 128;

pub(super) type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

/// `R` is the room that each takes. A stream without room goes on with one lease at a time.
struct Renewals<R> {
    /// How often each waiting lease was asked for.
    request_counts: BTreeMap<i64, usize>,
    waiting: VecDeque<(i64, Option<R>)>,
    proposed: VecDeque<Proposed<R>>,
}

struct Proposed<R> {
    id: i64,
    task: JoinHandle<RenewalResult>,
    /// The leader has applied the renewal after this moment.
    began: Instant,
    requests: usize,
    reservation: Option<R>,
}

impl<R> Drop for Proposed<R> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<R> Renewals<R> {
    fn add(&mut self, id: i64, reservation: Option<R>) {
        let is_open =
            |proposed: &&mut Proposed<R>| proposed.id == id && !proposed.task.is_finished();
        if let Some(proposed) = self.proposed.iter_mut().find(is_open) {
            proposed.requests += 1;
            return;
        }
        self.enqueue(id, 1, reservation);
    }

    fn enqueue(&mut self, id: i64, requests: usize, reservation: Option<R>) {
        let times = self.request_counts.entry(id).or_default();
        if *times == 0 {
            self.waiting.push_back((id, reservation));
        }
        *times += requests;
    }

    /// The answer that comes next, and how often it is to be given. A renewal whose time has run out is not answered: its
    /// requests wait for another one.
    async fn next(&mut self) -> Option<(RenewalResult, usize)> {
        let result = (&mut self.proposed.front_mut()?.task).await;
        let mut result = result.unwrap_or_else(|error| {
            let text = format!("the lease may have been renewed: {error}");
            Err(Status::internal(text))
        });
        let mut done = self.proposed.pop_front()?;
        if let Ok(renewed) = &mut result
            && renewed.ttl > 0
        {
            renewed.ttl = seconds_left(renewed.ttl, done.began.elapsed());
            if renewed.ttl <= 0 {
                self.enqueue(done.id, done.requests, done.reservation.take());
                return Some((result, 0));
            }
        }
        Some((result, done.requests))
    }
}

/// The whole seconds that a lease has for certain. A client counts them from the response, which may have waited for a
/// leader or behind a slower one.
pub(super) fn seconds_left(ttl: i64, since_renewal: Duration) -> i64 {
    let lost = since_renewal.saturating_sub(KvMachine::LEASE_MARGIN);
    ttl.saturating_sub_unsigned(lost.as_secs() + u64::from(lost.subsec_nanos() > 0))
}

/// The same requests, as fast as `pay` allows.
pub(super) fn rate_limited<T, F>(
    requests: impl Stream<Item = T>,
    charge: impl Fn() -> F,
) -> impl Stream<Item = T>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut read = 0_usize;
    requests.then(move |request| {
        read += 1;
        // A task of its own: the stream of a client that reads no answers is not polled, and would keep its group's turn.
        let charging = read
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

/// Renews what is asked for, until that ends and all is answered, or the client is gone.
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
        while renewals.proposed.len() < MAX_PROPOSALS
            && let reservation = reserve(PROPOSAL_BYTES)
            && (reservation.is_some() || renewals.proposed.is_empty())
            && let Some((id, _)) = renewals.waiting.pop_front()
        {
            renewals.proposed.push_back(Proposed {
                id,
                began: Instant::now(),
                task: tokio::spawn(renew(id)),
                requests: renewals.request_counts.remove(&id).unwrap_or_default(),
                reservation,
            });
        }
        if !has_more_requests && renewals.proposed.is_empty() {
            return;
        }
        let next = reserve(0);
        let may_read = has_more_requests
            && (next.is_some() || renewals.proposed.is_empty())
            && renewals.waiting.len() < MAX_LEASES;
        let (result, times) = tokio::select! {
            request = requests.next(), if may_read => match request {
                Some(Ok(request)) => {
                    renewals.add(request.id, next);
                    continue;
                }
                Some(Err(status)) => (Err(status), 1),
                None => {
                    has_more_requests = false;
                    continue;
                }
            },
            Some(completed) = renewals.next() => completed,
            () = responses.closed() => return,
        };
        for _ in 0..times {
            if responses.send(result.clone()).await.is_err() || result.is_err() {
                return;
            }
        }
    }
}
