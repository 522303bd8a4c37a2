//! Stops a benchmark early, after a signal or after a failure in one of its threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{BenchError, Error};

/// The interval at which a waiting thread checks whether it must stop.
pub(super) const POLL: Duration = Duration::from_millis(50);

/// A stop flag that all threads of a benchmark share. Once set, it stays set.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Tells all threads of the benchmark to stop.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns [`BenchError::Stopped`] if the flag is set.
    pub(super) fn check(&self) -> Result<(), BenchError> {
        if self.0.load(Ordering::Acquire) {
            return Err(BenchError::Stopped);
        }
        Ok(())
    }

    /// Sleeps until `end`. Returns an error earlier if the flag is set, or if the caller's periodic `check` fails.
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

/// A listener for SIGINT and SIGTERM. It keeps them from terminating the process, so that a benchmark can clean up.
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

    /// Waits for the next SIGINT or SIGTERM.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Awaits `work`, and cancels it if a signal arrives.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            done = work => done,
            () = self.next() => Err(BenchError::Stopped.into()),
        }
    }

    /// Runs `removal`, which deletes the benchmark's data from the servers. If the removal fails or a signal cancels it, a warning says
    /// that the data may remain. `leftover_text` describes that data.
    ///
    /// An error in `done`, the benchmark's own result, takes precedence over an error of the removal.
    pub(super) async fn clean_up(
        &mut self,
        done: Result<(), Error>,
        leftover_text: &str,
        removal: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let removed = self.run(removal).await;
        if let Err(error) = &removed {
            eprintln!("warning: {leftover_text} may remain: {error}");
        }
        done.and(removed)
    }

    /// Runs `work` on a blocking thread. A signal sets the [`Stop`] flag that `work` receives.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Stop) -> T + Send + 'static,
    ) -> T {
        let stop = Stop::default();
        let stop_for_work = stop.clone();
        let work = tokio::task::spawn_blocking(move || work(&stop_for_work));
        let done = self.run_to_end(&stop, work).await;
        done.expect("a benchmark does not panic")
    }

    /// Awaits `work` without cancelling it. A signal sets `stop`, which `work` must check.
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
