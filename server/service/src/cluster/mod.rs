//! Connects this node to the cluster's directory, which is a Raft group that holds a record of each node and each group.
//!
//! Each node has one `Agent`, which is its client of the directory. A node is *enrolled* once the directory has bound the node's id
//! to its disk. The agent then keeps a *local copy* of all records.
//!
//! ```text
//!            ┌─ reports ──▶ leader: observes, plans, writes the directory's log ─┐
//! every node ┤                                                                   │
//!            └─ steward ◀── its copy of the records ◀── the leader, or any peer ◀┘
//! ```
//! The directory's leader sends no commands to the nodes; it only writes records. A task on each node, the [`steward`], makes the
//! node's replicas agree with those records.
//!
//! An [`Order`] is a request *to* that leader, such as an operator's request to create a group. `Agent::submit` sends it.
//!
//! This module has the timers and the network calls. The decision logic is in [`multiraft_server_cluster::internal`].

mod adoption;
mod follow;
pub(crate) mod joining;
mod leader;
pub(crate) mod links;
mod manual;
mod outcasts;
mod peer;
mod recovery;
mod steward;
mod storage;
pub(crate) mod used_ids;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    ClusterRecord, NodeRecord, Outcome, Records, SubmitRequest, SurveyRequest, SurveyResponse,
};
use multiraft_server_client::NOT_ENROLLED;
use multiraft_server_cluster::internal::follow::{CONTACT_LIFETIME, GroupUpdate};
use multiraft_server_cluster::internal::leading::{divergent_histories_error, no_leader};
use multiraft_server_cluster::{address, position};
use multiraft_transport::socket::is_wildcard;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use self::adoption::Claim;
use self::leader::Leader;
use self::links::Links;
use crate::groups::records::{LocalRecords, now};
use crate::groups::{Backend, NodeParts};
use crate::spawning::SpawnBoxed;

/// How long an order is retried while the directory has no reachable leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// The limit for two waits: for the result of a read-only order, and for the local copy to receive the changes of any order.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The node's client of the directory, which also runs the directory's leader and the steward.
pub(crate) struct Agent {
    node: NodeParts,
    /// The connections to other nodes.
    pub links: Links,
    /// Prevents the reuse of a group id that the directory has assigned and then forgotten. The directory forgets its latest ids if
    /// all disks are reset to older copies.
    used_ids: Option<Arc<dyn used_ids::UsedIds>>,
    /// Set while this node leads the directory.
    leading: Mutex<Option<Arc<Leader>>>,
    /// The updates about groups that are queued for the directory's leader.
    outbox: Mutex<BTreeMap<GroupId, GroupUpdate>>,
    /// Wakes the task that sends the outbox.
    update_queued: Notify,
    /// Wakes the steward for replicas that were started manually.
    new_replicas: Notify,
    /// The start time and the result of the last read barrier, which is an empty order that brings the local copy up to date.
    last_barrier: tokio::sync::Mutex<Option<(Instant, Result<(), Status>)>>,
    /// Locked while a replica is exported to a file, so that two exports do not count on the same free space.
    exporting: tokio::sync::Mutex<()>,
    /// Locked during `cluster init`, so that a concurrent call finds the new directory and adopts its own nodes into it.
    initialising: tokio::sync::Mutex<()>,
    /// Locked while the node enrols, or creates or recovers the directory.
    ///
    /// The value is the last claim on this node. A procedure that enrols several nodes at once first reserves ("claims") each of them.
    enrolling: tokio::sync::Mutex<Option<Claim>>,
}

/// Returns the error of a node without a directory.
fn not_enrolled() -> Status {
    let mut status = Status::failed_precondition(
        "this node is not enrolled in a directory: run `multiraft cluster init`, or start the node with --join",
    );
    let marker_value = MetadataValue::from_static("1");
    status.metadata_mut().insert(NOT_ENROLLED, marker_value);
    status
}

/// Returns the address if other machines can dial it. A wildcard or a malformed address gives an empty string.
fn dialable(text: &str) -> String {
    let address = address(text).filter(|address| !is_wildcard(&address.host));
    address.map_or_default(|address| address.to_string())
}

impl Agent {
    pub fn new(node: NodeParts, used_ids: Option<Arc<dyn used_ids::UsedIds>>) -> Arc<Self> {
        Arc::new(Self {
            links: Links::new(
                Arc::clone(&node.transport),
                node.gate.backend().election_time(),
            ),
            used_ids: used_ids.or_else(|| used_ids::without_bucket(&node)),
            node,
            leading: Mutex::default(),
            outbox: Mutex::default(),
            update_queued: Notify::new(),
            new_replicas: Notify::new(),
            last_barrier: tokio::sync::Mutex::default(),
            exporting: tokio::sync::Mutex::default(),
            initialising: tokio::sync::Mutex::default(),
            enrolling: tokio::sync::Mutex::default(),
        })
    }

    /// Spawns the agent's tasks. The tasks that need the directory start once the node is enrolled.
    pub fn spawn(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        // This task saves the local copy to a file.
        tasks.spawn_boxed(Arc::clone(self.records()).keep_saved());
        // This task writes a stopped replica to a file before its deletion, because it may hold the last copy of a write.
        tasks.spawn_boxed(Arc::clone(self).export_stopped_replicas());
        let agent = Arc::clone(self);
        tasks.spawn_boxed(async move {
            agent.join().await;
            agent.wait_until(|| agent.is_enrolled()).await;
            // An *outcast* is a replica that was excluded from its group. This call makes the Raft engine stop such a replica and keep
            // its data, because the directory decides when the replica is deleted.
            agent
                .records()
                .keep_outcasts_if_enrolled(agent.node.host.supervision());
            let mut tasks = JoinSet::new();
            tasks.spawn_boxed(Arc::clone(&agent).expire_exports());
            tasks.spawn_boxed(Arc::clone(&agent).keep_records_current());
            tasks.spawn_boxed(Arc::clone(&agent).send_updates());
            tasks.spawn_boxed(Arc::clone(&agent).lead_when_elected());
            tasks.spawn_boxed(agent.run_steward());
            tasks.join_all().await;
        });
    }

    fn records(&self) -> &Arc<LocalRecords> {
        self.node.gate.backend().records()
    }

    /// Returns all records in the local copy, which are those written since revision 0.
    fn all_records(&self) -> Records {
        self.records().read().since(0)
    }

    pub fn is_enrolled(&self) -> bool {
        self.records().is_enrolled()
    }

    /// Returns the cluster's record. Fails if the node is not enrolled.
    pub fn cluster(&self) -> Result<ClusterRecord, Status> {
        self.records().cluster().ok_or_else(not_enrolled)
    }

    /// Fails if the node is not enrolled.
    fn check_enrolled(&self) -> Result<(), Status> {
        self.cluster().map(drop)
    }

    fn id(&self) -> u32 {
        self.node.about.node.get()
    }

    /// Returns the record by which this node describes itself.
    fn own_record(&self) -> NodeRecord {
        let about = &self.node.about;
        NodeRecord {
            node_id: self.id(),
            // The incarnation is the random id of the node's disk.
            incarnation: about.incarnation,
            raft_address: dialable(&about.raft_address),
            api_address: about.api_address.clone(),
            zone: self.node.gate.config().zone.clone(),
            ..NodeRecord::default()
        }
    }

    /// Applies a peer's records to the local copy, unless they contradict it. A contradiction means that the two histories
    /// have diverged, which can happen after disks were reset to older copies.
    fn apply_records(&self, records: Records) {
        if self.records().read().contradicts(&records) {
            return self.log_divergent_histories();
        }
        let has_nodes = !records.nodes.is_empty();
        if self.records().apply(records) && has_nodes {
            // The transport accepts only enrolled peers, so it needs the new list of nodes.
            self.records().admit_peers(&self.node.transport);
        }
    }

    /// Logs that a peer's records contradict the local ones, once for each conflict.
    fn log_divergent_histories(&self) {
        if self.records().record_contradiction() {
            tracing::error!(
                cause = divergent_histories_error().message(),
                "a peer's records are refused"
            );
        }
    }

    /// Waits until the condition holds. It is checked after each change of the local copy.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.records().changes();
        while !condition() && changes.changed().await.is_ok() {}
    }

    /// Returns the time since the last response of the directory's leader.
    pub fn contact_age(&self) -> Option<Duration> {
        self.records()
            .contact()
            .map(|contact| now().saturating_sub(contact.at))
    }

    /// Sends an order to the directory's leader. Returns when the local copy contains the result.
    pub async fn submit(&self, order: Order) -> Result<Outcome, Status> {
        self.check_enrolled()?;
        let (request, started_at) = (SubmitRequest { order: Some(order) }, Instant::now());
        let outcome = loop {
            let submitted = match self.records().recent_leader_contact() {
                Some(contact) => self.submit_to(contact.leader, request.clone()).await,
                None => Err(no_leader()),
            };
            match submitted {
                Err(status) if status.code() == Code::Unavailable => {
                    if started_at.elapsed() > LEADER_TIMEOUT {
                        return Err(status);
                    }
                    sleep(RETRY_PAUSE).await;
                }
                submitted => break submitted?,
            }
        };
        // The cluster's record carries the version of all records, which `position` extracts. The local copy must reach the version
        // that contains the order's changes.
        let cluster_after_order = outcome.changed.as_ref().and_then(|changed| changed.cluster);
        let result_version = position(&cluster_after_order.unwrap_or_default());
        let has_result = || {
            self.cluster()
                .is_ok_and(|local| position(&local) >= result_version)
        };
        timeout(READ_TIMEOUT, self.wait_until(has_result)).await.map_err(|_| {
            Status::unavailable("the directory has done it, but this node has not received the records yet: try again")
        })?;
        Ok(outcome)
    }

    /// As [`Self::submit`], for a read-only order. Fails at once if the directory's leader has not responded for a long time.
    async fn submit_read(&self, order: Order) -> Result<Outcome, Status> {
        self.check_enrolled()?;
        if self
            .contact_age()
            .is_some_and(|age| age > 2 * CONTACT_LIFETIME)
        {
            return Err(no_leader());
        }
        let read = timeout(READ_TIMEOUT, self.submit(order)).await;
        read.unwrap_or_else(|_| Err(no_leader()))
    }

    /// Waits until the local copy has every change that was acknowledged before the call.
    /// Concurrent callers share one read barrier.
    pub async fn await_current_records(&self) -> Result<(), Status> {
        let called_at = Instant::now();
        let mut last_barrier = self.last_barrier.lock().await;
        // A barrier that has started after this call covers all changes that the caller needs.
        if let Some((_, result)) = last_barrier
            .as_ref()
            .filter(|(started_at, _)| *started_at > called_at)
        {
            return result.clone();
        }
        let started_at = Instant::now();
        let result = self
            .submit_read(Order::Barrier(SurveyRequest {}))
            .await
            .map(drop);
        *last_barrier = Some((started_at, result.clone()));
        result
    }

    /// Returns the cluster's state (a *survey*) from the directory's leader, or from the local copy if the leader does not respond.
    pub async fn survey(&self) -> Result<SurveyResponse, Status> {
        self.check_enrolled()?;
        let outcome = self.submit_read(Order::Survey(SurveyRequest {})).await;
        let survey = outcome.ok().and_then(|outcome| outcome.survey);
        Ok(survey.unwrap_or_else(|| self.records().read().survey()))
    }

    /// Returns the cluster's state without a network call, if this node is the directory's leader.
    pub fn leader_survey(&self) -> Option<SurveyResponse> {
        Some(self.leader()?.survey())
    }

    fn leader(&self) -> Option<Arc<Leader>> {
        self.leading.lock().clone()
    }
}
