//! The cost of each kind of work, in request units. The rate limits of groups and client addresses are counted in these units.
//! `docs/limits.md` lists the same costs in a table.

use std::time::Duration;

use multiraft_kv::Work;

/// An amount of work, in request units. One unit is about what one small put costs the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Cost(pub(super) f64);

#[expect(clippy::cast_precision_loss, reason = "an estimate")]
impl Cost {
    /// The cost of one lease renewal, or of one watch message.
    pub const MESSAGE: Self = Self(0.125);

    /// The cost of work that delays other groups for milliseconds.
    pub const HEAVY: Self = Self(64.0);

    /// Returns the cost of applying a command. One unit is 1 KiB written, 8 KiB read, 16 deletions or 2,048 key lookups.
    pub fn of_work(work: Work) -> Self {
        // Each pair is an amount of work, and the amount that costs one unit.
        let parts = [
            (work.copied_bytes + work.deleted_bytes, 1024.0),
            (work.read_bytes, 8192.0),
            (work.deleted, 16.0),
            // Key lookups.
            (work.looks, 2048.0),
        ];
        Self(
            parts
                .map(|(amount, per_unit)| amount as f64 / per_unit)
                .iter()
                .sum(),
        )
    }

    /// Returns a cost of `units` request units.
    pub fn of_units(units: u32) -> Self {
        Self(units.into())
    }

    /// Returns the cost of a quick pass over this many watchers, for example to find those that need a progress notification.
    pub fn of_looking(watchers: usize) -> Self {
        Self(watchers as f64 / 8192.0)
    }

    /// Returns the cost of waking the task that delivers a change: a fixed part, plus a part for each watcher that the task handles.
    pub fn of_waking(watchers: usize) -> Self {
        Self(1.0 / 32.0 + watchers as f64 / 512.0)
    }

    /// Returns the part of this cost that exceeds `paid`, the amount that was already charged.
    #[must_use]
    pub fn beyond(self, paid: Self) -> Self {
        Self((self.0 - paid.0).max(0.0))
    }

    /// Returns the cost of a request: one unit, plus one for each KiB.
    pub fn of_request(bytes: usize) -> Self {
        Self(1.0 + (bytes >> 10) as f64)
    }

    /// Returns the cost of a message in a request stream: [`Self::MESSAGE`], plus one unit for each KiB.
    pub fn of_message(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + (bytes >> 10) as f64)
    }

    /// Returns the cost of a response: [`Self::MESSAGE`], plus one unit for each 8 KiB.
    pub fn of_answer(bytes: usize) -> Self {
        Self(Self::MESSAGE.0 + bytes as f64 / 8192.0)
    }

    /// Returns the cost of thread time: one unit for each 100 µs.
    pub fn of_time(time: Duration) -> Self {
        Self(time.as_secs_f64() * 1e4)
    }
}
