//! The gate, through which every request of the etcd API reaches its group.
//!
//! The request handlers use it in four steps:
//!
//! 1. `sender` finds the request's group and the sender's credentials. A parameter named `from` holds these credentials.
//! 2. `ticket` applies the rate limits, and returns a permit (`permits`).
//! 3. A write is proposed to the group (`writes`). A read waits for `barrier`, and then queries the local state machine (`reads`).
//! 4. `sign_for` fills in the response header.
//!
//! For a write, `propose` runs steps 2 to 4.
//!
//! `space` refuses writes to a full group. `permissions` checks the sender of a request that does not go through the log.

pub(crate) mod call;
mod counting;
mod fence;
mod identity;
mod options;
mod permissions;
mod permits;
mod reads;
mod serving;
mod space;
mod startup;
mod work;
mod writes;

use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use multiraft_proto::etcdserverpb::ResponseHeader;
use tokio::sync::Notify;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use self::call::Selection;
pub(crate) use self::permits::txn_bytes;
pub(crate) use self::writes::response_too_large;
use super::backend::Backend;
use super::outage::OutageMonitor;
use crate::admission::Admission;
use crate::admission::concurrency::ConcurrencyLimit;
use crate::config::{ClientLimits, Config, Mode};
use crate::error::BackendError;
use crate::telemetry::counts::GroupCounts;

/// The entry point from request handlers to groups. All services share one.
#[derive(Debug)]
pub struct Gate<B> {
    backend: Arc<B>,
    /// How the client has selected its group. It is set only in the clone of the gate that serves that client's call.
    selection: Selection,
    /// The node's rate limits, concurrency limits and memory budgets.
    pub(crate) admission: Arc<Admission>,
    /// Lets one call at a time enter or leave a lock's wait queue. It is keyed by the group and the hash of the lock's key.
    pub(crate) wait_queue_permits: Arc<ConcurrencyLimit<(GroupId, u64)>>,
    /// Wakes waiting streams while their group is out of service.
    pub(crate) outages: Arc<OutageMonitor>,
    /// Set when the node has caught up with its group for the first time since its start. It is used only if the node acts as an
    /// etcd member, and so serves a single group.
    startup_complete: Arc<tokio::sync::OnceCell<()>>,
}

impl<B> Clone for Gate<B> {
    fn clone(&self) -> Self {
        Self {
            backend: Arc::clone(&self.backend),
            selection: self.selection.clone(),
            admission: Arc::clone(&self.admission),
            wait_queue_permits: Arc::clone(&self.wait_queue_permits),
            outages: Arc::clone(&self.outages),
            startup_complete: Arc::clone(&self.startup_complete),
        }
    }
}

impl<B: Backend> Gate<B> {
    /// Returns a gate in front of `backend`, with the default limits.
    pub fn new(backend: Arc<B>) -> Self {
        Self::with_limits(backend, &ClientLimits::default())
    }

    /// Returns a gate in front of `backend`, with these limits.
    pub fn with_limits(backend: Arc<B>, limits: &ClientLimits) -> Self {
        Self::with_config(backend, limits, Arc::default())
    }

    pub(crate) fn with_config(backend: Arc<B>, limits: &ClientLimits, config: Arc<Config>) -> Self {
        Self {
            backend,
            selection: Selection::default(),
            admission: Admission::new(limits, config),
            wait_queue_permits: Arc::new(ConcurrencyLimit::new(1)),
            outages: Arc::default(),
            startup_complete: Arc::default(),
        }
    }

    pub(crate) fn config(&self) -> &Config {
        &self.admission.config
    }

    /// Returns the node's mode, which says whether it serves many groups or acts as a single etcd member.
    pub(crate) fn mode(&self) -> &Mode {
        &self.config().mode
    }

    /// Returns the counters of a group that has a local replica.
    pub(crate) fn counts(&self, group: GroupId) -> Option<Arc<GroupCounts>> {
        self.admission
            .counts
            .of(group, |group| self.has_local_replica(group))
    }

    fn has_local_replica(&self, group: GroupId) -> bool {
        // `check_local` fails if the local replica is missing (`is_absence`), and also if it exists but cannot be read.
        let is_missing = (self.backend.check_local(group)).is_err_and(|error| error.is_absence());
        !is_missing
    }

    /// Returns a wake-up signal for streams that wait for a group's writes. It is unrelated to etcd's alarms.
    /// The signal fires each second while the group is out of service on this node, and when the group returns or is renamed.
    pub fn alarm(&self, group: GroupId) -> Arc<Notify> {
        OutageMonitor::alarm(&self.outages, group, &self.backend)
    }

    /// Returns the backend.
    pub fn backend(&self) -> &Arc<B> {
        &self.backend
    }

    /// Returns the group that a request selects, and the sender's credentials.
    ///
    /// Fails if the client [requires a leader](needs_leader) and the group has none, even for a serializable read.
    pub fn sender<T>(&self, request: &Request<T>) -> Result<(GroupId, Credentials), Status> {
        let call = self.call(request)?;
        self.check_can_serve(call.group, request.metadata())?;
        Ok((call.group, call.credentials.clone()))
    }

    /// Fails if the client requires a leader and the group has none, or if the local replica is "sealed". A sealed replica must never
    /// serve again, because its group was deleted or a quorum recovery has left it out.
    fn check_can_serve(&self, group: GroupId, metadata: &MetadataMap) -> Result<(), Status> {
        if self
            .node()
            .is_some_and(|node| self.backend.records().is_sealed(group, node))
        {
            // `Elsewhere` makes the client try another node.
            return Err(BackendError::Elsewhere(group).into());
        }
        // A missing or unreadable replica is not reported as leaderless, because that would hide its own error.
        if self.lacks_leader(group, metadata) && self.backend.check_local(group).is_ok() {
            return Err(BackendError::NoLeader.into());
        }
        Ok(())
    }

    /// Adds the ids of the cluster and of this node to a response header. Despite the name, no signature is involved.
    pub fn sign(&self, header: &mut Option<ResponseHeader>) {
        let info = self.backend.header_info();
        let header = header.get_or_insert_default();
        header.cluster_id = info.cluster_id;
        header.member_id = info.member_id;
    }

    /// As [`Self::sign`], with the group's own cluster id.
    pub fn sign_for(&self, group: GroupId, header: &mut Option<ResponseHeader>) {
        self.sign(header);
        header.get_or_insert_default().cluster_id = self.backend.cluster_id(group);
    }

    /// Builds the header for a response that does not come from the state machine.
    pub fn header(&self, group: GroupId, revision: i64) -> Option<ResponseHeader> {
        let mut header = Some(ResponseHeader {
            revision,
            raft_term: self.backend.term(group),
            ..ResponseHeader::default()
        });
        self.sign_for(group, &mut header);
        header
    }
}

/// The metadata key that [`needs_leader`] reads.
pub(crate) const NEEDS_LEADER: &str = "hasleader";

/// Whether the client asks for an error if the group has no leader, as with etcd's `WithRequireLeader`.
pub fn needs_leader(metadata: &MetadataMap) -> bool {
    let wanted = metadata.get(NEEDS_LEADER);
    wanted.is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests;
