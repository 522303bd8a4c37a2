//! A rare branch of a busy task.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// Polls `rare` only after its own wake-ups. A plain `select!` polls every branch whenever its task is woken.
pub fn when_woken<F: Future>(rare: F) -> impl Future<Output = F::Output> + Unpin {
    let alone = FuturesUnordered::from_iter([rare]).into_future();
    alone.map(|(output, _)| output.expect("the set has one future"))
}
