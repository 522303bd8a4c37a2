//! Settings of a node beside its [`Config`](super::Config), which as a public, exhaustive struct cannot gain fields.

use std::time::Duration;

use super::args::ServeArgs;

/// A shorter progress interval is raised to this one, as in etcd.
const SHORTEST_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// The open streams of all clients. `None`: a number that follows from the machine's memory.
    pub max_streams: Option<usize>,
    /// Bytes for indexes, caches and buffers together. `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// The time without events after which a watcher gets a progress notification, if it asked for them.
    pub watch_progress_interval: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            max_streams: None,
            memory: None,
            watch_progress_interval: Duration::from_secs(60),
        }
    }
}

impl Tuning {
    pub(super) fn of(args: &ServeArgs) -> Self {
        Self {
            max_streams: args.limits.max_streams.map(Into::into),
            memory: args.limits.memory.map(|size| size.as_u64()),
            watch_progress_interval: args.limits.watch_progress_notify_interval,
        }
    }

    pub(crate) fn progress_interval(&self) -> Duration {
        self.watch_progress_interval.max(SHORTEST_PROGRESS_INTERVAL)
    }
}
