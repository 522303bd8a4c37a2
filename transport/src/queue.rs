//! The send queue for one peer. It has two *lanes* (priorities), so that no heartbeat waits behind data.
//!
//! ```text
//! control  heartbeats, votes, acknowledgements, reads, membership   small, and sent first
//! data     appends, snapshots for witnesses, forwarded proposals    fills the rest of a frame
//! ```
//! A *witness* is a voter without data, so its snapshot is only a message. Snapshot files use separate connections.
//!
//! The writer takes about one *frame* (a batch of messages) from the queue at a time. The control lane keeps its order, and
//! overtakes the data lane, even within a long frame (`fragments.rs`). A single lane would allow this sequence:
//!
//! 1. Eight groups catch up, and 64 MiB of appends are queued.
//! 2. A network of 100 Mbit/s needs 5 s for them.
//! 3. The heartbeats behind them arrive too late, and every group that this node leads elects another leader.
//!
//! Raft tolerates reordered messages as it tolerates lost ones. The queue nevertheless keeps each group's appends in order. A follower
//! would reject an append that has overtaken another, and the leader would have to resend both.
//!
//! The data lane has two parts, so that one group's large messages do not hold up the other groups:
//!
//! - All groups share one queue of *small* messages.
//! - A large message starts a separate queue for its group, a *backlog*. The group's later data messages, small or large, join that
//!   backlog until it is empty.
//!
//! A frame takes control messages first, then small messages, and then a limited number of bytes from the backlogs, round robin.

mod lane;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use multiraft_engine::prefetch;
use multiraft_engine::raft::message::Message;
use multiraft_engine::types::GroupId;

pub use self::lane::Lane;
use crate::codec::{Item, weight};
use crate::config::Config;

/// A message of at least this size starts a backlog for its group.
const LARGE_BYTES: usize = 64 << 10;
/// A frame takes no further message from the backlogs once it holds this many of their bytes. This limits the time for which large
/// messages delay another group's append.
const BACKLOG_FRAME_BYTES: usize = 256 << 10;

/// The queued messages for one peer.
#[derive(Debug, Default)]
pub struct Queue {
    control: Fifo,
    /// The data lane's shared queue of small messages. The rest of that lane is in `backlogs`.
    small: Fifo,
    backlogs: Backlogs,
    /// The groups whose wake-up call was accepted although the control lane was full. The set is cleared when that lane has room
    /// for a message again.
    woken_while_full: BTreeSet<GroupId>,
}

/// The message's lane is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many bytes wait for the peer")]
pub struct LaneFull;

/// A first-in, first-out queue of messages, with their total size.
#[derive(Debug, Default)]
struct Fifo {
    items: VecDeque<Item>,
    bytes: usize,
    /// The number of items that have been popped so far.
    popped: u64,
}

/// The backlog of each group that has one: its first large message and all its later data messages.
#[derive(Debug, Default)]
struct Backlogs {
    by_group: BTreeMap<GroupId, Fifo>,
    /// The round-robin order of the groups.
    turns: VecDeque<Turn>,
    bytes: usize,
    /// Whether the last frame skipped the backlogs in favour of small appends.
    skipped_last_frame: bool,
}

/// A backlog's position in the round robin.
#[derive(Debug, Clone, Copy)]
struct Turn {
    group: GroupId,
    /// The number of messages that had ever been pushed to [`Queue::small`] when the backlog began. Some of them may belong to this
    /// group, and must not be overtaken. For example, with 10 popped and 3 still queued, the backlog waits until `small.popped` is 13.
    small_pushed_before: u64,
}

impl Backlogs {
    /// Appends a message to its group's backlog. `small_pushed_before` is used only if the message starts that backlog.
    fn push(&mut self, item: Item, bytes: usize, small_pushed_before: u64) {
        let backlog = self.by_group.entry(item.group).or_default();
        if backlog.items.is_empty() {
            let group = item.group;
            self.turns.push_back(Turn {
                group,
                small_pushed_before,
            });
        }
        backlog.push(item, bytes);
        self.bytes += bytes;
    }

    /// Takes the oldest message of the backlog whose turn it is, and returns it with its size. `small_popped` is the number of small
    /// messages that have been popped so far. Returns `None` while that backlog waits for earlier small messages (`small_pushed_before`).
    fn pop(&mut self, small_popped: u64) -> Option<(Item, usize)> {
        let turn = *self
            .turns
            .front()
            .filter(|turn| turn.small_pushed_before <= small_popped)?;
        self.turns.pop_front();
        let backlog = self.by_group.get_mut(&turn.group)?;
        let (item, bytes) = backlog.pop()?;
        if backlog.items.is_empty() {
            self.by_group.remove(&turn.group);
        } else {
            self.turns.push_back(turn);
        }
        self.bytes -= bytes;
        Some((item, bytes))
    }
}

impl Fifo {
    fn push(&mut self, item: Item, bytes: usize) {
        self.bytes += bytes;
        self.items.push_back(item);
    }

    fn pop(&mut self) -> Option<(Item, usize)> {
        let item = self.items.pop_front()?;
        // Load the following messages into the CPU cache.
        prefetch::messages(|distance| Some(&self.items.get(distance)?.message));
        let bytes = weight(&item.message);
        self.bytes -= bytes;
        self.popped += 1;
        Some((item, bytes))
    }
}

impl Queue {
    /// Appends a message to its lane.
    ///
    /// A full control lane still accepts one *wake-up call* of each group. An idle group can *quiesce*: it stops its heartbeats and
    /// election timers. The wake-up call ends that state, and is sent only once. Dropping it would allow this sequence:
    ///
    /// 1. A leader quiesces its followers.
    /// 2. It steps down while the lane to one of them is full, and the wake-up call is dropped.
    /// 3. That follower stays quiesced, although the group has no leader.
    ///
    /// # Errors
    /// The lane is full, and the message is dropped. Raft resends it.
    pub fn push(&mut self, item: Item, config: &Config) -> Result<(), LaneFull> {
        let bytes = weight(&item.message);
        match Lane::of(&item.message) {
            Lane::Control if self.control.bytes + bytes <= config.control_queue_bytes => {
                self.woken_while_full.clear();
                self.control.push(item, bytes);
            }
            // The control lane is full. `insert` returns true only for the group's first wake-up call, which may exceed the limit.
            Lane::Control
                if item.message == Message::WakeUp && self.woken_while_full.insert(item.group) =>
            {
                self.control.push(item, bytes);
            }
            Lane::Data if self.small.bytes + self.backlogs.bytes + bytes <= config.queue_bytes => {
                self.push_data(item);
            }
            Lane::Control | Lane::Data => return Err(LaneFull),
        }
        Ok(())
    }

    /// Appends a data message without checking the lane's limit.
    pub(crate) fn push_data(&mut self, item: Item) {
        let bytes = weight(&item.message);
        if bytes >= LARGE_BYTES || self.backlogs.by_group.contains_key(&item.group) {
            let small_pushed = self.small.popped + self.small.items.len() as u64;
            self.backlogs.push(item, bytes, small_pushed);
        } else {
            self.small.push(item, bytes);
        }
    }

    /// Takes about one frame of messages: control messages up to `frame_bytes`, then the small data messages that still fit, and then
    /// messages from the backlogs. At least one data message is included if any is queued, so control messages cannot starve data.
    pub fn take(&mut self, frame_bytes: usize) -> Vec<Item> {
        let mut taken = Vec::new();
        self.take_into(&mut taken, frame_bytes);
        taken
    }

    /// Like [`Self::take`], but appends the messages to `taken`.
    pub(crate) fn take_into(&mut self, taken: &mut Vec<Item>, frame_bytes: usize) {
        let mut total = self.take_control_messages(taken, frame_bytes);
        let small_popped_before = self.small.popped;
        let mut next_fits = true; // the first small message is taken even if the frame is full
        while next_fits && let Some((item, bytes)) = self.small.pop() {
            total += bytes;
            taken.push(item);
            let next = self.small.items.front();
            next_fits = next.is_some_and(|next| total + weight(&next.message) <= frame_bytes);
        }
        // A frame is delivered only when it has arrived completely, so a large message delays the small appends in its frame. While
        // small appends flow, every second frame therefore skips the backlogs.
        let took_small = self.small.popped > small_popped_before;
        let backlogs = &mut self.backlogs;
        let skips_backlogs = backlogs.bytes > 0 && took_small && !backlogs.skipped_last_frame;
        backlogs.skipped_last_frame = skips_backlogs;
        // The backlogs have a byte limit of their own, in addition to `total`. The minimum of 1 always admits one message.
        let backlog_limit = frame_bytes.clamp(1, BACKLOG_FRAME_BYTES);
        let mut backlog_total = 0;
        while !skips_backlogs
            && backlog_total < backlog_limit
            && let Some((item, bytes)) = backlogs.pop(self.small.popped)
        {
            backlog_total += bytes;
            taken.push(item);
        }
    }

    /// Appends control messages of about `frame_bytes` to `taken`, and returns their size.
    pub(crate) fn take_control_messages(
        &mut self,
        taken: &mut Vec<Item>,
        frame_bytes: usize,
    ) -> usize {
        let mut total = 0;
        while total < frame_bytes
            && let Some((item, bytes)) = self.control.pop()
        {
            total += bytes;
            taken.push(item);
        }
        total
    }

    /// Frees the memory that a burst has left unused.
    pub fn shrink_to_fit(&mut self) {
        self.control.items.shrink_to_fit();
        self.small.items.shrink_to_fit();
    }

    /// Returns the approximate size of all queued messages in bytes.
    pub fn bytes(&self) -> usize {
        self.control.bytes + self.small.bytes + self.backlogs.bytes
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use multiraft_engine::types::{NodeId, Term};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const FRAME: usize = 1000;

    fn config(control_queue_bytes: usize, queue_bytes: usize) -> Config {
        Config {
            queue_bytes,
            control_queue_bytes,
            ..Config::new(1, NodeId::new(1).expect("above zero"), 1)
        }
    }

    fn item(group: u32, message: Message) -> Item {
        Item {
            group: GroupId(group),
            term: Term(1),
            message,
        }
    }

    fn heartbeat(group: u32) -> Item {
        item(group, Message::HeartbeatResponse { read_round: 0 })
    }

    fn proposal(group: u32, bytes: usize) -> Item {
        let payloads = vec![Bytes::from(vec![0; bytes])];
        let first_request = 0;
        let message = Message::Propose {
            first_request,
            payloads,
        };
        item(group, message)
    }

    fn groups(items: &[Item]) -> Vec<u32> {
        items.iter().map(|item| item.group.0).collect()
    }

    #[test]
    fn a_heartbeat_waits_for_one_frame_of_data_at_most_and_each_lane_keeps_its_order() {
        let config = config(1 << 20, 1 << 20);
        let mut queue = Queue::default();
        for group in 1..=9 {
            queue.push(proposal(group, 400), &config).expect("room");
        }
        assert_eq!(groups(&queue.take(FRAME)), [1, 2], "one frame, not all");
        for group in [21, 22] {
            queue.push(heartbeat(group), &config).expect("room");
        }
        assert_eq!(groups(&queue.take(FRAME)), [21, 22, 3]);
        queue.push(proposal(10, 5000), &config).expect("room");
        for want in [&[4, 5][..], &[6, 7], &[8, 9], &[10], &[]] {
            assert_eq!(groups(&queue.take(FRAME)), want);
        }
        assert_eq!(queue.bytes(), 0);
    }

    #[test]
    fn small_messages_overtake_backlogs_and_backlogs_are_served_round_robin() {
        let config = config(1 << 20, 1 << 20);
        let mut queue = Queue::default();
        for group in [1, 1, 1, 2] {
            queue
                .push(proposal(group, LARGE_BYTES), &config)
                .expect("room");
        }
        for want in [&[9][..], &[9, 1], &[9], &[9, 2], &[9], &[9, 1]] {
            queue.push(proposal(9, 400), &config).expect("room");
            assert_eq!(groups(&queue.take(FRAME)), want);
        }
        assert!(queue.push(proposal(3, 15 * LARGE_BYTES), &config).is_err());
    }

    #[test]
    fn each_group_keeps_its_order_and_no_frame_is_empty_while_data_waits() {
        let (config, mut rng) = (config(1, usize::MAX), SmallRng::seed_from_u64(1));
        let (mut queue, mut sent, mut dequeued) = (Queue::default(), Vec::new(), Vec::new());
        while sent.len() < 2000 || queue.bytes() > 0 {
            if sent.len() < 2000 && rng.random_ratio(3, 5) {
                let bytes = if rng.random_ratio(1, 8) {
                    LARGE_BYTES
                } else {
                    400
                };
                let term = Term(sent.len() as u64);
                let item = Item {
                    term,
                    ..proposal(rng.random_range(1..5), bytes)
                };
                sent.push((item.group, term));
                queue.push(item, &config).expect("room");
            } else if queue.bytes() > 0 {
                let frame = queue.take(FRAME);
                assert!(!frame.is_empty());
                dequeued.extend(frame.iter().map(|item| (item.group, item.term)));
            }
        }
        sent.sort_unstable();
        dequeued.sort_by_key(|(group, _)| *group);
        assert_eq!(dequeued, sent);
    }

    #[test]
    fn a_flood_of_control_messages_does_not_stop_data() {
        let config = config(1 << 20, 1 << 20);
        let mut queue = Queue::default();
        queue.push(proposal(1, 400), &config).expect("room");
        queue.push(proposal(2, 400), &config).expect("room");
        for _ in 0..1000 {
            queue.push(heartbeat(9), &config).expect("room");
        }
        assert_eq!(groups(&queue.take(FRAME)).last(), Some(&1));
        assert_eq!(groups(&queue.take(FRAME)).last(), Some(&2));
    }

    #[test]
    fn a_full_lane_refuses_messages_without_affecting_the_other_lane() {
        let config = config(64, 500);
        let mut queue = Queue::default();
        queue.push(proposal(1, 400), &config).expect("room");
        assert!(queue.push(proposal(2, 400), &config).is_err());
        queue
            .push(heartbeat(3), &config)
            .expect("a lane of its own");
        assert!(queue.push(heartbeat(4), &config).is_err());
        assert_eq!(groups(&queue.take(FRAME)), [3, 1]);
        queue.push(heartbeat(5), &config).expect("room again");
    }

    #[test]
    fn a_full_control_lane_still_appends_one_wake_up_call_per_group() {
        let (config, mut queue) = (config(64, 1), Queue::default());
        for _ in 0..2 {
            queue.push(heartbeat(1), &config).expect("room");
            for (group, is_taken) in [(1, true), (2, true), (1, false), (2, false)] {
                let pushed = queue.push(item(group, Message::WakeUp), &config);
                assert_eq!(pushed.is_ok(), is_taken, "group {group}");
            }
            assert_eq!(groups(&queue.take(FRAME)), [1, 1, 2]);
        }
    }
}
