//! Builds this node's reports for the web console, which may run on this node or on a peer.
//!
//! `Reporter::respond` is the entry point. The console asks for an overview of the node, for the details of one replica, for the
//! identities of the replicas, or for a maintenance action ("upkeep").
//!
//! A cluster may have a *directory*, the group that holds a record of each node and each group. A node with such a record is
//! *enrolled*. A *retired* node has been removed from the cluster for good.

use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::shard::GroupSummary;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::clock;
use multiraft_logdb::LogSpace;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::console::inquiry::About;
use multiraft_proto::console::upkeep_request::Action;
use multiraft_proto::console::{
    Activity, Event, FailingGroup, GroupLoad, Health, Identities, LeaseLoad, MemoryShortage, Node,
    Replica, Report, SlowRequest, Transfer,
};
use multiraft_server_client::event::describe;
use multiraft_server_cluster::is_live;
use tokio::sync::Mutex;
use tonic::Status;

use super::diagnosis::LAG_ENTRIES;
use super::history::History;
use super::identity;
use super::merge::{MAX_BUSIEST, MAX_EVENTS, MAX_SLOW, is_directory, pack};
use crate::config::is_near_quota;
use crate::groups::{Backend, NodeParts, convert};
use crate::operations::Operations;
use crate::telemetry::process;

/// The maximum length of each of these lists in a report: watches, leases, and groups whose calls keep failing.
const MAX_LISTED: usize = 8;
/// The maximum number of unhealthy groups whose names are in a report.
const MAX_NAMES: usize = 64;
/// How long a report is cached. The log's figures are cached for longer, because reading them blocks the log's writer.
const CACHE_TIME: Duration = Duration::from_millis(500);
const LOG_CACHE_TIME: Duration = Duration::from_secs(10);
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Builds and caches this node's reports.
pub(crate) struct Reporter {
    pub operations: Arc<Operations>,
    /// The node's recently sampled metrics.
    pub(super) history: History,
    report: Cached<Report>,
    identities: Cached<Identities>,
    log: Cached<Arc<LogSpace>>,
}

#[derive(Default)]
struct Cached<T> {
    /// The last value, with the time at which it was computed.
    last: Mutex<Option<(Instant, T)>>,
}

impl<T: Clone> Cached<T> {
    /// Returns the cached value if it is younger than `max_age`. Otherwise awaits `make`, and caches its result.
    async fn get(&self, max_age: Duration, make: impl Future<Output = T>) -> T {
        match &mut *self.last.lock().await {
            Some((at, value)) if at.elapsed() < max_age => value.clone(),
            stale => {
                let (_, value) = stale.insert((Instant::now(), make.await));
                value.clone()
            }
        }
    }
}

impl Reporter {
    pub fn new(operations: Arc<Operations>) -> Self {
        Self {
            operations,
            history: History::default(),
            report: Cached::default(),
            identities: Cached::default(),
            log: Cached::default(),
        }
    }

    /// Returns the node's parts. `about` has its id and addresses, `host` is the Raft engine, `gate` admits client requests, and
    /// `events` tracks the states of replicas.
    pub fn node(&self) -> &NodeParts {
        &self.operations.node
    }

    /// Serves the console on node `from` with a report on `subject`. A failure is returned in the report's field `error`.
    pub async fn respond(&self, from: NodeId, subject: Option<About>) -> Report {
        self.try_respond(from, subject)
            .await
            .unwrap_or_else(|status| Report {
                error: status.message().to_owned(),
                ..Report::default()
            })
    }

    async fn try_respond(&self, from: NodeId, subject: Option<About>) -> Result<Report, Status> {
        let malformed = || Status::invalid_argument("the question is malformed");
        let mut report = Report::default();
        match subject.ok_or_else(malformed)? {
            About::Overview(_) => report = self.report.get(CACHE_TIME, self.overview()).await,
            About::Group(request) => report.replica = self.replica(from, &request.group).await?,
            About::Upkeep(request) => report.outcome = self.upkeep(from, request.action).await?,
            About::Identities(_) => {
                let identities = self
                    .identities
                    .get(CACHE_TIME, identity::report(self.node()));
                report.identities = Some(identities.await);
            }
        }
        Ok(report)
    }

    /// Worsens the health in `groups`, which is sorted by id, and returns the groups that lack room. Three problems count:
    /// - etcd's CORRUPT alarm makes it `Damaged`.
    /// - A nearly full quota makes it `Quota`.
    /// - A lack of room makes it `Quota` too: the group's quorum needs a voter whose disk is too full for new data.
    fn add_storage_problems(&self, groups: &mut [(u32, Health)]) -> Vec<u32> {
        let NodeParts { host, gate, .. } = self.node();
        let mut without_room = Vec::new();
        for (group, bytes, is_corrupt) in host.machine().sizes_and_alarms() {
            let lacks_room = gate.backend().quorum_lacks_room(group);
            without_room.extend(lacks_room.then_some(group.0));
            let is_nearly_full =
                is_near_quota(bytes, gate.backend().group_quota(group)) || lacks_room;
            if (is_corrupt || is_nearly_full)
                && let Ok(index) = groups.binary_search_by_key(&group.0, |(id, _)| *id)
            {
                let (_, group_health) = &mut groups[index];
                *group_health = (*group_health).max(if is_corrupt {
                    Health::Damaged
                } else {
                    Health::Quota
                });
            }
        }
        without_room
    }

    /// Builds the report on the node and on the health of all its groups.
    async fn overview(&self) -> Report {
        let NodeParts {
            about,
            host,
            events,
            gate,
            ..
        } = self.node();
        // The verdicts are the conclusions of the node's health checks.
        let verdicts = self.node().evaluate_health();
        // The engine's `survey` summarises the Raft state of each group, sorted by id.
        let summaries = host.survey(&events.connected()).await;
        let mut groups: Vec<_> = summaries
            .iter()
            .map(|summary| (summary.group.0, raft_health(summary)))
            .collect();
        let without_room = self.add_storage_problems(&mut groups);
        // `Health` is ordered from good to bad. Only the groups that are worse than degraded have their names reported.
        let unhealthy = groups
            .iter()
            .filter(|(_, health)| *health > Health::Degraded);
        let names = unhealthy
            .take(MAX_NAMES)
            .filter_map(|&(id, _)| Some((id, host.machine().name(GroupId(id))?)))
            .collect();
        // This is the time on which the node and its peers agree, in seconds since 1970.
        let now = clock::agreed().as_secs().cast_signed();
        let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let space = self.operations.log_status(&*self.cached_log_space().await);
        // These replicas do not exist here, although the directory lists them for this node.
        let missing = gate.backend().missing_replicas();
        let failing = verdicts
            .failing_calls
            .iter()
            .take(MAX_LISTED)
            .map(|(group, member)| FailingGroup {
                group_id: group.0,
                member_id: member.get(),
            });
        let counted_groups = summaries
            .iter()
            .filter(|summary| self.is_counted_group(summary.group));
        // `expiry` is the time at which the first of the node's certificates expires.
        let expiry = self.node().expiries().into_iter().flatten().min();
        // The refused files are the certificate, key and revocation files whose current contents are unusable.
        let refused_files = self.node().refused_files().into_iter();
        let led_groups = counted_groups
            .clone()
            .filter(|summary| summary.leader == Some(about.node));
        let node = Node {
            api_address: about.api_address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            condition: NodeCondition::from(verdicts.condition()).into(),
            groups: to_u32(counted_groups.count()),
            leads: to_u32(led_groups.count()),
            cores: self.history.samples.lock().cores,
            memory_bytes: process::resident_bytes().unwrap_or_default(),
            memory_shortage: self.memory_shortage(),
            log: Some(space),
            certificate_days: expiry.map(|end| (end - now).div_euclid(DAY_SECONDS)),
            refused_files: refused_files.map(str::to_owned).collect(),
            missing_replicas: to_u32(verdicts.lost_replicas.len()),
            replaying_replicas: to_u32(verdicts.catching_up().len()),
            lossy_peers: verdicts.lossy_peers.iter().map(|peer| peer.get()).collect(),
            stalled_peers: verdicts
                .stalled_voters
                .keys()
                .map(|peer| peer.get())
                .collect(),
            failing: failing.collect(),
            // A withdrawn replica has its data, but must not serve.
            conflicting_replicas: to_u32(events.count_withdrawn(Withdrawal::Conflict)),
            rolled_back_replicas: to_u32(events.count_withdrawn(Withdrawal::InDoubt)),
            has_conflicting_records: gate.backend().records().is_in_conflict(),
            clock_offset_seconds: clock::offset_seconds(),
            // The shipper uploads the continuous backup, if one is configured.
            backup: self
                .operations
                .shipper
                .as_ref()
                .map(|shipper| shipper.status()),
            ..Node::default()
        };
        // A missing replica is reported as leaderless.
        groups.extend(missing.iter().map(|group| (group.0, Health::NoLeader)));
        groups.sort();
        Report {
            node: Some(node),
            peers: self.operations.peer_statuses(self.node().transport.peers()),
            // `pack` encodes the pairs of group id and health compactly.
            groups: Some(pack(&groups)),
            names,
            without_room,
            alarmed: host.machine().alarmed_groups(),
            witnessed: self.witnessed(&summaries),
            activity: Some(self.activity()),
            ..Report::default()
        }
    }

    /// Returns a warning if the groups' key indexes approach this node's memory limit. It names the group with the largest index,
    /// and counts the groups that may no longer grow.
    fn memory_shortage(&self) -> Option<MemoryShortage> {
        // `growth.own()` is this node's verdict on its memory. During a shortage, its `warning` holds the group with the largest
        // index, and its `stops` hold the groups that may no longer grow.
        let verdict = self.node().gate.admission.growth.own();
        let largest = verdict.warning?;
        Some(MemoryShortage {
            largest_group: largest.0,
            largest_name: self.node().host.machine().name(largest).unwrap_or_default(),
            stopped_groups: u32::try_from(verdict.stops.len()).unwrap_or(u32::MAX),
        })
    }

    /// Returns the groups in which this node is a witness, a voter that stores no data.
    fn witnessed(&self, summaries: &[GroupSummary]) -> Vec<u32> {
        let NodeParts { about, events, .. } = self.node();
        let witnessed = summaries.iter().filter_map(|summary| {
            let (members, _) = events.replica(summary.group)?;
            (members.members.get(&about.node)?.role == MemberRole::Witness)
                .then_some(summary.group.0)
        });
        witnessed.collect()
    }

    /// Whether the overview counts this group.
    /// The count excludes the directory, and deleted or replaced groups whose data is still kept.
    fn is_counted_group(&self, GroupId(id): GroupId) -> bool {
        if is_directory(id) {
            // On a node that is not enrolled, a group with an id in the directory's range counts like any other group.
            return !self.operations.agent.is_enrolled();
        }
        let catalog = self.node().gate.backend().catalog();
        catalog.group(id).is_none_or(is_live)
    }

    async fn cached_log_space(&self) -> Arc<LogSpace> {
        self.log.get(LOG_CACHE_TIME, self.node().log_space()).await
    }

    /// Returns the node's recent activity: sampled metrics, the busiest groups, the latest events and slow requests.
    fn activity(&self) -> Activity {
        let NodeParts {
            about,
            host,
            events,
            gate,
            ..
        } = self.node();
        let node_id = about.node.get();
        // The admission code calls a group a tenant. It measures load in request units per second, where a small put is one unit.
        let busiest =
            gate.tenants()
                .busiest(MAX_BUSIEST)
                .into_iter()
                .map(|(group, units, is_throttled)| GroupLoad {
                    group_id: group.0,
                    name: host.machine().name(group).unwrap_or_default(),
                    units,
                    is_throttled,
                });
        let events = events.newest(MAX_EVENTS).into_iter().map(|event| {
            let described = describe(&event);
            let fields = described.fields.iter().filter(|(name, _)| *name != "group");
            Event {
                node_id,
                group_id: described
                    .group()
                    .and_then(|id| id.parse().ok())
                    .unwrap_or_default(),
                kind: described.kind.to_owned(),
                text: fields
                    .map(|(name, value)| format!("{name} {value}"))
                    .collect::<Vec<_>>()
                    .join(", "),
                time: described.time,
            }
        });
        let slow = gate
            .tenants()
            .traces
            .newest(MAX_SLOW)
            .into_iter()
            .map(|slow| SlowRequest { node_id, ..slow });
        let series = Some(self.history.samples.lock().series.clone());
        Activity {
            series,
            busiest: busiest.collect(),
            events: events.collect(),
            slow: slow.collect(),
        }
    }

    /// Whether a peer has the rights of a member in every group. An enrolled peer has them, because it forwards the calls of any client.
    fn is_enrolled_and_not_retired(&self, peer: NodeId) -> bool {
        let catalog = self.node().gate.backend().catalog();
        catalog
            .node(peer.get())
            .is_some_and(|node| node.wish() != Wish::Retired)
    }

    /// Describes the local replica of a group for the console on node `from`. Returns `None` if this node has no such replica.
    /// Watches and leases reveal the group's data, so they are included only if `from` is a member of the group or is enrolled.
    async fn replica(&self, from: NodeId, group: &str) -> Result<Option<Replica>, Status> {
        let NodeParts {
            about,
            host,
            events,
            gate,
            transport,
            ..
        } = self.node();
        let Ok(group) = gate.find(group.parse()?) else {
            return Ok(None);
        };
        let Some(status) = host.status(&[group]).await.pop() else {
            return Ok(None);
        };
        let log_bytes = self
            .cached_log_space()
            .await
            .groups
            .get(&group)
            .copied()
            .unwrap_or_default();
        let status = Some(convert::group_status(
            &status,
            log_bytes,
            host.machine().name(group).unwrap_or_default(),
        ));
        let transfers = transport
            .transfers()
            .into_iter()
            .filter(|(snapshot, _)| snapshot.group == group);
        let mut replica = Replica {
            node_id: about.node.get(),
            status,
            bytes: host.machine().bytes_now(group),
            quota: gate.backend().group_quota(group),
            leaders: events.leaders(group),
            transfers: transfers
                .map(|(snapshot, (sent_bytes, bytes))| Transfer {
                    node_id: snapshot.to.get(),
                    sent_bytes,
                    bytes,
                })
                .collect(),
            is_corrupt: host.machine().is_corrupt(group),
            ..Replica::default()
        };
        // The remaining figures need a replica whose state can be read.
        if gate.backend().check_local(group).is_err() {
            return Ok(Some(replica));
        }
        // The query may block while the group is busy or being loaded. After the timeout, the replica is reported without its
        // revision and leases.
        let size_query = gate.ask(group, move |machine| {
            Ok((
                machine.size(group)?,
                machine.largest_leases(group, MAX_LISTED)?,
            ))
        });
        let queried = tokio::time::timeout(CACHE_TIME, size_query)
            .await
            .ok()
            .and_then(Result::ok);
        let ((revision, bytes), leases) = queried.unwrap_or(((0, replica.bytes), Vec::new()));
        (replica.revision, replica.bytes) = (revision, bytes);
        if gate.backend().is_member(group, from.get().into())
            || self.is_enrolled_and_not_retired(from)
        {
            replica.watches = gate.tenant(group).busiest_watches(MAX_LISTED);
            replica.leases = leases
                .into_iter()
                .map(|(keys, id, ttl)| LeaseLoad {
                    id,
                    ttl,
                    keys: keys as u64,
                })
                .collect();
        }
        Ok(Some(replica))
    }

    /// Runs a maintenance action for the console on node `from`, and returns its outcome as text.
    async fn upkeep(&self, from: NodeId, action: Option<Action>) -> Result<String, Status> {
        let action =
            action.ok_or_else(|| Status::invalid_argument("say what the node is to do"))?;
        if from != self.node().about.node {
            let backend = self.node().gate.backend();
            let is_member = |group| backend.is_member(GroupId(group), from.get().into());
            // Any peer may drain this node, which transfers its leaderships. An action on a group must come from a member
            // of that group. An enrolled peer may request any action.
            let is_allowed = match action {
                Action::Drain(_) => self.node().transport.peers().contains_key(&from),
                Action::Snapshot(request) => is_member(request.group_id),
                Action::Transfer(request) => is_member(request.group_id),
            };
            if !is_allowed && !self.is_enrolled_and_not_retired(from) {
                return Err(Status::permission_denied(
                    "it takes this only from a fellow member: use its own console, or the command",
                ));
            }
            tracing::info!(target: "audit", call = "Upkeep", peer = %from, ?action);
        }
        Ok(match action {
            Action::Drain(_) => {
                let done = self.operations.drain().await;
                format!(
                    "Groups handed over: {}. Groups that the node still leads: {}.",
                    done.moved,
                    done.kept.len()
                )
            }
            Action::Snapshot(request) => {
                let group = convert::group_id(request.group_id)?;
                let index = self.operations.take_snapshot(group).await?.snapshot.0;
                format!("The snapshot covers the log up to entry {index}.")
            }
            Action::Transfer(request) => {
                let group = convert::group_id(request.group_id)?;
                let to = convert::node_id(request.node_id)?;
                let done = self.operations.transfer_leadership(group, to).await?;
                format!("Node {} leads in term {}.", request.node_id, done.term.0)
            }
        })
    }
}

/// Rates a group by its most serious Raft problem. `is_halted` means that the replica has failed, and `is_complete` that all members
/// are reachable.
fn raft_health(summary: &GroupSummary) -> Health {
    if summary.leader.is_none() || !summary.has_quorum {
        Health::NoLeader
    } else if summary.is_halted {
        Health::Damaged
    } else if summary.lag.max(summary.unapplied) >= LAG_ENTRIES {
        Health::Lagging
    } else if summary.is_complete {
        Health::Healthy
    } else {
        Health::Degraded
    }
}
