//! Delays messages that no client waits for, so that they share a frame and the peer's fsync with other messages.
//!
//! | Deferred message | Is sent with |
//! |---|---|
//! | An append with entries, and its group's later appends | An urgent message of that group, or one that makes the peer sync |
//! | Any other | The next frame |
//!
//! No message waits longer than [`DELAY`]. The first one after an idle period is sent at once, because another message is
//! unlikely to follow in time.

use std::time::Duration;

use multiraft_engine::raft::message::Message;
use tokio::time::Instant;

use crate::codec::{Item, weight};
use crate::config::Config;
use crate::queue::{Lane, LaneFull, Queue};

/// The maximum delay of a deferred message.
const DELAY: Duration = Duration::from_millis(10);
/// The limits for held appends. A larger batch justifies its own fsync, and is sent at once.
const MAX_APPENDS: usize = 32;
const MAX_BYTES: usize = 32 << 10;

/// The deferred messages of one connection.
#[derive(Default)]
pub(crate) struct Deferral {
    appends: Vec<Item>,
    bytes: usize,
    /// When the oldest of `appends` was deferred, and when the oldest deferred message in the queue was.
    held_since: Option<Instant>,
    queued_since: Option<Instant>,
    /// When the last message was deferred. While this is set, the connection's task has a timer.
    newest: Option<Instant>,
    /// The queue has a message that cannot wait.
    is_due: bool,
}

impl Deferral {
    /// Whether a frame must be sent immediately.
    pub fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns when [`Self::on_timer`] must be called. A later message never makes that time earlier.
    pub fn deadline(&self) -> Option<Instant> {
        let times = [self.held_since, self.queued_since, self.newest];
        times.into_iter().flatten().min().map(|since| since + DELAY)
    }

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

    pub fn push_deferred(
        &mut self,
        item: Item,
        queue: &mut Queue,
        config: &Config,
        now: Instant,
    ) -> Result<(), LaneFull> {
        let bytes = self.bytes + weight(&item.message);
        let is_first = self.newest.replace(now).is_none();
        let is_full = self.appends.len() >= MAX_APPENDS
            || bytes + queue.bytes() > MAX_BYTES.min(config.queue_bytes);
        if is_first || is_full {
            return self.push_urgent(item, queue, config);
        }
        let is_data = Lane::of(&item.message) == Lane::Data;
        if needs_sync(&item.message) || (is_data && self.holds_group_of(&item)) {
            self.held_since.get_or_insert(now);
            self.bytes = bytes;
            self.appends.push(item);
            return Ok(());
        }
        self.queued_since.get_or_insert(now);
        queue.push(item, config)
    }

    pub fn on_timer(&mut self, queue: &mut Queue, now: Instant) {
        let is_over = |since: Instant| now >= since + DELAY;
        if self.held_since.is_some_and(is_over) {
            self.release(queue);
        }
        self.is_due |= self.queued_since.is_some_and(is_over);
        self.newest.take_if(|newest| is_over(*newest));
    }

    /// Adds about one frame of messages to `items`, if one is due.
    pub fn take(&mut self, queue: &mut Queue, items: &mut Vec<Item>, frame_bytes: usize) {
        if self.is_due {
            queue.take_into(items, frame_bytes);
            (self.is_due, self.queued_since) = (queue.bytes() > 0, None);
        }
    }

    fn holds_group_of(&self, item: &Item) -> bool {
        self.appends.iter().any(|held| held.group == item.group)
    }

    fn release(&mut self, queue: &mut Queue) {
        for item in self.appends.drain(..) {
            queue.push_data(item);
        }
        self.bytes = 0;
        (self.is_due, self.held_since) = (true, None);
    }
}

/// Whether a message makes its receiver write and sync its log.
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
    use rand::{Rng, SeedableRng};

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
        /// A message's term is its number.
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
    fn entries_wait_for_a_sync_or_for_their_group() {
        let (mut sender, deferred) = (Sender::default(), Some(Instant::now()));
        for (group, kind, at, leaving) in [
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
            assert_eq!(numbers, leaving);
        }
    }

    /// As in the connection's task, a running timer is never moved.
    #[test]
    fn each_message_leaves_once_in_order_and_in_time() {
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
                assert!(sender.deferral.bytes <= MAX_BYTES);
            }
            assert_eq!(timer, None, "an idle connection has no timer");
        }
    }
}
