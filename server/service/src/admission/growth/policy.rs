//! Decides which groups must stop growing, because their in-memory key indexes would exhaust the node's memory.
//!
//! The node's periodic memory task (`tasks::memory`) calls `decide`. The functions here read no clock and do no I/O.
//!
//! An index is loaded into memory only while its group is in use. In a [`Footprint`], `resident_bytes` is the memory that the index
//! uses now, and `loaded_bytes` is the memory that it would use if it were loaded.
//!
//! Three amounts describe the node's memory:
//! - The *limit* is the memory of the whole process.
//! - The *capacity* is the part of the limit that all indexes together may use.
//! - The *free memory* (`Memory::headroom_bytes`) is the amount by which the indexes may still grow.
//!
//! A stopped group refuses requests that add data. A group is stopped when its index exceeds a multiple of the free memory. The
//! largest group therefore stops first and leaves memory for the others. Groups of equal size stop together. With 100 MiB free, for
//! example, a group refuses large requests if its index exceeds 600 MiB, and all requests that add data above 1,200 MiB.

use std::collections::BTreeMap;

use multiraft_engine::types::GroupId;
use multiraft_kv::machine::Footprint;
use multiraft_server_cluster::is_directory;

use crate::config::memory::BASE_BYTES;

/// Less available memory than this is a shortage on a machine of any size.
const CRITICAL_BYTES: u64 = 64 << 20;

/// The requests that a stopped group refuses. A stop affects only requests that add data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    /// Only large requests. Small ones are accepted, because a client such as Kubernetes must write a key before it compacts.
    Large,
    /// Every request that adds data.
    All,
}

impl Stop {
    /// Returns the multiple of the free memory above which an index gets this stop.
    fn factor(self) -> u64 {
        match self {
            Self::Large => 6,
            Self::All => 12,
        }
    }
}

pub(crate) type Stops = BTreeMap<GroupId, Stop>;

/// The result of [`decide`]: the groups that must stop growing, and the group to warn about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub stops: Stops,
    /// The group with the largest index, if less than a third of the capacity is free, or if the indexes would not all fit at
    /// once. The warning always comes before a stop.
    pub warning: Option<GroupId>,
}

/// A node's memory at one moment.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "names end with their unit")]
pub(crate) struct Memory {
    pub limit_bytes: u64,
    /// The bytes that the kernel can still allocate to the process.
    pub available_bytes: u64,
    /// The estimated memory that all indexes use now: the sum of their `resident_bytes`.
    pub index_bytes: u64,
}

impl Memory {
    /// Returns the memory that the indexes may always use together, even during a shortage. It is the share that the node's
    /// default memory budget (`--memory`) gives them.
    fn guaranteed_bytes(self) -> u64 {
        self.limit_bytes / 8
    }

    /// Returns the memory that all indexes may use. The remainder of the limit is for caches, buffers, the memory that one large
    /// deletion needs, and the node's code and threads (`BASE_BYTES`).
    pub fn capacity_bytes(self) -> u64 {
        (self.limit_bytes / 4 * 3)
            .saturating_sub(BASE_BYTES)
            .max(self.guaranteed_bytes())
    }

    fn estimated_free_bytes(self) -> u64 {
        self.capacity_bytes().saturating_sub(self.index_bytes)
    }

    /// Returns the free memory according to the kernel, less an eighth of the limit as a safety margin.
    fn measured_free_bytes(self) -> u64 {
        self.available_bytes.saturating_sub(self.limit_bytes / 8)
    }

    /// Returns the bytes by which the indexes may still grow. It is the lower of two figures:
    /// - The estimated figure rises after a compaction, even if the allocator keeps the freed pages.
    /// - The measured figure also accounts for memory that no estimate covers.
    pub fn headroom_bytes(self) -> u64 {
        self.estimated_free_bytes().min(self.measured_free_bytes())
    }

    /// Returns whether no further index may be loaded. A group whose index cannot be loaded serves no reads either, so both the
    /// estimate and the kernel must show a shortage.
    ///
    /// The kernel's figure alone suffices if the process is about to be killed, and the indexes exceed their guaranteed memory.
    /// The estimate can miss such a shortage: the allocator keeps the pages of an unloaded index, and another thread may load that
    /// index again into new pages. The node then uses twice the estimated memory.
    pub fn is_exhausted(self) -> bool {
        let is_critical = self.available_bytes < CRITICAL_BYTES.min(self.limit_bytes / 12);
        (self.estimated_free_bytes() == 0 && self.measured_free_bytes() == 0)
            || (is_critical && self.index_bytes > self.guaranteed_bytes())
    }
}

/// Returns the index size up to which a group is never stopped, even without free memory.
///
/// An eighth of the capacity is a pool for this exemption. The result is the higher of two sizes:
/// - An equal part of the pool for each loaded group.
/// - The maximum size of a *small* index. It applies only if all small indexes fit into the pool together, and the kernel still
///   has memory.
///
/// The second size protects small groups from a shortage that large groups have caused. Large groups can grow one after another, each
/// while the others are unloaded, and later be loaded all at once. They then take all free memory. Without the second size, every
/// group above its equal part would be stopped.
fn exempt_bytes(memory: Memory, groups: &[Footprint]) -> u64 {
    let exempt_pool_bytes = memory.capacity_bytes() / 8;
    let resident = groups
        .iter()
        .filter(|footprint| footprint.resident_bytes > 0);
    let equal_part = exempt_pool_bytes / resident.clone().count().max(1) as u64;

    let largest = groups
        .iter()
        .map(|footprint| footprint.loaded_bytes)
        .max()
        .unwrap_or(0);
    // An index is small if it fits into the pool, and has at most an eighth of the size of the largest one.
    let max_small_index_bytes = exempt_pool_bytes.min(largest / 8);
    let small_indexes =
        resident.filter(|footprint| footprint.loaded_bytes <= max_small_index_bytes);
    let small_total_bytes: u64 = small_indexes
        .map(|footprint| footprint.resident_bytes)
        .sum();
    let kernel_has_memory = memory.available_bytes > memory.limit_bytes / 16;
    if small_total_bytes <= exempt_pool_bytes && kernel_has_memory {
        equal_part.max(max_small_index_bytes)
    } else {
        equal_part
    }
}

/// Computes the stops and the warning. `previous` is the result of the last call.
///
/// An unloaded index counts for its own group as if it were loaded, but does not reduce the free memory of other groups.
///
/// If unloaded indexes were ignored, a group's stop would end whenever the group became idle and was unloaded. The group could then
/// grow a little each time it is loaded.
pub(crate) fn decide(memory: Memory, groups: &[Footprint], previous: &Verdict) -> Verdict {
    let capacity = memory.capacity_bytes();
    // A stop or a warning ends only with this much additional free memory, so that it does not flap.
    let hysteresis = |is_in_effect: bool| if is_in_effect { capacity / 32 } else { 0 };
    let exempt_limit = exempt_bytes(memory, groups);

    // Tenants are all groups except the directory, which holds the cluster's metadata and is never stopped.
    let tenants = groups
        .iter()
        .filter(|footprint| !is_directory(footprint.group.0));
    let mut stops = Stops::new();
    // The warning also covers indexes that each fit alone, but would not fit if all were loaded at once.
    let bytes_if_all_loaded: u64 = groups.iter().map(|footprint| footprint.loaded_bytes).sum();
    let mut is_memory_low = bytes_if_all_loaded + hysteresis(previous.warning.is_some()) > capacity;
    for tenant in tenants.clone() {
        let bytes_to_load = tenant.loaded_bytes.saturating_sub(tenant.resident_bytes);
        // A group is not stopped while its index and all loaded indexes fit into the guaranteed memory.
        if memory.index_bytes + bytes_to_load <= memory.guaranteed_bytes() {
            continue;
        }
        let free_bytes = memory.headroom_bytes().saturating_sub(bytes_to_load);
        is_memory_low |= free_bytes < capacity / 3 + hysteresis(previous.warning.is_some());
        let applies = |stop: &Stop| {
            // `None < Some(Large) < Some(All)`, so an earlier `All` includes `Large`.
            let is_in_effect = previous.stops.get(&tenant.group) >= Some(stop);
            let free_bytes = free_bytes.saturating_sub(hysteresis(is_in_effect));
            let max_index_bytes = free_bytes.saturating_mul(stop.factor()).max(exempt_limit);
            tenant.loaded_bytes > max_index_bytes
        };
        if let Some(stop) = [Stop::All, Stop::Large].into_iter().find(applies) {
            stops.insert(tenant.group, stop);
        }
    }
    let largest = tenants.max_by_key(|footprint| footprint.loaded_bytes);
    Verdict {
        stops,
        warning: largest
            .filter(|_| is_memory_low)
            .map(|footprint| footprint.group),
    }
}

#[cfg(test)]
mod tests;
