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
pub(super) const MOST_PROPOSALS: usize = 64;
/// Leases of one client that wait to be proposed. It may ask for more when some were answered.
const MOST_LEASES: usize = 16 << 10;
/// What a renewal takes while it is proposed.
const PROPOSAL_BYTES: usize = 4 << 10;
/// So many requests are paid for at a time.
pub(super) const PAID_TOGETHER: usize = 128;

pub(super) type Answer = Result<LeaseKeepAliveResponse, Status>;

/// `R` is the room that each takes. A stream without room goes on with one lease at a time.
struct Renewals<R> {
    /// How often each waiting lease was asked for.
    asked: BTreeMap<i64, usize>,
    waiting: VecDeque<(i64, Option<R>)>,
    proposed: VecDeque<Proposed<R>>,
}

struct Proposed<R> {
    id: i64,
    task: JoinHandle<Answer>,
    /// The leader has applied the renewal after this moment.
    began: Instant,
    requests: usize,
    room: Option<R>,
}

impl<R> Drop for Proposed<R> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<R> Renewals<R> {
    fn add(&mut self, id: i64, room: Option<R>) {
        let is_open =
            |proposed: &&mut Proposed<R>| proposed.id == id && !proposed.task.is_finished();
        if let Some(proposed) = self.proposed.iter_mut().find(is_open) {
            proposed.requests += 1;
            return;
        }
        self.enqueue(id, 1, room);
    }

    fn enqueue(&mut self, id: i64, requests: usize, room: Option<R>) {
        let times = self.asked.entry(id).or_default();
        if *times == 0 {
            self.waiting.push_back((id, room));
        }
        *times += requests;
    }

    /// The answer that comes next, and how often it is to be given. A renewal whose time has run out is not answered: its
    /// requests wait for another one.
    async fn next(&mut self) -> Option<(Answer, usize)> {
        let answer = (&mut self.proposed.front_mut()?.task).await;
        let mut answer = answer.unwrap_or_else(|error| {
            let text = format!("the lease may have been renewed: {error}");
            Err(Status::internal(text))
        });
        let mut done = self.proposed.pop_front()?;
        if let Ok(renewed) = &mut answer
            && renewed.ttl > 0
        {
            renewed.ttl = seconds_left(renewed.ttl, done.began.elapsed());
            if renewed.ttl <= 0 {
                self.enqueue(done.id, done.requests, done.room.take());
                return Some((answer, 0));
            }
        }
        Some((answer, done.requests))
    }
}

/// The whole seconds that a lease has for certain. A client counts them from the response, which may have waited for a
/// leader or behind a slower one.
pub(super) fn seconds_left(ttl: i64, since_renewal: Duration) -> i64 {
    let lost = since_renewal.saturating_sub(KvMachine::LEASE_MARGIN);
    ttl.saturating_sub_unsigned(lost.as_secs() + u64::from(lost.subsec_nanos() > 0))
}

/// The same requests, as fast as `pay` allows.
pub(super) fn paid<T, F>(
    requests: impl Stream<Item = T>,
    pay: impl Fn() -> F,
) -> impl Stream<Item = T>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut read = 0_usize;
    requests.then(move |request| {
        read += 1;
        // A task of its own: the stream of a client that reads no answers is not polled, and would keep its group's turn.
        let paying = read
            .is_multiple_of(PAID_TOGETHER)
            .then(|| JoinSet::from_iter([pay()]));
        async move {
            if let Some(mut paying) = paying {
                paying.join_next().await;
            }
            request
        }
    })
}

/// Renews what is asked for, until that ends and all is answered, or the client is gone.
pub(super) async fn keep_alive<F, R>(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
    answers: mpsc::Sender<Answer>,
    room: impl Fn(usize) -> Option<R>,
    renew: impl Fn(i64) -> F,
) where
    F: Future<Output = Answer> + Send + 'static,
{
    let mut renewals = Renewals {
        asked: BTreeMap::new(),
        waiting: VecDeque::new(),
        proposed: VecDeque::new(),
    };
    let (mut requests, mut is_asking) = (pin!(requests), true);
    loop {
        while renewals.proposed.len() < MOST_PROPOSALS
            && let room = room(PROPOSAL_BYTES)
            && (room.is_some() || renewals.proposed.is_empty())
            && let Some((id, _)) = renewals.waiting.pop_front()
        {
            renewals.proposed.push_back(Proposed {
                id,
                began: Instant::now(),
                task: tokio::spawn(renew(id)),
                requests: renewals.asked.remove(&id).unwrap_or_default(),
                room,
            });
        }
        if !is_asking && renewals.proposed.is_empty() {
            return;
        }
        let next = room(0);
        let may_ask = is_asking
            && (next.is_some() || renewals.proposed.is_empty())
            && renewals.waiting.len() < MOST_LEASES;
        let (answer, times) = tokio::select! {
            request = requests.next(), if may_ask => match request {
                Some(Ok(request)) => {
                    renewals.add(request.id, next);
                    continue;
                }
                Some(Err(status)) => (Err(status), 1),
                None => {
                    is_asking = false;
                    continue;
                }
            },
            Some(answered) = renewals.next() => answered,
            () = answers.closed() => return,
        };
        for _ in 0..times {
            if answers.send(answer.clone()).await.is_err() || answer.is_err() {
                return;
            }
        }
    }
}
