//! Delays messages that no client waits for, so that several messages share one frame and one fsync on the peer.
//!
//! The sender marks each message as *urgent* or *deferred*. A *frame* is a batch of messages from the connection's send queue. An
//! urgent message causes a frame to be sent at once. A deferred message waits for at most [`DELAY`], in one of two places:
//!
//! - A message that makes the peer sync its log is **held** outside the send queue. In the queue, it would leave with any urgent
//!   heartbeat, and cost an fsync of its own. Later appends and proposals of the same Raft group are held too, to keep the order.
//! - Any other message is **queued**. It does not cause a frame at once, but is sent with the next one.
//!
//! An urgent message *releases* all held messages into the queue in two cases:
//!
//! - The urgent message makes the peer sync anyway.
//! - The urgent message belongs to the same group as a held message.
//!
//! The connection is *idle* if it has had no deferred message for [`DELAY`]. The first deferred message on an idle connection is
//! sent at once, because another one is unlikely to follow in time.

use std::time::Duration;

use multiraft_engine::raft::message::Message;
use tokio::time::Instant;

use crate::codec::{Item, weight};
use crate::config::Config;
use crate::queue::{Lane, LaneFull, Queue};

/// The maximum delay of a deferred message.
const DELAY: Duration = Duration::from_millis(10);
/// The maximum number of held messages. A larger batch justifies its own fsync, and is sent at once.
const MAX_HELD_MESSAGES: usize = 32;
/// The maximum size of the held messages and the send queue together, for the same reason.
const MAX_HELD_BYTES: usize = 32 << 10;

/// The deferred messages of one connection.
#[derive(Default)]
pub(crate) struct Deferral {
    /// The held messages, oldest first.
    held: Vec<Item>,
    /// The total size of `held`, as [`weight`] measures it.
    held_bytes: usize,
    /// When the oldest held message was deferred.
    held_since: Option<Instant>,
    /// When the oldest deferred message in the send queue was deferred.
    queued_since: Option<Instant>,
    /// When the last message was deferred, or `None` if the connection is idle. [`Self::on_timer`] clears it after `DELAY`.
    last_deferred_at: Option<Instant>,
    /// Whether the send queue has a message that cannot wait.
    is_due: bool,
}

impl Deferral {
    /// Whether a frame must be sent immediately.
    pub fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns the time at which the connection's task must call [`Self::on_timer`]. A later message never makes that time earlier.
    pub fn deadline(&self) -> Option<Instant> {
        // `last_deferred_at` is included so that the timer also detects an idle connection.
        let times = [self.held_since, self.queued_since, self.last_deferred_at];
        times.into_iter().flatten().min().map(|since| since + DELAY)
    }

    /// Queues a message that must be sent at once. The queue has one *lane* for control messages and one for data messages.
    /// The call fails if the message's lane is full.
    pub fn push_urgent(
        &mut self,
        item: Item,
        queue: &mut Queue,
        config: &Config,
    ) -> Result<(), LaneFull> {
        if needs_sync(&item.message) || self.holds_group_of(&item) {
            self.release(queue);
        }
        self.is_due = true;
        queue.push(item, config)
    }

    /// Holds or queues a message that may wait. It is treated as urgent if the connection is idle, or too much is waiting already.
    pub fn push_deferred(
        &mut self,
        item: Item,
        queue: &mut Queue,
        config: &Config,
        now: Instant,
    ) -> Result<(), LaneFull> {
        let bytes_with_item = self.held_bytes + weight(&item.message);
        let was_idle = self.last_deferred_at.replace(now).is_none();
        // The held messages must also fit into the queue, because `release` does not check the queue's limit.
        let max_bytes = MAX_HELD_BYTES.min(config.queue_bytes);
        let is_full =
            self.held.len() >= MAX_HELD_MESSAGES || bytes_with_item + queue.bytes() > max_bytes;
        if was_idle || is_full {
            return self.push_urgent(item, queue, config);
        }
        let is_data = Lane::of(&item.message) == Lane::Data;
        let would_overtake_held = is_data && self.holds_group_of(&item);
        if needs_sync(&item.message) || would_overtake_held {
            self.held_since.get_or_insert(now);
            self.held_bytes = bytes_with_item;
            self.held.push(item);
            return Ok(());
        }
        self.queued_since.get_or_insert(now);
        queue.push(item, config)
    }

    /// Makes a frame due if a message has waited for [`DELAY`], and detects that the connection has become idle.
    pub fn on_timer(&mut self, queue: &mut Queue, now: Instant) {
        let has_expired = |since: Instant| now >= since + DELAY;
        if self.held_since.is_some_and(has_expired) {
            self.release(queue);
        }
        self.is_due |= self.queued_since.is_some_and(has_expired);
        self.last_deferred_at.take_if(|at| has_expired(*at));
    }

    /// If a frame is due, moves about `frame_bytes` of messages from `queue` to `items`. Another frame is due if messages remain.
    pub fn take(&mut self, queue: &mut Queue, items: &mut Vec<Item>, frame_bytes: usize) {
        if self.is_due {
            queue.take_into(items, frame_bytes);
            self.is_due = queue.bytes() > 0;
            self.queued_since = None; // any remaining message is due, and needs no timer
        }
    }

    /// Whether a held message belongs to the same Raft group as `item`.
    fn holds_group_of(&self, item: &Item) -> bool {
        self.held.iter().any(|other| other.group == item.group)
    }

    /// Moves all held messages to the send queue, and makes a frame due.
    fn release(&mut self, queue: &mut Queue) {
        for item in self.held.drain(..) {
            queue.push_data(item);
        }
        self.held_bytes = 0;
        self.held_since = None;
        self.is_due = true;
    }
}

/// Whether a message makes its receiver write and sync its log. `blocks` holds an append's entries, and may be empty.
fn needs_sync(message: &Message) -> bool {
    matches!(message, Message::Propose { .. })
        || matches!(message, Message::AppendEntries { blocks, .. } if !blocks.is_empty())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use multiraft_engine::block::{Block, EntryKind};
    use multiraft_engine::types::{GroupId, Index, NodeId, Term};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[derive(Clone, Copy)]
    enum Kind {
        Entries,
        Commit,
        Control,
    }

    #[derive(Default)]
    struct Sender {
        deferral: Deferral,
        queue: Queue,
        /// The number of messages pushed so far. Each message carries its own number as its term, which identifies it.
        count: u64,
    }

    impl Sender {
        fn push(&mut self, group: u32, kind: Kind, deferred_at: Option<Instant>) {
            let append = |blocks| Message::AppendEntries {
                prev_index: Index(1),
                prev_term: Term(1),
                commit: Index(1),
                blocks,
            };
            let message = match kind {
                Kind::Entries => append(vec![Block::encode(
                    Index(2),
                    Term(1),
                    &[(EntryKind::Normal, Bytes::from(vec![0; 2000]))],
                )]),
                Kind::Commit => append(Vec::new()),
                Kind::Control => Message::TimeoutNow,
            };
            let item = Item {
                group: GroupId(group),
                term: Term(self.count),
                message,
            };
            self.count += 1;
            let config = Config::new(1, NodeId::new(1).expect("above zero"), 1);
            let pushed = match deferred_at {
                Some(now) => self
                    .deferral
                    .push_deferred(item, &mut self.queue, &config, now),
                None => self.deferral.push_urgent(item, &mut self.queue, &config),
            };
            pushed.expect("room");
        }

        fn frame(&mut self) -> Vec<Item> {
            let mut items = Vec::new();
            self.deferral.take(&mut self.queue, &mut items, usize::MAX);
            items
        }
    }

    #[test]
    fn held_entries_are_sent_with_an_urgent_append_or_an_urgent_message_of_their_group() {
        let (mut sender, deferred) = (Sender::default(), Some(Instant::now()));
        // Each row pushes one message, which is urgent if `at` is `None`, and lists the messages that are then sent.
        for (group, kind, at, expected_numbers) in [
            (1, Kind::Entries, deferred, &[0][..]),
            (1, Kind::Entries, deferred, &[]),
            (1, Kind::Commit, deferred, &[]),
            (2, Kind::Control, deferred, &[]),
            (3, Kind::Commit, None, &[3, 4]),
            (3, Kind::Entries, None, &[1, 2, 5]),
            (1, Kind::Entries, deferred, &[]),
            (1, Kind::Control, None, &[7, 6]),
        ] {
            sender.push(group, kind, at);
            let numbers: Vec<_> = sender.frame().iter().map(|item| item.term.0).collect();
            assert_eq!(numbers, expected_numbers);
        }
    }

    /// The test drives the timer as the connection's task does: a running timer is never moved.
    #[test]
    fn each_message_is_sent_once_in_order_and_before_its_deadline() {
        for seed in 0..200 {
            let (mut rng, mut sender) = (SmallRng::seed_from_u64(seed), Sender::default());
            let (load, urgency) = (rng.random::<f64>().powi(3), rng.random::<f64>().powi(3));
            let (mut now, mut timer, mut waiting) = (Instant::now(), None, Vec::new());
            for step in 0..600 {
                now += DELAY / 50;
                if timer.take_if(|at| *at <= now).is_some() {
                    sender.deferral.on_timer(&mut sender.queue, now);
                }
                if step < 500 && rng.random_bool(load) {
                    let (group, kind) = (rng.random_range(0..4), rng.random_range(0..3));
                    let at = (!rng.random_bool(urgency)).then_some(now);
                    // The fields are the group and lane (true for control), the message's number, and its deadline.
                    waiting.push((
                        (group, kind == 2),
                        sender.count,
                        at.map_or(now, |at| at + DELAY),
                    ));
                    sender.push(
                        group,
                        [Kind::Entries, Kind::Commit, Kind::Control][kind],
                        at,
                    );
                }
                for item in sender.frame() {
                    let lane = (item.group.0, Lane::of(&item.message) == Lane::Control);
                    let first = waiting
                        .iter()
                        .position(|sent| sent.0 == lane)
                        .expect("it was sent");
                    assert_eq!(waiting.remove(first).1, item.term.0, "seed {seed}");
                }
                timer = timer.or(sender.deferral.deadline());
                assert!(waiting.iter().all(|sent| sent.2 > now), "seed {seed}");
                assert!(sender.deferral.held_bytes <= MAX_HELD_BYTES);
            }
            assert_eq!(timer, None, "an idle connection has no timer");
        }
    }
}
