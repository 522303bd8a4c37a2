//! Sends this node's reports to the directory's leader, and updates the local copy of the records from the responses.
//!
//! The *directory* is the Raft group that stores a *record* of each node and each group. Each node keeps a copy of those records.
//!
//! A *report* has the node's addresses, disk usage and health, and may have updates about its groups. A successful report to the
//! directory's leader is a *contact*. The local copy counts as current for [`CONTACT_LIFETIME`] after a contact.
//!
//! The `Agent` is the node's client of the directory. It runs two tasks from this file:
//! - `keep_records_current` searches for the directory's leader, and then long-polls that leader with reports.
//! - `send_updates` sends additional reports when there is news about the node's groups.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::ReportRequest;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_server_cluster::internal::follow::{self, CONTACT_LIFETIME, Contact, GroupUpdate};
use tokio::time::{Instant, sleep, timeout};

use super::Agent;
use super::adoption::with_missing_addresses;
use crate::groups::records::now;

/// The first pause between two searches for the directory's leader. The pause doubles as long as no search succeeds.
const MIN_SEARCH_PAUSE: Duration = Duration::from_millis(20);
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// The minimum time between two reports with group updates. Updates within this time share one write to the directory.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// The smallest change of a group's size that is reported. The change must also exceed a tenth of that size.
const MIN_REPORTED_SIZE_CHANGE: u64 = 64 << 10;

/// What a peer's response to a report says about the directory's leader.
struct LeaderInfo {
    /// Whether the peer itself is the leader, and its records have the same history as the local copy.
    is_from_leader: bool,
    /// The node that the peer believes to be the leader.
    named_leader: Option<NodeId>,
}

impl Agent {
    /// Queues an update about a group for the next report to the directory's leader.
    pub(super) fn queue_update(&self, group: GroupId, update: GroupUpdate) {
        self.outbox.lock().insert(group, update);
        self.update_queued.notify_one();
    }

    /// Builds a report to which the leader responds at once.
    pub(super) async fn urgent_report(&self) -> ReportRequest {
        self.build_report(true).await
    }

    /// Builds a report to which the leader responds when the records change, or after a second.
    async fn long_poll_report(&self) -> ReportRequest {
        self.build_report(false).await
    }

    async fn build_report(&self, is_urgent: bool) -> ReportRequest {
        let (capacity_bytes, free_bytes) = self.node.disk_space().await.unwrap_or_default();
        let mut node = self.own_record();
        // A wildcard address is reported as empty, because no other machine can dial it.
        node.api_address = super::dialable(&node.api_address);
        let report = ReportRequest {
            node: Some(node),
            // `copy` is the record that describes the cluster as a whole. It tells the leader the version of this node's copy.
            copy: self.records().cluster(),
            capacity_bytes,
            used_bytes: capacity_bytes.saturating_sub(free_bytes),
            leaders: u32::try_from(self.node.events.led().len()).unwrap_or(u32::MAX),
            is_urgent,
            ..ReportRequest::default()
        };
        // The directory needs the node's health, such as a full disk, to place replicas.
        let condition = self.node.gate.backend().verdicts().condition_as_member();
        follow::with_condition(report, condition.into())
    }

    /// Sends a report, and applies the records in the response. Returns `None` if the call fails or times out.
    async fn exchange_report(&self, peer: NodeId, report: ReportRequest) -> Option<LeaderInfo> {
        // An urgent report gets more time, because updating a copy that is far behind takes long. The connection's pings still
        // detect a dead peer.
        let time_limit = if report.is_urgent {
            8 * CONTACT_LIFETIME
        } else {
            CONTACT_LIFETIME
        };
        let sent_at = now();
        let mut response = timeout(time_limit, self.report_to(peer, report))
            .await
            .ok()?
            .ok()?;
        if let Some(records) = response.records.take() {
            self.apply_records(records);
        }
        // `response.copy` has the version of the peer's copy, which shows whether the histories of the two copies have diverged.
        if response
            .copy
            .is_some_and(|copy| self.records().read().contradicts_copy(&copy))
        {
            self.log_divergent_histories();
        }
        // `Contact::of` returns `None` unless the peer is the leader, and the local copy has caught up with the peer's records.
        let contact = Contact::of(peer, &response, &self.records().read(), sent_at);
        if let Some(contact) = contact {
            self.records().record_contact(contact);
        }
        Some(LeaderInfo {
            is_from_leader: contact.is_some(),
            named_leader: NodeId::new(response.leader),
        })
    }

    /// Finds the directory's leader.
    ///
    /// The search asks the directory's members and a few other nodes, and then each node that they name as the leader.
    pub(crate) async fn search(&self) -> Option<NodeId> {
        // A node that knows no directory has no leader to find.
        self.records().directory()?;
        let random_number = rand::random::<u16>().into();
        let mut queried =
            follow::search_targets(&self.records().read(), self.node.about.node, random_number);
        let query = async |peer: NodeId| {
            (
                peer,
                self.exchange_report(peer, self.urgent_report().await).await,
            )
        };
        let peers = queried.iter().copied();
        let mut requests: FuturesUnordered<_> = peers.map(query).collect();
        while let Some((peer, info)) = requests.next().await {
            let Some(info) = info else {
                continue;
            };
            if info.is_from_leader {
                return Some(peer);
            }
            if let Some(named_leader) = info.named_leader {
                self.transfer_if_cut_off(peer, named_leader);
                let is_new = queried.insert(named_leader);
                requests.extend(is_new.then_some(named_leader).map(query));
            }
        }
        None
    }

    /// Hands some of the groups that this node leads over to `peer`, if this node cannot reach `directory_leader` but `peer` can.
    ///
    /// The transfer applies to each group that has voters on both `peer` and `directory_leader`. This node cannot replicate to the voter
    /// on `directory_leader`, and cannot ask the directory to replace that voter either. `peer` is therefore the better leader.
    fn transfer_if_cut_off(&self, peer: NodeId, directory_leader: NodeId) {
        let (events, me) = (&self.node.events, self.node.about.node);
        let is_cut_off = self
            .contact_age()
            .is_none_or(|age| age > 2 * CONTACT_LIFETIME)
            && !events.connected().contains(&directory_leader);
        if !is_cut_off || peer == directory_leader || [peer, directory_leader].contains(&me) {
            return;
        }
        for group in events.led() {
            let voters = events
                .replica(group)
                .map(|(membership, _)| membership.configuration().voters);
            if voters.is_some_and(|ids| ids.contains(&peer) && ids.contains(&directory_leader)) {
                self.node.host.transfer_leadership(group, peer);
            }
        }
    }

    /// Keeps the local copy of the records current by long polling.
    ///
    /// The leader delays each response for up to a second. The steady sequence of reports also shows that this node is up.
    pub(super) async fn keep_records_current(self: Arc<Self>) {
        let mut pause = MIN_SEARCH_PAUSE;
        // Searches overlap, so that a search that waits for a hung peer does not delay the discovery of a new leader.
        let mut searches = FuturesUnordered::new();
        loop {
            searches.push(self.search());
            let found = async {
                while let Some(found) = searches.next().await {
                    if let Some(leader) = found {
                        return leader;
                    }
                }
                // All searches have failed. The timeout below starts the next one.
                std::future::pending().await
            };
            let Ok(leader) = timeout(pause, found).await else {
                pause = (2 * pause).min(MAX_SEARCH_PAUSE);
                continue;
            };
            searches.clear();
            pause = MIN_SEARCH_PAUSE;
            // The long polls continue until one fails, or the node that responds is no longer the leader.
            while self
                .exchange_report(leader, self.long_poll_report().await)
                .await
                .is_some_and(|info| info.is_from_leader)
            {}
        }
    }

    /// Sends the queued updates to the directory's leader.
    ///
    /// Once in each `UNFIT_REPORT_PERIOD`, the report also lists the sizes of the groups that this node leads, and their unfit
    /// voters. A voter is unfit if it has no usable state, makes no progress, or is unreachable.
    pub(super) async fn send_updates(self: Arc<Self>) {
        let (mut reported_sizes, mut reported_to, mut next_periodic_at) =
            (HashMap::new(), None, Instant::now());
        loop {
            drop(tokio::time::timeout_at(next_periodic_at, self.update_queued.notified()).await);
            sleep(MIN_REPORT_INTERVAL).await;
            let updates = std::mem::take(&mut *self.outbox.lock());
            let is_periodic = next_periodic_at <= Instant::now();
            if is_periodic {
                next_periodic_at = Instant::now() + follow::UNFIT_REPORT_PERIOD;
            }
            let Some(Contact { leader, term, .. }) = self.records().recent_leader_contact() else {
                continue;
            };
            // The directory can lose this node's record in a forced recovery from a lost quorum. The leader then ignores the node's
            // reports, so the node registers again (`Order::Enrol`).
            if is_periodic
                && self.records().read().node(self.id()).is_none()
                // The argument is a fallback host name, which only a client's request could supply.
                && let Ok(address) = self.own_address("")
            {
                drop(
                    self.submit(Order::Enrol(with_missing_addresses(
                        self.own_record(),
                        &address,
                    )))
                    .await,
                );
            }
            // A new leader or a new term gets all sizes again.
            if reported_to.replace((leader, term)) != Some((leader, term)) {
                reported_sizes.clear();
            }
            let (group_bytes, unfit) = if is_periodic {
                // A `Steward` is a view of the local replicas together with the directory's records.
                #[expect(clippy::redundant_closure_for_method_calls, reason = "lifetimes")]
                let unfit = self.with_steward(|steward| steward.unfit_voters());
                (self.changed_sizes(&reported_sizes), unfit)
            } else {
                (HashMap::new(), Vec::new())
            };
            if updates.is_empty() && group_bytes.is_empty() && unfit.is_empty() {
                continue;
            }
            let report = ReportRequest {
                group_bytes: group_bytes.clone(),
                unfit,
                ..follow::with_updates(self.urgent_report().await, updates)
            };
            if self.exchange_report(leader, report).await.is_some() {
                reported_sizes.extend(group_bytes);
            }
        }
    }

    /// Returns the sizes of the groups that this node leads, if they differ enough from the sizes that were last reported.
    fn changed_sizes(&self, reported: &HashMap<u32, u64>) -> HashMap<u32, u64> {
        let machine = self.node.host.machine();
        let sizes = self.node.events.led().into_iter();
        let sizes = sizes.map(|group| (group.0, machine.bytes_now(group)));
        let has_changed = |(group, bytes): &(u32, u64)| {
            let reported_bytes = reported.get(group).copied().unwrap_or(0);
            bytes.abs_diff(reported_bytes) > MIN_REPORTED_SIZE_CHANGE.max(reported_bytes / 10)
        };
        sizes.filter(has_changed).collect()
    }
}
