//! A fair queue for outgoing snapshot transfers (jobs). Each running job occupies one of a fixed number of slots.
//!
//! Peers are served round robin. One peer never occupies all slots, unless there is only one. Without these rules, this could happen:
//! 1. A node behind a slow link returns with an empty disk.
//! 2. Thousands of groups queue a snapshot for it.
//! 3. The snapshots for other peers wait behind them for hours.

use std::collections::{BTreeMap, VecDeque};

use multiraft_engine::types::NodeId;

/// The jobs that wait for a slot, by peer.
#[derive(Debug)]
pub struct WaitQueue<T> {
    /// The number of slots: the maximum number of jobs that run concurrently.
    max_running: usize,
    /// The maximum number of waiting jobs for one peer.
    max_waiting: usize,
    waiting: BTreeMap<NodeId, VecDeque<T>>,
    /// The peer of each running job.
    running: Vec<NodeId>,
    /// The peer whose job was started last.
    last: Option<NodeId>,
}

impl<T> WaitQueue<T> {
    pub fn new(max_running: usize, max_waiting: usize) -> Self {
        Self {
            max_running,
            max_waiting,
            waiting: BTreeMap::new(),
            running: Vec::new(),
            last: None,
        }
    }

    /// Queues a job, or returns it as the error if the peer's queue is full.
    pub fn push(&mut self, to: NodeId, job: T) -> Result<(), T> {
        let waiting = self.waiting.entry(to).or_default();
        if waiting.len() >= self.max_waiting {
            return Err(job);
        }
        waiting.push_back(job);
        Ok(())
    }

    /// Takes the next job if a slot is free for it. The caller must free the slot with [`WaitQueue::end`].
    pub fn next(&mut self) -> Option<T> {
        if self.running.len() >= self.max_running {
            return None;
        }
        let max_per_peer = (self.max_running - 1).max(1); // one slot stays free for other peers
        let count = |to: &NodeId| self.running.iter().filter(|peer| *peer == to).count();
        let is_below_limit = |to: &&NodeId| count(to) < max_per_peer;
        let peers = || self.waiting.keys().filter(is_below_limit).copied();
        // Round robin: take the first eligible peer with a higher id than `last`, or else start again at the lowest id.
        let next = peers().find(|&to| Some(to) > self.last);
        let to = next.or_else(|| peers().next())?;
        let waiting = self.waiting.get_mut(&to)?;
        let job = waiting.pop_front();
        if waiting.is_empty() {
            self.waiting.remove(&to);
        }
        self.running.push(to);
        self.last = Some(to);
        job
    }

    /// Frees the slot of a finished job for this peer.
    pub fn end(&mut self, to: NodeId) {
        if let Some(at) = self.running.iter().position(|peer| *peer == to) {
            self.running.swap_remove(at);
        }
    }

    /// Removes and returns all waiting jobs.
    pub fn clear(&mut self) -> impl Iterator<Item = T> + use<T> {
        std::mem::take(&mut self.waiting).into_values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u32) -> NodeId {
        NodeId::new(id).expect("not zero")
    }

    #[test]
    fn peers_are_served_round_robin_and_none_occupies_all_slots() {
        let mut queue = WaitQueue::new(3, 4);
        // Each job is `(peer, number)`.
        for job in 0..5 {
            let pushed = queue.push(id(2), (2, job));
            assert_eq!(pushed.is_err(), job == 4, "too many wait");
        }
        assert_eq!([queue.next(), queue.next()], [Some((2, 0)), Some((2, 1))]);
        assert_eq!(queue.next(), None, "this place is for others");
        for (to, job) in [(1, 0), (1, 1), (3, 0)] {
            queue.push(id(to), (to, job)).expect("few wait");
        }
        assert_eq!([queue.next(), queue.next()], [Some((3, 0)), None]);
        for (ended, next) in [(2, Some((1, 0))), (3, Some((2, 2))), (1, Some((1, 1)))] {
            queue.end(id(ended));
            assert_eq!(queue.next(), next);
        }
        assert_eq!(queue.clear().collect::<Vec<_>>(), [(2, 3)]);
    }

    #[test]
    fn a_single_slot_serves_the_peers_in_turn() {
        let mut queue = WaitQueue::new(1, 9);
        for to in [2, 2, 3] {
            queue.push(id(to), to).expect("few wait");
        }
        for to in [2, 3, 2] {
            assert_eq!([queue.next(), queue.next()], [Some(to), None]);
            queue.end(id(to));
        }
        assert_eq!(queue.next(), None);
    }
}
