//! The synchronization primitives that the modules `handoff` and `waiting` use.
//!
//! Concurrency tests compile those two modules against a substitute for this module, which controls the scheduling of threads. The
//! thin wrappers here give both versions the same interface.

pub(crate) use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard as Guard};

/// Locks a mutex.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> Guard<'_, T> {
    mutex.lock()
}

/// Releases the lock and waits for a notification. Spurious wake-ups are possible.
pub(crate) fn wait<'a, T>(condvar: &Condvar, mut guard: Guard<'a, T>) -> Guard<'a, T> {
    condvar.wait(&mut guard);
    guard
}

/// Releases the lock and waits for a notification, for at most `timeout`. The returned flag is true if the wait timed out.
///
/// Only the tests' substitute uses the mutex argument.
pub(crate) fn wait_timeout<'a, T>(
    condvar: &Condvar,
    _: &'a Mutex<T>,
    mut guard: Guard<'a, T>,
    timeout: Duration,
) -> (Guard<'a, T>, bool) {
    let timed_out = condvar.wait_for(&mut guard, timeout).timed_out();
    (guard, timed_out)
}

/// Sleeps while `word` has this value (a futex wait). Spurious wake-ups are possible.
pub(crate) fn sleep_on(word: &AtomicU32, value: u32) {
    atomic_wait::wait(word, value);
}

/// Wakes all threads that sleep on `word`.
pub(crate) fn wake_all(word: &AtomicU32) {
    atomic_wait::wake_all(word);
}
