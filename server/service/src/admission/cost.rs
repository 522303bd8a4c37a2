//! What work costs, in request units. `docs/limits.md` has the same as a table.

use std::time::Duration;

use multiraft_kv::Work;

/// Work in request units. One unit is about what a small put costs the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Cost(pub(super) f64);

#[expect(clippy::cast_precision_loss, reason = "an estimate")]
impl Cost {
    /// A lease's renewal, or one message of a watch.
    pub const MESSAGE: Self = Self(0.125);

    /// Work that holds up other groups for milliseconds.
    pub const HEAVY: Self = Self(64.0);

    /// Counted work of the apply stage: a KiB that is written, 8 KiB that are read, 16 deletions or 2,048 looks are one unit.
    pub fn of_work(work: Work) -> Self {
        let parts = [
            (work.copied_bytes + work.deleted_bytes, 1024.0),
            (work.read_bytes, 8192.0),
            (work.deleted, 16.0),
            (work.looks, 2048.0),
        ];
        Self(parts.map(|(count, unit)| count as f64 / unit).iter().sum())
    }

    /// So many units.
    pub fn of_units(units: u32) -> Self {
        Self(units.into())
    }

    /// So many glances at a watcher.
    pub fn of_looking(watchers: usize) -> Self {
        Self(watchers as f64 / 8192.0)
    }

    /// A task wakes up for a change, and sorts so many watchers by their wishes.
    pub fn of_waking(watchers: usize) -> Self {
        Self(1.0 / 32.0 + watchers as f64 / 512.0)
    }

    /// What is more than `paid`.
    #[must_use]
    pub fn beyond(self, paid: Self) -> Self {
        Self((self.0 - paid.0).max(0.0))
    }

    /// One unit, and one for each KiB.
    pub fn of_request(bytes: usize) -> Self {
        Self(1.0 + (bytes >> 10) as f64)
    }

    /// A message in a stream, and one unit for each KiB.
    pub fn of_message(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + (bytes >> 10) as f64)
    }

    /// A message, and one unit for each 8 KiB.
    pub fn of_answer(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + bytes as f64 / 8192.0)
    }

    /// One unit for each 100 µs of a thread.
    pub fn of_time(time: Duration) -> Self {
        Self(time.as_secs_f64() * 1e4)
    }
}
