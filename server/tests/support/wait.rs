//! Bounded waits. A look returns its result, or the state that a failure reports.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use super::PATIENCE;
use super::load::LOOK;

/// Repeats a look until it succeeds.
pub async fn until<T, E: Debug>(what: &str, mut look: impl AsyncFnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        let pause = match look().await {
            Ok(found) => return found,
            Err(state) => next_pause(began, what, &state),
        };
        tokio::time::sleep(pause).await;
    }
}

/// [`until`] for a caller that may block.
pub fn until_blocking<T, E: Debug>(what: &str, mut look: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(state) => std::thread::sleep(next_pause(began, what, &state)),
        }
    }
}

/// The outcome of a look at a state.
pub fn require<T>(holds: bool, state: T) -> Result<T, T> {
    if holds { Ok(state) } else { Err(state) }
}

/// Pauses grow, because many looks start a process.
fn next_pause(began: Instant, what: &str, state: &dyn Debug) -> Duration {
    let waited = began.elapsed();
    assert!(waited < PATIENCE, "never true: {what}: {state:?}");
    (waited / 8).clamp(LOOK, 25 * LOOK)
}
