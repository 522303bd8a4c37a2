//! The end that comes from outside: Ctrl-C, or a failure in another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{BenchError, Error};

/// How often who waits looks whether it should go on.
pub(super) const POLL: Duration = Duration::from_millis(50);

/// Told once, seen by all threads of a benchmark.
#[derive(Debug, Clone, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Everything ends soon.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Refuses when everything is to end.
    pub(super) fn check(&self) -> Result<(), BenchError> {
        if self.0.load(Ordering::Acquire) {
            return Err(BenchError::Stopped);
        }
        Ok(())
    }

    /// Sleeps until `end`, or until `check` or somebody else says that it should stop.
    pub(super) fn sleep_until(
        &self,
        end: Instant,
        mut check: impl FnMut() -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        loop {
            self.check()?;
            check()?;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(POLL));
        }
    }
}

/// SIGINT and SIGTERM. They no longer end the process, so that a benchmark can clean up.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub(super) fn listen() -> Result<Self, BenchError> {
        let listen = |kind| signal(kind).map_err(BenchError::io("listening for signals"));
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// A signal cancels the work.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            done = work => done,
            () = self.next() => Err(BenchError::Stopped.into()),
        }
    }

    /// Removes what a benchmark has `left` on servers. The benchmark's own failure comes first.
    pub(super) async fn clean_up(
        &mut self,
        done: Result<(), Error>,
        left: &str,
        removal: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let removed = self.run(removal).await;
        if let Err(error) = &removed {
            eprintln!("warning: {left} may remain: {error}");
        }
        done.and(removed)
    }

    /// The work gets a thread, and a signal sets its [`Stop`].
    pub(super) async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Stop) -> T + Send + 'static,
    ) -> T {
        let stop = Stop::default();
        let seen = stop.clone();
        let work = tokio::task::spawn_blocking(move || work(&seen));
        let done = self.run_to_end(&stop, work).await;
        done.expect("a benchmark does not panic")
    }

    /// A signal sets `stop`, and the work ends by itself.
    pub(super) async fn run_to_end<T>(&mut self, stop: &Stop, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        tokio::select! {
            done = &mut work => done,
            () = self.next() => {
                stop.set();
                work.await
            }
        }
    }
}
