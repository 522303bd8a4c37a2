//! The progress of one group in applying its committed entries to the state machine.
//!
//! A node runs its groups on several event loops, called shards. Each shard has an *applier*, which calls the state machine and keeps
//! one [`ApplyState`] for each group. This state moves with its group to another shard. Its methods are in the parent module.

use crate::small_queue::SmallQueue;
use crate::types::{Index, Term};

/// The apply state of one group. `P` is the handle through which a proposal's caller gets the result.
#[derive(Debug)]
pub struct ApplyState<P> {
    /// The last entry that the state machine has applied since the node started.
    pub(super) applied: (Index, Term),
    /// The proposals that wait for their entries to be applied, in index order. Each has the index and term of its entry.
    pub(super) waiting: SmallQueue<(Index, Term, P)>,
}

impl<P> Default for ApplyState<P> {
    fn default() -> Self {
        Self {
            applied: <(Index, Term)>::default(),
            waiting: SmallQueue::default(),
        }
    }
}
