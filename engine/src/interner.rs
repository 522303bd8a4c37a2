//! Shares one allocation among equal values. This saves memory, because thousands of groups have equal lists of members.

use std::hash::Hash;
use std::sync::Arc;

use rustc_hash::FxHashSet;

/// A set of shared values. Unused values are removed each time that the set has doubled in size.
#[derive(Debug)]
pub(crate) struct Interner<T: ?Sized> {
    values: FxHashSet<Arc<T>>,
    /// Unused values are dropped when the set has grown to this size.
    sweep_at: usize,
}

impl<T: ?Sized> Default for Interner<T> {
    fn default() -> Self {
        Self {
            values: FxHashSet::default(),
            sweep_at: 0,
        }
    }
}

impl<T: ?Sized + Eq + Hash> Interner<T> {
    /// Replaces `value` by the shared copy of it. If there is none yet, `value` becomes the shared copy.
    pub(crate) fn intern(&mut self, value: &mut Arc<T>) {
        if let Some(shared) = self.values.get(value) {
            *value = Arc::clone(shared);
            return;
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.sweep_at = 2 * self.values.len();
        }
        self.values.insert(Arc::clone(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_shared_and_unused_ones_are_dropped() {
        let mut interner = Interner::default();
        let (mut first, mut second) = (Arc::new(0), Arc::new(0));
        interner.intern(&mut first);
        for unused in 1..1000 {
            interner.intern(&mut Arc::new(unused));
        }
        interner.intern(&mut second);
        assert!(Arc::ptr_eq(&first, &second));
        assert!(interner.values.len() <= 2);
    }
}
