//! A thread's input queue: many producers push items, and one consumer takes all of them after a single wake-up.
//!
//! A node has one mailbox for each event loop, and one for each thread that applies entries. Under load, items accumulate while the
//! consumer works, and are then handled as one batch. Client requests and peer messages share the queue, but count towards separate
//! size limits (*lanes*), so that a flood of one kind does not shut out the other.

use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The capacity that an idle mailbox keeps, in items.
pub const IDLE_ITEMS: usize = 64;

/// A queue with many producers and one consumer, its *owner*. While the owner sleeps, another thread can *borrow* the mailbox
/// and process the items itself, which saves a thread wake-up.
#[derive(Debug)]
pub struct Mailbox<T> {
    state: Mutex<State<T>>,
    wake: Condvar,
}

#[derive(Debug)]
struct State<T> {
    items: Vec<T>,
    /// The total weight of each [`Lane`]. Only [`Mailbox::push_bounded`] adds to it. It is reset when the queue becomes empty.
    weights: [Weight; 2],
    closed: bool,
    /// Whether the owner has yet to be woken for the queued items, because all of them came from [`Mailbox::push_quietly`].
    is_quiet: bool,
    owner: Owner,
}

/// The state of the thread that calls [`Mailbox::take`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Awake,
    Asleep,
    /// The owner sleeps while a borrower takes the items. `deadline_passed` is set if the deadline of the owner's `take` call has passed
    /// meanwhile.
    Borrowed {
        deadline_passed: bool,
    },
}

/// The size of an item, or the limit of a lane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Weight {
    /// The number of requests or messages.
    pub count: usize,
    /// The bytes of their payloads.
    pub bytes: usize,
}

impl Weight {
    /// Adds an item's weight to a lane's total (`self`), and returns the sum if it is within `limit`. If the lane has no bytes, the byte
    /// limit is ignored, so that an oversized item is accepted eventually.
    fn add_within_limit(self, item: Self, limit: Self) -> Option<Self> {
        let sum = Self {
            count: self.count + item.count,
            bytes: self.bytes + item.bytes,
        };
        let do_bytes_fit = sum.bytes <= limit.bytes || self.bytes == 0;
        (sum.count <= limit.count && do_bytes_fit).then_some(sum)
    }
}

/// A class of items with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Client requests, which are refused when the lane is full.
    Requests = 0,
    /// Peer messages, which are dropped when the lane is full.
    Messages = 1,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        let state = State {
            items: Vec::new(),
            weights: [Weight::default(); 2],
            closed: false,
            is_quiet: false,
            owner: Owner::Awake,
        };
        Self {
            state: Mutex::new(state),
            wake: Condvar::new(),
        }
    }
}

impl<T> Mailbox<T> {
    /// Pushes an item without a limit. Returns the item if the mailbox is closed.
    pub fn push(&self, item: T) -> Result<(), T> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(item);
        }
        self.put(&mut state, item);
        Ok(())
    }

    /// Pushes several items in order, and wakes the owner once. Returns the items if the mailbox is closed.
    pub fn push_all(&self, items: Vec<T>) -> Result<(), Vec<T>> {
        let mut items = items.into_iter();
        if self.extend(items.by_ref()) {
            Ok(())
        } else {
            Err(items.collect())
        }
    }

    /// Like [`Self::push_all`], from an iterator. If a closed mailbox refuses the items, returns false and consumes none.
    pub(crate) fn extend(&self, items: impl Iterator<Item = T>) -> bool {
        let (_, max_items) = items.size_hint();
        if max_items == Some(0) {
            return true;
        }
        let mut state = self.state.lock();
        if state.closed {
            return false;
        }
        state.items.extend(items);
        state.is_quiet = false;
        self.wake_owner(&mut state);
        true
    }

    /// Pushes items without waking the owner. A sleeping owner takes them when another push or the periodic maintenance wakes it.
    /// Returns the items if the mailbox is closed.
    pub fn push_quietly(&self, mut items: Vec<T>) -> Result<(), Vec<T>> {
        if items.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if state.closed {
            return Err(items);
        }
        // Only a push into an empty mailbox sets `is_quiet`. Otherwise the new items share the wake-up of the queued ones.
        state.is_quiet |= state.items.is_empty();
        state.items.append(&mut items);
        Ok(())
    }

    /// Does periodic maintenance: wakes the owner for items that were pushed quietly, and shrinks an empty mailbox after a burst.
    pub(crate) fn run_maintenance(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_quiet) {
            self.wake_owner(&mut state);
        }
        if state.items.is_empty() {
            state.items.shrink_to(IDLE_ITEMS);
        }
    }

    /// Pushes an item of the given weight, unless its lane would exceed `limit` or the mailbox is closed. The error holds the
    /// item, and whether the mailbox is closed.
    pub fn push_bounded(
        &self,
        item: T,
        lane: Lane,
        weight: Weight,
        limit: Weight,
    ) -> Result<(), (T, bool)> {
        let mut state = self.state.lock();
        let new_weight = state.weights[lane as usize].add_within_limit(weight, limit);
        let Some(new_weight) = new_weight.filter(|_| !state.closed) else {
            return Err((item, state.closed));
        };
        state.weights[lane as usize] = new_weight;
        self.put(&mut state, item);
        Ok(())
    }

    fn put(&self, state: &mut State<T>, item: T) {
        state.items.push(item);
        state.is_quiet = false;
        self.wake_owner(state);
    }

    fn wake_owner(&self, state: &mut State<T>) {
        if state.owner == Owner::Asleep {
            state.owner = Owner::Awake;
            self.wake.notify_one();
        }
    }

    /// Borrows the mailbox if its owner is asleep, and returns whether it did. The owner then sleeps until [`Self::give_back`].
    pub(crate) fn borrow(&self) -> bool {
        let mut state = self.state.lock();
        let is_owner_asleep = state.owner == Owner::Asleep;
        if is_owner_asleep {
            state.owner = Owner::Borrowed {
                deadline_passed: false,
            };
        }
        is_owner_asleep
    }

    /// Lets a borrower swap all queued items into `items`, without waiting, if `is_wanted` accepts them. Returns false if it rejects
    /// them, or if the mailbox is closed and empty. Rejected items stay queued.
    pub(crate) fn take_if(&self, items: &mut Vec<T>, is_wanted: impl FnOnce(&[T]) -> bool) -> bool {
        let mut state = self.state.lock();
        is_wanted(&state.items) && Self::swap_items(&mut state, items)
    }

    /// Ends a borrow. The owner wakes if the borrower has left work for it (`has_work`), the deadline of its [`Self::take`] has
    /// passed, items are queued, or the mailbox is closed.
    pub(crate) fn give_back(&self, has_work: bool) {
        let mut state = self.state.lock();
        let previous_owner = std::mem::replace(&mut state.owner, Owner::Asleep);
        let has_deadline_passed = matches!(
            previous_owner,
            Owner::Borrowed {
                deadline_passed: true
            }
        );
        if has_work || has_deadline_passed || state.closed || !state.items.is_empty() {
            self.wake_owner(&mut state);
        }
    }

    /// Swaps all queued items into `items`, which must be empty. If none is queued, waits for one until `deadline`. Returns
    /// false once the mailbox is closed and empty.
    pub fn take(&self, items: &mut Vec<T>, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        let was_empty = state.items.is_empty();
        if was_empty && !state.closed {
            state.owner = Owner::Asleep;
            yield_thread(&mut state); // a push during the yield sets `Awake`, and the loop below then ends without sleeping
        }
        // The owner sleeps until another thread sets it to `Awake`, or until the deadline passes.
        let mut deadline_passed = false;
        loop {
            match (state.owner, deadline) {
                (Owner::Awake, _) => break,
                (Owner::Asleep, _) if deadline_passed => state.owner = Owner::Awake,
                // The owner must not run during a borrow. It records the passed deadline, so that `give_back` wakes it.
                (Owner::Borrowed { .. }, _) if deadline_passed => {
                    state.owner = Owner::Borrowed { deadline_passed };
                    self.wake.wait(&mut state);
                }
                (_, None) => self.wake.wait(&mut state),
                (_, Some(deadline)) => {
                    deadline_passed = self.wake.wait_until(&mut state, deadline).timed_out();
                }
            }
        }
        // A single push is enough to wake the owner. Yielding once more lets further producers add to the same batch.
        if was_empty {
            yield_thread(&mut state);
        }
        Self::swap_items(&mut state, items)
    }

    /// Like [`Self::take`], but returns at once if no item is queued.
    pub fn take_at_once(&self, items: &mut Vec<T>) -> bool {
        Self::swap_items(&mut self.state.lock(), items)
    }

    /// Swaps the queued items into `items`. Returns false if the mailbox is closed and had no items.
    fn swap_items(state: &mut State<T>, items: &mut Vec<T>) -> bool {
        std::mem::swap(&mut state.items, items);
        state.weights = [Weight::default(); 2];
        state.is_quiet = false;
        !state.closed || !items.is_empty()
    }

    /// Removes and returns the items that match `is_wanted`, in order.
    pub fn extract(&self, is_wanted: impl FnMut(&mut T) -> bool) -> Vec<T> {
        let mut state = self.state.lock();
        let extracted = state.items.extract_if(.., is_wanted).collect();
        // The owner of an empty mailbox sleeps before it resets the weights, and a refused push does not wake it.
        if state.items.is_empty() {
            state.weights = [Weight::default(); 2];
        }
        extracted
    }

    /// Closes the mailbox and drops the queued items, because the owner is gone.
    pub fn abandon(&self) {
        self.close();
        let abandoned = std::mem::take(&mut self.state.lock().items);
        drop(abandoned); // outside the lock, because dropping an item may wake its client
    }

    /// Refuses further pushes. The queued items can still be taken.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        self.wake_owner(&mut state);
        self.wake.notify_all();
    }
}

/// Yields the processor with the lock released. Producers that were waiting for a processor can then push without a wake-up,
/// and their items join the current batch. The call returns at once if processors are free.
fn yield_thread<T>(state: &mut MutexGuard<'_, State<T>>) {
    MutexGuard::unlocked(state, std::thread::yield_now);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_owner_sleeps_during_a_borrow_and_then_takes_the_remaining_items() {
        // Without a deadline, a remaining item wakes the owner. With a deadline, the owner wakes because it has passed meanwhile.
        for (timeout, remaining) in [(None, vec![2]), (Some(Duration::from_millis(5)), vec![])] {
            let mailbox = Mailbox::default();
            assert!(!mailbox.borrow(), "its owner is awake");
            let (returned, returns) = std::sync::mpsc::channel();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let mut items = Vec::new();
                    while mailbox.take(&mut items, timeout.map(|time| Instant::now() + time)) {
                        returned
                            .send(std::mem::take(&mut items))
                            .expect("the test listens");
                    }
                });
                while !mailbox.borrow() {
                    std::thread::yield_now();
                }
                returns.try_iter().for_each(drop);
                mailbox.push(1).expect("open");
                let during_borrow = returns.recv_timeout(Duration::from_millis(50)).ok();
                let (is_borrowed_twice, mut taken) = (mailbox.borrow(), Vec::new());
                mailbox.take_if(&mut taken, |_| true);
                mailbox.push_all(remaining.clone()).expect("open");
                mailbox.give_back(false);
                let after_borrow = returns.recv_timeout(Duration::from_secs(120)).ok();
                mailbox.close();
                assert_eq!(
                    (during_borrow, is_borrowed_twice, taken, after_borrow),
                    (None, false, vec![1], Some(remaining))
                );
            });
        }
    }

    #[test]
    fn a_mailbox_that_an_extraction_has_emptied_accepts_items() {
        let mailbox = Mailbox::default();
        let one = Weight { count: 1, bytes: 1 };
        let push = |item| mailbox.push_bounded(item, Lane::Requests, one, one);
        assert_eq!((push(1), push(2)), (Ok(()), Err((2, false))));
        assert_eq!(mailbox.extract(|_| true), [1]);
        assert_eq!(push(2), Ok(()));
    }
}
