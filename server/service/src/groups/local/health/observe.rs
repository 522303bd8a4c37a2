//! Collects the observations of a running node, which are the input of the health state machine.
//!
//! That state machine decides whether the node and its replicas can serve. It gets one `Observations` value for each step, and
//! queries further details through `Lookups`.

use std::collections::BTreeSet;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::group_record::State;
use multiraft_server_cluster::internal::follow::search_targets;
use multiraft_server_cluster::internal::health::{
    Enrolment, Lookups, Observations, Replica, Standing,
};
use multiraft_server_cluster::internal::route::is_staying_voter;
use multiraft_server_cluster::internal::seats::{self, Unhealed, check_healed};
use multiraft_server_cluster::is_directory;
use multiraft_transport::credentials::SEAT_STRIDE;

use super::HostBackend;
use super::host::observe_disk;
use crate::config::Identity;
use crate::groups::{Backend, NodeParts};

// A *seat* is a machine's fixed number. Each new disk of the machine gets a new node id, which is derived from that number.
// `SEAT_STRIDE` is the difference between those ids. Two crates define it, and they must agree.
const _: () = assert!(seats::SEAT_STRIDE == SEAT_STRIDE);

/// Collects the observations for one step of the state machine, and drains the inputs that were queued for it.
pub(super) fn observe(node: &NodeParts) -> Observations<'_> {
    let backend = node.gate.backend();
    // A node is enrolled once the directory (the group that lists all nodes and groups) has a record of it. The enrolment is
    // confirmed while the node has recent contact with the directory's leader.
    let enrolment = if backend.records.recent_leader_contact().is_some() {
        Enrolment::Confirmed
    } else if backend.records.is_enrolled() {
        Enrolment::Unconfirmed
    } else {
        Enrolment::None
    };
    let inputs = std::mem::take(&mut *backend.monitor.inputs.lock());
    Observations {
        has_started: false, // `NodeParts::evaluate_health` sets it
        disk: observe_disk(&node.host, || node.host.has_room()),
        logged_entries: node.log.durable_entries().get(),
        peers: node.transport.peers().into_keys().collect(),
        connected: node.events.connected().into_iter().collect(),
        // Peers refuse this node: another process runs under its id, or they are enrolled and this node is not.
        is_shut_out: node.transport.is_shut_out(),
        enrolment,
        has_conflicting_records: backend.records.is_in_conflict(),
        // The replicas that are not in normal service, such as those without a leader.
        unsettled: node.events.unsettled(),
        failing_calls: backend.attempts.failing(),
        inputs,
        lookups: node,
    }
}

#[doc(hidden)]
impl Lookups for NodeParts {
    fn groups(&self) -> Vec<GroupId> {
        self.events.groups()
    }

    fn led(&self) -> Vec<GroupId> {
        self.events.led()
    }

    fn replica(&self, group: GroupId) -> Replica {
        self.gate.backend().observe_replica(group)
    }

    fn members(&self, group: GroupId) -> Option<Configuration> {
        self.events.configuration(group)
    }

    fn recorded_nodes(&self) -> BTreeSet<NodeId> {
        // Despite its name, this method returns only some of the recorded nodes: the directory's voters, and a few others.
        // The last argument of `search_targets` selects the others. It is constant, so each call returns the same ones.
        let mut nodes = search_targets(&self.gate.backend().catalog(), self.about.node, 0);
        nodes.remove(&self.about.node);
        nodes
    }

    /// Fails until the replicas that were lost with this machine's previous disk have been replaced.
    ///
    /// The check applies only to a node with a seat. It is skipped if the node runs without `--join` and is not enrolled, because its
    /// cluster may then have no directory.
    fn check_seat(&self) -> Result<(), Unhealed> {
        let (settings, records) = (self.gate.settings(), self.gate.backend().records());
        match settings.identity {
            Identity::Seat(_) if !settings.join.is_empty() || records.is_enrolled() => {
                check_healed(&records.read(), self.about.node.get())
            }
            Identity::Seat(_) | Identity::Node(_) => Ok(()),
        }
    }
}

impl HostBackend {
    /// Returns the state of a local replica. A replica that has stopped permanently counts as absent.
    pub(super) fn observe_replica(&self, group: GroupId) -> Replica {
        let (standing, leader) = self.events.standing_and_leader(group);
        // `fenced`: the log or the state machine has failed. `is_sealed`: the group is deleted, or was recovered without this node.
        let has_stopped = self.host.metrics().fenced.get() != 0
            || self.records.is_sealed(group, self.node_info.node);
        Replica {
            standing: if has_stopped {
                Standing::Absent
            } else {
                standing
            },
            leader,
            is_corrupt: self.machine().is_corrupt(group),
        }
    }

    /// Returns the groups that have no local replica, although the directory lists this node as a voter that is not being removed.
    pub(crate) fn missing_replicas(&self) -> Vec<GroupId> {
        let (local_groups, catalog) = (self.events.groups(), self.catalog());
        // Among the directories, only the current one counts. A recovery leaves the records of former ones behind.
        let ordinary_groups = catalog
            .groups()
            .filter(|record| !is_directory(record.group_id));
        let expected = ordinary_groups.chain(catalog.directory()).filter(|record| {
            record.state() == State::Active && is_staying_voter(record, self.node_info.node)
        });
        let expected = expected.map(|record| GroupId(record.group_id));
        expected
            .filter(|group| local_groups.binary_search(group).is_err())
            .collect()
    }
}
