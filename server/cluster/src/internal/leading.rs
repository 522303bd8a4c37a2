//! The stateless decisions of the directory's leader: whether it may lead, which records a request (an `Order`) changes, and when
//! that request is complete. The leader's step function (`leader`) and the server's request handler call them.
//!
//! The *directory* is the Raft group that stores the records of all nodes and groups. Each node also keeps a *copy* of the records.
//! A *recovery* replaces a directory that has lost its quorum. It raises the `generation`, and each generation has a Raft group of
//! its own. The *cluster record* holds the generation and the revision of the records, which together are their `position`.

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::UpdateGroupRequest;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::update_group_request::Setting;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, NodeRecord};
use multiraft_server_client::refusal::Advice;
use tonic::Status;

use crate::record::{is_sealed, label};
use crate::{Catalog, Change, Directory, directory_group, is_live, list, position};

/// Returns the error for a request that needs the directory's leader while none is reachable.
pub fn no_leader() -> Status {
    Advice::InMessage.attach(Status::unavailable(
        "multiraft: the cluster's directory has no leader that this node reaches: existing groups are served, but nothing can be \
         created, changed or ruled out (see `multiraft node list`)",
    ))
}

/// Returns the error for two copies of the records with divergent histories.
pub fn divergent_histories_error() -> Status {
    Status::failed_precondition(
        "multiraft: the directory's records have two histories, because some disks went back in time: each node keeps its own \
         records and replicas; export the groups that you need from one side, and then stop and replace that side's nodes",
    )
}

/// Checks that a node may lead the directory's Raft group `group`. `log` is the cluster record that results from that group's log.
/// `copy` is the cluster record in the node's own copy.
///
/// The copy can be ahead of the log after a recovery, or after the log was rolled back. A node with such a copy must not lead, because
/// it would give out ids and revisions a second time.
pub(super) fn check_log_is_current(
    group: GroupId,
    log: &ClusterRecord,
    copy: &ClusterRecord,
) -> Result<(), Status> {
    if group.0 == directory_group(log.generation) && position(copy) <= position(log) {
        return Ok(());
    }
    Err(Advice::InMessage.attach(Status::unavailable(
        "multiraft: a copy of the records is newer than the directory's log: if no other node leads the directory, run \
         `multiraft cluster recover`",
    )))
}

/// Returns the nodes that the leader must contact to compare copies of the records. The side with the newer copy sends it to the other.
///
/// A node normally gets new records in the response to its periodic health report. The list has the nodes that are not up, and so
/// miss that exchange.
///
/// After a recovery (a `generation` above 0), the list includes the retired (permanently removed) nodes, because they may still run
/// the former directory.
pub fn nodes_to_compare(directory: &Directory, leader: NodeId) -> Vec<NodeId> {
    let catalog = directory.catalog();
    // A node's `wish` is the mode that was requested for it.
    let is_retired = |node: &&NodeRecord| node.wish() == Wish::Retired;
    // A retired node is skipped if an active node has taken over its address.
    let has_unused_address = |node: &&NodeRecord| {
        catalog
            .nodes()
            .all(|other| is_retired(&other) || other.raft_address != node.raft_address)
    };
    let retired = catalog
        .nodes()
        .filter(|_| directory.cluster().generation > 0)
        .filter(is_retired)
        .filter(has_unused_address);
    let nodes = directory
        .nodes_not_up()
        .chain(retired)
        .filter_map(|node| NodeId::new(node.node_id));
    nodes.filter(|node| *node != leader).collect()
}

/// Whether an order depends on the nodes' health. The leader delays such an order until it has their first health reports.
pub fn needs_reports(order: &Order) -> bool {
    use Order::{Adopt, Barrier, Enrol, Register, Survey, UpdateCluster};
    !matches!(
        order,
        Barrier(_) | Survey(_) | Adopt(_) | Enrol(_) | Register(_) | UpdateCluster(_)
    )
}

/// Returns the change of the records that an order causes. `Adopt` adds running nodes to the cluster and needs their descriptions,
/// so [`Directory::enrol`] handles it separately.
pub(super) fn change_for_order(directory: &mut Directory, order: &Order) -> Result<Change, Status> {
    match order {
        // A `Barrier` only confirms the leadership. `Survey` and `Plan` only read the cluster's state and the planned replica moves.
        Order::Barrier(_) | Order::Survey(_) | Order::Plan(_) | Order::Adopt(_) => {
            Ok(Change::default())
        }
        Order::CreateGroups(request) => directory.create_groups(request),
        Order::UpdateGroup(request) => directory.update_group(request),
        Order::DeleteGroup(request) => directory.delete_group(request),
        Order::UndeleteGroup(request) => directory.undelete_group(request),
        Order::ReplaceGroup(request) => directory.replace_group(request),
        Order::RestoreGroup(request) => directory.restore_group(request),
        Order::UpdateNode(request) => directory.update_node(request),
        Order::UpdateCluster(request) => directory.update_cluster(request),
        Order::Enrol(node) => directory.enrol(vec![node.clone()]),
        Order::CheckRecovery(survivors) => directory.check_recovery(survivors),
        Order::Register(group) => directory.register(group),
    }
}

/// The progress of an order that has changed a group's record.
///
/// A rename, deletion or replacement must also be written to the group's own log. That entry is called a *fence*, and the record's
/// `pending` field is set until then.
#[derive(Debug)]
pub enum Completion<'a> {
    /// The order is complete.
    Done(&'a GroupRecord),
    /// The order counts as complete, although its fence is not logged yet. That fence only gives the group a name or a port, or
    /// lets it serve again, so a warning is enough.
    DoneBeforeFence(&'a GroupRecord),
    /// The order is incomplete until its fence is logged, because that fence takes away the group's name or clients. The status is the
    /// error for a caller that stops waiting.
    Pending(Status),
}

fn sets_port(request: &UpdateGroupRequest) -> bool {
    request.policy.is_some_and(|policy| policy.port != 0)
        || request.unset().any(|setting| setting == Setting::Port)
}

/// Returns the progress of an order that has changed `group`.
pub fn completion<'a>(
    catalog: &'a Catalog,
    order: &Order,
    group: GroupId,
) -> Result<Completion<'a>, Status> {
    // `find` takes a group's name, or its id as text.
    let record = catalog.find(&group.to_string())?;
    let done_with_or_without_fence = |record: &'a GroupRecord| match record.pending {
        Some(_) => Completion::DoneBeforeFence(record),
        None => Completion::Done(record),
    };
    // A fence must be awaited in two cases. A sealed (deleted or replaced) group must stop serving its clients. A renamed group must
    // stop serving under its former names, which are in `pending.names`.
    let must_await_fence = record
        .pending
        .as_ref()
        .is_some_and(|pending| is_sealed(record) || !pending.names.is_empty());
    Ok(match order {
        // A former port stays reserved until the fence is logged, so no client of another group can reach this one.
        Order::UpdateGroup(request) if request.name.is_none() && sets_port(request) => {
            done_with_or_without_fence(record)
        }
        // Any other update without a rename needs no fence. A pending fence belongs to another order.
        Order::UpdateGroup(request) if request.name.is_none() => Completion::Done(record),
        // `successor` is the id of the group that replaces this one, or 0 if there is none. A mismatch means that a later order has
        // changed the record's successor.
        Order::ReplaceGroup(request) if request.successor != record.successor => {
            return Err(Status::aborted(format!(
                "group {} was not replaced: another command came between",
                label(record)
            )));
        }
        // The replaced group is already deleted, so only the fence of its successor can still be missing.
        Order::ReplaceGroup(request) if request.successor != 0 && !is_live(record) => {
            done_with_or_without_fence(catalog.find(&request.successor.to_string())?)
        }
        _ if must_await_fence => Completion::Pending(Status::failed_precondition(format!(
            "the change is recorded, but group {} (id {group}) has not logged it, and keeps its former name reserved: the change \
             completes when most of the nodes {} take writes, or when the command is repeated with --force",
            label(record),
            list(&record.nodes)
        ))),
        _ => done_with_or_without_fence(record),
    })
}
