//! Queries a file system that may hang, without blocking the caller for long. The node measures its disk usage and its free
//! space in this way.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// How long callers wait for a query, counted from the query's start.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a blocking query on demand, and caches its last result. At most one query runs at a time, on a blocking thread.
#[derive(Default)]
pub(crate) struct Probe<T>(Mutex<State<T>>);

#[derive(Default)]
struct State<T> {
    last_result: T,
    /// The query that has not finished yet, and the time until which callers wait for it.
    running: Option<(JoinHandle<T>, Instant)>,
}

impl<T: Clone + Send + 'static> Probe<T> {
    /// Starts `query`, unless an earlier one is still running, and waits for the running query. After a timeout, the previous
    /// result is returned.
    pub async fn ask(&self, query: impl FnOnce() -> T + Send + 'static) -> T {
        let State {
            last_result,
            running,
        } = &mut *self.0.lock().await;
        let spawn_query = || {
            (
                tokio::task::spawn_blocking(query),
                Instant::now() + QUERY_TIMEOUT,
            )
        };
        let (task, deadline) = running.get_or_insert_with(spawn_query);
        if let Ok(result) = timeout_at(*deadline, task).await {
            *running = None;
            match result {
                Ok(result) => *last_result = result,
                Err(error) => tracing::warn!(%error, "the file system was not asked"),
            }
        }
        last_result.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hanging_query_returns_the_previous_result_and_no_second_query_starts() {
        let (probe, (release, blocker)) = (Probe::default(), std::sync::mpsc::channel());
        while probe.ask(|| 1).await != 1 {}
        assert_eq!(probe.ask(move || blocker.recv().unwrap_or(0)).await, 1);
        assert_eq!(probe.ask(|| 3).await, 1);
        release.send(2).expect("the question waits");
        while probe.ask(|| 3).await != 3 {}
    }
}
