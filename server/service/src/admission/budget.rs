//! A node-wide budget of bytes or slots that no single holder, such as a client address or a group, can exhaust.
//!
//! The first three quarters of a budget are granted to any holder. The last quarter is rationed: the first holder that needs this
//! quarter can have a sixteenth of the whole budget, and each further holder can have less. Exhausting a large budget thus takes
//! hundreds of holders.
//!
//! For example, holders that each take all they can from a budget of 64 get 48, 4, 2, 1, 1 and so on.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

/// A budget, and the amount that each holder has reserved.
#[derive(Debug)]
pub struct Budget<K> {
    limit: AtomicUsize,
    /// The amount that each holder may reserve even if the budget is exhausted.
    floor: usize,
    /// The current reservations.
    reserved: Mutex<Reserved<K>>,
}

#[derive(Debug)]
struct Reserved<K> {
    total: usize,
    by_holder: HashMap<K, usize>,
}

/// A reserved part of a budget. Dropping it releases the amount.
#[derive(Debug)]
pub struct Reservation<K: Copy + Eq + Hash> {
    budget: Arc<Budget<K>>,
    holder: K,
    amount: usize,
}

impl<K: Copy + Eq + Hash> Budget<K> {
    /// Creates a budget with nothing reserved.
    pub fn new(limit: usize) -> Arc<Self> {
        Self::with_floor(limit, 0)
    }

    /// Creates a budget in which each holder may always reserve `floor`. Clients must not be able to create holders at will,
    /// because each new holder could then exceed the limit by `floor`.
    pub fn with_floor(limit: usize, floor: usize) -> Arc<Self> {
        let reserved = Mutex::new(Reserved {
            total: 0,
            by_holder: HashMap::new(),
        });
        Arc::new(Self {
            limit: limit.into(),
            floor,
            reserved,
        })
    }

    /// Returns the size of the whole budget.
    pub(super) fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit. Existing reservations stay valid, even if they exceed a lower limit.
    pub(super) fn resize(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Returns the largest amount that one holder can reserve.
    pub fn max_per_holder(&self) -> usize {
        let limit = self.limit();
        limit - limit / 4
    }

    /// Reserves `amount` for a holder. Returns `None` if the budget does not allow it.
    pub fn take(self: &Arc<Self>, holder: K, amount: usize) -> Option<Reservation<K>> {
        let mut reservation = self.empty_reservation(holder);
        reservation.grow_to(amount).then_some(reservation)
    }

    /// Returns whether [`Self::take`] would succeed now.
    pub fn can_take(&self, holder: K, amount: usize) -> bool {
        let reserved = self.reserved.lock();
        self.fits(
            reserved.by_holder.get(&holder).unwrap_or(&0) + amount,
            reserved.total + amount,
        )
    }

    /// Returns the amount that a holder has reserved.
    pub(super) fn reserved_by(&self, holder: K) -> usize {
        *self.reserved.lock().by_holder.get(&holder).unwrap_or(&0)
    }

    /// Returns whether one holder may have `holder_amount` reserved while all holders together have `total`.
    fn fits(&self, holder_amount: usize, total: usize) -> bool {
        if holder_amount <= self.floor || total <= self.max_per_holder() {
            return true;
        }
        let [holder_amount, total, limit] =
            [holder_amount, total, self.limit()].map(|amount| amount as u128);
        if total > limit {
            return false;
        }
        // The part of the last quarter that other holders have not reserved.
        let free = (limit - total + holder_amount).min(limit / 4);
        // The square makes the allowance shrink faster than `free`. With a limit of 64, a `free` of 16 allows 4, and 12 allows 2.
        let allowance = (free.pow(2) / limit).max(1);
        holder_amount <= allowance
    }

    /// Reserves `amount` even beyond the limit, for a resource that is already in use.
    pub fn force_take(self: &Arc<Self>, holder: K, amount: usize) -> Reservation<K> {
        let mut reservation = self.empty_reservation(holder);
        reservation.add_if(amount, |_, _, _| true);
        reservation
    }

    /// Returns a reservation of zero, which can grow later.
    pub fn empty_reservation(self: &Arc<Self>, holder: K) -> Reservation<K> {
        Reservation {
            budget: Arc::clone(self),
            holder,
            amount: 0,
        }
    }
}

impl<K: Copy + Eq + Hash> Reservation<K> {
    /// Grows the reservation to at least `amount`. Returns false if the budget does not allow it.
    pub fn grow_to(&mut self, amount: usize) -> bool {
        self.add_if(amount.saturating_sub(self.amount), Budget::fits)
    }

    /// Like [`Self::grow_to`], but succeeds only if the holder could still reserve `headroom` more afterwards.
    pub(super) fn grow_leaving(&mut self, amount: usize, headroom: usize) -> bool {
        let fits = |budget: &Budget<K>, holder_amount, total| {
            budget.fits(holder_amount + headroom, total + headroom)
        };
        self.add_if(amount.saturating_sub(self.amount), fits)
    }

    pub(super) fn amount(&self) -> usize {
        self.amount
    }

    /// Releases everything beyond `amount`.
    pub(super) fn shrink_to(&mut self, amount: usize) {
        let surplus = self.amount.saturating_sub(amount);
        if surplus == 0 {
            return;
        }
        self.amount = amount;
        let mut reserved = self.budget.reserved.lock();
        reserved.total -= surplus;
        let remaining = reserved.by_holder.remove(&self.holder).unwrap_or(0) - surplus;
        if remaining > 0 {
            reserved.by_holder.insert(self.holder, remaining);
        }
    }

    /// Adds `additional` to the reservation if `fits` accepts the holder's new amount and the new total. Returns false if `fits`
    /// refuses them.
    fn add_if(
        &mut self,
        additional: usize,
        fits: impl Fn(&Budget<K>, usize, usize) -> bool,
    ) -> bool {
        if additional == 0 {
            return true;
        }
        let mut reserved = self.budget.reserved.lock();
        let holder_amount = reserved.by_holder.get(&self.holder).unwrap_or(&0) + additional;
        if !fits(&self.budget, holder_amount, reserved.total + additional) {
            return false;
        }
        reserved.total += additional;
        reserved.by_holder.insert(self.holder, holder_amount);
        self.amount += additional;
        true
    }
}

/// Returns `bytes` with `guard` attached, so that the guard is dropped with the last reference to them.
///
/// HTTP/2 holds a response's bytes until the client reads them, and their reservation must last as long.
pub fn attach_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<T>(Bytes, T);
    impl<T> AsRef<[u8]> for Owner<T> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Owner(bytes, guard))
}

impl<K: Copy + Eq + Hash> Drop for Reservation<K> {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_holder_leaves_room_for_modest_ones() {
        let budget = Budget::new(64);
        let reserve_all =
            |holder| -> Vec<_> { std::iter::from_fn(|| budget.take(holder, 1)).collect() };
        let held = [0, 1, 2, 3, 4, 5].map(reserve_all);
        assert_eq!(held.each_ref().map(Vec::len), [48, 4, 2, 1, 1, 1]);
        drop(held);
        assert!(budget.reserved.lock().by_holder.is_empty());
        assert_eq!(reserve_all(5).len(), 48);
    }

    #[test]
    fn exhausting_a_large_budget_takes_more_than_256_holders() {
        let budget = &Budget::new(32_768);
        let reserve_all = |holder| std::iter::from_fn(move || budget.take(holder, 1));
        let mut held: Vec<_> = (0..256).flat_map(reserve_all).collect();
        assert!(budget.can_take(256, 1));
        held.extend((256..1000).flat_map(reserve_all));
        assert_eq!(held.len(), 32_768);
    }
}
