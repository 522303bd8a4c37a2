//! What waits for one peer, in two lanes, so that no heartbeat waits behind data.
//!
//! ```text
//! control  heartbeats, votes, acknowledgements, reads, membership: small   leaves first
//! data     appends, snapshots for witnesses, forwarded proposals           fills the rest of a frame
//! ```
//! Each lane keeps its order, and the control lane overtakes the other. A writer takes about one frame at
//! a time, so that a slow link delays a heartbeat by one frame. Else: 1. eight groups catch up, and
//! 64 MiB of appends wait; 2. a link of 100 Mbit/s needs 5 s for them; 3. the heartbeats behind them come
//! too late, and every group that this node leads elects another leader.
//!
//! The core takes any order, as it takes any loss. The appends of a group keep theirs all the same: one
//! that overtakes another is rejected, and the leader sends both again.

use std::collections::VecDeque;

use multiraft_engine::raft::message::Message;

use crate::codec::{Item, weight};
use crate::config::Config;

/// Which messages keep their order among each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Small, and elections depend on it.
    Control,
    /// May be large, or must stay behind what may be.
    Data,
}

impl Lane {
    /// The lane of a message.
    pub fn of(message: &Message) -> Self {
        match message {
            Message::AppendEntries { .. }
            | Message::InstallSnapshot { .. }
            | Message::Propose { .. } => Self::Data,
            Message::PreVote(_)
            | Message::PreVoteResponse { .. }
            | Message::RequestVote(_)
            | Message::RequestVoteResponse { .. }
            | Message::AppendEntriesResponse(_)
            | Message::Heartbeat { .. }
            | Message::Rest { .. }
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::TransferLeadership { .. }
            | Message::WantLeadership
            | Message::ProposeConfChange { .. }
            | Message::ProposeResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. }
            | Message::AmIMember
            | Message::Removed { .. }
            | Message::Join(_)
            | Message::JoinRefused(_) => Self::Control,
        }
    }
}

/// The messages that wait for one peer.
#[derive(Debug, Default)]
pub struct Queue {
    control: Waiting,
    data: Waiting,
}

/// A lane has no room for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many bytes wait for the peer")]
pub struct LaneFull;

/// One lane.
#[derive(Debug, Default)]
struct Waiting {
    items: VecDeque<Item>,
    bytes: usize,
}

impl Waiting {
    fn pop(&mut self) -> Option<(Item, usize)> {
        let item = self.items.pop_front()?;
        let bytes = weight(&item.message);
        self.bytes -= bytes;
        Some((item, bytes))
    }
}

impl Queue {
    /// Puts a message at the end of its lane.
    ///
    /// # Errors
    /// The message is dropped: Raft resends it.
    pub fn push(&mut self, item: Item, config: &Config) -> Result<(), LaneFull> {
        let (lane, limit) = match Lane::of(&item.message) {
            Lane::Control => (&mut self.control, config.control_queue_bytes),
            Lane::Data => (&mut self.data, config.queue_bytes),
        };
        let bytes = weight(&item.message);
        if lane.bytes + bytes > limit {
            return Err(LaneFull);
        }
        lane.bytes += bytes;
        lane.items.push_back(item);
        Ok(())
    }

    /// Appends data messages of this weight, which were admitted earlier.
    pub(crate) fn extend_data(&mut self, items: impl Iterator<Item = Item>, bytes: usize) {
        self.data.items.extend(items);
        self.data.bytes += bytes;
    }

    /// Takes about one frame: control messages up to its size, then data as far as there is room. The
    /// first data message is always among them: however many control messages come, data moves.
    pub fn take(&mut self, frame_bytes: usize) -> Vec<Item> {
        let mut taken = Vec::new();
        let mut total = 0;
        while total < frame_bytes
            && let Some((item, bytes)) = self.control.pop()
        {
            total += bytes;
            taken.push(item);
        }
        let mut fits = true;
        while fits && let Some((item, bytes)) = self.data.pop() {
            total += bytes;
            taken.push(item);
            let next = self.data.items.front();
            fits = next.is_some_and(|next| total + weight(&next.message) <= frame_bytes);
        }
        taken
    }

    /// Gives back the room that a burst has taken.
    pub fn shrink_to_fit(&mut self) {
        self.control.items.shrink_to_fit();
        self.data.items.shrink_to_fit();
    }

    /// Bytes that wait, about.
    pub fn bytes(&self) -> usize {
        self.control.bytes + self.data.bytes
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use multiraft_engine::types::{GroupId, NodeId, Term};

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
    fn a_full_lane_refuses_and_leaves_room_in_the_other() {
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
}
