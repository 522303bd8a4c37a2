//! Reuses the lists in which blocks travel to the log, to the peers and to the state machine.
//!
//! A proposal passes through ten such lists in a group of three, and most hold a single block. With thousands of groups, the
//! allocator's free memory is not in the CPU cache, so each allocation would cost a cache miss. Each thread therefore keeps the lists
//! that it has emptied. A list may return to another thread than the one that took it, or to none.

use std::cell::RefCell;

use super::Block;
use crate::prefetch;

/// The maximum number of lists that a thread keeps.
const MAX_LISTS: usize = 8192;
/// The maximum capacity of a kept list, in blocks.
const MAX_CAPACITY: usize = 4;
/// A kept list is prefetched this many calls before it is taken.
const PREFETCH_DISTANCE: usize = 6;

#[derive(Default)]
struct Pool {
    lists: Vec<Vec<Block>>,
    /// The number of lists to keep. It grows whenever the thread lacks one, so a thread that takes no lists keeps none.
    limit: usize,
    /// Whether the thread has taken a list since the last call of [`release_if_idle`].
    is_in_use: bool,
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::default();
}

/// Returns an empty list with room for at least one block.
#[inline]
pub fn take() -> Vec<Block> {
    POOL.with_borrow_mut(|pool| {
        pool.is_in_use = true;
        // Most kept lists have left the CPU cache by the time that they are needed again.
        if let Some(later) = pool.lists.iter_mut().nth_back(PREFETCH_DISTANCE)
            && let [first_place, ..] = later.spare_capacity_mut()
        {
            prefetch::value(first_place);
        }
        pool.lists.pop().unwrap_or_else(|| {
            pool.limit = MAX_LISTS.min(pool.limit + 1);
            Vec::with_capacity(1)
        })
    })
}

/// Drops the blocks of a list, and keeps the list for [`take`].
#[inline]
pub fn recycle(mut list: Vec<Block>) {
    list.clear();
    if (1..=MAX_CAPACITY).contains(&list.capacity()) {
        POOL.with_borrow_mut(|pool| {
            if pool.lists.len() < pool.limit {
                pool.lists.push(list);
            }
        });
    }
}

/// Frees this thread's lists, unless it has taken one since the last call.
pub fn release_if_idle() {
    POOL.with_borrow_mut(|pool| {
        if !std::mem::take(&mut pool.is_in_use) {
            *pool = Pool::default();
        }
    });
}

/// Appends a block to a list, which takes its memory from the pool if it has none yet.
#[inline]
pub(crate) fn push(list: &mut Vec<Block>, block: Block) {
    if list.capacity() == 0 {
        *list = take();
    }
    list.push(block);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::block::EntryKind;
    use crate::types::{Index, Term};

    fn kept_lists() -> usize {
        POOL.with_borrow(|pool| pool.lists.len())
    }

    #[test]
    fn a_reused_list_is_empty() {
        let mut list = Vec::new();
        let entries = [(EntryKind::Noop, Bytes::new())];
        push(&mut list, Block::encode(Index(1), Term(1), &entries));
        let address = list.as_ptr();
        recycle(list);
        let reused = take();
        assert_eq!((reused.as_ptr(), reused.len()), (address, 0));
    }

    #[test]
    fn a_thread_keeps_no_more_lists_than_it_has_needed_recently() {
        POOL.take();
        recycle(Vec::with_capacity(1));
        assert_eq!(kept_lists(), 0);
        let burst: Vec<_> = (0..2 * MAX_LISTS).map(|_| take()).collect();
        burst.into_iter().for_each(recycle);
        assert_eq!(kept_lists(), MAX_LISTS);
        release_if_idle();
        assert_eq!(kept_lists(), MAX_LISTS);
        release_if_idle();
        assert_eq!(kept_lists(), 0);
    }
}
