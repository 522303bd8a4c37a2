//! Gets the remaining time of a lease from the clock of its group's leader.
//!
//! A follower cannot know that time: it may have applied the last renewal late, or restarted since. It therefore asks the leader.
//! Each inquiry (a call to a peer's Raft port) opens a connection. The lease requests for one node therefore share inquiries,
//! which are sent at a limited rate.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::peer::{LeaseRequest, LeaseResponse, PeerRequest};
use multiraft_transport::TcpTransport;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::HostBackend;
use super::peers::inquire;
use crate::error::BackendError;
use crate::groups::Backend;

/// The maximum number of requests in one inquiry. An inquiry is limited to 4 KiB.
const MAX_BATCH_REQUESTS: usize = 100;
/// The pause between two inquiries to one node.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The pause before a request without a response is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A request, and the sender for its response. The channel closes if the inquiry fails.
type QueuedRequest = (LeaseRequest, oneshot::Sender<LeaseResponse>);

/// The queued requests for each node. A node has an entry for as long as a task sends its requests.
#[derive(Default)]
pub(super) struct Batches {
    queues: Mutex<BTreeMap<NodeId, Vec<QueuedRequest>>>,
}

impl Batches {
    /// Queues a request for a node, and starts the node's sending task if none runs.
    fn push(self: &Arc<Self>, transport: &Arc<TcpTransport>, node: NodeId, queued: QueuedRequest) {
        match self.queues.lock().entry(node) {
            Entry::Occupied(mut queue) => queue.get_mut().push(queued),
            Entry::Vacant(queue) => {
                queue.insert(vec![queued]);
                tokio::spawn(Arc::clone(self).send(Arc::clone(transport), node));
            }
        }
    }

    /// Takes the next batch for a node. If the queue is empty, it removes the node's entry and returns `None`.
    fn take(&self, node: NodeId) -> Option<Vec<QueuedRequest>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&node)?;
        queue.retain(|(_, sender)| !sender.is_closed());
        if queue.is_empty() {
            queues.remove(&node);
            return None;
        }
        Some(queue.drain(..queue.len().min(MAX_BATCH_REQUESTS)).collect())
    }

    /// Sends batches until none is left. If a batch fails, its response channels are closed, and the callers retry.
    async fn send(self: Arc<Self>, transport: Arc<TcpTransport>, node: NodeId) {
        while let Some(batch) = self.take(node) {
            let request = PeerRequest {
                leases: batch.iter().map(|(request, _)| *request).collect(),
                ..PeerRequest::default()
            };
            if let Some(address) = transport.peers().get(&node)
                && let Ok(response) = inquire(&transport, node, address, &request).await
            {
                for ((_, sender), response) in batch.into_iter().zip(response.leases) {
                    sender.send(response).ok();
                }
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
}

impl HostBackend {
    /// Implements [`Backend::lease_remaining`]: asks the leader about lease `id` until it responds or the request times out.
    ///
    /// `needed` is a log index. The leader measures the time only after it has applied that entry.
    pub(super) async fn remaining_at_leader(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
    ) -> Result<Duration, BackendError> {
        let polling = async {
            loop {
                // Fail if this node no longer has a readable replica of the group.
                self.check_local(group)?;
                if let Some(remaining) = self.ask_leader(group, needed, id).await {
                    return Ok(remaining);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let response = tokio::time::timeout(self.request_timeout, polling).await;
        response.unwrap_or(Err(BackendError::Timeout))
    }

    /// Makes one attempt to get the remaining time. `None` means that the caller must retry.
    async fn ask_leader(&self, group: GroupId, needed: Index, id: i64) -> Option<Duration> {
        let leader = self.events.leader(group)?;
        if leader == self.node_info.node {
            return self.remaining_as_leader(group, needed, id);
        }
        let requested_at = Instant::now();
        let (sender, receiver) = oneshot::channel();
        let (GroupId(group), Index(needed)) = (group, needed);
        let request = LeaseRequest { group, needed, id };
        self.lease_batches
            .push(&self.transport, leader, (request, sender));
        let response = receiver.await.ok()?;
        // The response has no time if, for example, the peer no longer leads or has not applied `needed` yet.
        let remaining = Duration::from_millis(response.remaining_millis?);
        Some(remaining.saturating_sub(requested_at.elapsed()))
    }

    /// Returns the remaining time if this node leads, and has applied an entry of its current term (`time.term`).
    ///
    /// The leadership is not confirmed with a quorum. A deposed leader's result is never too high, because a new leader can only
    /// extend the lease.
    fn remaining_as_leader(&self, group: GroupId, needed: Index, id: i64) -> Option<Duration> {
        let time = self.machine().lease_time_now(group, needed, id)?;
        let leads = self.events.leader(group) == Some(self.node_info.node);
        (leads && self.events.term(group) == Some(time.term)).then_some(time.remaining)
    }

    /// Serves a peer's request. The response has the time only if the peer is a member of the group.
    pub(super) fn respond_to_lease(&self, from: NodeId, request: &LeaseRequest) -> LeaseResponse {
        let (group, needed) = (GroupId(request.group), Index(request.needed));
        let remaining = self.remaining_as_leader(group, needed, request.id);
        let remaining = remaining.filter(|_| self.is_member(group, from.get().into()));
        LeaseResponse {
            remaining_millis: remaining.and_then(|time| time.as_millis().try_into().ok()),
        }
    }
}
