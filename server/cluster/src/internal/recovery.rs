//! The rules for the two recoveries from a lost quorum. The server calls them when an operator requests a recovery, and when it handles
//! the replicas that a recovery has left out.
//!
//! - A *quorum recovery* forces a tenant's group (one that stores client data) to continue with some of its members, the *survivors*.
//!   The members that it leaves out are *outcasts*. The free functions of this module hold its rules.
//! - A *directory recovery* (`Recovery`) creates the directory anew. The directory is the Raft group that stores the records of all
//!   nodes and groups. Each node keeps a copy of them, its `Catalog`, and the recovery starts from the newest surviving copy.
//!
//! The nodes that an operator considers lost may only be partitioned away. The rules therefore refuse a recovery while a majority
//! still works, and stop the outcasts. `docs/internals/cluster.md#recoveries` gives each rule with its reason.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::raft::recovery::{RecoveryRefusal, TERM_LEAP};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::types::{NodeId, Term};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{Description, GroupRecord, NodeRecord, Records, Sighting};
use tonic::Status;

use super::names::record_of;
use crate::record::RETENTION_MILLIS;
use crate::{Catalog, founding, is_directory, position};

/// Returns the error for a request that was refused before it changed anything.
pub fn refused(why: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("nothing was changed: {why}"))
}

/// Returns the epoch of a term. An epoch is a range of `TERM_LEAP` terms. Each quorum recovery raises the group's term into the next
/// epoch, so the term alone shows that a group was recovered.
pub(super) fn epoch(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

/// Whether `node` is a member according to a `Sighting`, which is a group's state as its leader reports it. `nodes` lists the
/// voters with data, and `other_members` the learners and witnesses.
pub(crate) fn has_member(sighting: &Sighting, node: u32) -> bool {
    sighting.nodes.contains(&node) || sighting.other_members.contains(&node)
}

/// Whether a sighting shows a quorum recovery that the group's record lacks. Both of these conditions must hold:
/// - The sighting has a higher epoch than the record.
/// - The sighting lacks a recorded member. The source node (`from`) of a replica move in progress does not count.
pub(crate) fn shows_unrecorded_recovery(group: &GroupRecord, sighting: &Sighting) -> bool {
    let has_left_without_move = |node: &u32| {
        !has_member(sighting, *node)
            && group
                .r#move
                .is_none_or(|replica_move| replica_move.from != *node)
    };
    sighting.epoch > group.epoch
        && group
            .nodes
            .iter()
            .chain(&group.other_members)
            .any(has_left_without_move)
}

/// Whether an export file of this age must still be kept. An outcast saves its replica in such a file before it deletes the
/// replica. The file is kept for `RETENTION_MILLIS`, or until its group is purged (deleted for good).
pub fn is_export_kept(catalog: &Catalog, group: u32, age: Duration) -> bool {
    age < Duration::from_millis(RETENTION_MILLIS) && !is_purged_tenant(catalog, group)
}

/// Whether an operator has deleted a group's data for good. A former directory does not count, because its record is purged
/// automatically.
pub(super) fn is_purged_tenant(catalog: &Catalog, group: u32) -> bool {
    !is_directory(group) && catalog.group(group).map(GroupRecord::state) == Some(State::Purged)
}

/// Fails unless the replica on `node` may recover its group with these survivors.
pub fn check_survivor(
    catalog: &Catalog,
    node: NodeId,
    replica: &GroupStatus,
    survivors: &BTreeSet<NodeId>,
) -> Result<(), Status> {
    let (group, term) = (replica.group, replica.term);
    let voters = replica.membership.configuration().voters;
    let survivors_form_quorum = replica.membership.joint.is_none()
        && 2 * voters.intersection(survivors).count() > voters.len();
    if catalog.cluster().is_some() && is_directory(group.0) {
        return Err(refused(format!(
            "group {group} is the cluster's directory, and other nodes may have newer records than this replica: run \
             `multiraft cluster recover`"
        )));
    }
    match record_of(catalog, group, node) {
        // An earlier recovery has left this replica out: the record lists it as an outcast, or its term predates that recovery.
        Some(record) if record.outcasts.contains(&node.get()) || epoch(term) < record.epoch => {
            Err(refused(format!(
                "group {group} was recovered without the replica on node {node}: choose another survivor, or import a backup"
            )))
        }
        // Survivors that form a quorum can normally elect a leader. Recovering them is unsafe, because one of them could meanwhile
        // commit entries with a member that is considered lost.
        //
        // A pinned group, whose members the operator chooses, is exempt. Its survivors may include a witness (a voter without data),
        // and may then be unable to elect a leader although they form a quorum.
        Some(record) if survivors_form_quorum && !record.is_pinned => {
            Err(refused(RecoveryRefusal::HasQuorum))
        }
        Some(_) | None => Ok(()),
    }
}

/// Recovers the directory from the newest surviving copy of its records.
#[derive(Debug)]
pub struct Recovery {
    /// The node that runs the recovery, and creates the new directory.
    founder: NodeId,
    /// The nodes that the operator has declared lost.
    lost: Vec<u32>,
    /// The newest copy of the records that has been received so far.
    newest: Records,
    /// The nodes that were asked for their copies, and whether each has responded.
    has_responded: BTreeMap<u32, bool>,
    /// Whether another node is in contact with a leader of the directory. The directory then still works, and needs no recovery.
    has_leader: bool,
    /// A node whose copy diverges from the copies that were received before it.
    divergent_node: Option<u32>,
}

/// The next step of a directory recovery. Its founder calls `Recovery::next`, takes the step, and passes each response to
/// `Recovery::on_copy`, until the step is `CreateDirectory`.
#[derive(Debug)]
pub enum Next {
    /// Ask a survivor for its copy, and reserve ("claim") that node so that no concurrent recovery can use it.
    Claim(NodeRecord),
    /// Ask a supposedly lost node for its copy, to confirm that it does not respond.
    Probe(NodeRecord),
    /// Create the new directory with these records. They must be stored on the listed survivors first, and on the founder last.
    ///
    /// The records have a *generation* number, which rises with each recovery. When two copies meet, the higher generation wins.
    /// Storing the records on the founder first could therefore lose changes:
    /// 1. The founder stores the new generation and fails before any other node has it.
    /// 2. The other nodes run their own recovery, and then run for months. Their generation may be lower, because the number also
    ///    depends on the founder's id.
    /// 3. The founder returns, and its outdated records win.
    CreateDirectory(Records, Vec<NodeId>),
}

impl Recovery {
    /// Starts a recovery on the node `founder`. `copy` is that node's copy of the records, and `lost` has the ids of the lost nodes.
    pub fn new(founder: NodeId, copy: Records, lost: Vec<u32>) -> Self {
        Self {
            founder,
            lost,
            newest: copy,
            has_leader: false,
            divergent_node: None,
            has_responded: [(founder.get(), true)].into(),
        }
    }

    /// Handles the outcome of a `Claim` or a `Probe`, and keeps the node's copy if it is the newest so far. `response` is `None` if
    /// the node has not responded.
    pub fn on_copy(&mut self, node: &NodeRecord, response: Option<Description>) {
        let response = response.unwrap_or_default();
        let newest_cluster = self.newest.cluster.unwrap_or_default();
        // A copy from another cluster's directory counts as no response.
        let copy = response.records.filter(|copy| {
            copy.cluster
                .is_some_and(|other| other.directory_id == newest_cluster.directory_id)
        });
        self.has_leader |= copy.is_some() && response.hears_leader;
        let mut newest_catalog = Catalog::default();
        newest_catalog.apply(self.newest.clone());
        if copy
            .as_ref()
            .is_some_and(|copy| newest_catalog.contradicts(copy))
        {
            self.divergent_node = Some(node.node_id);
        }
        self.has_responded.insert(node.node_id, copy.is_some());
        // A copy's `position` is its generation and revision. The higher position is the newer one.
        if let Some(copy) = copy
            .filter(|copy| copy.cluster.as_ref().map(position) > Some(position(&newest_cluster)))
        {
            self.newest = copy;
        }
    }

    /// Returns the next step. The survivors are taken from the newest copy so far, because the founder's own copy may lack nodes.
    pub fn next(&self) -> Result<Next, Status> {
        if self.has_leader {
            return Err(refused("another node hears the directory's leader"));
        }
        if let Some(node) = self.divergent_node {
            return Err(refused(format!(
                "the records of node {node} have another history, because some disks went back in time: stop the nodes of one \
                 history, and name them in --lost"
            )));
        }
        let find_node = |id: u32| self.newest.nodes.iter().find(|node| node.node_id == id);
        let nodes = self.newest.nodes.iter();
        // A node's `wish` is the mode that was requested for it. A retired node has left the cluster for good.
        let survivors =
            nodes.filter(|node| node.wish() != Wish::Retired && !self.lost.contains(&node.node_id));
        for node in survivors.clone() {
            match self.has_responded.get(&node.node_id) {
                None => return Ok(Next::Claim(node.clone())),
                // This survivor has sent its copy.
                Some(true) => {}
                Some(false) => {
                    return Err(refused(format!(
                        "node {} does not answer, or another recovery has claimed it: start it, or name it in --lost",
                        node.node_id
                    )));
                }
            }
        }
        for &id in &self.lost {
            let node =
                find_node(id).ok_or_else(|| refused(format!("the cluster has no node {id}")))?;
            match self.has_responded.get(&id) {
                None => return Ok(Next::Probe(node.clone())),
                Some(true) => return Err(refused(format!("node {id} answers, so it is not lost"))),
                // This node has not responded, which confirms that it is lost.
                Some(false) => {}
            }
        }
        // The founder needs a record in the newest copy. A retired node may be the founder only if there are no survivors.
        let has_survivors = survivors.clone().next().is_some();
        let founder = find_node(self.founder.get());
        if founder.is_none_or(|node| node.wish() == Wish::Retired && has_survivors) {
            return Err(refused(format!(
                "node {} is retired: name another node in --endpoint",
                self.founder
            )));
        }
        let others = survivors
            .filter_map(|node| NodeId::new(node.node_id))
            .filter(|node| *node != self.founder);
        Ok(Next::CreateDirectory(
            founding::recover(self.newest.clone(), self.founder.get(), &self.lost),
            others.collect(),
        ))
    }
}
