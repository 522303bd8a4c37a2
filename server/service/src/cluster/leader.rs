//! Runs the leader of the directory, the group that lists the cluster's nodes and groups.
//!
//! Every node reports to the leader, and receives a copy of the directory's records in return. The leader changes the records in
//! periodic planning rounds, and when an operator or a node sends it a request ([`Order`]).
//!
//! The *core* (`LeaderCore`) makes the decisions, and does no I/O. This file's `Leader` supplies its clocks, network calls and writes.
//!
//! Each node has an `Agent`, which keeps the node's copy of the records and talks to the leader. The agent runs `lead_when_elected`
//! as a task. While the node is the directory's Raft leader, that task runs a `Leader`:
//! 1. `begin` loads the records.
//! 2. `run_rounds` and `keep_syncing_records` run in the background.
//! 3. `serve_report` and `execute` handle the nodes' reports and the orders.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    AdoptRequest, AdoptResponse, Changed, NotifyRequest, Outcome, ReportRequest, ReportResponse,
    SurveyResponse,
};
use multiraft_server_cluster::internal::leader::{
    Input, Leader as LeaderCore, Limits, MAX_COMPARE_INTERVAL, Next, ROUND_PERIOD, View,
};
use multiraft_server_cluster::internal::leading::{self, Completion};
use multiraft_server_cluster::{list, position};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::storage::Storage;
use super::{Agent, READ_TIMEOUT, no_leader, now};

/// How long the leader delays its response to a node's report while it has no newer records for that node.
const LONG_POLL_TIME: Duration = Duration::from_secs(1);
/// How long the leader waits for a change to reach all nodes that are up.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the leader waits for each new group to become active.
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the leader waits for a renamed, deleted or replaced group to write that change to its own log (see `await_fences`).
const FENCE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The directory's leader during one term.
pub(super) struct Leader {
    agent: Arc<Agent>,
    group: GroupId,
    core: Mutex<LeaderCore>,
    /// Locked from the decision on a change until the change is applied.
    storage: tokio::sync::Mutex<Storage>,
    /// Starts the next planning round early.
    round_requested: Notify,
}

/// Removes the leader from the agent when it is dropped, even on cancellation. That breaks the reference cycle between the two.
struct LeadershipGuard<'a> {
    agent: &'a Agent,
}

impl Drop for LeadershipGuard<'_> {
    fn drop(&mut self) {
        self.agent.leading.lock().take();
    }
}

impl Agent {
    /// Returns the directory's group and term, if this node is its Raft leader.
    fn led_directory(&self) -> Option<(GroupId, Term)> {
        let (events, group) = (&self.node.events, self.records().directory()?);
        let term = events.term(group)?;
        (events.leader(group) == Some(self.node.about.node)).then_some((group, term))
    }

    /// Runs a [`Leader`] whenever this node is the Raft leader of the directory. Never returns.
    pub(super) async fn lead_when_elected(self: Arc<Self>) {
        loop {
            if let Some((group, term)) = self.led_directory() {
                match Leader::begin(&self, group, term).await {
                    Ok(leader) => {
                        tracing::info!(%term, "this node leads the directory");
                        let _guard = LeadershipGuard { agent: &self };
                        *self.leading.lock() = Some(Arc::clone(&leader));
                        tokio::select! {
                            Err(status) = leader.run_rounds() => {
                                tracing::info!(cause = status.message(), "this node stops leading the directory");
                            }
                            () = leader.keep_syncing_records() => {}
                        }
                    }
                    Err(status) => {
                        tracing::warn!(error = status.message(), "the directory cannot be led");
                        sleep(LONG_POLL_TIME).await;
                    }
                }
            }
            sleep(ROUND_PERIOD).await;
        }
    }
}

impl Leader {
    /// Blocks the writes of earlier leaders, and loads the records from the directory's group.
    async fn begin(agent: &Arc<Agent>, group: GroupId, term: Term) -> Result<Arc<Self>, Status> {
        let storage = Storage::take_over(Arc::clone(&agent.node.host), group).await?;
        // The core starts from two sets of records: those that the directory's Raft log has committed (`log`), and this node's `copy`.
        let log = storage.read().await?;
        let copy = agent.all_records();
        let leader = Arc::new(Self {
            agent: Arc::clone(agent),
            group,
            // The random number tags this leader's writes, so that divergent histories can be detected.
            core: LeaderCore::new((group, term), rand::random(), Limits::default()).into(),
            storage: storage.into(),
            round_requested: Notify::new(),
        });
        leader.run_steps(Input::Loaded { log, copy }).await?;
        Ok(leader)
    }

    /// Returns what the core needs to know for a step: the leadership, the version of the local records, and the clocks.
    ///
    /// The caller must take the view before it locks `core`. A view that is taken later could show a copy that is newer than the core's
    /// records. The core would then conclude that the directory has lost records, and refuse to lead.
    fn view(&self) -> Result<View, Status> {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Ok(View {
            group_and_term: self.agent.led_directory(),
            copy: self.agent.cluster()?,
            now: now(),
            millis: u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX),
        })
    }

    /// Returns the leader's term. Fails if this node knows that it no longer leads. The check is local, and asks no other node.
    fn check_leadership_locally(&self) -> Result<Term, Status> {
        self.view().and_then(|view| self.core.lock().check(&view))
    }

    /// Checks the leadership locally, and returns the term. After a pause of the process it confirms the leadership with a quorum,
    /// because another leader may have been elected during that pause.
    async fn confirm_if_paused(&self) -> Result<Term, Status> {
        if self.core.lock().was_paused(now()) {
            return self.confirm_with_quorum().await;
        }
        self.check_leadership_locally()
    }

    /// Confirms the leadership with a read index, and returns the term.
    async fn confirm_with_quorum(&self) -> Result<Term, Status> {
        let host = &self.agent.node.host;
        let confirmed = host.read_index_within(self.group, READ_TIMEOUT).await;
        confirmed.map_err(|_| no_leader())?;
        self.check_leadership_locally()
    }

    /// Runs planning rounds until the leadership ends, and returns the cause.
    async fn run_rounds(self: &Arc<Self>) -> Result<Infallible, Status> {
        loop {
            let round = Input::Round(now());
            self.confirm_if_paused().await?;
            self.decide_and_write(round).await?;
            drop(timeout(ROUND_PERIOD, self.round_requested.notified()).await);
        }
    }

    /// Calls `run_steps` in a task of its own, so that the work continues if the caller is cancelled.
    async fn decide_and_write(self: &Arc<Self>, input: Input) -> Result<Changed, Status> {
        let this = Arc::clone(self);
        let writing = tokio::spawn(async move { this.run_steps(input).await });
        writing.await.unwrap_or_else(|_| Err(no_leader()))
    }

    /// Steps the core, and writes each batch of records that it asks for, until it is done with the input.
    async fn run_steps(&self, mut input: Input) -> Result<Changed, Status> {
        let storage = self.storage.lock().await;
        loop {
            let view = self.view()?;
            // `written` has the records that the previous write has committed, if any.
            let (written, next) = self.core.lock().step(&view, input)?;
            if let Some(records) = written {
                self.agent.apply_records(records);
            }
            match next {
                Next::Write(batch) => input = Input::Written(storage.write(&batch).await),
                Next::Done(changed) => return Ok(changed),
            }
        }
    }

    /// Handles a node's report, and waits until there are newer records for the node or [`LONG_POLL_TIME`] has passed.
    /// Returns the leader's term, or 0 if the leadership has ended.
    pub async fn serve_report(&self, report: ReportRequest) -> u64 {
        // `position` returns a version that orders copies of the records from oldest to newest.
        let senders_version = position(&report.copy.unwrap_or_default());
        // The sender of an urgent report wants its response without that wait.
        let is_urgent = report.is_urgent;
        let needs_round = self.core.lock().on_report(report);
        if needs_round {
            self.round_requested.notify_one();
        }
        if !is_urgent {
            let has_newer_records = || {
                self.agent
                    .cluster()
                    .is_ok_and(|own| position(&own) > senders_version)
            };
            drop(timeout(LONG_POLL_TIME, self.agent.wait_until(has_newer_records)).await);
        }
        self.confirm_if_paused().await.map_or(0, |term| term.0)
    }

    /// Returns the state of the cluster, as this leader sees it.
    pub fn survey(&self) -> SurveyResponse {
        self.core.lock().directory().survey(self.agent.id())
    }

    /// Runs [`Self::sync_records_with`] for these nodes concurrently, each with a timeout.
    async fn sync_records_with_all(&self, nodes: Vec<NodeId>) {
        let sync = |node| timeout(MAX_COMPARE_INTERVAL, self.sync_records_with(node));
        join_all(nodes.into_iter().map(sync)).await;
    }

    /// Compares a node's copy of the records with the local one. Newer records are applied here, and a node that is behind gets
    /// all records. That is also how a newly added node learns that it belongs to the directory.
    async fn sync_records_with(&self, node: NodeId) -> Result<(), Status> {
        let agent = &self.agent;
        // Every node can receive a report. Its response has the version of its copy (`copy`), and its `records` if they are newer.
        let response = match agent.report_to(node, agent.urgent_report().await).await {
            // The node does not belong to this directory yet, so it counts as having no records.
            Err(status) if status.code() == Code::FailedPrecondition => ReportResponse::default(),
            response => response?,
        };
        if let Some(records) = response.records {
            agent.apply_records(records);
        } else if response.copy.as_ref().map(position) < Some(position(&agent.cluster()?)) {
            let records = Some(agent.all_records());
            agent.peer(node)?.notify(NotifyRequest { records }).await?;
        }
        Ok(())
    }

    /// Periodically synchronises the records with the nodes that send no reports. Never returns.
    async fn keep_syncing_records(&self) {
        loop {
            let (nodes, interval) = self.core.lock().next_comparison(self.agent.node.about.node);
            self.sync_records_with_all(nodes).await;
            sleep(interval).await;
        }
    }

    /// Carries out an order, and returns its outcome.
    pub async fn execute(self: Arc<Self>, order: Order) -> Result<Outcome, Status> {
        // Without this read index, a deposed leader would respond from stale records.
        self.confirm_with_quorum().await?;
        // Some orders depend on the nodes' health, which a new leader learns only from their reports.
        if leading::needs_reports(&order) {
            self.await_reports().await;
        }
        // The directory may have forgotten groups if its disks were reset to older copies. It must not assign their ids again.
        if let Some(skip_used_ids) = self.agent.order_to_skip_used_ids(&order).await {
            self.write_order(&skip_used_ids).await?;
        }
        let mut outcome = Outcome::default();
        let mut changed = match order {
            // A barrier is an empty read. It needs only the leadership check above, and the version of the records that every
            // outcome gets below.
            Order::Barrier(_) => Changed::default(),
            Order::Survey(_) => {
                outcome.survey = Some(self.survey());
                Changed::default()
            }
            Order::Plan(request) => {
                outcome.plan = Some(self.core.lock().directory().plan(request)?);
                Changed::default()
            }
            Order::Adopt(request) => {
                outcome.adoption = Some(self.adopt(request).await?);
                Changed::default()
            }
            Order::CreateGroups(ref request) => self.create_groups(&order, &request.names).await?,
            Order::UpdateGroup(_)
            | Order::DeleteGroup(_)
            | Order::UndeleteGroup(_)
            | Order::ReplaceGroup(_)
            | Order::RestoreGroup(_) => self.change_group(&order).await?,
            Order::UpdateNode(_)
            | Order::Enrol(_)
            | Order::Register(_)
            | Order::CheckRecovery(_)
            | Order::UpdateCluster(_) => self.write_order(&order).await?,
        };
        changed.cluster = Some(self.core.lock().directory().cluster());
        outcome.changed = Some(changed);
        Ok(outcome)
    }

    /// Waits for the first report of each node that may still send one. Otherwise the leader would place no new replicas on
    /// healthy nodes that have not reported yet.
    async fn await_reports(&self) {
        while self.check_leadership_locally().is_ok()
            && self.core.lock().directory().awaits_reports()
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Passes an order to the core, and writes the resulting change.
    async fn write_order(self: &Arc<Self>, order: &Order) -> Result<Changed, Status> {
        self.decide_and_write(Input::Order(order.clone().into()))
            .await
    }

    /// Waits until each changed group has logged its fence, and updates the records in `changed`. A fence is an entry in the group's own
    /// log that sets which requests the group accepts. For example, a renamed group then refuses requests for its former name.
    ///
    /// The wait watches the local copy of the records, which also shows the writes of a later leader.
    async fn await_fences(&self, order: &Order, changed: &mut Changed) -> Result<(), Status> {
        let records = self.agent.records();
        for group in &mut changed.groups {
            let id = GroupId(group.group_id);
            let is_done_or_failed = || {
                matches!(
                    leading::completion(&records.read(), order, id),
                    Ok(Completion::Done(_)) | Err(_)
                )
            };
            drop(timeout(FENCE_TIMEOUT, self.agent.wait_until(is_done_or_failed)).await);
            match leading::completion(&records.read(), order, id)? {
                Completion::Done(record) => group.clone_from(record),
                // The missing fence would only admit more requests: it names the group, or lets it serve again. A warning is enough.
                Completion::DoneBeforeFence(record) => {
                    group.clone_from(record);
                    changed.warnings.push(format!(
                        "group {} has not logged the change yet, and does so when it has a quorum",
                        record.group_id
                    ));
                }
                // Without the fence, the group still accepts requests that it should refuse. The order therefore fails.
                Completion::Pending(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// Changes a group in a way that its clients can see. Waits until the group's log and the nodes have the change.
    async fn change_group(self: &Arc<Self>, order: &Order) -> Result<Changed, Status> {
        let mut changed = self.write_order(order).await?;
        self.round_requested.notify_one();
        self.await_fences(order, &mut changed).await?;
        let (cluster, started_at) = (self.core.lock().directory().cluster(), Instant::now());
        // `behind` lists all nodes that lack the change. The loop waits only for the nodes that are up.
        let behind = loop {
            let (lagging_up_count, behind) = self.core.lock().directory().behind(&cluster);
            if lagging_up_count == 0 || started_at.elapsed() > PROPAGATION_TIMEOUT {
                break behind;
            }
            sleep(POLL_INTERVAL).await;
        };
        if !behind.is_empty() {
            changed.warnings.push(format!(
                "these nodes do not have the change yet, and apply it when they reach a node that has: {}",
                list(&behind)
            ));
        }
        Ok(changed)
    }

    /// Records new groups, and waits until their nodes have started them.
    async fn create_groups(
        self: &Arc<Self>,
        order: &Order,
        names: &[String],
    ) -> Result<Changed, Status> {
        let mut changed = self.write_order(order).await?;
        let records = self.agent.records();
        for name in names {
            let find = || records.read().find(name).cloned();
            let has_started = || !find().is_ok_and(|group| group.state() == State::Creating);
            // Groups are started in parallel, so the first wait is the long one.
            let waited = timeout(CREATION_TIMEOUT, self.agent.wait_until(has_started)).await;
            let group = find()?;
            waited.map_err(|_| {
                Status::deadline_exceeded(format!(
                    "group {name} is recorded, but most of its nodes {} have not started it: repeat the command when they run, or \
                     delete the group with --force",
                    list(&group.nodes)
                ))
            })?;
            changed.groups.push(group);
        }
        Ok(changed)
    }

    /// Adds running nodes that already have groups to the directory, and waits for the records of those groups.
    async fn adopt(self: &Arc<Self>, request: AdoptRequest) -> Result<AdoptResponse, Status> {
        // Each node is reserved ("claimed") for this directory's id for a few seconds, so that no other directory adds it concurrently.
        let claim = self.core.lock().directory().cluster().directory_id;
        let descriptions = self
            .agent
            .find_and_claim_nodes(Vec::new(), &request, claim)
            .await?;
        let adoption = self
            .agent
            .check_adoptable(&descriptions, request.is_dry_run)?;
        if !request.is_dry_run {
            self.decide_and_write(Input::Enrol(adoption.nodes.clone()))
                .await?;
            let own = self.agent.node.about.node;
            // The new nodes send no reports until they have the records, which this synchronisation sends them.
            let unreported_nodes = leading::nodes_to_compare(self.core.lock().directory(), own);
            drop(
                timeout(
                    PROPAGATION_TIMEOUT,
                    self.sync_records_with_all(unreported_nodes),
                )
                .await,
            );
            self.await_reports().await;
            self.agent.await_group_records(&descriptions).await;
        }
        Ok(adoption)
    }
}
