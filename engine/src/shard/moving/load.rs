//! Measures the recent load of each replica, and chooses the group that an overloaded shard (event loop) moves to another one.

use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::types::GroupId;

/// The length of one window of the load measurement, in ticks.
const WINDOW_TICKS: u64 = 20;

/// The recent load of a replica, in units of work. One unit is counted for each entry to apply, and one each time that the shard
/// collects the replica's messages and writes. The units are summed in fixed windows of time.
#[derive(Debug, Default)]
pub(in crate::shard) struct RecentLoad {
    /// The number of the current window, which is the last one in which load was added.
    window: u32,
    /// The load of the current window.
    units: u32,
    /// The load of the previous window. It is kept because the current window may just have begun.
    previous_units: u32,
}

impl RecentLoad {
    pub(in crate::shard) fn add(&mut self, tick: u64, units: u32) {
        let window = window(tick);
        if self.window != window {
            self.previous_units = if self.window.saturating_add(1) == window {
                self.units
            } else {
                0
            };
            (self.window, self.units) = (window, 0);
        }
        self.units = self.units.saturating_add(units);
    }

    /// Returns the load of the window that contains `tick`, plus that of the window before it.
    fn recent(&self, tick: u64) -> u64 {
        match window(tick).saturating_sub(self.window) {
            0 => u64::from(self.previous_units) + u64::from(self.units),
            1 => self.units.into(), // the window of `tick` has no load yet, so `units` belongs to the window before it
            _ => 0,
        }
    }
}

/// Returns the number of the window that contains `tick`.
fn window(tick: u64) -> u32 {
    u32::try_from(tick / WINDOW_TICKS).unwrap_or(u32::MAX)
}

impl<P, R> Shard<P, R> {
    /// Moves one group to the shard `to`. `target_permille` is the load to move, in thousandths of this shard's load.
    ///
    /// The group whose load is closest to that target is chosen. A group with 7/4 of the target or more is excluded, because it
    /// would only overload the destination.
    pub(in crate::shard) fn move_group_by_load(&mut self, to: u32, target_permille: u32) {
        let tick = self.turn.ticks;
        let group_loads = self.groups.iter();
        let group_loads: Vec<(GroupId, u64)> = group_loads
            .map(|(group, replica)| (group, replica.load.recent(tick)))
            .filter(|&(_, load)| load > 0)
            .collect();
        let total_load: u64 = group_loads.iter().map(|&(_, load)| load).sum();
        let target_load = u64::from(target_permille) * total_load / 1000;
        let is_eligible = |(group, load): &(GroupId, u64)| {
            *load < target_load * 7 / 4 && self.groups.get(group).is_some_and(Replica::may_move)
        };
        let eligible = group_loads.into_iter().filter(is_eligible);
        if let Some((group, _)) = eligible.min_by_key(|&(_, load)| load.abs_diff(target_load)) {
            self.on_move(group, to);
        }
    }
}
