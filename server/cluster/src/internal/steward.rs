//! Makes a node's replicas agree with the records: it starts, joins, fences, reports and deletes them.
//!
//! A group has a [`Task`] while its replica and its record differ. Invariants:
//! - A task keeps no state that a restart could lose.
//! - A missing record never deletes a tenant's replica.
//! - Only the purge of its tenant deletes a replica without an export.
//! - Only a node with a current copy changes a group's members. An older record would undo a newer one.
//!
//! The steward bootstraps the replica of an initial member that has never had one, however late that is. It does not join the
//! group, because a joining replica cannot vote before a quorum without it has named its barrier (scenario
//! `limit_joining_founder`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::fence;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Sighting, Voter};
use multiraft_proto::kv_command::{Fence, GroupName};

use super::follow::News;
use super::recovery::{epoch, is_purged_tenant, is_unrecorded};
use crate::record::is_sealed;
use crate::{
    Catalog, FIRST_GROUP_ID, address, directory_group, is_directory, members, position, same_group,
};

/// The pause between two steps for one version of a record grows from the first to the second.
pub const STEP_PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(500)];
/// How long one attempt to join lasts. A replica that is catching up goes on between attempts.
pub const JOIN_TIME: Duration = Duration::from_secs(5);
/// How long a removed replica may wait to hear of its removal from its group. The others may need its vote until then.
const FAREWELL_TIME: Duration = Duration::from_secs(30);
/// How long a replica is absent before that is reported. A damaged one leaves and joins again by itself.
const ABSENCE_TIME: Duration = Duration::from_secs(5);

/// What a group's log says of its tenant.
#[derive(Debug, Clone, Default)]
pub struct Logged {
    pub name: String,
    pub port: u32,
    pub fence: Option<Fence>,
}

/// What a node knows of its replicas. No method waits.
pub trait Replicas {
    /// The members and the leader of a group that has a replica here.
    fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)>;
    fn has_state(&self, group: GroupId) -> bool;
    /// Whether the node has had a replica that others went on with.
    fn has_left(&self, group: GroupId) -> bool;
    /// Whether the replica has stopped because of a recovery.
    fn is_outcast(&self, group: GroupId) -> bool;
    fn logged(&self, group: GroupId) -> Logged;
    fn is_connected(&self, peer: NodeId) -> bool;
    /// See [`Verdicts::is_working`](super::health::Verdicts::is_working).
    fn is_working(&self, group: GroupId, voter: NodeId) -> bool;
    /// The bytes of a snapshot that were sent to a peer, and all its bytes.
    fn copied(&self, group: GroupId, peer: NodeId) -> Option<(u64, u64)>;
}

/// A node at one moment.
pub struct Steward<'a> {
    pub node: NodeId,
    pub catalog: &'a Catalog,
    /// The directory's leader has just confirmed the catalog.
    pub is_current: bool,
    pub replicas: &'a dyn Replicas,
}

/// What a group needs from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Bootstrap,
    Join,
    /// This node leads the group, and has to change it or to report it.
    Lead,
    /// The same would be true if it became the leader.
    StandBy,
    Purge,
    /// The replica is of a former directory, or has stopped.
    SetAside,
    /// The record says that a recovery has left this replica out.
    CastOut,
    /// The group has gone on without this replica.
    Retire,
    /// The record counts on a replica that is not here.
    ReportAbsence,
}

/// What the node does next for a group.
#[derive(Debug)]
pub enum Action {
    Wait,
    Bootstrap(Membership),
    Join(Membership),
    /// It confirms its leadership by a read index, and passes the group's status to [`Task::lead`].
    Confirm,
    Propose(Bytes),
    /// It proposes a change, and publishes the news if the change is refused.
    Change(Box<ConfChange>, Option<News>),
    HandOver(NodeId),
    Publish(News),
    Stop,
    /// It exports the replica to a file, and discards it if that succeeds.
    SetAside,
    Discard,
}

/// The work for one group.
#[derive(Debug)]
pub struct Task {
    group: GroupId,
    /// The last need, and the version of the record that it followed from.
    last: Option<(Need, (u32, u64))>,
    since: Duration,
    pause: Duration,
}

impl Task {
    /// `None`: the group needs nothing.
    pub fn new(steward: &Steward, group: GroupId) -> Option<Self> {
        steward.need(group).map(|_| Self {
            group,
            last: None,
            since: Duration::ZERO,
            pause: STEP_PAUSES[0],
        })
    }

    /// `None`: the task is done.
    pub fn next(&mut self, steward: &Steward, now: Duration) -> Option<Action> {
        let need = steward.need(self.group)?;
        let state = (need, steward.version(self.group));
        if self.last.replace(state) != Some(state) {
            (self.since, self.pause) = (now, STEP_PAUSES[0]);
        }
        let (waited, record) = (
            now.saturating_sub(self.since),
            steward.catalog.group(self.group.0),
        );
        Some(match (need, record) {
            (Need::Bootstrap, Some(record)) => {
                Action::Bootstrap(steward.membership(&record.founders))
            }
            (Need::SetAside, _) if !steward.replicas.is_outcast(self.group) => Action::Stop,
            // The record may yet follow the history that has this voter.
            (Need::SetAside, Some(record)) if steward.may_count(record, waited) => Action::Wait,
            // A replica that cannot be exported stays until its tenant is purged.
            (Need::SetAside, _) if !is_purged_tenant(steward.catalog, self.group.0) => {
                Action::SetAside
            }
            (Need::SetAside | Need::Purge, _) => Action::Discard,
            (Need::Lead, Some(record)) if steward.naming(record).is_some() => Action::Confirm,
            _ if !steward.is_current => Action::Wait,
            (Need::Join, Some(record)) => {
                steward.joining(record).map_or(Action::Wait, Action::Join)
            }
            (Need::Lead, _) => Action::Confirm,
            (Need::CastOut | Need::Retire, Some(record))
                if need == Need::CastOut || waited > FAREWELL_TIME =>
            {
                assert!(
                    !record.nodes.contains(&steward.node.get()),
                    "a recorded voter keeps its replica"
                );
                match (need, record.epoch) {
                    // A record does not prove that the members have this replica's writes: their disks may have gone back.
                    (Need::Retire, 0) => Action::SetAside,
                    _ => Action::Stop,
                }
            }
            (Need::ReportAbsence, Some(record)) if waited > ABSENCE_TIME => {
                Action::Publish(News::Absent(record.revision))
            }
            _ => Action::Wait,
        })
    }

    /// The step after [`Action::Confirm`]. A status counts only for the record that was here before the read index.
    pub fn lead(&self, steward: &Steward, status: &GroupStatus, now: Duration) -> Action {
        assert_eq!(
            status.group, self.group,
            "the status is that of the task's group"
        );
        // A leader that is still removing lost members speaks to the survivors only.
        let is_settled = status.membership.joint.is_none()
            && status.followers.len() + 1 >= status.membership.members.len();
        if status.leader != Some(steward.node)
            || !is_settled
            || self.last != Some((Need::Lead, steward.version(self.group)))
        {
            return Action::Wait;
        }
        let logged = steward.replicas.logged(self.group);
        let fence = logged.fence;
        let mut seen = sighting(self.group, &status.membership, logged);
        seen.epoch = epoch(status.term);
        let Some(record) = steward.catalog.group(self.group.0) else {
            return Action::Publish(News::Seen(seen.into()));
        };
        if let Some(command) = steward.naming(record) {
            return Action::Propose(command);
        }
        seen.revision = record.revision;
        seen.is_fenced = record.pending.is_some() && fence == Some(steward.fence(record));
        let is_urgent = seen.is_fenced && !is_unrecorded(record, &seen);
        match (steward.is_current, record.is_pinned || is_urgent) {
            (false, _) => Action::Wait,
            (true, true) => report(record, seen),
            (true, false) => steward.advance(record, status, seen, now.saturating_sub(self.since)),
        }
    }

    /// The time until the next step.
    pub fn pause(&mut self) -> Duration {
        let next = (self.pause + self.pause / 2).min(STEP_PAUSES[1]);
        std::mem::replace(&mut self.pause, next)
    }
}

/// The groups whose records have changed since a position of the catalog, which then becomes the present one.
pub fn changed_groups(catalog: &Catalog, seen: &mut (u32, u64)) -> Vec<GroupId> {
    let (generation, revision) =
        std::mem::replace(seen, catalog.cluster().map(position).unwrap_or_default());
    let changed = catalog.groups_since(if generation == seen.0 { revision } else { 0 });
    changed.map(|group| GroupId(group.group_id)).collect()
}

/// A replica as the directory is told of it.
pub fn sighting(group: GroupId, membership: &Membership, logged: Logged) -> Sighting {
    let with = |is_voter: bool| {
        let members = membership.members.iter();
        let members = members.filter(|(_, member)| (member.role == MemberRole::Voter) == is_voter);
        members.map(|(node, _)| node.get()).collect()
    };
    Sighting {
        group_id: group.0,
        nodes: with(true),
        other_members: with(false),
        configuration: membership.index.0,
        name: logged.name,
        port: logged.port,
        has_met_all: (membership.members.keys())
            .all(|node| membership.incarnations.contains_key(node)),
        ..Sighting::default()
    }
}

fn is_in_flux(record: &GroupRecord) -> bool {
    record.state() == State::Creating || record.r#move.is_some() || record.pending.is_some()
}

/// Whether the directory has to hear of a group that agrees with its record in all else.
fn has_news(record: &GroupRecord, seen: &Sighting) -> bool {
    is_in_flux(record)
        || (&seen.nodes, &seen.other_members) != (&record.nodes, &record.other_members)
        || (seen.has_met_all && !record.founders.is_empty())
}

pub(super) fn report(record: &GroupRecord, seen: Sighting) -> Action {
    if has_news(record, &seen) {
        Action::Publish(News::Seen(seen.into()))
    } else {
        Action::Wait
    }
}

impl Steward<'_> {
    /// This node's voters without a usable state, and the voters that it leads and that do not work.
    pub fn unfit_voters(&self) -> Vec<Voter> {
        let (me, replicas, mut unfit) = (self.node, self.replicas, Vec::new());
        let is_here =
            |it: &&GroupRecord| it.nodes.contains(&me.get()) && it.state() != State::Purged;
        for record in self.catalog.groups().filter(is_here) {
            let group @ GroupId(group_id) = GroupId(record.group_id);
            let leads = replicas.replica(group).is_some_and(|it| it.1 == Some(me));
            let is_unfit = |node: &&u32| match NodeId::new(**node) {
                Some(peer) if peer != me => leads && !replicas.is_working(group, peer),
                Some(_) | None => !replicas.has_state(group) || replicas.is_outcast(group),
            };
            let nodes = record.nodes.iter().filter(is_unfit);
            unfit.extend(nodes.map(|&node_id| Voter { group_id, node_id }));
        }
        unfit
    }

    /// Whether a record may count on a replica that only the survivors' word has cast out.
    fn may_count(&self, record: &GroupRecord, waited: Duration) -> bool {
        let me = self.node.get();
        let is_overdue = self.is_current && waited > FAREWELL_TIME;
        let may_lag = record.epoch == 0 && !record.outcasts.contains(&me) && !is_overdue;
        let is_tenant = record.state() != State::Purged && !is_directory(record.group_id);
        is_tenant && (may_lag || record.nodes.contains(&me))
    }

    fn generation(&self) -> u32 {
        self.catalog
            .cluster()
            .map_or(0, |cluster| cluster.generation)
    }

    fn version(&self, group: GroupId) -> (u32, u64) {
        (
            self.generation(),
            self.catalog
                .group(group.0)
                .map_or(0, |record| record.revision),
        )
    }

    fn is_coming(&self, record: &GroupRecord) -> bool {
        (record.r#move).is_some_and(|step| step.to == self.node.get() && !step.is_undone)
    }

    fn need(&self, group: GroupId) -> Option<Need> {
        let (me, record) = (self.node.get(), self.catalog.group(group.0));
        let Some((membership, leader)) = self.replicas.replica(group) else {
            return self.need_without_replica(record?);
        };
        let is_former = is_directory(group.0) && group.0 > directory_group(self.generation());
        if is_former || self.replicas.is_outcast(group) {
            // The purge of another group with this id would take the replica or its export.
            let seen = sighting(group, &membership, Logged::default());
            let is_other =
                record.is_some_and(|it| !same_group(it, &seen) && !it.outcasts.contains(&me));
            let stays = is_other && is_purged_tenant(self.catalog, group.0);
            return (!stays).then_some(Need::SetAside);
        }
        let leads = leader == Some(self.node);
        let as_leader = if leads { Need::Lead } else { Need::StandBy };
        let Some(record) = record else {
            return (group.0 < FIRST_GROUP_ID && self.is_current).then_some(as_leader);
        };
        if record.outcasts.contains(&me) {
            return Some(Need::CastOut);
        }
        let (is_member, is_purged) = (
            members(record).any(|node| node == me),
            record.state() == State::Purged,
        );
        if !leads && !is_purged && !is_in_flux(record) && (is_member || record.is_pinned) {
            return None; // as for most replicas
        }
        let seen = sighting(group, &membership, Logged::default());
        if !is_member && !same_group(record, &seen) {
            None
        } else if is_purged {
            Some(Need::Purge)
        } else if self.is_coming(record)
            && !(self.replicas.has_state(group) && membership.members.contains_key(&self.node))
        {
            Some(Need::Join)
        } else if !is_member && !leads && !record.is_pinned {
            let is_led = leader.is_some_and(|leader| self.replicas.is_connected(leader));
            (!is_led && seen.configuration < record.configuration).then_some(Need::Retire)
        } else {
            let differs =
                self.naming(record).is_some() || self.moved_member(record, &membership).is_some();
            (differs || has_news(record, &seen)).then_some(as_leader)
        }
    }

    fn need_without_replica(&self, record: &GroupRecord) -> Option<Need> {
        let me = self.node.get();
        let is_voter = record.nodes.contains(&me);
        if record.state() == State::Purged {
            None
        } else if record.outcasts.contains(&me) {
            Some(Need::ReportAbsence)
        } else if is_voter
            && record.founders.contains(&me)
            && !self.replicas.has_left(GroupId(record.group_id))
        {
            Some(Need::Bootstrap)
        } else if is_voter {
            (!record.is_pinned && record.nodes.len() > 1).then_some(Need::ReportAbsence)
        } else {
            self.is_coming(record).then_some(Need::Join)
        }
    }

    fn fence(&self, record: &GroupRecord) -> Fence {
        Fence {
            generation: self.generation(),
            revision: record.revision,
            is_sealed: is_sealed(record),
        }
    }

    /// The command that gives a group's log the name and the seal of its record. The loss of a name ends its streams.
    ///
    /// A fence needs no current copy, because the group refuses an older one. A cluster with older nodes logs only the name.
    fn naming(&self, record: &GroupRecord) -> Option<Bytes> {
        let (logged, wanted) = (
            self.replicas.logged(GroupId(record.group_id)),
            self.fence(record),
        );
        let name = if wanted.is_sealed { "" } else { &record.name };
        let is_logged =
            logged.name == name && logged.fence.unwrap_or_default().is_sealed == wanted.is_sealed;
        if is_logged && record.pending.is_none() {
            None
        } else if logged.fence.is_some()
            || record.pending.is_some()
            || self.catalog.older_nodes().is_empty()
        {
            fence::is_newer(wanted, logged.fence).then(|| fence::encode(wanted, name))
        } else if self.is_current && logged.name != name {
            let (name, replaces) = (name.to_owned(), logged.name);
            encode_command(Request::Name(GroupName { name, replaces })).ok()
        } else {
            None
        }
    }

    pub(super) fn address_of(&self, node: NodeId) -> Option<PeerAddress> {
        address(&self.catalog.node(node.get())?.raft_address)
    }

    fn membership(&self, voters: &[u32]) -> Membership {
        let member = |node| {
            let (role, address) = (MemberRole::Voter, self.address_of(node)?);
            Some((node, Member { role, address }))
        };
        Membership::new(
            voters
                .iter()
                .copied()
                .filter_map(NodeId::new)
                .filter_map(member)
                .collect(),
        )
    }

    fn joining(&self, record: &GroupRecord) -> Option<Membership> {
        let (role, address) = (MemberRole::Learner, self.address_of(self.node)?);
        let mut membership = self.membership(&record.nodes);
        // The node that had this address before is removed by the group's leader.
        membership
            .members
            .retain(|_, member| member.address != address);
        membership
            .members
            .insert(self.node, Member { role, address });
        Some(membership)
    }
}
