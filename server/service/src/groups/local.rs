//! The [`Backend`] of a running node, which connects the key-value services to the engine's [`Host`].
//!
//! Request handlers use it, through their entry point `Gate`, to propose commands, to wait for reads, and to query local replicas.
//! The backend has four sources of information:
//! - `host` runs the Raft groups and their state machine.
//! - `events` tracks the leader, the term and the members of each local replica.
//! - `records` is this node's copy of the records of the *directory*, the group that lists the cluster's nodes and groups.
//! - `monitor` evaluates the health of this node and its peers. `verdicts()` returns its current conclusions.

pub(crate) mod addresses;
mod errors;
pub(crate) mod health;
mod lease_times;
pub(crate) mod peers;
mod ports;
mod replay;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::host::{Host, Timeline};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::compare::Attendance;
use multiraft_kv::{ApplyOutcome, KvMachine, StoreError};
use multiraft_logdb::LogSpace;
use multiraft_proto::admin::NodeCondition;
use multiraft_server_cluster::Catalog;
use multiraft_server_cluster::internal::health::{Settings, Standing};
use multiraft_transport::TcpTransport;
use parking_lot::{Mutex, RecursiveRwLockReadGuard, RwLock};
use rand::seq::IteratorRandom;

use self::addresses::AddressBook;
use self::errors::{propose_error, read_error};
use self::health::Monitor;
use self::health::attempts::Attempts;
use self::lease_times::Batches;
use self::ports::Ports;
use super::events::EventHub;
use super::probe::Probe;
use super::records::LocalRecords;
use super::route::{Routes, host_of};
use super::sole_tenant::KnownTenants;
use super::{Backend, HeaderInfo, NodeInfo};
use crate::access::SharedAccess;
use crate::config::{Config, Quotas};
use crate::error::BackendError;

/// The timeout of a request, as a number of election timeouts. It covers the wait for a leader, and for the result.
const REQUEST_TIMEOUT_IN_ELECTIONS: u32 = 5;

/// The lowest applied index at which a replica may serve a read.
/// A group that was just removed from this node has the applied index 0. If 0 sufficed, a read would see that group as an empty store.
const FIRST_ENTRY: Index = Index(1);

/// The [`Backend`] that serves the groups of a [`Host`].
pub struct HostBackend {
    host: Arc<Host<KvMachine>>,
    events: Arc<EventHub>,
    /// This node's identity and addresses.
    node_info: NodeInfo,
    /// The rules by which a request selects its group.
    routes: Routes,
    /// The access rules, or `None` if clients are not authenticated.
    access: Option<SharedAccess>,
    quotas: RwLock<Quotas>,
    request_timeout: Duration,
    transport: Arc<TcpTransport>,
    address_book: AddressBook,
    /// The queued requests to leaders for the remaining time of leases.
    lease_batches: Arc<Batches>,
    /// The client ports that are dedicated to single groups.
    ports: Ports,
    records: Arc<LocalRecords>,
    monitor: Monitor,
    /// The record of slow and failed calls, for the health checks.
    pub(crate) attempts: Attempts,
    /// The log's disk usage. A probe runs its query on a blocking thread, and caches the result.
    pub(super) log_space: Probe<Arc<LogSpace>>,
    /// The total and the free bytes of the data directory's file system.
    pub(super) disk_space: Probe<Option<(u64, u64)>>,
}

impl HostBackend {
    /// Returns a backend for the groups of `host`. It uses `transport` to ask peers for their addresses and for the remaining time of
    /// leases.
    pub(crate) fn new(
        host: Arc<Host<KvMachine>>,
        events: Arc<EventHub>,
        transport: Arc<TcpTransport>,
        records: Arc<LocalRecords>,
        node_info: NodeInfo,
        access: Option<SharedAccess>,
        config: &Config,
    ) -> Self {
        let election_time = config.election_timeout.max(Duration::from_secs(1));
        let request_timeout = REQUEST_TIMEOUT_IN_ELECTIONS * election_time;
        let monitor = Monitor::new(Settings {
            node: node_info.node,
            election_time,
            is_etcd_member: config.mode.member().is_some(),
        });
        let address_book = AddressBook::open(config, &events);
        Self {
            host,
            events,
            routes: Routes {
                domains: config.group_domains.clone(),
                own: host_of(&node_info.api_address).to_owned(),
            },
            node_info,
            access,
            quotas: RwLock::new(config.quotas.clone()),
            request_timeout,
            transport,
            address_book,
            lease_batches: Arc::default(),
            records,
            monitor,
            attempts: Attempts::default(),
            log_space: Probe::default(),
            disk_space: Probe::default(),
            ports: Ports {
                host: config.api_host.clone(),
                offset: config.group_port_offset,
                states: Mutex::default(),
            },
        }
    }

    /// Returns this node's copy of the directory's records.
    pub(crate) fn catalog(&self) -> RecursiveRwLockReadGuard<'_, Catalog> {
        self.records.read()
    }

    /// Replaces the quotas and rate limits.
    pub fn set_quotas(&self, quotas: Quotas) {
        *self.quotas.write() = quotas;
    }

    /// Returns the storage quota, in bytes, that the node's settings give to a group with this id and name.
    pub fn quota_of(&self, group: GroupId, name: Option<String>) -> u64 {
        self.quotas.read().bytes.of(group, || name)
    }
}

impl Backend for HostBackend {
    async fn propose(
        &self,
        group: GroupId,
        command: Bytes,
        timeline: Option<&Arc<Timeline>>,
    ) -> Result<ApplyOutcome, BackendError> {
        // A nearly full disk keeps a reserve of space for deletions. A proposal is refused in either of two cases:
        // - The store has no space left for any command of this group, not even for a deletion.
        // - The health monitor has `declined` the group, which can commit without this node. That saves the reserve for the groups
        //   that need this node for their quorum.
        if self.host.machine().lacks_room_for_group(group)
            || self.verdicts().declined.contains(&group)
        {
            return Err(BackendError::DiskFull);
        }
        if self.host.machine().is_store_full() {
            return Err(BackendError::Unavailable(StoreError::Full.to_string()));
        }
        let proposal = self
            .host
            .propose_timed(group, command, self.request_timeout, timeline);
        let attempt = self.attempts.begin(group, self.node_info.node);
        let outcome = proposal.await.inspect(|_| attempt.succeed());
        outcome.map_err(|error| self.refine(propose_error(error)))
    }

    async fn read_barrier(&self, group: GroupId) -> Result<Index, BackendError> {
        let attempt = self.attempts.begin(group, self.node_info.node);
        let index = self
            .host
            .read_index_within(group, self.request_timeout)
            .await;
        let index = index.inspect(|_| attempt.succeed());
        index.map_err(|error| self.refine(read_error(error)))
    }

    /// Checks that the local replica may serve a serializable read, however stale the replica is.
    ///
    /// Returns the index that the read requires to be applied. That index is always `FIRST_ENTRY`, whatever the replica's progress.
    fn check_local(&self, group: GroupId) -> Result<Index, BackendError> {
        // A replica is "sealed" if its group is deleted, or has recovered from a lost quorum without it. It must never serve again.
        if self.records.is_sealed(group, self.node_info.node) {
            return Err(self.refine(BackendError::UnknownGroup(group)));
        }
        match self.events.standing(group) {
            Standing::Absent => Err(self.refine(BackendError::UnknownGroup(group))),
            Standing::Witness | Standing::NoState => Err(self.no_data_error(group)),
            // The replica has a state, and is either still catching up after its start, or has caught up.
            Standing::Replaying | Standing::Current => {
                // "Fenced" is the engine's term for a node whose log or store has failed.
                let has_storage_failed = self.host.metrics().fenced.get() != 0;
                if has_storage_failed {
                    Err(BackendError::Fenced)
                } else {
                    Ok(FIRST_ENTRY)
                }
            }
        }
    }

    /// Checks that the replica still receives the group's new writes ("news"). It fails, for example, if the replica is cut off from
    /// its leader, or its disk hangs. Watches that keep getting the error end, and their clients move to another node.
    fn check_news(&self, group: GroupId) -> Result<(), BackendError> {
        self.check_streams(group)
    }

    fn is_current(&self, group: GroupId) -> bool {
        self.events.standing(group) == Standing::Current
    }

    /// Waits until the replica has finished its *replay*, with the timeout of a read. A replay begins when the replica starts or is
    /// rebuilt. It ends when the replica has got a read index, and has applied its log up to that index.
    async fn catch_up(&self, group: GroupId) -> Result<(), BackendError> {
        while let Some(replay) = self.events.replay(group) {
            Box::pin(self.complete_replay(group, replay)).await?;
        }
        Ok(())
    }

    fn condition(&self) -> NodeCondition {
        self.verdicts().condition().into()
    }

    /// Whether client streams should move to other nodes, because this node has just become unhealthy or been cut off.
    fn is_evicting(&self) -> bool {
        self.verdicts().is_evicting
    }

    /// Checks that load balancers should send clients to this node. The error is the reason to avoid it: its storage has failed, its
    /// disk hangs while a peer is healthy, or it is isolated from its peers.
    fn check_useful(&self) -> Result<(), &'static str> {
        self.verdicts().unusable_reason().map_or(Ok(()), Err)
    }

    async fn lease_remaining(
        &self,
        group: GroupId,
        min_applied: Index,
        id: i64,
    ) -> Result<Option<Duration>, BackendError> {
        self.remaining_at_leader(group, min_applied, id)
            .await
            .map(Some)
    }

    fn report_damage(&self, group: GroupId, what: String) {
        self.host.report_damage(group, what);
    }

    /// Requests that the applied entries are compacted out of the local Raft log, except those that a live peer still needs. The state
    /// machine keeps its data. etcd's `Defragment` uses this, because the log may still contain deleted values.
    fn empty_log(&self, group: GroupId) {
        // The second argument is the number of entries to keep.
        self.host.shorten_log(group, 0);
    }

    /// Requests a leadership transfer to a connected voter that is not in `excluded`.
    fn hand_over(&self, group: GroupId, excluded: &BTreeSet<u64>) {
        let voters = self.voters(group);
        let connected = self.events.connected().into_iter();
        let successors = connected.filter(|node| {
            let member = u64::from(node.get());
            voters.contains(&member) && !excluded.contains(&member)
        });
        // The choice is random, because a fixed successor might refuse each time.
        if let Some(successor) = successors.choose(&mut rand::rng()) {
            self.host.transfer_leadership(group, successor);
        }
    }

    fn header_info(&self) -> HeaderInfo {
        let member_id = u64::from(self.node_info.node.get());
        HeaderInfo {
            cluster_id: self.node_info.cluster_id,
            member_id,
        }
    }

    /// Returns the cluster id for a group's response headers.
    ///
    /// To etcd's clients each group is a cluster. A group therefore has its own id, so that a client can detect that it has reached
    /// another group. The id derives from the ids of the cluster and the group, so it never changes and needs no storage.
    ///
    /// A stored group can have a founding format below 2. It keeps the id of the whole cluster, which its clients already know.
    fn cluster_id(&self, group: GroupId) -> u64 {
        let cluster = self.node_info.cluster_id;
        let initial_format = self
            .events
            .format(group, |membership| membership.formats.founded_in());
        // A command format is a version of the encoding of log entries. Only a group that was created with format 2 or later has its
        // own id. `initial_format` is 0 if it was not recorded, and `None` if the group has no local replica.
        if initial_format.is_none_or(|format| format < 2) {
            return cluster;
        }
        // The multiplier is odd, so no two groups of a cluster have the same id. The id 0 is avoided, because it reads as unset.
        let derived_id =
            (cluster.rotate_left(32) ^ u64::from(group.0)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        derived_id.max(1)
    }

    /// Returns the newest command format that the group allows and all its voters support, or 0 if it has no local replica.
    fn command_format(&self, group: GroupId) -> u32 {
        self.events
            .format(group, Membership::usable_format)
            .unwrap_or(0)
    }

    fn machine(&self) -> &KvMachine {
        self.host.machine()
    }

    fn term(&self, group: GroupId) -> u64 {
        self.events.term(group).unwrap_or_default().0
    }

    /// Whether the disk lacks free space for new data.
    fn lacks_room(&self) -> bool {
        self.host.machine().lacks_room_to_grow()
    }

    /// Whether each quorum of the group includes a voter whose disk is full.
    fn quorum_lacks_room(&self, group: GroupId) -> bool {
        let configuration_and_leader =
            || Some((self.events.configuration(group)?, self.events.leader(group)));
        self.verdicts()
            .needs_full_voter(group, configuration_and_leader)
    }

    /// Returns a group's storage quota. A quota in the directory's record takes precedence over the node's settings.
    fn group_quota(&self, group: GroupId) -> u64 {
        let from_settings = || {
            self.quotas
                .read()
                .bytes
                .of(group, || self.machine().name(group))
        };
        self.records
            .policy(group)
            .quota_bytes
            .unwrap_or_else(from_settings)
    }

    /// Returns a group's rate limit. A limit in the directory's record takes precedence over the node's settings.
    fn group_rate(&self, group: GroupId) -> u32 {
        let from_settings = || {
            self.quotas
                .read()
                .rate
                .of(group, || self.machine().name(group))
        };
        self.records
            .policy(group)
            .rate
            .unwrap_or_else(from_settings)
    }

    /// Returns the groups that this node leads.
    fn led(&self) -> Vec<GroupId> {
        self.events.led()
    }

    /// Counts the voters and the reachable members, for the corruption check that compares the replicas' states. A witness has no
    /// state, and counts as neither.
    fn attendance(&self, group: GroupId) -> Option<Attendance> {
        let membership = self.events.membership(group)?;
        let connected_peers = self.events.connected();
        let (mut voters, mut connected) = (0, 0);
        for (node, member) in &membership.members {
            let is_reachable = *node == self.node_info.node || connected_peers.contains(node);
            match member.role {
                MemberRole::Voter => voters += 1,
                MemberRole::Learner => {}
                MemberRole::Witness => continue,
            }
            connected += u32::from(is_reachable);
        }
        Some(Attendance { voters, connected })
    }

    fn voters(&self, group: GroupId) -> BTreeSet<u64> {
        let membership = self.events.membership(group).unwrap_or_default();
        let members = membership.members.iter();
        let voters = members.filter(|(_, member)| member.role == MemberRole::Voter);
        voters.map(|(node, _)| u64::from(node.get())).collect()
    }

    fn is_member(&self, group: GroupId, member: u64) -> bool {
        let membership = self.events.membership(group).unwrap_or_default();
        let mut members = membership.members.keys();
        members.any(|node| u64::from(node.get()) == member)
    }

    fn has_leader(&self, group: GroupId) -> bool {
        self.events.leader(group).is_some()
    }

    fn records(&self) -> &Arc<LocalRecords> {
        &self.records
    }

    fn known_tenants(&self) -> KnownTenants {
        let catalog = self.records.read();
        let recorded = KnownTenants::in_records(&catalog);
        self.events
            .add_tenants(recorded, |group| catalog.group(group.0).is_none())
    }

    fn routes(&self) -> &Routes {
        &self.routes
    }

    fn access(&self) -> Option<&SharedAccess> {
        self.access.as_ref()
    }
}
