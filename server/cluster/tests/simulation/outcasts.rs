//! The exports of outcasts, and the rule that a recovery destroys no acknowledged write within a day.

use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::recovery::is_export_kept;

use crate::world::World;

pub const DAY: Duration = Duration::from_hours(24);

#[derive(Clone)]
pub struct Export {
    group: GroupId,
    date: Duration,
    pub values: Vec<u64>,
}

impl World {
    /// Returns whether the replica may be discarded.
    pub fn export(&mut self, id: NodeId, group: GroupId) -> bool {
        let (tick, date, engine) = (self.tick, self.date(), &mut self.node(id).engine);
        let Some(status) = engine.status(group, tick) else {
            return false;
        };
        if status.is_joining {
            return true;
        }
        if engine.is_hung || status.applied < status.commit {
            return false;
        }
        let values = engine.values(group);
        if self.exports_fail {
            self.note("failed export", format_args!("node {id}, group {group}"));
            return false;
        }
        self.note("export", format_args!("node {id}, {status:?}"));
        self.machines.get_mut(&id).unwrap().exports.push(Export {
            group,
            date,
            values,
        });
        true
    }

    pub fn expire_exports(&mut self, id: NodeId) {
        let (date, catalog) = (self.date(), &self.nodes[&id].catalog);
        let exports = &mut self.machines.get_mut(&id).unwrap().exports;
        let mut early = Vec::new();
        exports.retain(|export| {
            let age = date.saturating_sub(export.date);
            let is_kept = is_export_kept(catalog, export.group.0, age);
            if age >= DAY {
                assert!(!is_kept, "an export outlasts its day");
                self.judge.released.extend(&export.values);
            } else if !is_kept {
                early.push(export.clone());
            }
            is_kept
        });
        for export in early {
            self.judge_removal(id, export.group, &export.values);
        }
    }

    /// Destroys a machine with its exports.
    pub fn remove_machine(&mut self, id: NodeId) {
        self.crash(id);
        let exports = self.machines.remove(&id).unwrap().exports;
        self.judge
            .released
            .extend(exports.iter().flat_map(|it| &it.values));
    }

    /// Each acknowledged write is in a replica or in an export.
    pub fn judge_copies(&self, group: GroupId) {
        let exports = self.machines.values().flat_map(|machine| &machine.exports);
        let replicas = self
            .nodes
            .values()
            .flat_map(|node| node.engine.values(group));
        let copies: Vec<u64> = exports
            .flat_map(|it| it.values.clone())
            .chain(replicas)
            .collect();
        for value in self.judge.written.get(&group).into_iter().flatten() {
            assert!(
                copies.contains(value)
                    || self.judge.released.contains(value)
                    || self.judge.purged.contains(&group),
                "a recovery of group {group} has destroyed the write {value}"
            );
        }
    }
}
