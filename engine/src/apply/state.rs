//! What the applier remembers about one group. When a group moves to another shard, this state moves to that shard's applier.
//!
//! Its methods are beside the applier, in the parent module.

use crate::small_queue::SmallQueue;
use crate::types::{Index, Term};

/// The apply state of one group: its last applied entry and its waiting proposals.
#[derive(Debug)]
pub struct ApplyState<P> {
    /// The last entry that the state machine has applied since the node started.
    pub(super) applied: (Index, Term),
    /// The waiting proposals in index order, each with the index and term of its entry.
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
