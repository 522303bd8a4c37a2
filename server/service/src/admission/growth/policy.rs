//! Decides which groups stop growing. The functions here read no clock and do no I/O.
//!
//! A group stops when its index exceeds a multiple of the room that is left for all indexes. The largest group therefore stops
//! first and leaves room for the others, and equal groups stop together.
//!
//! The room follows the estimated sizes of the indexes, which fall with a compaction even if the allocator keeps the pages.
//! The kernel's figure only lowers the room, for memory that no estimate covers.

use std::collections::BTreeMap;

use multiraft_engine::types::GroupId;
use multiraft_kv::machine::Footprint;
use multiraft_server_cluster::is_directory;

use crate::config::memory::BASE_BYTES;

/// Less free memory than this is a shortage on a machine of any size.
const CRITICAL_BYTES: u64 = 64 << 20;

/// The requests with new data that a group refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    /// Small requests pass, as just beyond a quota: a client may have to record its compaction first.
    Large,
    All,
}

impl Stop {
    /// The multiple of the room from which an index gets this stop.
    fn factor(self) -> u64 {
        match self {
            Self::Large => 6,
            Self::All => 12,
        }
    }
}

pub(crate) type Stops = BTreeMap<GroupId, Stop>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub stops: Stops,
    /// The group with the largest index, while less than a third of the capacity is left, or while the indexes would not
    /// fit together. This precedes each stop.
    pub warning: Option<GroupId>,
}

/// A node's memory at one moment.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "names end with their unit")]
pub(crate) struct Memory {
    pub limit_bytes: u64,
    /// The bytes that the kernel would still give.
    pub available_bytes: u64,
    /// The estimate for all indexes in memory.
    pub index_bytes: u64,
}

impl Memory {
    /// Indexes up to this sum are never the cause of a shortage. It is their share of the default `--memory`.
    fn guaranteed_bytes(self) -> u64 {
        self.limit_bytes / 8
    }

    /// The most that indexes may take. The rest is for caches, buffers and one large deletion.
    pub fn capacity_bytes(self) -> u64 {
        (self.limit_bytes / 4 * 3)
            .saturating_sub(BASE_BYTES)
            .max(self.guaranteed_bytes())
    }

    fn estimated_free_bytes(self) -> u64 {
        self.capacity_bytes().saturating_sub(self.index_bytes)
    }

    fn measured_free_bytes(self) -> u64 {
        self.available_bytes.saturating_sub(self.limit_bytes / 8)
    }

    /// The bytes by which the indexes may still grow.
    pub fn room_bytes(self) -> u64 {
        self.estimated_free_bytes().min(self.measured_free_bytes())
    }

    /// Whether no further index may be built. That stops reads too, so the estimate and the kernel must agree.
    ///
    /// The kernel decides alone just before it would kill the node. Otherwise: 1. the allocator keeps the pages of unloaded
    /// indexes; 2. other threads build them again, within the estimate; 3. the node needs that memory twice.
    pub fn is_exhausted(self) -> bool {
        let is_critical = self.available_bytes < CRITICAL_BYTES.min(self.limit_bytes / 12);
        (self.estimated_free_bytes() == 0 && self.measured_free_bytes() == 0)
            || (is_critical && self.index_bytes > self.guaranteed_bytes())
    }
}

/// The size up to which a group goes on even without room. Such groups share an eighth of the capacity.
///
/// Each has its equal part of that. Large indexes need no part, so the groups that they dwarf may use all of it while the kernel
/// has memory. Otherwise: 1. large groups grow in turns; 2. they return together, and take all room; 3. a bystander stops.
fn exempt_bytes(memory: Memory, groups: &[Footprint]) -> u64 {
    let shared = memory.capacity_bytes() / 8;
    let resident = groups.iter().filter(|it| it.resident_bytes > 0);
    let equal_part = shared / resident.clone().count().max(1) as u64;

    let largest = groups.iter().map(|it| it.loaded_bytes).max().unwrap_or(0);
    let small_index_bytes = shared.min(largest / 8);
    let small_indexes = resident.filter(|it| it.loaded_bytes <= small_index_bytes);
    let used: u64 = small_indexes.map(|it| it.resident_bytes).sum();
    if used <= shared && memory.available_bytes > memory.limit_bytes / 16 {
        equal_part.max(small_index_bytes)
    } else {
        equal_part
    }
}

/// The next verdict. An unloaded index is judged as if it were loaded, and does not count against other groups.
///
/// Otherwise: 1. a stopped group becomes idle, and is unloaded; 2. its stop ends; 3. it grows a little with each load.
pub(crate) fn decide(memory: Memory, groups: &[Footprint], before: &Verdict) -> Verdict {
    let capacity = memory.capacity_bytes();
    // A state ends only with this much further room, so that it does not flap.
    let hysteresis = |holds: bool| if holds { capacity / 32 } else { 0 };
    let exempt_limit = exempt_bytes(memory, groups);

    let tenants = groups.iter().filter(|it| !is_directory(it.group.0));
    let mut stops = Stops::new();
    // Groups that have grown in turns may each fit, and fail only when their clients return together.
    let all_bytes: u64 = groups.iter().map(|it| it.loaded_bytes).sum();
    let mut is_low = all_bytes + hysteresis(before.warning.is_some()) > capacity;
    for tenant in tenants.clone() {
        let unloaded = tenant.loaded_bytes.saturating_sub(tenant.resident_bytes);
        if memory.index_bytes + unloaded <= memory.guaranteed_bytes() {
            continue;
        }
        let free_bytes = memory.room_bytes().saturating_sub(unloaded);
        is_low |= free_bytes < capacity / 3 + hysteresis(before.warning.is_some());
        let is_due = |stop: &Stop| {
            let holds = before.stops.get(&tenant.group) >= Some(stop);
            let free_bytes = free_bytes.saturating_sub(hysteresis(holds));
            tenant.loaded_bytes > free_bytes.saturating_mul(stop.factor()).max(exempt_limit)
        };
        if let Some(stop) = [Stop::All, Stop::Large].into_iter().find(is_due) {
            stops.insert(tenant.group, stop);
        }
    }
    let largest = tenants.max_by_key(|it| it.loaded_bytes);
    Verdict {
        stops,
        warning: largest.filter(|_| is_low).map(|it| it.group),
    }
}

#[cfg(test)]
mod tests;
