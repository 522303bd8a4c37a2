//! Spawns background tasks as boxed futures, which reduces the generated code. Tasks on a request's path do not use it.

use futures_util::FutureExt;
use tokio::task::{AbortHandle, JoinSet};

/// An extension of `JoinSet` that boxes a future before spawning it.
pub(crate) trait SpawnBoxed<T> {
    /// Tokio generates over a hundred functions for each type of future that it spawns. Boxed futures have one type, so they share
    /// those functions.
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(task.boxed())
    }
}
