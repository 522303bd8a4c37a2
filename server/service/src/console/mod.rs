//! The backend of the web console and of `multiraft top`: it gathers reports from all nodes, and diagnoses the cluster's problems.
//!
//! ```text
//! web page ─ JSON over HTTP ─┐                ┌─ this node's report ──────────────────┐
//!                            ├─▶ Console ─────┤                                       ├─▶ merge ─▶ diagnosis
//! `multiraft top` ─ gRPC ────┘                └─ the peers' reports, by the Raft port ┘
//! ```
//! Both kinds of client pass through the node's gRPC services, which check their roles and audit their calls.
//! Reports are gathered only on demand. Any number of viewers causes at most one round of reports a second.
//!
//! The console sends each peer an *inquiry*: a request to its Raft port. The peer's `Reporter` responds with a `Report`. A node that
//! does not respond is *silent*, and its field `silence` has the reason. `Console::current_view` runs one such round.
//!
//! A cluster may have a *directory*: a group that stores a record of each group and of each enrolled (registered) node. The console
//! then also uses the *catalog*, which is this node's copy of those records. A *retired* node has been removed from the cluster for good.

mod diagnosis;
mod directory;
mod history;
mod identity;
pub mod merge;
mod report;
mod tenants;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_proto::admin::group_status::Role as ReplicaRole;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::console::inquiry::About;
use multiraft_proto::console::{
    GroupRequest, GroupResponse, IdentitiesRequest, Inquiry, Node, OverviewRequest,
    OverviewResponse, Problem, Replica, Report, UpkeepRequest,
};
use multiraft_proto::peer::peer_request::Subject;
use multiraft_proto::peer::{PeerRequest, Usage};
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_host;
use multiraft_transport::inquiry::INQUIRY_TIME;
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tonic::Status;

use self::directory::Directory;
use self::identity::Conflict;
pub(crate) use self::report::Reporter;
use self::tenants::Table;
pub(crate) use self::tenants::usage;
use crate::config::Role;
use crate::groups::NodeParts;

/// How long an overview is cached.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// How long conflicts are cached. A *conflict* is a group whose replicas have diverged histories, or a name that several groups have.
/// The search is expensive, because it needs the membership and the name of every replica.
const CONFLICTS_CACHE_TIME: Duration = Duration::from_secs(5);
/// How long a node may take for a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a retired node may take for a report. Most retired nodes no longer exist.
const RETIRED_TIMEOUT: Duration = Duration::from_millis(500);
/// The console discovers nodes through the peer lists in reports, until it has asked this many. Enrolled nodes are asked regardless.
/// The same limit applies to the retired nodes that are checked.
const MAX_NODES: usize = 256;

/// Gathers and merges the nodes' reports.
pub(crate) struct Console {
    reporter: Arc<Reporter>,
    cached: Mutex<CachedOverview>,
    /// Limits how many groups are examined in detail at once, because a peer serves only a few inquiries at a time.
    group_permits: Semaphore,
}

#[derive(Default)]
struct CachedOverview {
    /// The time of the last round of reports.
    reports_at: Option<Instant>,
    /// The last report of each node, including nodes that have stopped responding.
    reports: BTreeMap<u32, Report>,
    view: Arc<View>,
    /// The time of the last search for conflicts.
    conflicts_at: Option<Instant>,
    conflicts: Vec<Conflict>,
    /// The problems of retired nodes that still run. They are refreshed together with `conflicts`.
    retired_node_problems: Vec<Problem>,
}

/// The outcome of one round of reports.
#[derive(Default)]
struct View {
    overview: OverviewResponse,
    directory: Option<Directory>,
    /// The resource usage of each *tenant*, which is the set of clients of one group.
    tenants: Arc<Table>,
}

impl Console {
    pub fn new(reporter: Arc<Reporter>) -> Arc<Self> {
        Arc::new(Self {
            reporter,
            cached: Mutex::default(),
            group_permits: Semaphore::new(2),
        })
    }

    pub fn node(&self) -> &NodeParts {
        self.reporter.node()
    }

    /// Samples the node's counters periodically for its history of rates, until the future is dropped.
    pub async fn sample_history(self: Arc<Self>) {
        self.reporter.history.run_sampler(self.node()).await;
    }

    pub async fn overview(&self) -> OverviewResponse {
        self.current_view().await.overview.clone()
    }

    /// Returns the table of tenants as JSON, with one row for each group.
    pub async fn tenants(&self) -> Bytes {
        self.current_view().await.tenants.json.clone()
    }

    /// Returns the times and revisions to which a group can be restored from its backup, the newest first, as JSON for
    /// `page/backup.js`.
    pub async fn restore_points(&self, group: u32) -> Result<Bytes, Status> {
        // The shipper uploads the continuous backup. It exists only on a node that has a bucket.
        let shipper = self.reporter.operations.shipper.as_ref();
        let shipper =
            shipper.ok_or_else(|| Status::failed_precondition("this node has no bucket"))?;
        let points = shipper.restore_points(group).await?;
        let rows = points.iter().rev().map(|(timeline, range)| {
            let [first, last] = [range.first, range.last].map(|end| {
                json!({"revision": end.revision.to_string(), "time": end.time.to_string()})
            });
            json!({"groupId": timeline.group, "timeline": timeline.number, "first": first, "last": last})
        });
        Ok(rows.collect::<Value>().to_string().into())
    }

    /// Returns a group's replicas and problems. The group's watches and leases are included only if the viewer's
    /// `role` is that of an operator.
    pub async fn group(&self, named: GroupRef, role: Role) -> Result<GroupResponse, Status> {
        let view = self.current_view().await;
        let (nodes, directory) = (&mut view.overview.nodes.clone(), view.directory.as_ref());
        // The directory's record resolves a name to an id. Without a record, each node resolves the name itself.
        let group_record =
            directory.and_then(|directory| directory.catalog.find(&named.to_string()).ok());
        let group_selector =
            group_record.map_or_else(|| named.to_string(), |record| record.group_id.to_string());
        let mut replicas = self.gather_replicas(nodes, group_selector).await;
        let found_id = replicas
            .iter()
            .find_map(|replica| Some(replica.status.as_ref()?.group_id));
        let id = found_id.ok_or_else(|| {
            Status::not_found(format!("no node that answers has the group {named}"))
        })?;
        if matches!(named, GroupRef::Name(_)) && group_record.is_none() {
            // Ask again by id, because a replica that has no data yet does not know its group's name.
            replicas = self.gather_replicas(nodes, id.to_string()).await;
        }
        for replica in replicas.iter_mut().filter(|_| role < Role::Operate) {
            replica.watches.clear();
            replica.leases.clear();
        }
        let mut problems = diagnosis::of_group(&replicas, nodes, directory);
        let conflicts = &self.cached.lock().await.conflicts;
        let group_conflicts = conflicts
            .iter()
            .filter(|conflict| conflict.groups().contains(&id));
        diagnosis::add_conflicts(&mut problems, group_conflicts, nodes);
        Ok(GroupResponse { replicas, problems })
    }

    /// Runs a maintenance action (a drain, a snapshot or a leadership transfer) on the node that `request` names. Returns the outcome
    /// as text.
    pub async fn upkeep(&self, request: UpkeepRequest) -> Result<String, Status> {
        let view = self.current_view().await;
        let id = request.node_id;
        let node = view.overview.nodes.iter().find(|node| node.node_id == id);
        let node = node.ok_or_else(|| Status::not_found(format!("no group has a node {id}")))?;
        let report = self.request_report(id, &node.raft_address, About::Upkeep(request));
        let failed = |error| Status::unavailable(format!("node {id}: {error}"));
        Ok(report.await.map_err(failed)?.outcome)
    }

    /// Requests a report on `subject` from node `id`, which may be this node. An error is the reason why no report arrived.
    fn request_report(
        &self,
        id: u32,
        address: &str,
        subject: About,
    ) -> impl Future<Output = Result<Report, String>> + use<> {
        let (reporter, address) = (Arc::clone(&self.reporter), address.to_owned());
        let timeout = if matches!(subject, About::Upkeep(_)) {
            INQUIRY_TIME
        } else {
            REPORT_TIMEOUT
        };
        async move {
            let (node, subject) = (NodeId::new(id).ok_or("there is no node 0")?, Some(subject));
            let report = if node == reporter.node().about.node {
                tokio::time::timeout(timeout, reporter.respond(node, subject))
                    .await
                    .map_err(|_| "its shards are too slow")?
            } else {
                inquire(
                    reporter.node(),
                    (node, &address),
                    Inquiry { about: subject },
                    timeout,
                )
                .await?
            };
            if report.error.is_empty() {
                Ok(report)
            } else {
                Err(report.error)
            }
        }
    }

    /// Collects the reports of this node, the enrolled nodes, and all their peers, transitively. A retired node is not asked.
    async fn gather_reports(
        &self,
        previous_reports: &BTreeMap<u32, Report>,
        directory: Option<&Directory>,
    ) -> BTreeMap<u32, Report> {
        let (mut reports, mut requests) = (BTreeMap::<u32, Report>::new(), JoinSet::new());
        let own = &self.node().about;
        let peers = self.node().transport.peers().into_iter();
        let peers = peers.map(|(node, address)| (node.get(), address.to_string()));
        let record = |id| directory?.catalog.node(id);
        let enrolled = directory
            .iter()
            .flat_map(|directory| directory.catalog.nodes());
        let mut discovered: Vec<_> = enrolled
            .map(|node| (node.node_id, node.raft_address.clone()))
            .chain(peers)
            .chain([(own.node.get(), own.raft_address.clone())])
            .collect();
        loop {
            for (id, address) in discovered.drain(..) {
                // An enrolled node is asked unless its requested state (`wish`) is `Retired`. Other nodes are asked up to `MAX_NODES`.
                let is_wanted = record(id).map_or(reports.len() < MAX_NODES, |node| {
                    node.wish() != Wish::Retired
                });
                if is_wanted && !reports.contains_key(&id) {
                    reports.insert(id, Report::default()); // a placeholder, so that the node is asked only once
                    let request =
                        self.request_report(id, &address, About::Overview(OverviewRequest {}));
                    requests.spawn(async move { (id, address, request.await) });
                }
            }
            // The round ends when no request is pending.
            let Some(Ok((id, address, response))) = requests.join_next().await else {
                return reports;
            };
            // A silent node keeps the description and the groups of its previous report.
            let mut report = response.unwrap_or_else(|silence| {
                let last = previous_reports.get(&id).cloned().unwrap_or_default();
                let transport = &self.node().transport;
                let other_protocol = NodeId::new(id).and_then(|id| transport.other_version_of(id));
                let node = Some(Node {
                    silence,
                    other_protocol: other_protocol.map(u32::from),
                    ..last.node.unwrap_or_default()
                });
                Report {
                    node,
                    groups: last.groups,
                    ..Report::default()
                }
            });
            let node = report.node.get_or_insert_default();
            (node.node_id, node.raft_address) = (id, address);
            if let Some(record) = record(id) {
                node.api_address.clone_from(&record.api_address);
            }
            discovered.extend(
                report
                    .peers
                    .iter()
                    .map(|peer| (peer.node_id, peer.address.clone())),
            );
            reports.insert(id, report);
        }
    }

    /// Collects the tenants' usage from the nodes that respond.
    async fn gather_usage(&self, reports: &BTreeMap<u32, Report>) -> Vec<Usage> {
        let nodes = reports.values().flat_map(|report| &report.node);
        let requests = nodes.filter(|node| node.silence.is_empty()).map(|node| {
            let operations = Arc::clone(&self.reporter.operations);
            let (id, address) = (node.node_id, node.raft_address.clone());
            async move {
                let node = NodeId::new(id)?;
                if node == operations.node.about.node {
                    return Some(usage(&operations));
                }
                let request = PeerRequest {
                    subject: Some(Subject::Usage(true)),
                    ..PeerRequest::default()
                };
                let response =
                    inquire(&operations.node, (node, &address), request, REPORT_TIMEOUT).await;
                let log =
                    |error: &String| tracing::debug!(%node, error, "the peer's usage is unknown");
                response.inspect_err(log).ok()
            }
        });
        let usages = requests.collect::<JoinSet<_>>().join_all().await;
        usages.into_iter().flatten().collect()
    }

    /// Returns the cached view, after a new round of reports if the cache has expired.
    async fn current_view(&self) -> Arc<View> {
        let mut cached = self.cached.lock().await;
        if cached
            .reports_at
            .is_none_or(|at| at.elapsed() >= CACHE_TIME)
        {
            let mut directory = Directory::copy(self.node());
            // The survey is the cluster's state as the directory's leader sees it.
            let (reports, survey) = tokio::join!(
                self.gather_reports(&cached.reports, directory.as_ref()),
                self.reporter.operations.agent.survey()
            );
            if let (Some(directory), Ok(survey)) = (&mut directory, survey) {
                directory.survey = survey;
            }
            let own_id = self.node().about.node.get();
            // The table of tenants has its own lifetime, so it may be reused from the previous view.
            let mut tenants = Arc::clone(&cached.view.tenants);
            if !tenants.is_fresh() {
                tenants = Table::merge(
                    &reports,
                    self.gather_usage(&reports).await,
                    directory.as_ref(),
                )
                .into();
            }
            let mut overview = merge::overview(
                own_id,
                &reports,
                &tenants.names_at_quota,
                directory.as_ref(),
            );
            self.explain_worst_group(&mut overview, directory.as_ref())
                .await;
            if cached
                .conflicts_at
                .is_none_or(|at| at.elapsed() >= CONFLICTS_CACHE_TIME)
            {
                cached.conflicts = self
                    .find_conflicts(&overview.nodes, directory.as_ref())
                    .await;
                cached.retired_node_problems =
                    self.diagnose_retired_nodes(directory.as_ref()).await;
                cached.conflicts_at = Some(Instant::now());
            }
            overview
                .problems
                .extend_from_slice(&cached.retired_node_problems);
            merge::add_conflicts(&mut overview, &cached.conflicts);
            (cached.reports_at, cached.reports) = (Some(Instant::now()), reports);
            cached.view = Arc::new(View {
                overview,
                directory,
                tenants,
            });
        }
        Arc::clone(&cached.view)
    }

    /// Returns the conflicts among the nodes that respond.
    ///
    /// With a directory, only diverged histories of existing groups are returned. The directory assigns the names, and reports
    /// duplicate names itself.
    async fn find_conflicts(&self, nodes: &[Node], directory: Option<&Directory>) -> Vec<Conflict> {
        let responding = nodes.iter().filter(|node| node.silence.is_empty());
        let requests = responding.map(|node| {
            let id = node.node_id;
            let request = self.request_report(
                id,
                &node.raft_address,
                About::Identities(IdentitiesRequest {}),
            );
            async move { Some((id, request.await.ok()?.identities?)) }
        });
        let reports = requests.collect::<JoinSet<_>>().join_all().await;
        let mut conflicts = identity::conflicts(&reports.into_iter().flatten().collect());
        if let Some(directory) = directory {
            conflicts.retain(|conflict| matches!(conflict, Conflict::Histories { group, .. } if !directory.is_gone(*group)));
        }
        conflicts
    }

    /// Returns a problem for each retired node that responds.
    /// A retired node is not contacted if another node has taken over its address.
    async fn diagnose_retired_nodes(&self, directory: Option<&Directory>) -> Vec<Problem> {
        let nodes = directory
            .into_iter()
            .flat_map(|directory| directory.catalog.nodes());
        let (mut retired, others): (Vec<_>, Vec<_>) =
            nodes.partition(|node| node.wish() == Wish::Retired);
        retired.retain(|node| {
            others
                .iter()
                .all(|other| other.raft_address != node.raft_address)
        });
        let mut requests = JoinSet::new();
        for node in retired.iter().rev().take(MAX_NODES) {
            let (id, address) = (node.node_id, node.raft_address.clone());
            let request = self.request_report(id, &address, About::Overview(OverviewRequest {}));
            requests.spawn(async move {
                let report = tokio::time::timeout(RETIRED_TIMEOUT, request).await.ok()?;
                let replicas = u32::try_from(report.ok()?.groups?.states.len()).ok()?;
                Some(diagnosis::retired_but_running(id, &address, replicas))
            });
        }
        let mut problems: Vec<_> = requests.join_all().await.into_iter().flatten().collect();
        problems.sort_by_key(|problem| problem.node_id);
        problems
    }

    /// Replaces the overview's worst problem of a group with that group's detailed diagnosis. The problems are sorted worst first, and
    /// the `group_id` 0 marks a problem that concerns no single group.
    async fn explain_worst_group(
        &self,
        overview: &mut OverviewResponse,
        directory: Option<&Directory>,
    ) {
        let Some(worst) = overview
            .problems
            .iter_mut()
            .find(|problem| problem.group_id != 0)
        else {
            return;
        };
        let nodes = &mut overview.nodes.clone();
        let replicas = self
            .gather_replicas(nodes, worst.group_id.to_string())
            .await;
        let mut group_problems = diagnosis::of_group(&replicas, nodes, directory).into_iter();
        if let Some(detailed) = group_problems
            .find(|problem| (problem.group_id, problem.health) == (worst.group_id, worst.health))
        {
            *worst = detailed;
        }
    }

    /// Returns the replicas of a group, the most up to date first.
    /// A node that does not respond is marked as silent in `nodes`, so that the diagnosis does not conclude that it lacks a replica.
    async fn gather_replicas(&self, nodes: &mut [Node], group: String) -> Vec<Replica> {
        let _permit = self.group_permits.acquire().await;
        let subject = About::Group(GroupRequest { group });
        let responding = nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.silence.is_empty());
        let requests = responding.map(|(index, node)| {
            let request = self.request_report(node.node_id, &node.raft_address, subject.clone());
            async move { (index, request.await) }
        });
        let mut replicas = Vec::new();
        for (index, response) in requests.collect::<JoinSet<_>>().join_all().await {
            match response {
                Ok(report) => replicas.extend(report.replica.map(|replica| Replica {
                    node_id: nodes[index].node_id,
                    ..replica
                })),
                // The node has responded to the last overview, so it is taken to be busy but still connected.
                Err(silence) => (nodes[index].silence, nodes[index].is_connected) = (silence, true),
            }
        }
        replicas.sort_by_key(|replica| {
            let recency = replica
                .status
                .as_ref()
                .map(|s| (s.term, s.role() == ReplicaRole::Leader, s.commit_index));
            (Reverse(recency), replica.node_id)
        });
        replicas
    }
}

/// Sends a request to a peer's Raft port. Returns the response, or the reason why none arrived.
async fn inquire<A: Message + Default>(
    own: &NodeParts,
    (peer, address): (NodeId, &str),
    request: impl Message,
    timeout: Duration,
) -> Result<A, String> {
    let address = parse_host(address).map(|(host, port)| PeerAddress {
        host,
        port: port.unwrap_or_default(),
    })?;
    let request = request.encode_to_vec();
    let response = own
        .transport
        .inquire(peer, &address, &request, timeout)
        .await;
    A::decode(&response.map_err(|error| error.to_string())?[..]).map_err(|error| error.to_string())
}
