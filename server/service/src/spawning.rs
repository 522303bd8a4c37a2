//! Spawns background tasks as boxed futures, which reduces the generated code. Tasks on a request's path do not use it.

use futures_util::FutureExt;
use tokio::task::{AbortHandle, JoinSet};

pub(crate) trait SpawnBoxed<T> {
    /// Tokio generates over a hundred functions for each type of future that it spawns. Boxed futures share them.
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(task.boxed())
    }
}
