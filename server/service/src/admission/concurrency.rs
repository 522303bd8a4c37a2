//! Limits the number of concurrent operations for each group. Admission control uses it for work such as store reads and password
//! hashes.
//!
//! Further operations wait in a queue without occupying a thread, so one group cannot take all threads from the others.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore for each key. The key is a group by default.
#[derive(Debug)]
pub struct ConcurrencyLimit<K = GroupId> {
    limit: usize,
    /// The semaphores in use. An idle key leaves a dangling `Weak`, which is removed when the map would otherwise grow.
    semaphores: Mutex<HashMap<K, Weak<Semaphore>>>,
}

impl<K: Eq + Hash> ConcurrencyLimit<K> {
    /// Creates a limit that allows `limit` concurrent operations for each key.
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            semaphores: Mutex::default(),
        }
    }

    /// Waits for one of the key's permits. The code that does the work must hold the permit until it is done.
    pub async fn take(&self, key: K) -> OwnedSemaphorePermit {
        let permit = self.semaphore(key).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    /// Returns one of the key's permits, if one is available without waiting.
    pub fn try_take(&self, key: K) -> Option<OwnedSemaphorePermit> {
        self.semaphore(key).try_acquire_owned().ok()
    }

    /// Returns the key's semaphore, and creates it if no operation holds or awaits a permit for that key.
    fn semaphore(&self, key: K) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        if let Some(semaphore) = semaphores.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        if semaphores.len() == semaphores.capacity() {
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        }
        let semaphore = Arc::new(Semaphore::new(self.limit));
        semaphores.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[tokio::test]
    async fn a_group_at_its_limit_does_not_block_other_groups() {
        let semaphore = ConcurrencyLimit::new(2);
        let first = semaphore.take(GroupId(1)).await;
        let _second = semaphore.take(GroupId(1)).await;
        let mut third = pin!(semaphore.take(GroupId(1)));
        let mut context = Context::from_waker(Waker::noop());
        assert!(third.as_mut().poll(&mut context).is_pending());
        assert!(semaphore.try_take(GroupId(1)).is_none());
        assert!(semaphore.try_take(GroupId(2)).is_some());
        for group in 2..1000 {
            drop(semaphore.take(GroupId(group)).await);
        }
        // The entries of the idle groups were removed.
        assert!(semaphore.semaphores.lock().len() < 100, "they have ended");
        drop(first);
        assert!(matches!(third.poll(&mut context), Poll::Ready(_)));
    }

    #[test]
    fn a_failed_try_take_does_not_release_the_held_permit() {
        let semaphore = ConcurrencyLimit::new(1);
        let first = semaphore.try_take(GroupId(7));
        assert!(first.is_some());
        for _ in 0..2 {
            assert!(semaphore.try_take(GroupId(7)).is_none());
        }
        assert!(semaphore.try_take(GroupId(8)).is_some());
        drop(first);
        assert!(semaphore.try_take(GroupId(7)).is_some());
    }
}
