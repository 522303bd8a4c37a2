//! Collects the observations of a running node, which are the input of the health state machine.
//!
//! That state machine decides whether the node and its replicas can serve. It gets one `Observations` value for each step, and
//! queries further details through `Lookups`.
//!
//! The *directory* is the Raft group that holds a record of each node and each group. `backend.records` is this node's copy of those
//! records, and `catalog()` reads that copy. A node is *enrolled* once the directory has a record of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::group_record::State;
use multiraft_server_cluster::internal::follow::search_targets;
use multiraft_server_cluster::internal::health::{
    Enrolment, Lookups, Observations, RecordedVoters, Replica, Standing,
};
use multiraft_server_cluster::internal::route::is_staying_voter;
use multiraft_server_cluster::internal::seats::{self, Unhealed, check_healed};
use multiraft_server_cluster::{is_directory, is_live, position};
use multiraft_transport::credentials::SEAT_STRIDE;

use super::HostBackend;
use super::host::observe_disk;
use crate::groups::{Backend, NodeParts};

// A *seat* is a machine's fixed number (`--seat`). With each new disk, the machine gets a new node id that is derived from its seat.
// The ids of one seat differ by multiples of `SEAT_STRIDE`. Two crates define that constant, and they must agree.
const _: () = assert!(seats::SEAT_STRIDE == SEAT_STRIDE);

/// Collects the observations for one step of the state machine, and drains the inputs that were queued for it.
pub(super) fn observe(node: &NodeParts) -> Observations<'_> {
    let backend = node.gate.backend();
    let enrolment = if backend.records.recent_leader_contact().is_some() {
        Enrolment::Confirmed
    } else if backend.records.is_enrolled() {
        Enrolment::Unconfirmed
    } else {
        Enrolment::None
    };
    let inputs = std::mem::take(&mut *backend.monitor.inputs.lock());
    let is_retired = backend.catalog().is_retired(node.about.node.get());
    Observations {
        has_started: false, // `NodeParts::evaluate_health` sets it
        disk: observe_disk(&node.host),
        logged_entries: node.log.durable_entries().get(),
        peers: node.transport.peers().into_keys().collect(),
        connected: node.events.connected().into_iter().collect(),
        // Peers refuse this node: another process runs under its id, or they are enrolled and this node is not.
        is_shut_out: node.transport.is_shut_out(),
        enrolment,
        has_conflicting_records: backend.records.is_in_conflict(),
        is_retired,
        missing: backend.missing_replicas(),
        has_streams: node.gate.outages.has_streams(),
        elections: node.events.take_elections(),
        // The replicas that are not in normal service, such as those without a leader.
        unsettled: node.events.unsettled(),
        failing_calls: backend.attempts.failing(),
        inputs,
        lookups: node,
    }
}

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
        // The result is a sample of the recorded nodes: the directory's voters, and a few others. The fixed seed makes each call
        // select the same others.
        let seed = 0;
        let mut nodes = search_targets(&self.gate.backend().catalog(), self.about.node, seed);
        nodes.remove(&self.about.node);
        nodes
    }

    fn recorded_voters(&self, group: GroupId) -> Option<RecordedVoters> {
        let catalog = self.gate.backend().catalog();
        let record = catalog.group(group.0).filter(|record| is_live(record))?;
        // A recovery of the directory creates a new group, and leaves the record of the former one behind.
        let is_former_directory = is_directory(group.0) && catalog.directory() != Some(record);
        let voters = record.nodes.iter().copied().filter_map(NodeId::new);
        (!is_former_directory).then(|| RecordedVoters {
            voters: voters.collect(),
            is_complete: record.nodes.len() >= record.voters as usize,
            may_be_unstarted: record.is_pinned
                && record.awaits_bootstraps
                && !self.events.has_left(group),
        })
    }

    /// Fails until the replicas that were lost with this machine's previous disk have been replaced.
    ///
    /// The check needs a seat and a directory. The cluster is known to have a directory if the node has `--join` or is enrolled.
    fn check_seat(&self) -> Result<(), Unhealed> {
        let (config, records) = (self.gate.config(), self.gate.backend().records());
        if config.has_seat && (!config.join.is_empty() || records.is_enrolled()) {
            check_healed(&records.read(), self.about.node.get())
        } else {
            Ok(())
        }
    }
}

/// The last result of [`HostBackend::missing_replicas`].
#[derive(Default)]
pub(super) struct MissingReplicas {
    /// The versions of the records and of the list of local replicas, from which the result was computed.
    versions: ((u32, u64), (usize, u64)),
    groups: Arc<[GroupId]>,
}

impl HostBackend {
    /// Returns the state of a local replica. A replica that has stopped permanently counts as absent.
    pub(super) fn observe_replica(&self, group: GroupId) -> Replica {
        // The *standing* is the replica's phase between its creation and normal service.
        let (standing, leader) = self.events.standing_and_leader(group);
        // The node is *fenced* after its log or its key-value store has failed. A replica is *sealed* once its group is deleted, or has
        // been recovered from a lost quorum without this node.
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
    pub(crate) fn missing_replicas(&self) -> Arc<[GroupId]> {
        let mut cached = self.monitor.missing_replicas.lock();
        let records_version = self.records.cluster().as_ref().map(position);
        let versions = (
            records_version.unwrap_or_default(),
            self.events.version_of_groups(),
        );
        if cached.versions != versions {
            let groups = self.find_missing_replicas();
            *cached = MissingReplicas { versions, groups };
        }
        Arc::clone(&cached.groups)
    }

    fn find_missing_replicas(&self) -> Arc<[GroupId]> {
        let node = self.node_info.node;
        let (local_groups, catalog) = (self.events.groups(), self.catalog());
        // The directory has a group record too. A recovery of the directory creates a new group and leaves the former record behind,
        // so only the current directory counts.
        let ordinary_groups = catalog
            .groups()
            .filter(|record| !is_directory(record.group_id));
        let expected = ordinary_groups.chain(catalog.directory()).filter(|record| {
            // A new group can be active before each of its initial members (`founders`) has created a replica.
            let will_bootstrap = || {
                record.founders.contains(&node.get())
                    && !self.events.has_left(GroupId(record.group_id))
            };
            record.state() == State::Active && is_staying_voter(record, node) && !will_bootstrap()
        });
        let expected = expected.map(|record| GroupId(record.group_id));
        expected
            .filter(|group| local_groups.binary_search(group).is_err())
            .collect()
    }
}
