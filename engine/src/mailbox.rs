//! A queue into a thread: many put in, one takes all, and one wake-up serves a whole batch.

use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// An idle mailbox keeps room for so many.
pub const IDLE_ITEMS: usize = 64;

/// See the module's documentation.
#[derive(Debug)]
pub struct Mailbox<T> {
    state: Mutex<State<T>>,
    wake: Condvar,
}

#[derive(Debug)]
struct State<T> {
    items: Vec<T>,
    /// What waits, by lane: clients' requests, peers' messages.
    weights: [Weight; 2],
    closed: bool,
    /// What waits has woken nobody.
    is_quiet: bool,
}

/// What an item counts for, or a lane may hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Weight {
    /// Requests or messages.
    pub count: usize,
    /// Their payloads.
    pub bytes: usize,
}

impl Weight {
    /// With another one, if both together are within `limit`. An empty lane takes one of any size.
    fn with(self, other: Self, limit: Self) -> Option<Self> {
        let sum = Self {
            count: self.count + other.count,
            bytes: self.bytes + other.bytes,
        };
        let has_room = sum.bytes <= limit.bytes || self.bytes == 0;
        (sum.count <= limit.count && has_room).then_some(sum)
    }
}

/// What an item counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Refused when full.
    Requests = 0,
    /// Dropped when full.
    Messages = 1,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        let state = State {
            items: Vec::new(),
            weights: [Weight::default(); 2],
            closed: false,
            is_quiet: false,
        };
        Self {
            state: Mutex::new(state),
            wake: Condvar::new(),
        }
    }
}

impl<T> Mailbox<T> {
    /// Puts in what must not be lost. Gives it back when the mailbox is closed.
    pub fn push(&self, item: T) -> Result<(), T> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(item);
        }
        self.put(&mut state, item);
        Ok(())
    }

    /// Puts in several things at once, in their order: whoever takes them is woken once. Gives them back when the mailbox is
    /// closed.
    pub fn push_all(&self, mut items: Vec<T>) -> Result<(), Vec<T>> {
        if items.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if state.closed {
            return Err(items);
        }
        let is_first = state.items.is_empty() || state.is_quiet;
        state.items.append(&mut items);
        state.is_quiet = false;
        if is_first {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Puts in what has time until something else comes, or [`Self::tend`] is called. Gives it back when the mailbox is
    /// closed.
    pub fn push_quietly(&self, mut items: Vec<T>) -> Result<(), Vec<T>> {
        if items.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if state.closed {
            return Err(items);
        }
        state.is_quiet |= state.items.is_empty();
        state.items.append(&mut items);
        Ok(())
    }

    /// To be called now and then: whoever takes what waits is woken, if nobody was for it, and an empty mailbox gives back the
    /// room that a burst has taken.
    pub fn tend(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_quiet) {
            self.wake.notify_one();
        }
        if state.items.is_empty() {
            state.items.shrink_to(IDLE_ITEMS);
        }
    }

    /// Puts in one item of some weight, unless its lane would hold more than `limit`; gives it back
    /// then, with whether the mailbox is closed.
    pub fn push_bounded(
        &self,
        item: T,
        lane: Lane,
        weight: Weight,
        limit: Weight,
    ) -> Result<(), (T, bool)> {
        let mut state = self.state.lock();
        let with_item = state.weights[lane as usize].with(weight, limit);
        let Some(with_item) = with_item.filter(|_| !state.closed) else {
            return Err((item, state.closed));
        };
        state.weights[lane as usize] = with_item;
        self.put(&mut state, item);
        Ok(())
    }

    fn put(&self, state: &mut State<T>, item: T) {
        state.items.push(item);
        if state.items.len() == 1 || std::mem::take(&mut state.is_quiet) {
            self.wake.notify_one();
        }
    }

    /// Swaps all that waits into `items`, which must be empty; waits for something until
    /// `deadline`. Returns false once the mailbox is closed and empty.
    pub fn take(&self, items: &mut Vec<T>, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        let was_empty = state.items.is_empty();
        if was_empty && !state.closed {
            give_way(&mut state);
        }
        while state.items.is_empty() && !state.closed {
            match deadline {
                None => self.wake.wait(&mut state),
                Some(at) => {
                    if self.wake.wait_until(&mut state, at).timed_out() {
                        break;
                    }
                }
            }
        }
        if was_empty {
            give_way(&mut state);
        }
        Self::hand_over(&mut state, items)
    }

    /// Swaps all that waits into `items`, which must be empty, and waits for nothing. Returns false once the mailbox is
    /// closed and empty.
    pub fn take_at_once(&self, items: &mut Vec<T>) -> bool {
        Self::hand_over(&mut self.state.lock(), items)
    }

    fn hand_over(state: &mut State<T>, items: &mut Vec<T>) -> bool {
        std::mem::swap(&mut state.items, items);
        state.weights = [Weight::default(); 2];
        state.is_quiet = false;
        !state.closed || !items.is_empty()
    }

    /// Takes these items out, in their order.
    pub fn extract(&self, is_wanted: impl FnMut(&mut T) -> bool) -> Vec<T> {
        self.state.lock().items.extract_if(.., is_wanted).collect()
    }

    /// Takes nothing new and drops what waits: nobody will come for it.
    pub fn abandon(&self) {
        self.close();
        let abandoned = std::mem::take(&mut self.state.lock().items);
        drop(abandoned); // not under the lock: somebody may be told
    }

    /// Takes nothing new; what waits can still be taken.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.wake.notify_all();
    }
}

/// Lets threads go first that wait for a processor: what they are about to put in needs no wake-up then, and is
/// served together with the rest. Where processors are free it takes no time.
fn give_way<T>(state: &mut MutexGuard<'_, State<T>>) {
    MutexGuard::unlocked(state, std::thread::yield_now);
}
