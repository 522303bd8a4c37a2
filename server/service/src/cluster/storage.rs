//! Stores the records of the directory, the cluster's metadata group, as keys of that group. Only the directory's leader
//! uses this storage.
//!
//! | Key | Value |
//! |---|---|
//! | `cluster` | The cluster's record |
//! | `node/0000000003` | A node's record |
//! | `group/1000000007` | A group's record |
//! | `fence` | Empty |
//!
//! A new leader writes `fence` before it reads the records. That key acts as a fencing token: each later write requires the
//! key's revision to be unchanged, so the writes of a deposed leader fail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::host::Host;
use multiraft_engine::types::GroupId;
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::machine::IndexPin;
use multiraft_kv::{KvMachine, Response};
use multiraft_proto::cluster::Records;
use multiraft_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use prost::Message;
use tonic::Status;

const FENCE: &str = "fence";
const CLUSTER: &str = "cluster";
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of revisions between two compactions. The directory's history is never read, so a compaction keeps none.
const REVISIONS_PER_COMPACTION: i64 = 256;

fn storage_error(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!(
        "multiraft: the directory could not be written or read: {error}"
    ))
}

fn put(key: impl Into<Bytes>, record: &impl Message) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: record.encode_to_vec().into(),
        ..PutRequest::default()
    }
}

fn puts_for_records(records: &Records) -> Vec<PutRequest> {
    let nodes = records.nodes.iter();
    let nodes = nodes.map(|node| put(format!("node/{:010}", node.node_id), node));
    let groups = records.groups.iter();
    let groups = groups.map(|group| put(format!("group/{:010}", group.group_id), group));
    let cluster = records.cluster.iter().map(|cluster| put(CLUSTER, cluster));
    nodes.chain(groups).chain(cluster).collect()
}

/// One leader's access to the directory's group.
pub(super) struct Storage {
    host: Arc<Host<KvMachine>>,
    group: GroupId,
    /// The revision at which this leader has written the key `fence`.
    fence_revision: i64,
    /// Keeps the group's key index in memory. Without the index, a proposal could be applied without returning its result.
    _pin: IndexPin,
}

impl Storage {
    /// Opens the storage for a new leader, and makes the writes of all earlier leaders fail.
    pub async fn take_over(host: Arc<Host<KvMachine>>, group: GroupId) -> Result<Self, Status> {
        let mut storage = Self {
            _pin: host.machine().pin(group),
            host,
            group,
            fence_revision: 0,
        };
        storage.host.machine().load(group).map_err(storage_error)?;
        match storage.propose(Request::Put(put(FENCE, &()))).await? {
            Response::Put(response) => {
                storage.fence_revision = response.header.unwrap_or_default().revision;
            }
            _ => return Err(storage_error("the outcome is unknown")),
        }
        Ok(storage)
    }

    async fn propose(&self, request: Request) -> Result<Response, Status> {
        let command = encode_command(request).map_err(storage_error)?;
        let outcome = self
            .host
            .propose_within(self.group, command, PROPOSAL_TIMEOUT)
            .await;
        outcome
            .map_err(storage_error)?
            .result
            .map_err(storage_error)
    }

    /// Reads all records. A new directory has no record of the cluster yet.
    pub async fn read(&self) -> Result<Records, Status> {
        let (host, group) = (Arc::clone(&self.host), self.group);
        let all = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            ..RangeRequest::default()
        };
        let read = tokio::task::spawn_blocking(move || host.machine().range(group, &all));
        let mut records = Records::default();
        for row in read
            .await
            .map_err(storage_error)?
            .map_err(storage_error)?
            .kvs
        {
            if row.key.starts_with(b"node/") {
                records
                    .nodes
                    .push(Message::decode(row.value).map_err(storage_error)?);
            } else if row.key.starts_with(b"group/") {
                records
                    .groups
                    .push(Message::decode(row.value).map_err(storage_error)?);
            } else if row.key == CLUSTER {
                records.cluster = Some(Message::decode(row.value).map_err(storage_error)?);
            }
        }
        Ok(records)
    }

    /// Writes one batch of records. Fails if a later leader has written its fence.
    pub async fn write(&self, batch: &Records) -> Result<(), Status> {
        let operation = |put| RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                key: FENCE.into(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(self.fence_revision)),
                ..Compare::default()
            }],
            success: puts_for_records(batch).into_iter().map(operation).collect(),
            failure: Vec::new(),
        };
        let revision = match self.propose(Request::Txn(txn)).await? {
            Response::Txn(txn) if txn.succeeded => txn.header.unwrap_or_default().revision,
            _ => return Err(storage_error("its leader has changed")),
        };
        if revision % REVISIONS_PER_COMPACTION == 0 {
            let physical = false;
            let compaction = Request::Compact(CompactionRequest { revision, physical });
            drop(self.propose(compaction).await); // if this compaction fails, the next one does its work
        }
        Ok(())
    }
}
