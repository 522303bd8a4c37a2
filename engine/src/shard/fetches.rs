//! Reads log entries that are no longer in memory, without blocking the shard (the event loop that runs many groups).
//!
//! A replica's Raft logic, its **core**, may need such entries for a lagging peer, or to apply them:
//!
//! ```text
//! the core asks for entries (blocks)  ─▶ a Fetch is queued, and the core gets nothing
//! the fetch starts (take_startable)   ─▶ a reader thread calls Log::read
//! the result arrives (on_fetched)     ─▶ the core asks again, and gets the entries
//! ```
//! A turn (one iteration of the shard's loop) must never wait for the disk. Otherwise:
//! 1. A peer comes back after an outage, and lacks entries in a thousand groups.
//! 2. All its responses arrive in one frame, and one turn reads a MiB or more for each group.
//! 3. No heartbeat is sent meanwhile, so the followers of all groups start elections.
//!
//! Fetches wait in one FIFO queue, so no group starves. [`crate::config::Config::fetch_bytes`] limits the bytes in flight.
//!
//! A result is not cached. After its arrival, the core produces its output once: messages, and entries to apply. The shard then drops
//! the result (`drop_results`), and a later request for these entries starts a new fetch.

use std::collections::{BTreeMap, VecDeque};

use crate::block::Block;
use crate::raft::log::cut;
use crate::traits::{Log, LogError};
use crate::types::{GroupId, Index};

/// A request to read entries from the log. See [`Fetch::run`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    /// The group whose entries are read.
    pub group: GroupId,
    /// The shard that receives the result.
    pub shard: u32,
    /// The index of the first entry.
    pub first: Index,
    /// The index of the last entry.
    pub last: Index,
    /// The size limit of the result. At least one block (a run of consecutive entries) is read, even if it is larger.
    pub max_bytes: usize,
    /// A sequence number, so that a late result is not mistaken for that of a newer request.
    number: u64,
    /// How often the group's log had been truncated or replaced by a snapshot when the fetch was requested. The result is stale
    /// once that count changes.
    rewrites: u64,
}

/// The result of a [`Fetch`].
#[derive(Debug)]
pub struct Fetched {
    fetch: Fetch,
    blocks: Result<Vec<Block>, LogError>,
}

impl Fetch {
    /// Reads the entries. This call blocks on the disk.
    pub fn run(self, log: &dyn Log) -> Fetched {
        let blocks = log.read(self.group, self.first, self.last, self.max_bytes);
        Fetched {
            fetch: self,
            blocks,
        }
    }
}

impl Fetched {
    /// Returns the size of the blocks that were read, in bytes.
    pub fn bytes(&self) -> usize {
        let blocks = self.blocks.iter().flatten();
        blocks.map(|block| block.bytes().len()).sum()
    }

    /// Returns the group that requested the entries.
    pub(super) fn group(&self) -> GroupId {
        self.fetch.group
    }
}

/// The progress of one fetch.
enum State {
    /// The fetch with this number is queued or running.
    Pending(u64),
    Completed(Fetched),
}

/// The pending and completed fetches of a shard.
pub(super) struct Fetches {
    shard: u32,
    /// The maximum number of bytes in flight.
    limit: usize,
    /// The sum of `max_bytes` over the running fetches.
    bytes_in_flight: usize,
    /// The state of each fetch, by group and first index.
    states: BTreeMap<(GroupId, Index), State>,
    /// The fetches that have not started yet, oldest first.
    queued: VecDeque<Fetch>,
    next_number: u64,
}

impl Fetches {
    pub(super) fn new(shard: u32, limit: usize) -> Self {
        Self {
            shard,
            limit: limit.max(1),
            bytes_in_flight: 0,
            states: BTreeMap::new(),
            queued: VecDeque::new(),
            next_number: 0,
        }
    }

    /// Returns the entries from `first` to `last` if they have been fetched. Otherwise requests them, and returns an empty list.
    /// `rewrites` counts the log's truncations and snapshot installations. A result with an older count is fetched again.
    pub(super) fn blocks(
        &mut self,
        group: GroupId,
        (first, last): (Index, Index),
        max_bytes: usize,
        rewrites: u64,
    ) -> Result<Vec<Block>, LogError> {
        match self.states.get(&(group, first)) {
            Some(State::Pending(_)) => return Ok(Vec::new()),
            Some(State::Completed(fetched)) if fetched.fetch.rewrites == rewrites => {
                let blocks = fetched.blocks.as_ref().map_err(LogError::clone)?;
                // `cut` returns the part of the blocks within these limits.
                return Ok(cut(blocks, first, last, max_bytes));
            }
            Some(State::Completed(_)) | None => {} // stale, or not requested yet
        }
        let number = self.next_number;
        self.next_number += 1;
        self.states.insert((group, first), State::Pending(number));
        // `max_bytes` is capped, because a fetch above the limit could never start, and would block the queue.
        self.queued.push_back(Fetch {
            group,
            shard: self.shard,
            first,
            last,
            max_bytes: max_bytes.clamp(1, self.limit),
            number,
            rewrites,
        });
        Ok(Vec::new())
    }

    /// Stores a result until [`Self::drop_results`] is called for its group. The result is dropped at once if its fetch is no longer
    /// pending, because the replica was removed from this shard meanwhile.
    pub(super) fn on_fetched(&mut self, fetched: Fetched) {
        let Fetch {
            group,
            first,
            number,
            max_bytes,
            ..
        } = fetched.fetch;
        self.bytes_in_flight -= max_bytes;
        if let Some(state) = self.states.get_mut(&(group, first))
            && matches!(state, State::Pending(pending_number) if *pending_number == number)
        {
            *state = State::Completed(fetched);
        }
    }

    /// Drops the group's results, after the shard has collected the core's output. Pending fetches remain.
    pub(super) fn drop_results(&mut self, group: GroupId) {
        self.retain(group, |state| matches!(state, State::Pending(_)));
    }

    /// Drops the fetches of groups that are no longer on this shard.
    pub(super) fn remove_groups(&mut self, is_removed: impl Fn(GroupId) -> bool) {
        self.states.retain(|(group, _), _| !is_removed(*group));
        self.queued.retain(|fetch| !is_removed(fetch.group));
    }

    /// Drops the group's fetches whose state does not satisfy `keep`.
    fn retain(&mut self, group: GroupId, keep: impl Fn(&State) -> bool) {
        if self.states.is_empty() {
            return; // the usual case
        }
        let group_keys = (group, Index::ZERO)..=(group, Index(u64::MAX));
        let dropped = self
            .states
            .range(group_keys)
            .filter(|(_, state)| !keep(state));
        let dropped: Vec<_> = dropped.map(|(&key, _)| key).collect();
        for key in dropped {
            self.states.remove(&key);
        }
    }

    /// Takes the queued fetches that fit the limit, oldest first.
    pub(super) fn take_startable(&mut self) -> Vec<Fetch> {
        let mut startable = Vec::new();
        while let Some(next) = self.queued.front()
            && next.max_bytes <= self.limit - self.bytes_in_flight
        {
            self.bytes_in_flight += next.max_bytes;
            startable.extend(self.queued.pop_front());
        }
        startable
    }
}
