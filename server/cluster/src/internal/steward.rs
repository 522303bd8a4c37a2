//! The decisions of the steward, which is each node's reconciliation loop. It makes the local replicas agree with the cluster's
//! metadata. This module does no I/O: the server calls [`Task::next`] and performs the actions.
//!
//! The *directory* is the Raft group that stores the metadata, with one record for each group. Each node has a copy of the records,
//! the *catalog*. While a group's replica and its record differ, the group has a [`Task`], which chooses the next [`Action`]:
//! - A missing replica is bootstrapped, joins its group, or is reported as absent.
//! - A leader changes its group's members as the record demands, and reports the group's state to the directory. The exception is a
//!   *pinned* group, whose members the operator chooses.
//! - A leader proposes a *fence* after a rename or a deletion. A fence is a log entry after which the group refuses requests for its
//!   former name. A fence can also *seal* the group, which then refuses all clients.
//! - An *outcast* is stopped, exported to a file, and deleted. An outcast is a replica that was left out of a *quorum recovery*, in
//!   which the surviving members of a group continue without the lost majority.
//!
//! Invariants:
//! - A task keeps no state that a restart could lose.
//! - A missing record never causes the deletion of a *tenant's* replica. A tenant is a group with clients' data, unlike a directory.
//! - A replica is deleted without an export only if its group is *purged*, which means permanently deleted.
//! - A node changes a group's members only while its catalog is current. Otherwise an older record would undo a newer one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::fence;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Sighting, Voter};
use multiraft_proto::kv_command::Fence;

use super::follow::GroupUpdate;
use super::recovery::{epoch, is_purged_tenant, shows_unrecorded_recovery};
use crate::record::is_sealed;
use crate::{
    Catalog, FIRST_GROUP_ID, address, directory_group, is_directory, members, position, same_group,
};

/// The minimum interval between two steps of a task. The interval grows while the record stays the same.
pub const MIN_STEP_PAUSE: Duration = Duration::from_millis(10);
/// The maximum interval between two steps of a task.
pub const MAX_STEP_PAUSE: Duration = Duration::from_millis(500);
/// The time limit of one attempt to join. A replica that is catching up continues between attempts.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a removed replica waits to learn of its removal from its group. The other members may need its vote until then.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a replica must be missing before that is reported. A damaged replica leaves and joins again by itself.
const ABSENCE_REPORT_DELAY: Duration = Duration::from_secs(5);

/// A group's name, port and fence according to its own log. They may differ from its record.
#[derive(Debug, Clone, Default)]
pub struct LoggedSettings {
    /// The group's name; empty if it has none.
    pub name: String,
    /// The group's dedicated port; 0 if it has none.
    pub port: u32,
    /// The group's newest fence.
    pub fence: Option<Fence>,
}

/// The state of a node's replicas. No method blocks.
pub trait Replicas {
    /// Returns the membership and the leader of a group that has a replica here.
    fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)>;
    /// Whether the local replica has a usable state machine.
    fn has_state(&self, group: GroupId) -> bool;
    /// Whether the node once had a replica of this group, and the group has continued without it.
    fn has_left(&self, group: GroupId) -> bool;
    /// Whether the replica has stopped because a quorum recovery has left it out.
    fn is_outcast(&self, group: GroupId) -> bool;
    /// Returns the settings that the group's own log has recorded.
    fn logged(&self, group: GroupId) -> LoggedSettings;
    /// Whether this node has a connection to the peer.
    fn is_connected(&self, peer: NodeId) -> bool;
    /// Whether a voter is reachable and makes progress. See [`Verdicts::is_working`](super::health::Verdicts::is_working).
    fn is_working(&self, group: GroupId, voter: NodeId) -> bool;
    /// Returns the sent bytes and the total bytes of a snapshot transfer to a peer.
    fn snapshot_progress(&self, group: GroupId, peer: NodeId) -> Option<(u64, u64)>;
}

/// The state of a node at one moment, from which the steward decides.
pub struct Steward<'a> {
    /// This node's id.
    pub node: NodeId,
    /// This node's copy of the directory's records.
    pub catalog: &'a Catalog,
    /// Whether the directory's leader has just confirmed that the catalog is current.
    pub is_catalog_current: bool,
    /// This node's replicas.
    pub replicas: &'a dyn Replicas,
}

/// The work that a group needs from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The node is an initial member of the group, has never had a replica, and has to create one.
    ///
    /// Such a node bootstraps even if the group has long been running. It does not join, because a joining replica cannot vote until
    /// the other members have formed a quorum and confirmed a commit index (scenario `limit_joining_founder`).
    Bootstrap,
    /// A replica is being moved to this node, which has to join the group.
    Join,
    /// This node leads the group, and has to change it or to report it.
    Lead,
    /// This node would have to change or report the group if it became the leader.
    StandBy,
    /// The group was permanently deleted, so the replica must be discarded.
    Purge,
    /// The replica must be exported and deleted. There are two causes:
    /// - The replica has stopped as an outcast.
    /// - The replica belongs to a former directory, which a recovery has replaced with a new group. It still runs, and is stopped first.
    ///
    /// A failed export is retried until it succeeds, or until the group is purged and its data is no longer wanted.
    SetAside,
    /// The record lists this replica as an outcast, but it still runs. Once it has stopped, the need becomes `SetAside`.
    StopOutcast,
    /// The group has removed this replica, and the replica has not learnt that from its log.
    DropRemovedReplica,
    /// The record lists a replica that this node does not have.
    ReportAbsence,
}

/// The node's next action for a group.
#[derive(Debug)]
pub enum Action {
    /// Do nothing until the next step.
    Wait,
    /// Create the replica as an initial member.
    Bootstrap(Membership),
    /// Create the replica as a learner of the running group.
    Join(Membership),
    /// Confirm the leadership with a read index, and pass the group's status to [`Task::lead`].
    ConfirmLeadership,
    /// Propose this encoded command, which sets the group's fence or name.
    Propose(Bytes),
    /// Propose a membership change. If it is refused, report the update to the directory.
    Change(Box<ConfChange>, Option<GroupUpdate>),
    /// Transfer the leadership to this node.
    TransferLeadership(NodeId),
    /// Report this update to the directory.
    Report(GroupUpdate),
    /// Stop the replica as an outcast, and keep its data.
    Stop,
    /// Export the replica to a file, and discard it if that succeeds.
    ExportAndDiscard,
    /// Delete the replica without an export.
    Discard,
}

/// The reconciliation of one group. Each call of [`Task::next`] is one *step*.
#[derive(Debug)]
pub struct Task {
    group: GroupId,
    /// The need at the last step, and the version of the record at that time (see `Steward::version`).
    last_state: Option<(Need, (u32, u64))>,
    /// The time since which `last_state` has been unchanged.
    unchanged_since: Duration,
    /// The interval until the next step.
    pause: Duration,
}

impl Task {
    /// Returns a task for the group, or `None` if its replica agrees with its record.
    pub fn new(steward: &Steward, group: GroupId) -> Option<Self> {
        steward.need(group).map(|_| Self {
            group,
            last_state: None,
            unchanged_since: Duration::ZERO,
            pause: MIN_STEP_PAUSE,
        })
    }

    /// Returns the next action, or `None` if the task is done.
    pub fn next(&mut self, steward: &Steward, now: Duration) -> Option<Action> {
        let need = steward.need(self.group)?;
        let state = (need, steward.version(self.group));
        if self.last_state.replace(state) != Some(state) {
            self.unchanged_since = now;
            self.pause = MIN_STEP_PAUSE;
        }
        let waited = now.saturating_sub(self.unchanged_since);
        let record = steward.catalog.group(self.group.0);
        Some(match (need, record) {
            // `founders` are the group's initial members.
            (Need::Bootstrap, Some(record)) => {
                Action::Bootstrap(steward.membership(&record.founders))
            }
            (Need::SetAside, _) if !steward.replicas.is_outcast(self.group) => Action::Stop,
            // The directory may still decide in favour of the history that includes this voter.
            (Need::SetAside, Some(record)) if steward.must_keep_outcast(record, waited) => {
                Action::Wait
            }
            // A replica that cannot be exported stays until its tenant is purged.
            (Need::SetAside, _) if !is_purged_tenant(steward.catalog, self.group.0) => {
                Action::ExportAndDiscard
            }
            (Need::SetAside | Need::Purge, _) => Action::Discard,
            // A fence may be proposed even if the catalog is not current. `lead` proposes it once the leadership is confirmed.
            (Need::Lead, Some(record)) if steward.fence_command(record).is_some() => {
                Action::ConfirmLeadership
            }
            // All actions below need a current catalog.
            _ if !steward.is_catalog_current => Action::Wait,
            (Need::Join, Some(record)) => steward
                .membership_for_join(record)
                .map_or(Action::Wait, Action::Join),
            (Need::Lead, _) => Action::ConfirmLeadership,
            // An outcast is stopped at once. A removed replica first waits to learn of its removal from its group.
            (Need::StopOutcast | Need::DropRemovedReplica, Some(record))
                if need == Need::StopOutcast || waited > REMOVAL_TIMEOUT =>
            {
                assert!(
                    !record.nodes.contains(&steward.node.get()),
                    "a recorded voter keeps its replica"
                );
                // The epoch rises with each quorum recovery, and is 0 if the group has had none.
                match (need, record.epoch) {
                    // The replica is exported, because a record does not prove that the remaining members have its writes. Their disks
                    // may have been rolled back.
                    (Need::DropRemovedReplica, 0) => Action::ExportAndDiscard,
                    // In a recovered group, a removed replica is treated as an outcast. `SetAside` exports it once it has stopped.
                    _ => Action::Stop,
                }
            }
            (Need::ReportAbsence, Some(record)) if waited > ABSENCE_REPORT_DELAY => {
                Action::Report(GroupUpdate::Absent(record.revision))
            }
            _ => Action::Wait,
        })
    }

    /// Returns the action after [`Action::ConfirmLeadership`], from the group's `status` after the read index. Returns `Action::Wait`
    /// if the record has changed meanwhile, because the status could then be older than the record.
    pub fn lead(&self, steward: &Steward, status: &GroupStatus, now: Duration) -> Action {
        assert_eq!(
            status.group, self.group,
            "the status is that of the task's group"
        );
        // After a quorum recovery, the lost members stay in the membership until they are removed, but do not count as followers.
        let lists_lost_members = status.followers.len() + 1 < status.membership.members.len();
        let is_membership_settled = status.membership.joint.is_none() && !lists_lost_members;
        if status.leader != Some(steward.node)
            || !is_membership_settled
            || self.last_state != Some((Need::Lead, steward.version(self.group)))
        {
            return Action::Wait;
        }
        let logged = steward.replicas.logged(self.group);
        let logged_fence = logged.fence;
        let mut report = sighting(self.group, &status.membership, logged);
        // The term determines the epoch, because each quorum recovery jumps into a higher range of terms.
        report.epoch = epoch(status.term);
        let Some(record) = steward.catalog.group(self.group.0) else {
            return Action::Report(GroupUpdate::Seen(report.into()));
        };
        if let Some(command) = steward.fence_command(record) {
            return Action::Propose(command);
        }
        report.revision = record.revision;
        // `pending` is set while the directory waits for the group to log a fence.
        report.is_fenced =
            record.pending.is_some() && logged_fence == Some(steward.wanted_fence(record));
        // A logged fence is reported before any replica move continues, unless the directory has yet to learn of a quorum recovery.
        let must_report_fence_first =
            report.is_fenced && !shows_unrecorded_recovery(record, &report);
        if !steward.is_catalog_current {
            Action::Wait
        } else if record.is_pinned || must_report_fence_first {
            report_if_needed(record, report)
        } else {
            steward.advance_move(
                record,
                status,
                report,
                now.saturating_sub(self.unchanged_since),
            )
        }
    }

    /// Returns the time until the next step, and lengthens the following interval.
    pub fn pause(&mut self) -> Duration {
        let next = (self.pause + self.pause / 2).min(MAX_STEP_PAUSE);
        std::mem::replace(&mut self.pause, next)
    }
}

/// Returns the groups whose records have changed since `last_position`, and sets `last_position` to the catalog's current position.
///
/// A position is the directory's `(generation, revision)`. The generation rises with each recovery of the directory, and the revision
/// with each change of a record. All groups are returned if the generation has changed.
pub fn changed_groups(catalog: &Catalog, last_position: &mut (u32, u64)) -> Vec<GroupId> {
    let (last_generation, last_revision) = *last_position;
    let (generation, revision) = catalog.cluster().map_or_default(position);
    *last_position = (generation, revision);
    let since = if generation == last_generation {
        last_revision
    } else {
        0
    };
    let changed = catalog.groups_since(since);
    changed.map(|group| GroupId(group.group_id)).collect()
}

/// Returns the report of a group's state for the directory, which is called a `Sighting`.
pub fn sighting(group: GroupId, membership: &Membership, logged: LoggedSettings) -> Sighting {
    let members_where = |is_voter: bool| {
        let members = membership.members.iter();
        let members = members.filter(|(_, member)| (member.role == MemberRole::Voter) == is_voter);
        members.map(|(node, _)| node.get()).collect()
    };
    Sighting {
        group_id: group.0,
        nodes: members_where(true),
        other_members: members_where(false),
        configuration: membership.index.0,
        name: logged.name,
        port: logged.port,
        // Whether every member has started. The membership then lists each member's incarnation (the id of its data folder).
        has_met_all: (membership.members.keys())
            .all(|node| membership.incarnations.contains_key(node)),
        ..Sighting::default()
    }
}

/// Whether the group is being created, has a replica move in progress, or has yet to log a fence (`pending`).
fn is_changing(record: &GroupRecord) -> bool {
    record.state() == State::Creating || record.r#move.is_some() || record.pending.is_some()
}

/// Whether the directory needs a report of this group: a change is in progress, or the record is outdated. A record is also outdated
/// if it still waits for initial members, although all members have started.
fn needs_report(record: &GroupRecord, report: &Sighting) -> bool {
    let awaits_initial_members = !record.founders.is_empty() || record.awaits_bootstraps;
    is_changing(record)
        || (&report.nodes, &report.other_members) != (&record.nodes, &record.other_members)
        || (report.has_met_all && awaits_initial_members)
}

pub(super) fn report_if_needed(record: &GroupRecord, report: Sighting) -> Action {
    if needs_report(record, &report) {
        Action::Report(GroupUpdate::Seen(report.into()))
    } else {
        Action::Wait
    }
}

impl Steward<'_> {
    /// Returns the groups of a scan: those in `local`, which have a replica here, and those whose records name this node. A scan thus
    /// finds each difference, whichever event the node has missed. For example, no record changes when a replica in conflict is deleted.
    pub fn groups_to_scan(&self, mut local: Vec<GroupId>) -> Vec<GroupId> {
        let me = self.node.get();
        let names_this_node = |record: &&GroupRecord| {
            members(record).any(|node| node == me) || record.outcasts.contains(&me)
        };
        let recorded = self.catalog.groups().filter(names_this_node);
        local.extend(recorded.map(|record| GroupId(record.group_id)));
        local.sort();
        local.dedup();
        local
    }

    /// Returns the local voters without a usable state, and the unreachable or stalled voters of the groups that this node leads.
    pub fn unfit_voters(&self) -> Vec<Voter> {
        let (me, replicas) = (self.node, self.replicas);
        let mut unfit = Vec::new();
        let is_local_voter = |record: &&GroupRecord| {
            record.nodes.contains(&me.get()) && record.state() != State::Purged
        };
        for record in self.catalog.groups().filter(is_local_voter) {
            let group_id = record.group_id;
            let group = GroupId(group_id);
            let leads = replicas
                .replica(group)
                .is_some_and(|(_, leader)| leader == Some(me));
            // A peer's voter is judged only by the group's leader. The local voter is judged by its own state.
            let is_unfit = |node: &&u32| match NodeId::new(**node) {
                Some(peer) if peer != me => leads && !replicas.is_working(group, peer),
                Some(_) | None => !replicas.has_state(group) || replicas.is_outcast(group),
            };
            let nodes = record.nodes.iter().filter(is_unfit);
            unfit.extend(nodes.map(|&node_id| Voter { group_id, node_id }));
        }
        unfit
    }

    /// Whether a replica that has stopped as an outcast must be kept for now.
    ///
    /// A quorum recovery can split a group into two sides: the survivors, and the members that were left out. The directory decides
    /// which side continues, but a message from the survivors can stop a replica before that decision. The replica is therefore kept in
    /// two cases:
    /// - The record still lists it as a voter.
    /// - The record shows no recovery yet. This case ends once `REMOVAL_TIMEOUT` has passed and the catalog is current.
    ///
    /// The replica of a purged group or of a directory is never kept.
    fn must_keep_outcast(&self, record: &GroupRecord, waited: Duration) -> bool {
        let me = self.node.get();
        let is_overdue = self.is_catalog_current && waited > REMOVAL_TIMEOUT;
        let may_record_be_stale =
            record.epoch == 0 && !record.outcasts.contains(&me) && !is_overdue;
        let has_tenant_data = record.state() != State::Purged && !is_directory(record.group_id);
        has_tenant_data && (may_record_be_stale || record.nodes.contains(&me))
    }

    fn generation(&self) -> u32 {
        self.catalog
            .cluster()
            .map_or(0, |cluster| cluster.generation)
    }

    /// Returns the version of a group's record: the directory's generation, and the revision of the record's last change.
    /// A group without a record has revision 0.
    fn version(&self, group: GroupId) -> (u32, u64) {
        (
            self.generation(),
            self.catalog
                .group(group.0)
                .map_or(0, |record| record.revision),
        )
    }

    /// Whether the directory is moving one of the group's replicas to this node, and is not rolling that move back.
    fn is_move_target(&self, record: &GroupRecord) -> bool {
        (record.r#move).is_some_and(|step| step.to == self.node.get() && !step.is_undone)
    }

    /// Compares a group's local replica with its record. Returns `None` if they agree.
    fn need(&self, group: GroupId) -> Option<Need> {
        let (me, record) = (self.node.get(), self.catalog.group(group.0));
        let Some((membership, leader)) = self.replicas.replica(group) else {
            return self.need_without_replica(record?);
        };
        // Each recovery of the directory creates a new group with a lower id, so a higher id belongs to a former directory.
        let is_former_directory =
            is_directory(group.0) && group.0 > directory_group(self.generation());
        if is_former_directory || self.replicas.is_outcast(group) {
            // Two manually bootstrapped groups can have the same id, so the record may describe an unrelated group. The replica is left
            // alone if such a record is purged. `SetAside` would lose its data, because a purge also deletes the exports with that id.
            let report = sighting(group, &membership, LoggedSettings::default());
            let is_unrelated_record = record.is_some_and(|record| {
                !same_group(record, &report) && !record.outcasts.contains(&me)
            });
            let must_keep = is_unrelated_record && is_purged_tenant(self.catalog, group.0);
            return (!must_keep).then_some(Need::SetAside);
        }
        let leads = leader == Some(self.node);
        // Only the leader changes or reports a group, so a follower with the same work stands by.
        let leader_need = if leads { Need::Lead } else { Need::StandBy };
        let Some(record) = record else {
            // A group with an id below `FIRST_GROUP_ID` was bootstrapped by an operator. Its leader reports it to get a record.
            return (group.0 < FIRST_GROUP_ID && self.is_catalog_current).then_some(leader_need);
        };
        if record.outcasts.contains(&me) {
            return Some(Need::StopOutcast);
        }
        // `members` includes the target of a replica move.
        let is_member = members(record).any(|node| node == me);
        let is_purged = record.state() == State::Purged;
        let is_record_stable = !is_purged && !is_changing(record);
        let belongs_here = is_member || record.is_pinned;
        // The common case: a follower of a group that is not changing.
        if !leads && is_record_stable && belongs_here {
            return None;
        }
        let report = sighting(group, &membership, LoggedSettings::default());
        let is_unrelated_record = !is_member && !same_group(record, &report);
        let has_joined =
            || self.replicas.has_state(group) && membership.members.contains_key(&self.node);
        // `configuration` is the log index of a membership. The record has a newer membership, which lacks this node. That also holds
        // for the target of a move, if its replica is left from an earlier time in the group.
        let is_listed = record.nodes.contains(&me) || record.other_members.contains(&me);
        let has_missed_removal = !is_listed && report.configuration < record.configuration;
        // A replica that reaches its leader is left to learn of its removal from the log.
        let reaches_leader =
            || leads || leader.is_some_and(|leader| self.replicas.is_connected(leader));
        if is_unrelated_record {
            None
        } else if is_purged {
            Some(Need::Purge)
        } else if self.is_move_target(record) && !has_joined() {
            Some(Need::Join)
        } else if has_missed_removal && !record.is_pinned && !reaches_leader() {
            Some(Need::DropRemovedReplica)
        } else if !is_member && !leads && !record.is_pinned {
            None
        } else {
            let needs_proposal = self.fence_command(record).is_some()
                || self.member_with_new_address(record, &membership).is_some();
            (needs_proposal || needs_report(record, &report)).then_some(leader_need)
        }
    }

    /// Returns the work for a recorded group of which this node has no replica. `founders` are the group's initial members.
    fn need_without_replica(&self, record: &GroupRecord) -> Option<Need> {
        let me = self.node.get();
        let is_voter = record.nodes.contains(&me);
        if record.state() == State::Purged {
            None
        } else if record.outcasts.contains(&me) {
            // The record lists an outcast until the directory learns that its replica is gone.
            Some(Need::ReportAbsence)
        } else if is_voter
            && record.founders.contains(&me)
            && !self.replicas.has_left(GroupId(record.group_id))
        {
            Some(Need::Bootstrap)
        } else if is_voter {
            // The report leads to this voter's replacement. That is not possible in a pinned group, or for a group's only voter.
            (!record.is_pinned && record.nodes.len() > 1).then_some(Need::ReportAbsence)
        } else {
            self.is_move_target(record).then_some(Need::Join)
        }
    }

    /// Returns the fence that this version of the record calls for.
    fn wanted_fence(&self, record: &GroupRecord) -> Fence {
        Fence {
            generation: self.generation(),
            revision: record.revision,
            port: Some(crate::record::port(record).map_or(0, u32::from)),
            is_sealed: is_sealed(record),
        }
    }

    /// Returns the command that makes a group's log agree with its record, if one is needed. The command sets the group's name, its port, and
    /// whether the group is sealed. A group that loses a name ends the client streams that were opened under that name.
    ///
    /// The command is a fence. It needs no current catalog, because the group refuses an outdated fence.
    fn fence_command(&self, record: &GroupRecord) -> Option<Bytes> {
        let logged = self.replicas.logged(GroupId(record.group_id));
        let wanted = self.wanted_fence(record);
        // A sealed group gives up its name.
        let name = if wanted.is_sealed { "" } else { &record.name };
        let is_logged =
            logged.name == name && logged.fence.unwrap_or_default().is_sealed == wanted.is_sealed;
        let has_port =
            fence::port(logged.fence, logged.port).is_none_or(|port| Some(port) == wanted.port);
        let is_needed = !is_logged || !has_port || record.pending.is_some();
        (is_needed && fence::is_newer(wanted, logged.fence)).then(|| fence::encode(wanted, name))
    }

    pub(super) fn address_of(&self, node: NodeId) -> Option<PeerAddress> {
        address(&self.catalog.node(node.get())?.raft_address)
    }

    /// Returns a membership in which these nodes are the voters, with their addresses from the catalog.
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

    /// Returns the membership with which this node joins the group as a learner.
    fn membership_for_join(&self, record: &GroupRecord) -> Option<Membership> {
        let (role, address) = (MemberRole::Learner, self.address_of(self.node)?);
        let mut membership = self.membership(&record.nodes);
        // Omit a former node with the same address. The group's leader removes that node.
        membership
            .members
            .retain(|_, member| member.address != address);
        membership
            .members
            .insert(self.node, Member { role, address });
        Some(membership)
    }
}
