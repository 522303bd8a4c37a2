//! Moves the live records out of the *victim*, the oldest segment (log file) that is still needed, so that its file can be freed.
//!
//! A record is *live* until a later one supersedes it, and is *moved* by appending it again. The in-memory *index* has the location
//! of each live record. A group has two kinds of records:
//!
//! - A *block* is a run of entries that were stored together. It is moved as a `Moved` record, which truncates no later entries.
//! - The *small state* is the hard state, the metadata and the last compacted entry. It is moved as one *checkpoint* record.
//!
//! The *node record* belongs to no group, and is moved whole. A flag that says that a group or the node may have forgotten writes is
//! repeated behind the moved record, in the same batch.
//!
//! The compactor works in bounded steps, called *turns*. Each turn calls two functions:
//!
//! 1. `plan` selects the records to move, under the lock that orders all writes.
//! 2. `execute` reads the blocks without that lock. It then takes the lock, and queues each record that is still live for the next
//!    *batch* (one write to the log). A move therefore never changes a group's data.
//!
//! An unreadable block cannot be moved. Its group is notified, and discards the block by continuing from a snapshot that covers it.
//! The victim is examined again whenever its live bytes decrease.

use std::time::{Duration, Instant};

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::traits::LogError;
use multiraft_engine::types::{GroupId, Index};

use super::victim::{UnreadableVictim, find_victim};
use super::{Compactor, PAUSE};
use crate::format::{Item, NO_GROUP, NodeItem};
use crate::pack::Packed;
use crate::state::{BlockRead, State};

/// The maximum number of groups that one turn examines.
const GROUPS_PER_TURN: usize = 256;
/// The approximate maximum of block bytes that one turn moves.
const BYTES_PER_TURN: u64 = 1 << 20;
/// The limits of a *throttled* turn, in bytes and in blocks. Appends wait for the lock while a turn's blocks are copied. The
/// compactor therefore uses smaller turns, with pauses, as long as it keeps up with the log's growth.
const THROTTLED_BYTES: u64 = 64 << 10;
const THROTTLED_BLOCKS: usize = 128;
/// The reading time after which a throttled turn makes an extra pause. Reading is slow because a group's blocks are scattered.
const THROTTLED_READ_TIME: Duration = Duration::from_micros(400);

/// A position in the search for the victim's live records. The search visits the groups in order, and may take many turns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    group: GroupId,
    /// The Raft index of the next entry to examine. Zero means the group's beginning, which includes its small state.
    index: Index,
}

impl Cursor {
    /// The position before the first group. The cursor returns here when a search is finished.
    pub(super) const START: Self = Self {
        group: GroupId(0),
        index: Index(0),
    };
}

/// A block to move.
struct Move {
    group: GroupId,
    /// The block's location (`at`), and the range of its live entries (`first` to `last`).
    read: BlockRead,
}

/// The records that one turn moves out of the victim.
#[derive(Default)]
pub(super) struct Plan {
    moves: Vec<Move>,
    /// The groups whose small state is at least partly in the victim.
    checkpoints: Vec<GroupId>,
    /// Whether the node record is in the victim.
    has_node_record: bool,
    /// The sequence number of the victim's last batch.
    victim_last_batch: u64,
}

impl Plan {
    /// Returns whether the plan moves any record. If so, another turn must check whether the victim holds further live records.
    fn has_records(&self) -> bool {
        !self.moves.is_empty() || !self.checkpoints.is_empty() || self.has_node_record
    }
}

impl Compactor {
    /// Selects the live records to move in this turn, and advances the cursor.
    ///
    /// Batches have rising sequence numbers, and no segment before the victim has live records. A live record is therefore in the
    /// victim if its batch's number is at most `victim_last_batch`.
    pub(super) fn plan(&mut self, state: &State, victim_last_batch: u64) -> Plan {
        let mut plan = Plan {
            has_node_record: state.index.node.has_record_through(victim_last_batch),
            victim_last_batch,
            ..Plan::default()
        };
        let mut bytes = 0;
        let (max_bytes, max_blocks) = if self.is_throttled {
            (THROTTLED_BYTES, THROTTLED_BLOCKS)
        } else {
            (BYTES_PER_TURN, usize::MAX)
        };
        let start = std::mem::replace(&mut self.cursor, Cursor::START);
        for (nth, (id, group)) in state.index.groups_from(start.group).enumerate() {
            if nth == GROUPS_PER_TURN || bytes > max_bytes {
                self.cursor = Cursor {
                    group: id,
                    index: Index(0),
                };
                break;
            }
            let first = if id == start.group {
                start.index
            } else {
                Index(0)
            };
            if first == Index(0) && group.has_small_state_through(victim_last_batch) {
                plan.checkpoints.push(id);
            }
            // A span is the range of live entries in one stored block.
            let spans = group.spans_from(first);
            for span in spans.filter(|s| s.at.sequence <= victim_last_batch) {
                if bytes > max_bytes || plan.moves.len() == max_blocks {
                    self.cursor = Cursor {
                        group: id,
                        index: span.first,
                    };
                    return plan;
                }
                let read = state.block_read(span, span.first, span.last);
                bytes += u64::from(span.at.uncompressed_bytes);
                plan.moves.push(Move { group: id, read });
            }
        }
        plan
    }

    /// Reads the planned blocks without holding the lock, and then queues them and the checkpoints for the next batch.
    pub(super) fn execute(&mut self, plan: &Plan) {
        let mut blocks = Vec::new();
        let mut unreadable = Vec::new();
        let mut reading_since = self.is_throttled.then(Instant::now);
        for planned in &plan.moves {
            // `may_pause` is false if the log urgently needs disk space or a new segment file, or is closing.
            if reading_since.is_some_and(|at| at.elapsed() > THROTTLED_READ_TIME)
                && self.shared.reserve.may_pause()
            {
                std::thread::sleep(PAUSE);
                reading_since = Some(Instant::now());
            }
            match planned.read.load(planned.group) {
                Ok(block) => {
                    let packed = Packed::new(&block, self.shared.options.compression);
                    blocks.push((planned, packed));
                }
                Err(LogError::Io(error)) if is_shortage(&*error) => {
                    tracing::warn!(%error, "the log is not made smaller now");
                    return; // memory or file descriptors are short; a later change of the log triggers another attempt
                }
                Err(error) => {
                    tracing::error!(%error, "a live block cannot be moved: its group is to give it up");
                    unreadable.push((planned.group, planned.read.last));
                }
            }
        }
        let has_unreadable = !unreadable.is_empty();
        self.report_unreadable(unreadable);
        let mut state = self.shared.state.lock();
        if state.is_stopped() {
            return; // no further batch will be written
        }
        for (planned, packed) in blocks {
            self.move_block(&mut state, planned, &packed);
        }
        for id in &plan.checkpoints {
            self.move_small_state(&mut state, *id, plan.victim_last_batch);
        }
        self.move_node_record(&mut state, plan.victim_last_batch);
        self.last_move_sequence = state
            .pending
            .back()
            .map_or(self.last_move_sequence, |batch| batch.sequence);
        // The search has ended and has left unreadable blocks behind, so an immediate new search would only find them again.
        if has_unreadable && self.cursor == Cursor::START {
            self.unreadable_victim = find_victim(&state).map(UnreadableVictim::of);
        }
        state.is_compaction_due |= self.cursor != Cursor::START || plan.has_records();
    }

    /// Reports unreadable blocks to the Raft engine, which is the log's `observer`. Each block is given as its group and its last index.
    fn report_unreadable(&self, blocks: Vec<(GroupId, Index)>) {
        let observer = self.shared.observer.lock().clone();
        for (group, last) in blocks {
            if let Some(observer) = &observer {
                observer.on_unreadable(group, last);
            }
        }
    }

    /// Appends a copy of a block to the pending batch, if the index still points to the original.
    fn move_block(&self, state: &mut State, planned: &Move, packed: &Packed) {
        let group = state.index.group(planned.group);
        let mut spans = group
            .into_iter()
            .flat_map(|g| g.spans_from(planned.read.first));
        // The block may have been truncated, compacted or removed since the plan was made. The next turn then examines it again.
        let is_unchanged = spans.next().is_some_and(|s| {
            (s.at, s.first, s.last) == (planned.read.at, planned.read.first, planned.read.last)
        });
        drop(spans);
        if is_unchanged {
            let bytes = packed.bytes.len() as u64;
            state.make_pending(bytes, self.shared.options.batch_bytes);
            let item = Item::Moved(packed.item);
            state.push(planned.group, &item, Some(&packed.bytes));
        }
    }

    /// Appends a checkpoint of a group to the pending batch, if a part of its small state is still in the victim.
    fn move_small_state(&self, state: &mut State, id: GroupId, victim_last_batch: u64) {
        // The group may have been removed, or its state written again, since the plan was made.
        if let Some(group) = state.index.group(id)
            && group.has_small_state_through(victim_last_batch)
        {
            let item = Item::Checkpoint(group.state.clone());
            let may_have_forgotten = group.may_have_forgotten;
            state.make_pending(/* added_bytes */ 0, self.shared.options.batch_bytes);
            state.push(id, &item, None);
            if may_have_forgotten {
                state.push(id, &Item::Forgotten, None);
            }
        }
    }

    /// Appends a copy of the node record to the pending batch, if the record is still in the victim.
    fn move_node_record(&self, state: &mut State, victim_last_batch: u64) {
        if state.index.node.has_record_through(victim_last_batch) {
            let node = state.index.node.state.clone();
            state.push_node_record(node.record, self.shared.options.batch_bytes);
            if node.may_have_forgotten {
                state.push(NO_GROUP, &Item::Node(NodeItem::Forgotten), None);
            }
        }
    }
}
