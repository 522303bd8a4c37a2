//! A memory limit that several threads share. It limits, for example, the pending proposals or the network frames being received.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit in bytes, and the number of bytes that are reserved against it.
#[derive(Debug)]
pub struct Budget {
    limit: usize,
    reserved_bytes: AtomicUsize,
}

/// A reservation of bytes in a [`Budget`]. Dropping it releases them.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        let reserved_bytes = AtomicUsize::new(0);
        Arc::new(Self {
            limit,
            reserved_bytes,
        })
    }

    /// Reserves `bytes`, or returns `None` if that would exceed the limit. While nothing is reserved, any size is granted, so that a
    /// single request above the limit is not refused forever.
    pub fn take(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        let add_if_within_limit = |reserved_bytes: usize| {
            let sum = reserved_bytes.saturating_add(bytes);
            (reserved_bytes == 0 || sum <= self.limit).then_some(sum)
        };
        let reserved_bytes = &self.reserved_bytes;
        reserved_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add_if_within_limit)
            .ok()?;
        let budget = Arc::clone(self);
        Some(Charge { budget, bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget
            .reserved_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_reserved_up_to_the_limit_and_released_on_drop() {
        let budget = Budget::new(10);
        let larger = budget.take(11).expect("nothing else waits");
        assert!(budget.take(1).is_none());
        drop(larger);
        let most = budget.take(7).expect("there is room");
        assert!(budget.take(4).is_none());
        let rest = budget.take(3).expect("up to the limit");
        drop((most, rest));
        assert!(budget.take(10).is_some());
    }
}
