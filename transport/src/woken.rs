//! Saves needless polls of a future that is rarely ready, but shares its task with a future that wakes often.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// Wraps `rare` so that it is polled only after its own waker has fired. A plain `select!` polls every branch at each wake-up.
pub fn when_woken<F: Future>(rare: F) -> impl Future<Output = F::Output> + Unpin {
    // `FuturesUnordered` gives each of its futures a separate waker, and polls only those that were woken.
    let alone = FuturesUnordered::from_iter([rare]).into_future();
    alone.map(|(output, _)| output.expect("the set has one future"))
}
