//! The renewals that one client asks for: many are under way at a time, and answered in their order.
//!
//! etcd's client asks again each half second until it is answered, for each of its leases. So requests are read as they
//! come, and a lease that waits for its answer shares one renewal among its requests; each of them is answered.
//! Only the renewal is paid for. So a stream that repeats a lease much faster is not read until that lease is answered.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use multiraft_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// Renewals of one client that are proposed at a time.
const MOST_PROPOSALS: usize = 64;
/// Leases of one client that wait for their answer. It may ask for more when some were answered.
const MOST_LEASES: usize = 16 << 10;
/// What a renewal takes while it is proposed.
const PROPOSAL_BYTES: usize = 4 << 10;
/// So many requests for a lease share one renewal, and one more for each [`REPEAT_TIME`] that it takes.
pub(super) const SHARED_REQUESTS: usize = 16;
pub(super) const REPEAT_TIME: Duration = Duration::from_millis(250);

pub(super) type Answer = Result<LeaseKeepAliveResponse, Status>;

/// `R` is the room that each takes. A stream without room goes on with one lease at a time.
struct Renewals<R> {
    /// How often each lease was asked for since it was answered, and when first.
    asked: BTreeMap<i64, (usize, Instant)>,
    /// A lease that was asked for too often.
    repeated: Option<i64>,
    waiting: VecDeque<(i64, Option<R>)>,
    proposed: VecDeque<(i64, JoinHandle<Answer>, Option<R>)>,
}

impl<R> Drop for Renewals<R> {
    fn drop(&mut self) {
        for (_, task, _) in &self.proposed {
            task.abort();
        }
    }
}

impl<R> Renewals<R> {
    fn add(&mut self, id: i64, room: Option<R>) {
        let now = Instant::now();
        let (times, first) = self.asked.entry(id).or_insert((0, now));
        if *times == 0 {
            self.waiting.push_back((id, room));
        }
        *times += 1;
        let repeats = (now - *first).as_millis() / REPEAT_TIME.as_millis();
        if *times as u128 >= SHARED_REQUESTS as u128 + repeats {
            self.repeated = Some(id);
        }
    }

    /// The answer that comes next, and how often it is to be given.
    async fn next(&mut self) -> Option<(Answer, usize)> {
        let (id, renewed, _) = self.proposed.front_mut()?;
        let answer = renewed.await.unwrap_or_else(|error| {
            let text = format!("the lease may have been renewed: {error}");
            Err(Status::internal(text))
        });
        let times = self.asked.remove(id).map_or(0, |(times, _)| times);
        self.repeated.take_if(|repeated| repeated == id);
        self.proposed.pop_front();
        Some((answer, times))
    }
}

/// Renews what is asked for, until that ends and all is answered, or the client is gone.
pub(super) async fn keep_alive<F, R>(
    mut requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    answers: mpsc::Sender<Answer>,
    room: impl Fn(usize) -> Option<R>,
    renew: impl Fn(i64) -> F,
) where
    F: Future<Output = Answer> + Send + 'static,
{
    let mut renewals = Renewals {
        asked: BTreeMap::new(),
        repeated: None,
        waiting: VecDeque::new(),
        proposed: VecDeque::new(),
    };
    let mut is_asking = true;
    loop {
        while renewals.proposed.len() < MOST_PROPOSALS
            && let room = room(PROPOSAL_BYTES)
            && (room.is_some() || renewals.proposed.is_empty())
            && let Some((id, _)) = renewals.waiting.pop_front()
        {
            let renewed = tokio::spawn(renew(id));
            renewals.proposed.push_back((id, renewed, room));
        }
        let next = room(0);
        let may_ask = is_asking
            && renewals.repeated.is_none()
            && (next.is_some() || renewals.asked.is_empty())
            && renewals.asked.len() < MOST_LEASES;
        tokio::select! {
            request = requests.next(), if may_ask => match request {
                Some(Ok(request)) => renewals.add(request.id, next),
                Some(Err(_)) => return,
                None => is_asking = false,
            },
            Some((answer, times)) = renewals.next() => {
                for _ in 0..times {
                    if answers.send(answer.clone()).await.is_err() || answer.is_err() {
                        return;
                    }
                }
            }
            else => return,
        }
    }
}
