//! The invariants that hold at every moment. A forced command or a recovery excuses only what its manual gives up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, Records};
use multiraft_server_cluster::internal::is_backed_up;
use multiraft_server_cluster::{Catalog, is_directory, is_live, position};

use crate::engine::Engine;
use crate::tenants::{Call, Choice};
use crate::world::World;

/// The label with which the operator tells its creations apart.
pub const OWNER: &str = "owner";

/// The recoveries of one group's quorum.
#[derive(Debug, Default, Clone)]
pub struct Recovered {
    pub survivors: BTreeSet<NodeId>,
    pub lost: BTreeSet<NodeId>,
    /// The first copy whose record has none of the lost members.
    pub recorded: Option<(u32, u64)>,
    /// A survivor has removed all lost members.
    pub is_finished: bool,
}

impl Recovered {
    fn is_in(&self, record: &GroupRecord) -> bool {
        let mut lost = self.lost.iter();
        lost.all(|node| !record.nodes.contains(&node.get()))
    }
}

#[derive(Default, Clone)]
pub struct Judge {
    /// The newest copy that any node has had.
    pub newest: Catalog,
    /// The values that each group must keep.
    pub kept: BTreeMap<GroupId, Vec<u64>>,
    /// All acknowledged values of each group. A recovery may move them to an export.
    pub written: BTreeMap<GroupId, Vec<u64>>,
    /// The values of which a fault or the end of a day has taken a copy.
    pub released: BTreeSet<u64>,
    pub acknowledged: BTreeSet<u64>,
    pub recovered: BTreeMap<GroupId, Recovered>,
    /// The replicas that a fault has destroyed.
    pub destroyed: BTreeSet<(GroupId, NodeId)>,
    /// The replicas that a fault has dropped, and whose deletion waits for a hung disk.
    pub delayed_drops: BTreeSet<(GroupId, NodeId)>,
    /// The groups of which a destroyed replica was half of the voters, or more.
    pub crippled: BTreeSet<GroupId>,
    /// The groups that a replica with an empty log has recovered, which founds them a second time.
    pub refounded: BTreeSet<GroupId>,
    /// The outcasts that have applied their whole logs.
    stopped: BTreeSet<(GroupId, NodeId)>,
    /// The groups of which such an outcast has restarted before its export.
    resumed: BTreeSet<GroupId>,
    /// The groups that any directory has purged.
    pub purged: BTreeSet<GroupId>,
    /// The last tick at which a machine had the records of a former directory.
    pub last_split: u64,
    /// The keys that each generation of the directory has recorded for each tenant.
    pub authorities: BTreeMap<(u32, u32), BTreeMap<u32, Vec<u8>>>,
    /// The last record of each tenant before its purge, as the bucket keeps it.
    pub archived: BTreeMap<u32, GroupRecord>,
    /// The earliest purge after each deletion, by the group and the date in its record.
    pub purge_times: BTreeMap<(u32, u64), Duration>,
    /// The same for the end of each maintenance.
    pub maintenance_ends: BTreeMap<(u32, u64), Duration>,
    /// The oldest valid credentials of each tenant, by the generation of the directory.
    pub revocations: BTreeMap<(u32, u32), u32>,
    /// The ids and revisions of the records at each position.
    versions: BTreeMap<(u32, u64), Vec<(u32, u64)>>,
    /// The tick since which each deleted group's deletion is complete.
    sealed: BTreeMap<GroupId, u64>,
    /// What each id was created for: an owner, or the replacement of a group.
    origins: BTreeMap<u32, String>,
    /// The groups that each name and each tenant were given to, with the tick.
    holders: BTreeMap<Choice, Vec<(u64, GroupId)>>,
    forced: BTreeSet<GroupId>,
}

impl Judge {
    pub fn on_stop(&mut self, id: NodeId, group: GroupId) {
        self.stopped.insert((group, id));
    }

    pub fn on_start<'a>(&mut self, id: NodeId, stored: impl Iterator<Item = &'a GroupId>) {
        let resumed = stored.filter(|group| self.stopped.contains(&(**group, id)));
        self.resumed.extend(resumed);
    }

    pub fn note_finished_recoveries(&mut self, id: NodeId, engine: &Engine) {
        for (group, recovery) in &mut self.recovered {
            let replica = engine.replicas.get(group).filter(|it| it.is_ready);
            let mut lost = recovery.lost.iter();
            recovery.is_finished |= recovery.survivors.contains(&id)
                && replica.is_some_and(|it| !lost.any(|id| it.membership.members.contains_key(id)));
        }
    }

    /// The groups whose replicas on this node can meet applied entries that contradict their own.
    pub fn conflicts_at(&self, id: NodeId, engine: &Engine) -> BTreeSet<GroupId> {
        let is_outcast = |group: &&GroupId| {
            let recovery = self.recovered.get(group);
            recovery.is_some_and(|it| it.lost.contains(&id))
        };
        let outcasts = self.resumed.iter().filter(is_outcast);
        // A learner of the outcasts whose late Join reaches the survivors is a member of both histories.
        let learners = engine.replicas.iter().filter_map(|(group, replica)| {
            let is_learner = replica.membership.members.get(&id)?.role == MemberRole::Learner;
            let follows_outcasts = replica.term.0 / TERM_LEAP < self.newest.group(group.0)?.epoch;
            (is_learner && follows_outcasts).then_some(group)
        });
        // A crash can end a recovery after its first commit. The members that it left out may then go on without it.
        let survivors = self.recovered.iter().filter_map(|(group, it)| {
            (!it.is_finished && it.survivors.contains(&id)).then_some(group)
        });
        outcasts
            .chain(learners)
            .chain(survivors)
            .chain(&self.refounded)
            .copied()
            .collect()
    }

    pub fn on_order(&mut self, order: &Order, groups: &[GroupRecord]) {
        if let Order::RestoreGroup(request) = order {
            self.on_restoration(request, groups);
        }
        let is_forced = match order {
            Order::UpdateGroup(request) => request.is_forced,
            Order::DeleteGroup(request) => request.is_forced,
            Order::ReplaceGroup(request) => request.is_forced,
            _ => false,
        };
        self.forced.extend(
            groups
                .iter()
                .filter(|_| is_forced)
                .map(|group| GroupId(group.group_id)),
        );
    }
}

impl World {
    /// An id has one tenant for ever.
    pub fn judge_origins(&mut self, records: &Records) {
        for group in records
            .groups
            .iter()
            .filter(|group| !is_directory(group.group_id))
        {
            if group.state() == State::Purged {
                self.judge.purged.insert(GroupId(group.group_id));
                continue;
            }
            let origin = match group.predecessor {
                0 => group.labels[OWNER].clone(),
                replaced => format!("the successor of {replaced}"),
            };
            let first = self
                .judge
                .origins
                .entry(group.group_id)
                .or_insert_with(|| origin.clone());
            assert_eq!(*first, origin, "the id {} has two tenants", group.group_id);
        }
    }

    /// A copy that has changed is newer than before, and has the same records as every other copy of its revision.
    pub fn judge_successor(&mut self, id: NodeId, before: &ClusterRecord) {
        let (catalog, at) = (
            &self.nodes[&id].catalog,
            position(&self.nodes[&id].cluster()),
        );
        assert!(position(before) <= at, "the copy of node {id} goes back");
        let nodes = catalog.nodes().map(|it| (it.node_id, it.revision));
        let groups = catalog.groups().map(|it| (it.group_id, it.revision));
        let own: Vec<_> = nodes.chain(groups).collect();
        let first = self.judge.versions.entry(at).or_insert_with(|| own.clone());
        // An introduction has revision 0.
        assert!(at.1 == 0 || *first == own, "two copies differ at {at:?}");
    }

    /// A recovery of the directory keeps every record of the newest surviving copy.
    pub fn judge_recovery<'a>(
        &self,
        records: &Records,
        survivors: impl Iterator<Item = &'a NodeId>,
    ) {
        let newest = survivors
            .map(|id| &self.nodes[id])
            .max_by_key(|it| position(&it.cluster()));
        for old in newest.unwrap().catalog.groups() {
            let is_kept =
                |new: &GroupRecord| new.group_id == old.group_id && new.revision >= old.revision;
            assert!(
                records.groups.iter().any(is_kept),
                "a recovery drops a survivor's record: {old:?}"
            );
        }
    }

    /// A name or a tenant has one live group.
    pub fn judge_copy(&mut self, id: NodeId) {
        let catalog = &self.nodes[&id].catalog;
        let news = self
            .judge
            .newest
            .cluster()
            .map_or_else(|| Some(catalog.since(0)), |newest| catalog.news_for(newest));
        let Some(news) = news else { return };
        let copy = position(&news.cluster.unwrap());
        news.nodes
            .iter()
            .for_each(|node| self.trace(format_args!("{copy:?} {node:?}")));
        news.groups
            .iter()
            .for_each(|group| self.trace(format_args!("{copy:?} {group:?}")));
        let judge = &mut self.judge;
        if news.since == 0 {
            // A recovered directory may lack the record of a quorum recovery. The group's former members then go on, and the
            // survivors' writes move to an export, which `judge_copies` checks.
            for (group, recovery) in &mut judge.recovered {
                recovery.recorded = None;
                let record = news.groups.iter().find(|it| it.group_id == group.0);
                if record.is_some_and(|record| !recovery.is_in(record)) {
                    judge.kept.remove(group);
                }
            }
            judge.archived.clear();
        }
        let served = news.groups.iter().filter(|group| is_backed_up(group));
        for group in served.filter(|group| !group.name.starts_with("restoring-")) {
            let known = judge.archived.get(&group.tenant_id);
            if known.is_none_or(|known| known.group_id <= group.group_id) {
                judge.archived.insert(group.tenant_id, group.clone());
            }
        }
        for record in &news.groups {
            let group = GroupId(record.group_id);
            if is_live(record) || record.pending.is_some() {
                judge.sealed.remove(&group);
            } else {
                judge.sealed.entry(group).or_insert(self.tick);
            }
        }
        judge.newest.apply(news);
        let mut taken = BTreeSet::new();
        for record in judge
            .newest
            .groups()
            .filter(|group| is_live(group) && !is_directory(group.group_id))
        {
            let group = GroupId(record.group_id);
            for choice in [
                Choice::Name(record.name.clone()),
                Choice::Tenant(record.tenant_id),
            ] {
                assert!(taken.insert(choice.clone()), "{choice:?} has two records");
                let holders = judge.holders.entry(choice).or_default();
                if holders.last().is_none_or(|(_, holder)| *holder != group) {
                    holders.push((self.tick, group));
                }
            }
            if let Some(recovery) = judge.recovered.get_mut(&group)
                && recovery.is_in(record)
            {
                recovery.recorded.get_or_insert(copy);
            }
        }
    }

    /// A wipe can destroy the only copy of a recovered directory. The newest remaining copy then counts.
    pub fn forget_wiped_generation(&mut self) {
        let newest = self.judge.newest.cluster().unwrap().generation;
        let mut copies = self
            .machines
            .values()
            .filter_map(|machine| machine.saved.cluster);
        if copies.all(|copy| copy.generation != newest) {
            self.judge_generations();
            self.judge.newest = Catalog::default();
            self.judge.authorities.clear();
            self.judge.revocations.clear();
            let enrolled = self
                .nodes
                .iter()
                .filter(|(_, node)| node.catalog.cluster().is_some());
            for id in enrolled.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.judge_copy(id);
            }
        }
    }

    /// Notes whether two generations of the directory are about.
    pub fn judge_generations(&mut self) {
        let newest = self.judge.newest.cluster().unwrap().generation;
        if self
            .machines
            .values()
            .filter_map(|machine| machine.saved.cluster)
            .any(|copy| copy.generation != newest)
        {
            self.judge.last_split = self.tick;
        }
    }

    /// A name has one writable group at a time: a write that began after the name went to another group is not acknowledged.
    pub fn judge_write(&mut self, id: NodeId, group: GroupId, call: &Call) {
        self.note("write", format_args!("node {id}, group {group}: {call:?}"));
        self.judge_generations();
        let judge = &mut self.judge;
        judge.acknowledged.insert(call.value);
        judge.written.entry(group).or_default().push(call.value);
        let is_split = call.began <= judge.last_split;
        let holders = judge
            .holders
            .get(&call.choice)
            .map_or(&[][..], Vec::as_slice);
        let first = holders
            .iter()
            .rposition(|(at, _)| *at < call.began)
            .unwrap_or(0);
        let is_holder = holders[first..].iter().any(|(_, holder)| *holder == group);
        let recovery = judge.recovered.get(&group);
        let is_unfenced = judge.forced.contains(&group)
            || recovery.is_some()
            || judge.newest.group(group.0).is_none();
        assert!(
            is_holder || is_unfenced || is_split,
            "a name has two writable groups: {group} takes {call:?}; {holders:?}"
        );
        // An import that another one has superseded is purged without a fence.
        let is_import = judge
            .newest
            .group(group.0)
            .is_some_and(|it| it.name.starts_with("restoring-"));
        let is_sealed = judge.sealed.get(&group).is_some_and(|at| *at < call.began);
        assert!(
            !is_sealed || is_import || is_unfenced || is_split,
            "the deleted group {group} takes {call:?}"
        );
        // A node that knows of a recovery never routes to the side that it has left out.
        if recovery.is_none_or(|recovery| {
            !is_split && recovery.recorded.is_some_and(|copy| copy <= call.copy)
        }) {
            judge.kept.entry(group).or_default().push(call.value);
        }
    }

    /// No needed replica is deleted: the newest membership of a group that is not purged does not count on it.
    pub fn judge_discard(&mut self, id: NodeId, group: GroupId) {
        self.note("discard", format_args!("node {id}, group {group}"));
        let is_former = is_directory(group.0)
            && self
                .judge
                .newest
                .directory()
                .is_some_and(|it| it.group_id != group.0);
        if is_former || self.judge.purged.contains(&group) {
            return;
        }
        // Of two histories, the one that the node's record follows counts.
        let is_recovered = self.judge.recovered.contains_key(&group);
        let record = if is_recovered {
            &self.nodes[&id].catalog
        } else {
            &self.judge.newest
        }
        .group(group.0);
        let others = self.nodes.iter().filter(|(node, _)| {
            !is_recovered || record.is_some_and(|record| record.nodes.contains(&node.get()))
        });
        let memberships =
            others.filter_map(|(_, node)| Some(&node.engine.replicas.get(&group)?.membership));
        let is_voter = match memberships.max_by_key(|membership| membership.index) {
            Some(newest) if record.is_none_or(|record| record.configuration <= newest.index.0) => {
                newest
                    .members
                    .get(&id)
                    .is_some_and(|member| member.role == MemberRole::Voter)
            }
            Some(_) | None => record.is_some_and(|record| record.nodes.contains(&id.get())),
        };
        assert!(
            !is_voter,
            "node {id} deletes a replica that group {group} needs"
        );
    }
}
