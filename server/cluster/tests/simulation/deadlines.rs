//! A group is deleted only on an order, and a purge or the end of a maintenance never comes early, whatever the clocks show.

use std::time::Duration;

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{GroupRecord, Records};
use multiraft_server_cluster::{Catalog, is_live};
use rand::RngExt;

use crate::judge::Judge;
use crate::outcasts::DAY;
use crate::world::World;

/// The length of each maintenance.
pub const MAINTENANCE_MILLIS: u64 = 10_000;
/// A countdown begins at the leader's last round, which counts for at most this long.
const PRECISION: Duration = Duration::from_secs(1);
/// The most days by which a clock is wrong.
const MOST_DAYS: u32 = 5;

impl World {
    /// A node's wall clock, in milliseconds.
    pub fn clock(&self, id: NodeId) -> u64 {
        let origin = self.clocks.get(&id).copied().unwrap_or(MOST_DAYS * DAY);
        (origin + self.date()).as_millis().try_into().unwrap()
    }

    /// The clock of the directory's leader, or of this node, is ahead or behind for a while or for good.
    pub fn misset_clock(&mut self, id: NodeId, length: u64) {
        let id = self.nodes[&id].leader(self.now()).unwrap_or(id);
        let origin = self.rng.random_range(Duration::ZERO..2 * MOST_DAYS * DAY);
        self.clocks.insert(id, origin);
        self.note("wrong clock", format_args!("node {id}: {origin:?}"));
        if self.rng.random() {
            self.after(length, move |world| {
                world.clocks.remove(&id);
            });
        }
    }

    /// Judges a transaction that the leader `id` proposes, for an order or by itself.
    pub fn judge_batch(&mut self, id: NodeId, order: Option<&Order>, batch: &Records) {
        let (now, office) = (self.now(), self.nodes[&id].office.as_ref().unwrap());
        let catalog = office.leader.directory().catalog();
        let kept = Duration::from_millis(self.limits.retention_millis);
        for new in batch.groups.iter().filter(|new| !is_live(new)) {
            let Some(old) = catalog
                .group(new.group_id)
                .filter(|it| it.state() != State::Purged)
            else {
                continue;
            };
            let deletion = (new.group_id, new.purge_at_millis);
            if gives_up(order, old) {
                self.judge.purge_times.insert(deletion, now);
            } else if is_live(old) {
                check_deletion(catalog, order, batch, new);
                self.judge.purge_times.insert(deletion, now + kept);
            }
            assert!(
                new.state() != State::Purged
                    || self.judge.purge_times[&deletion] <= now + PRECISION,
                "a group is purged early: {old:?}"
            );
        }
        self.judge.on_maintenances(catalog, order, batch, now);
    }
}

/// Whether an order asks for a group's purge. A new import supersedes an unfinished one for the same purpose.
fn gives_up(order: Option<&Order>, group: &GroupRecord) -> bool {
    let is_unfinished = group.name.starts_with("restoring-");
    match order {
        Some(Order::DeleteGroup(request)) => {
            request.group == group.group_id.to_string()
                && (request.is_immediate || group.state() == State::Creating)
        }
        Some(Order::ReplaceGroup(request)) => {
            is_unfinished && group.predecessor == request.group_id
        }
        Some(Order::RestoreGroup(_)) => is_unfinished && group.predecessor == u32::MAX,
        _ => false,
    }
}

fn check_deletion(catalog: &Catalog, order: Option<&Order>, batch: &Records, new: &GroupRecord) {
    let is_ordered =
        matches!(order, Some(Order::DeleteGroup(it)) if it.group == new.group_id.to_string());
    let mut others = batch.groups.iter();
    let is_replaced = others.any(|it| is_live(it) && it.tenant_id == new.tenant_id);
    assert!(
        is_ordered || is_replaced,
        "nobody has asked for a deletion: {new:?}"
    );
    let mut namesakes = catalog.groups().filter(|it| it.name == new.name);
    assert!(
        namesakes.all(|it| it.purge_at_millis < new.purge_at_millis),
        "an earlier deletion counts as the last one: {new:?}"
    );
}

impl Judge {
    fn on_maintenances(
        &mut self,
        catalog: &Catalog,
        order: Option<&Order>,
        batch: &Records,
        now: Duration,
    ) {
        for new in &batch.nodes {
            let maintenance = (new.node_id, new.maintenance_end_millis);
            let old = catalog.node(new.node_id);
            if matches!(order, Some(Order::UpdateNode(_))) {
                let end = now + Duration::from_millis(MAINTENANCE_MILLIS);
                self.maintenance_ends.entry(maintenance).or_insert(end);
            } else if old.is_some_and(|old| old.wish() == Wish::Maintenance && new.wish != old.wish)
            {
                let end = self.maintenance_ends[&maintenance];
                assert!(end <= now + PRECISION, "a maintenance ends early: {old:?}");
            }
        }
    }
}
