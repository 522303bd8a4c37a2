//! A ring buffer of the node's recent events for any number of *watchers*, the clients of the gRPC call `Node.Watch`.
//!
//! The publisher is usually a *shard*, one of the threads that run the Raft groups. The cost of publishing does not grow with the number of
//! watchers.
//!
//! ```text
//! shard ─ publish ─▶ ring ◀─ takes new events ─ watcher ◀─ wakes in batches ─ Feed::wake_watchers
//! ```
//!
//! Each wake-up of a watcher costs a pass through gRPC and a socket write, whether it delivers one event or a hundred. The
//! publisher therefore wakes no watcher itself. A separate task wakes them in batches of [`LOT`], with a [`PAUSE`] after each
//! batch, in the order in which they began to wait. With more watchers, each is woken later and gets more events at once.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use multiraft_proto::node::Event;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_stream::Stream;

/// The capacity of the ring. The stream of a watcher that lags by more events ends with an error.
pub const RING_EVENTS: usize = 16 << 10;
/// The batch size: the number of watchers that are woken together.
pub const LOT: usize = 5;
/// The time between two batches. Together with [`LOT`], it limits the wake-ups to 250 per second, because wake-ups take processor time from
/// requests. With 1,000 watchers, an event can therefore be four seconds late.
pub const PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of events that a watcher takes at once, so that it holds the ring's lock only briefly.
const MAX_FETCHED_EVENTS: usize = 64;

/// The ring of recent events, and the queue of the watchers that wait for more.
#[derive(Default)]
pub struct Feed {
    ring: Mutex<Ring>,
    /// Signals a new event to the task that wakes the watchers.
    published: Notify,
}

#[derive(Default)]
struct Ring {
    events: VecDeque<Event>,
    /// The number of events published so far, which is the sequence number of the next one.
    end: u64,
    /// The watchers that wait for an event, keyed by ticket. Tickets are consecutive numbers, so the first entry has
    /// waited longest.
    waiting: BTreeMap<u64, Waiting>,
    next_ticket: u64,
}

/// A waiting watcher, as the ring stores it.
struct Waiting {
    /// [`Ring::end`] when the watcher began to wait. It never decreases from one ticket to the next.
    end_at_wait_start: u64,
    wake: oneshot::Sender<()>,
}

/// The error of a watcher that was too slow, with the number of events that it has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0} events were lost")]
pub struct Lost(pub u64);

/// A stream of all events since its creation, in order. It ends after its first [`Lost`] error.
pub struct Watcher {
    feed: Arc<Feed>,
    /// The sequence number of the first event that was not taken yet.
    next: u64,
    /// The events that were copied from the ring, and not returned yet.
    fetched: std::vec::IntoIter<Event>,
    /// The watcher's entry in the wait queue, while it waits for new events.
    slot: Option<WaiterSlot>,
    has_missed_events: bool,
}

/// A watcher's handle for its entry in the wait queue.
struct WaiterSlot {
    ticket: u64,
    woken: oneshot::Receiver<()>,
}

impl Feed {
    /// Adds an event. A full ring drops its oldest one.
    pub fn publish(&self, event: Event) {
        let mut ring = self.ring.lock();
        if ring.events.len() == RING_EVENTS {
            ring.events.pop_front();
        }
        ring.events.push_back(event);
        ring.end += 1;
        drop(ring);
        self.published.notify_one();
    }

    /// Returns up to `limit` recent events, the newest first.
    pub fn newest(&self, limit: usize) -> Vec<Event> {
        self.ring
            .lock()
            .events
            .iter()
            .rev()
            .take(limit)
            .cloned()
            .collect()
    }

    /// Returns a watcher of the events that are published after this call.
    pub fn watch(self: &Arc<Self>) -> Watcher {
        Watcher {
            feed: Arc::clone(self),
            next: self.ring.lock().end,
            fetched: Vec::new().into_iter(),
            slot: None,
            has_missed_events: false,
        }
    }

    /// Wakes the watchers that have new events, until the future is dropped. Nothing else wakes a waiting watcher.
    pub async fn wake_watchers(&self) {
        loop {
            let batch = self.ring.lock().take_batch();
            if batch.is_empty() {
                self.published.notified().await; // returns at once if an event was published meanwhile
                continue;
            }
            for wake in batch {
                if wake.send(()).is_err() {
                    tracing::trace!("a watcher left before its turn");
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl Ring {
    /// Removes and returns the next batch: the watchers with new events that have waited longest.
    fn take_batch(&mut self) -> Vec<oneshot::Sender<()>> {
        let mut batch = Vec::new();
        while batch.len() < LOT {
            match self.waiting.first_entry() {
                Some(first) if first.get().end_at_wait_start < self.end => {
                    batch.push(first.remove().wake);
                }
                _ => break,
            }
        }
        batch
    }

    /// Adds a watcher to the end of the wait queue.
    fn wait(&mut self) -> WaiterSlot {
        let (wake, woken) = oneshot::channel();
        let (ticket, end_at_wait_start) = (self.next_ticket, self.end);
        self.next_ticket += 1;
        self.waiting.insert(
            ticket,
            Waiting {
                end_at_wait_start,
                wake,
            },
        );
        WaiterSlot { ticket, woken }
    }
}

impl Stream for Watcher {
    type Item = Result<Event, Lost>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        while !this.has_missed_events {
            if let Some(event) = this.fetched.next() {
                return Poll::Ready(Some(Ok(event)));
            }
            if let Some(slot) = &mut this.slot {
                // The channel cannot close without a wake-up, because only the watcher itself cancels its wait.
                let woken = ready!(Pin::new(&mut slot.woken).poll(cx));
                assert_eq!(woken, Ok(()));
                this.slot = None;
            }
            let mut ring = this.feed.ring.lock();
            let oldest_in_ring = ring.end - ring.events.len() as u64;
            if this.next < oldest_in_ring {
                this.has_missed_events = true;
                return Poll::Ready(Some(Err(Lost(oldest_in_ring - this.next))));
            }
            if this.next == ring.end {
                this.slot = Some(ring.wait());
                continue;
            }
            let skipped = usize::try_from(this.next - oldest_in_ring)
                .expect("an offset in the ring fits usize");
            let events = ring.events.range(skipped..).take(MAX_FETCHED_EVENTS);
            this.fetched = events.cloned().collect::<Vec<_>>().into_iter();
            this.next += this.fetched.len() as u64;
        }
        Poll::Ready(None)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if let Some(slot) = &self.slot {
            self.feed.ring.lock().waiting.remove(&slot.ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use multiraft_proto::node::LeaderUpdatedEvent;
    use multiraft_proto::node::event::Event as Kind;
    use tokio::task::JoinSet;
    use tokio_stream::StreamExt;

    use super::*;

    fn event(term: u64) -> Event {
        let updated = LeaderUpdatedEvent {
            group_id: 1,
            term,
            leader: 1,
        };
        Event {
            timestamp: None,
            event: Some(Kind::LeaderUpdated(updated)),
        }
    }

    fn poll_once(watcher: &mut Watcher) -> Poll<Option<Result<Event, Lost>>> {
        Pin::new(watcher).poll_next(&mut Context::from_waker(Waker::noop()))
    }

    fn ready_with(event: Event) -> Poll<Option<Result<Event, Lost>>> {
        Poll::Ready(Some(Ok(event)))
    }

    fn wake_batch(feed: &Feed) -> usize {
        let batch = feed.ring.lock().take_batch();
        batch
            .into_iter()
            .filter_map(|wake| wake.send(()).ok())
            .count()
    }

    #[test]
    fn a_watcher_gets_new_events_in_order_and_then_waits_to_be_woken() {
        let feed = Arc::<Feed>::default();
        feed.publish(event(1));
        let mut watcher = feed.watch();
        for term in 2..200 {
            feed.publish(event(term)); // more than `MAX_FETCHED_EVENTS`
        }
        for term in 2..200 {
            assert_eq!(poll_once(&mut watcher), ready_with(event(term)));
        }
        assert_eq!(poll_once(&mut watcher), Poll::Pending);
        feed.publish(event(200));
        assert_eq!(
            poll_once(&mut watcher),
            Poll::Pending,
            "its turn has not come"
        );
        assert_eq!(wake_batch(&feed), 1);
        assert_eq!(poll_once(&mut watcher), ready_with(event(200)));
    }

    #[test]
    fn watchers_are_woken_in_waiting_order_and_only_for_new_events() {
        let feed = Arc::<Feed>::default();
        let mut watchers: Vec<Watcher> = (0..=LOT).map(|_| feed.watch()).collect();
        for watcher in &mut watchers {
            assert_eq!(poll_once(watcher), Poll::Pending);
        }
        assert_eq!(wake_batch(&feed), 0, "nothing has happened");
        feed.publish(event(1));
        assert_eq!(wake_batch(&feed), LOT);
        let (last, batch) = watchers.split_last_mut().expect("there are some");
        for watcher in &mut *batch {
            assert_eq!(poll_once(watcher), ready_with(event(1)));
            assert_eq!(poll_once(watcher), Poll::Pending);
        }
        feed.publish(event(2));
        assert_eq!(wake_batch(&feed), LOT);
        assert_eq!(
            poll_once(last),
            ready_with(event(1)),
            "it came before the second turn of others"
        );
        assert_eq!(poll_once(last), ready_with(event(2)));
        assert_eq!(
            poll_once(&mut batch[LOT - 1]),
            Poll::Pending,
            "the next lot has it"
        );
        assert_eq!(wake_batch(&feed), 1);
        assert_eq!(poll_once(&mut batch[LOT - 1]), ready_with(event(2)));
        assert_eq!(wake_batch(&feed), 0, "all are told");
    }

    #[test]
    fn a_dropped_watcher_leaves_the_wait_queue() {
        let feed = Arc::<Feed>::default();
        let mut watcher = feed.watch();
        assert_eq!(poll_once(&mut watcher), Poll::Pending);
        assert_eq!(feed.ring.lock().waiting.len(), 1);
        drop(watcher);
        assert_eq!(feed.ring.lock().waiting.len(), 0);
    }

    #[test]
    fn a_lagging_watcher_gets_the_number_of_lost_events_and_ends() {
        let feed = Arc::<Feed>::default();
        let mut watcher = feed.watch();
        for term in 0..RING_EVENTS as u64 + 5 {
            feed.publish(event(term));
        }
        assert_eq!(poll_once(&mut watcher), Poll::Ready(Some(Err(Lost(5)))));
        assert_eq!(poll_once(&mut watcher), Poll::Ready(None));
        let mut watcher = feed.watch();
        assert_eq!(
            poll_once(&mut watcher),
            Poll::Pending,
            "a new one begins anew"
        );
        feed.publish(event(7));
        assert_eq!(wake_batch(&feed), 1);
        assert_eq!(poll_once(&mut watcher), ready_with(event(7)));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_watchers_get_all_events_during_concurrent_publishing() {
        const EVENTS: u16 = 500;
        let feed = Arc::<Feed>::default();
        let mut waking = JoinSet::new();
        let woken = Arc::clone(&feed);
        waking.spawn(async move { woken.wake_watchers().await });
        let mut watching = JoinSet::new();
        for _ in 0..5 * LOT {
            let watcher = feed.watch().take(usize::from(EVENTS));
            watching.spawn(watcher.collect::<Vec<_>>());
        }
        for term in 0..EVENTS {
            feed.publish(event(u64::from(term)));
            if term % 100 == 0 {
                tokio::time::sleep(PAUSE).await;
            }
        }
        let expected: Vec<Result<Event, Lost>> =
            (0..EVENTS).map(|term| Ok(event(u64::from(term)))).collect();
        while let Some(seen) = watching.join_next().await {
            assert_eq!(seen.expect("it watches"), expected);
        }
    }
}
