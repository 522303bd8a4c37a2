//! Stores the description of nodes and groups that the planner's caller provides, and keeps each node's load up to date.
//!
//! The planner decides which replicas move. A *move* adds, removes or replaces one voter of a group. The caller carries out the moves,
//! and reports the cluster's state through the `set_*` methods here. Each change marks the affected groups and cells, which the next
//! planning round then examines.
//!
//! - A *cell* is a set of nodes among which a group's replicas move.
//! - A `Host` is a node's description together with its load. It is *known* once `set_node` has described the node. Until then, it is a
//!   placeholder for a node that some group refers to.
//! - A group's `destination` is the set of voters that the operator has requested. It is empty without such a request.

use std::collections::BTreeSet;

use crate::config::{DISK_NOISE_BYTES, MAX_REDISTRIBUTED_VOTERS};
use crate::host::Host;
use crate::{Group, Hold, Node, Planner, Reason, Wish};

impl Planner {
    /// Adds a node, or replaces its description. A small change of `used_bytes` alone is ignored.
    pub fn set_node(&mut self, id: u32, mut node: Node) {
        let host = self.hosts.entry(id).or_insert_with(Host::unknown);
        // The comparison below must ignore `used_bytes`, so `node` gets the old value of that field.
        let old_used_bytes = host.node.used_bytes;
        let new_used_bytes = std::mem::replace(&mut node.used_bytes, old_used_bytes);
        if host.is_known() && host.node == node {
            let is_capacity_known = node.capacity_bytes > 0;
            let max_ignored_change = DISK_NOISE_BYTES.min(node.capacity_bytes / 1000);
            if is_capacity_known && new_used_bytes.abs_diff(old_used_bytes) > max_ignored_change {
                host.node.used_bytes = new_used_bytes;
                self.mark_load_changed(node.cell);
            }
            return;
        }
        let (old_cell, cell) = (host.cell(), node.cell);
        // Zone names are numbered in the order of their first appearance.
        let next_zone = self.zones.len();
        host.zone = *self.zones.entry(node.zone.clone()).or_insert(next_zone);
        node.used_bytes = new_used_bytes;
        host.node = node;
        if let Some(old_cell) = old_cell.filter(|old_cell| *old_cell != cell) {
            self.cells
                .entry(old_cell)
                .or_default()
                .nodes
                .retain(|node| *node != id);
            self.refresh_cell(old_cell);
        }
        let nodes = &mut self.cells.entry(cell).or_default().nodes;
        if let Err(position) = nodes.binary_search(&id) {
            nodes.insert(position, id);
        }
        self.refresh_cell(cell);
        self.count_zones();
    }

    /// Whether a node is expected to remain in the cluster with its replicas. It is either in maintenance, or active and not dead.
    pub fn is_staying(&self, node: u32) -> bool {
        self.hosts.get(&node).is_some_and(Host::is_staying)
    }

    /// Adds a group, or replaces its description.
    pub fn set_group(&mut self, id: u32, mut group: Group) {
        group.voters.sort_unstable();
        group.voters.dedup();
        group.destination.sort_unstable();
        group.destination.dedup();
        let Some(old) = self.groups.get(&id) else {
            return self.store_and_examine(
                id,
                Some(Entry {
                    group,
                    is_undoing: false,
                }),
            );
        };
        // If the planner has asked to undo a move, that request stays pending while the caller still reports the same move.
        let is_undoing = old.is_undoing && old.group.moving == group.moving;
        // The comparison below must ignore the size, so `group` gets the old size for now.
        let old_bytes = old.group.bytes;
        let new_bytes = std::mem::replace(&mut group.bytes, old_bytes);
        let is_same_except_size = old.group == group;
        if is_same_except_size && new_bytes == old_bytes {
            return;
        }
        // A small change of the size alone updates the loads, but does not make the next round examine the group.
        let is_minor = is_same_except_size && size_class(new_bytes) == size_class(old_bytes);
        let old_voters = old.group.voters.clone();
        group.bytes = new_bytes;
        self.estimate_disk_use_after_move(&old_voters, &group);
        let entry = Some(Entry { group, is_undoing });
        if is_minor {
            self.store(id, entry);
        } else {
            self.store_and_examine(id, entry);
        }
    }

    /// Sets whether a restore from a backup waits for this group. Such a group moves even while the planner is paused, or while
    /// many nodes fail at once. Its move is undone as soon as the target node misses its reports.
    pub fn set_awaited(&mut self, id: u32, is_awaited: bool) {
        if !is_awaited {
            self.needed_by_restore.remove(&id);
        } else if self.needed_by_restore.insert(id) {
            self.examine_again(id);
        }
    }

    /// Replaces the set of failed replicas, each given as a pair of group id and node id. A failed voter is replaced, and its node
    /// becomes the last choice as a target for that group.
    pub fn set_failed(&mut self, failed: BTreeSet<(u32, u32)>) {
        // Each group whose pair was added or removed is examined again.
        let changed = &self.failed ^ &failed;
        self.failed = failed;
        for (id, _) in changed {
            self.examine_again(id);
        }
    }

    /// Whether this pair of group and node was passed to [`Self::set_failed`].
    pub fn has_failed(&self, id: u32, node: u32) -> bool {
        self.failed.contains(&(id, node))
    }

    /// Removes a group.
    pub fn remove_group(&mut self, id: u32) {
        self.needed_by_restore.remove(&id);
        self.store_and_examine(id, None);
    }

    /// Pauses or resumes the planner. A paused planner still undoes moves. It starts only the moves that a restore from a backup
    /// waits for.
    pub fn set_paused(&mut self, is_paused: bool) {
        if std::mem::replace(&mut self.is_paused, is_paused) != is_paused {
            self.rescan_all();
        }
    }

    /// Makes the next round examine a group whose description has not changed.
    fn examine_again(&mut self, id: u32) {
        self.store_and_examine(id, self.groups.get(&id).cloned());
    }

    /// Stores a group, or removes it if `entry` is `None`. Makes the next round examine the group and its cells.
    pub(crate) fn store_and_examine(&mut self, id: u32, entry: Option<Entry>) {
        let mut nodes: Vec<u32> = entry.iter().flat_map(Entry::nodes).collect();
        self.blocked_groups.remove(&id);
        // A group that is still being created cannot move, so it is not queued.
        if entry
            .as_ref()
            .is_some_and(|entry| entry.group.hold != Some(Hold::Creating))
        {
            self.queued.insert(id);
        } else {
            self.queued.remove(&id);
        }
        let old_entry = self.store(id, entry);
        nodes.extend(old_entry.iter().flat_map(Entry::nodes));
        self.needs_round = true;
        for node in nodes {
            let host = &self.hosts[&node];
            let Some(cell) = host.cell() else { continue };
            // The cell's *guard* detects a mass failure by counting the nodes that are down and have replicas. This change may have
            // given the node its first replica, or removed its last one.
            if !host.is_live() {
                self.refresh_guard(cell);
            }
            self.mark_load_changed(cell);
        }
    }

    /// Stores or removes a group, updates the loads of its nodes, and returns its former entry.
    fn store(&mut self, id: u32, entry: Option<Entry>) -> Option<Entry> {
        let old = self.groups.remove(&id);
        if let Some(old) = &old {
            self.adjust_loads(id, old, -1);
        }
        if let Some(entry) = entry {
            self.adjust_loads(id, &entry, 1);
            self.groups.insert(id, entry);
        }
        old
    }

    /// Adds a group's load to its nodes if `sign` is 1, and subtracts it if `sign` is -1.
    fn adjust_loads(&mut self, id: u32, entry: &Entry, sign: isize) {
        let adjust_count = |value: &mut usize| {
            *value = value
                .checked_add_signed(sign)
                .expect("a load is subtracted only after it was added");
        };
        let adjust_bytes =
            |value: &mut i128| *value += sign as i128 * i128::from(entry.group.bytes);
        let group = &entry.group;
        let voter_count = entry.planned_voters().count();
        let is_placed_by_operator =
            group.hold == Some(Hold::Pinned) || !group.destination.is_empty();
        // `replicas_by_size[n]` counts a node's replicas of groups with `n` voters, which balancing divides among the zones. A *fixed*
        // group is exempt from that division, and counts at index 0. `is_essential` marks the cluster's metadata group.
        let is_fixed =
            group.is_essential || is_placed_by_operator || voter_count > MAX_REDISTRIBUTED_VOTERS;
        let (preferred_leader, sender) = (leader(id, group, None), sender(id, group));
        for node in entry.nodes() {
            let host = self.hosts.entry(node).or_insert_with(Host::unknown);
            // `Entry::nodes` may repeat a node, which must be counted only once.
            let is_first_mention = if sign > 0 {
                host.groups.insert(id)
            } else {
                host.groups.remove(&id)
            };
            if !is_first_mention {
                continue;
            }
            let is_voter = group.voters.contains(&node);
            if is_voter {
                adjust_count(&mut host.current_replicas);
            }
            // Unlike `current_replicas`, `replicas` and `bytes` assume that the group's move is complete.
            if entry.planned_voters().any(|planned| planned == node) {
                adjust_count(&mut host.replicas);
                adjust_count(&mut host.replicas_by_size[if is_fixed { 0 } else { voter_count }]);
                adjust_bytes(&mut host.bytes);
                if let Some(cell) = host.cell().and_then(|cell| self.cells.get_mut(&cell)) {
                    adjust_count(&mut cell.replicas);
                }
            } else if is_voter {
                // The group's move removes this voter.
                adjust_bytes(&mut host.leaving_bytes);
            }
            if group.moving.is_some_and(|moving| moving.to == Some(node)) {
                adjust_count(&mut host.receiving);
                adjust_bytes(&mut host.receiving_bytes);
            }
            if preferred_leader == Some(node) {
                adjust_count(&mut host.leads);
            }
            if sender == Some(node) {
                adjust_count(&mut host.sending);
            }
        }
    }

    /// Adds the group's size to the used bytes of each new voter, and subtracts it from each removed voter. It does nothing if the
    /// voters are unchanged. The nodes' next reports replace this estimate.
    fn estimate_disk_use_after_move(&mut self, old_voters: &[u32], group: &Group) {
        for node in old_voters.iter().chain(&group.voters) {
            let Some(host) = self.hosts.get_mut(node) else {
                continue;
            };
            let used = &mut host.node.used_bytes;
            if !old_voters.contains(node) {
                *used = used.saturating_add(group.bytes);
            } else if !group.voters.contains(node) {
                *used = used.saturating_sub(group.bytes);
            }
        }
    }

    /// Recounts the zones. All groups are examined again when the cluster changes between one zone and several, because voters
    /// are spread over zones only if there are several.
    fn count_zones(&mut self) {
        let hosts = self
            .hosts
            .values()
            .filter(|host| host.is_known() && host.node.wish != Wish::Retired);
        let count = hosts.map(|host| host.zone).collect::<BTreeSet<_>>().len();
        let old_count = std::mem::replace(&mut self.zone_count, count);
        if (old_count > 1) != (count > 1) {
            self.rescan_all();
        }
    }

    /// Makes the next round examine all cells and their groups.
    fn rescan_all(&mut self) {
        self.needs_round = true;
        self.cells
            .values_mut()
            .for_each(crate::cell::Cell::invalidate);
    }
}

/// The planner's state for one group. The group's `voters` and `destination` are sorted.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub group: Group,
    /// Whether the planner has asked to undo the group's move.
    pub is_undoing: bool,
}

impl Entry {
    /// Returns the nodes that the group refers to, possibly with duplicates.
    fn nodes(&self) -> impl Iterator<Item = u32> {
        let group = &self.group;
        let moving = group
            .moving
            .iter()
            .flat_map(|moving| [moving.from, moving.to])
            .flatten();
        group
            .voters
            .iter()
            .chain(&group.destination)
            .copied()
            .chain(moving)
    }

    /// Returns the voters that the group will have after its current move. A move that is being undone changes no voter.
    pub fn planned_voters(&self) -> impl Iterator<Item = u32> {
        let voters = &self.group.voters;
        let moving = self.group.moving.filter(|_| !self.is_undoing);
        let (from, to) = moving.map_or((None, None), |moving| (moving.from, moving.to));
        let remaining = voters
            .iter()
            .copied()
            .filter(move |voter| Some(*voter) != from);
        remaining.chain(to.filter(|to| !voters.contains(to)))
    }
}

/// Returns the node that probably sends the snapshot for the group's move, or `None` if no move adds a voter.
fn sender(id: u32, group: &Group) -> Option<u32> {
    let moving = group.moving.filter(|moving| moving.to.is_some())?;
    // A `Heal` move replaces a voter that is dead or has failed. That voter cannot send the snapshot.
    let lost_voter = moving.from.filter(|_| moving.reason == Reason::Heal);
    leader(id, group, lost_voter)
}

/// Returns the group's preferred leader, or the next voter if the preferred one is `lost_voter`.
///
/// The preferred leader is the voter that should lead the group. Its position among the voters is the group's id modulo their number.
pub(crate) fn leader(id: u32, group: &Group, lost_voter: Option<u32>) -> Option<u32> {
    let count = group.voters.len();
    let mut voters = (0..count).map(|step| group.voters[(id as usize % count + step) % count]);
    voters.find(|voter| Some(*voter) != lost_voter)
}

/// Rounds a group's size down, so that small changes do not trigger a planning round. Sizes that round to the same value differ by
/// less than 1 MiB, or by less than an eighth.
fn size_class(bytes: u64) -> u64 {
    // The result keeps the four highest significant bits, but no bit below 2^20 (1 MiB).
    let shift = bytes.checked_ilog2().unwrap_or(0).saturating_sub(3).max(20);
    bytes >> shift << shift
}
