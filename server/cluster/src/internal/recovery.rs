//! The rules of the two recoveries: of a group's quorum, and of the directory.
//!
//! Both continue without members that may only be cut off. The rules refuse a recovery beside a working majority, and stop
//! the members that it has left out. `docs/internals/cluster.md#recoveries` gives each rule with its reason.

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
use crate::record::KEPT_MILLIS;
use crate::{Catalog, founding, is_directory, position};

/// A refusal before any change.
pub fn refused(why: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("nothing was changed: {why}"))
}

/// The epoch of a term. Each recovery of a quorum leaps into the next one, and needs no directory for that.
pub(super) fn epoch(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

pub(crate) fn has_member(seen: &Sighting, node: u32) -> bool {
    seen.nodes.contains(&node) || seen.other_members.contains(&node)
}

/// Whether a report shows a recovery that the record lacks: the term has leapt, and members have gone without a move.
pub(crate) fn is_unrecorded(group: &GroupRecord, seen: &Sighting) -> bool {
    let is_gone =
        |node: &u32| !has_member(seen, *node) && group.r#move.is_none_or(|step| step.from != *node);
    seen.epoch > group.epoch && group.nodes.iter().chain(&group.other_members).any(is_gone)
}

/// Whether an outcast's data of this age stays. The purge of a tenant ends it early.
pub fn is_export_kept(catalog: &Catalog, group: u32, age: Duration) -> bool {
    age < Duration::from_millis(KEPT_MILLIS) && !is_purged_tenant(catalog, group)
}

/// Whether an operator has given up a group's data. The record of a former directory is purged without that.
pub(super) fn is_purged_tenant(catalog: &Catalog, group: u32) -> bool {
    !is_directory(group) && catalog.group(group).map(GroupRecord::state) == Some(State::Purged)
}

/// Whether the replica on `node` may go on with these survivors.
pub fn check_survivor(
    catalog: &Catalog,
    node: NodeId,
    replica: &GroupStatus,
    survivors: &BTreeSet<NodeId>,
) -> Result<(), Status> {
    let (group, term, voters) = (
        replica.group,
        replica.term,
        replica.membership.configuration().voters,
    );
    let are_quorum = replica.membership.joint.is_none()
        && 2 * voters.intersection(survivors).count() > voters.len();
    if catalog.cluster().is_some() && is_directory(group.0) {
        return Err(refused(format!(
            "group {group} is the cluster's directory, and other nodes may have newer records than this replica: run \
             `multiraft cluster recover`"
        )));
    }
    match record_of(catalog, group, node) {
        Some(record) if record.outcasts.contains(&node.get()) || epoch(term) < record.epoch => {
            Err(refused(format!(
                "group {group} was recovered without the replica on node {node}: choose another survivor, or import a backup"
            )))
        }
        // Only a witness is a reason for that. A survivor could meanwhile commit with a member that is taken for lost.
        Some(record) if are_quorum && !record.is_pinned => Err(refused(RecoveryRefusal::HasQuorum)),
        Some(_) | None => Ok(()),
    }
}

/// The recovery of a directory, from the newest copy of its records.
#[derive(Debug)]
pub struct Recovery {
    founder: NodeId,
    lost: Vec<u32>,
    newest: Records,
    /// The nodes that were asked, and whether each has answered.
    asked: BTreeMap<u32, bool>,
    /// A survivor hears a leader that the founder does not reach.
    has_leader: bool,
    /// A node whose copy has another history than those before it.
    dissenter: Option<u32>,
}

/// What the founder does next.
#[derive(Debug)]
pub enum Next {
    /// It claims a survivor and asks for its copy.
    Claim(NodeRecord),
    /// It asks a lost node for its copy.
    Probe(NodeRecord),
    /// These survivors store the records, and the founder does so last. Otherwise: 1. the founder alone has a generation, and
    /// fails; 2. the others recover with a lower one, and run for months; 3. the founder returns, and its records win.
    Found(Records, Vec<NodeId>),
}

impl Recovery {
    pub fn new(founder: NodeId, copy: Records, lost: Vec<u32>) -> Self {
        Self {
            founder,
            lost,
            newest: copy,
            has_leader: false,
            dissenter: None,
            asked: [(founder.get(), true)].into(),
        }
    }

    /// Takes a node's copy. `None`: the node does not answer.
    pub fn on_copy(&mut self, node: &NodeRecord, answer: Option<Description>) {
        let answer = answer.unwrap_or_default();
        let own = self.newest.cluster.unwrap_or_default();
        let copy = answer.records.filter(|copy| {
            copy.cluster
                .is_some_and(|other| other.directory_id == own.directory_id)
        });
        self.has_leader |= copy.is_some() && answer.hears_leader;
        let mut newest = Catalog::default();
        newest.apply(self.newest.clone());
        if copy.as_ref().is_some_and(|copy| newest.contradicts(copy)) {
            self.dissenter = Some(node.node_id);
        }
        self.asked.insert(node.node_id, copy.is_some());
        if let Some(copy) =
            copy.filter(|copy| copy.cluster.as_ref().map(position) > Some(position(&own)))
        {
            self.newest = copy;
        }
    }

    /// A newer copy may list nodes that the founder's lacks.
    pub fn next(&self) -> Result<Next, Status> {
        if self.has_leader {
            return Err(refused("another node hears the directory's leader"));
        }
        if let Some(node) = self.dissenter {
            return Err(refused(format!(
                "the records of node {node} have another history, because some disks went back in time: stop the nodes of one \
                 history, and name them in --lost"
            )));
        }
        let find = |id: u32| self.newest.nodes.iter().find(|node| node.node_id == id);
        let nodes = self.newest.nodes.iter();
        let survivors =
            nodes.filter(|node| node.wish() != Wish::Retired && !self.lost.contains(&node.node_id));
        for node in survivors.clone() {
            match self.asked.get(&node.node_id) {
                None => return Ok(Next::Claim(node.clone())),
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
            let node = find(id).ok_or_else(|| refused(format!("the cluster has no node {id}")))?;
            match self.asked.get(&id) {
                None => return Ok(Next::Probe(node.clone())),
                Some(true) => return Err(refused(format!("node {id} answers, so it is not lost"))),
                Some(false) => {}
            }
        }
        if find(self.founder.get())
            .is_none_or(|node| node.wish() == Wish::Retired && survivors.clone().next().is_some())
        {
            return Err(refused(format!(
                "node {} is retired: name another node in --endpoint",
                self.founder
            )));
        }
        let others = survivors
            .filter_map(|node| NodeId::new(node.node_id))
            .filter(|node| *node != self.founder);
        Ok(Next::Found(
            founding::recover(self.newest.clone(), self.founder.get(), &self.lost),
            others.collect(),
        ))
    }
}
