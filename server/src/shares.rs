//! A budget of the node of which no single client or group gets all.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// A budget, and what each holder has taken of it.
///
/// The last quarter is kept for modest holders: those that would have at most a sixteenth of the whole. So a holder
/// that takes all it can leaves room for the others.
#[derive(Debug)]
pub struct Shares<K> {
    limit: usize,
    taken: Mutex<Taken<K>>,
}

#[derive(Debug)]
struct Taken<K> {
    total: usize,
    by_holder: HashMap<K, usize>,
}

/// A part of the budget, given back when it is dropped.
#[derive(Debug)]
pub struct Share<K: Copy + Eq + Hash> {
    shares: Arc<Shares<K>>,
    holder: K,
    amount: usize,
}

impl<K: Copy + Eq + Hash> Shares<K> {
    /// Nothing is taken yet.
    pub fn new(limit: usize) -> Arc<Self> {
        let taken = Mutex::new(Taken {
            total: 0,
            by_holder: HashMap::new(),
        });
        Arc::new(Self { limit, taken })
    }

    /// The most that one holder can have.
    pub fn most(&self) -> usize {
        self.limit - self.limit / 4
    }

    /// Takes `amount` for a holder, if there is room for it.
    pub fn take(self: &Arc<Self>, holder: K, amount: usize) -> Option<Share<K>> {
        let mut taken = self.taken.lock();
        let own = taken.by_holder.get(&holder).unwrap_or(&0) + amount;
        let limit = if own <= self.limit / 16 {
            self.limit
        } else {
            self.most()
        };
        if taken.total + amount > limit {
            return None;
        }
        taken.total += amount;
        taken.by_holder.insert(holder, own);
        Some(Share {
            shares: Arc::clone(self),
            holder,
            amount,
        })
    }
}

impl<K: Copy + Eq + Hash> Drop for Share<K> {
    fn drop(&mut self) {
        let mut taken = self.shares.taken.lock();
        taken.total -= self.amount;
        let left = taken.by_holder.remove(&self.holder).unwrap_or(0) - self.amount;
        if left > 0 {
            taken.by_holder.insert(self.holder, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_holder_leaves_room_for_modest_ones() {
        let shares = Shares::new(64);
        let all_of = |holder| -> Vec<_> { std::iter::from_fn(|| shares.take(holder, 1)).collect() };
        let held = [0, 1, 2, 3, 4, 5].map(all_of);
        assert_eq!(held.each_ref().map(Vec::len), [48, 4, 4, 4, 4, 0]);
        drop(held);
        assert!(shares.taken.lock().by_holder.is_empty());
        assert_eq!(all_of(5).len(), 48);
    }
}
