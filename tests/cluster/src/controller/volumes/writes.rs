//! Writes that can be recognised in any file, and the reads that look for them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::response_op::Response;
use multiraft_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;

use super::Stage;
use crate::Problem;
use crate::call::{all_keys, to_group};
use crate::controller::{CALL, PATIENCE};
use crate::directory::{persist, require};

/// The key whose value is the newest write of a history.
const NEWEST: &str = "newest";
/// The deadline of a write to a group that may have no quorum.
const ATTEMPT: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Write {
    pub group: u32,
    pub serial: u32,
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<group {} #{}>", self.group, self.serial)
    }
}

impl Write {
    pub fn find_all(bytes: &[u8]) -> Vec<Self> {
        let parse = |rest: &str| {
            let (group, serial) = rest.split_once('>')?.0.split_once(" #")?;
            Some(Self {
                group: group.parse().ok()?,
                serial: serial.parse().ok()?,
            })
        };
        let text = String::from_utf8_lossy(bytes);
        text.split("<group ").skip(1).filter_map(parse).collect()
    }

    /// Makes a new write. Returns it with its predecessor.
    async fn make(
        channel: Channel,
        group: u32,
        deadline: Duration,
    ) -> Result<(Self, Option<Self>), Status> {
        static SERIALS: AtomicU32 = AtomicU32::new(1);
        let serial = SERIALS.fetch_add(1, Ordering::Relaxed);
        let write = Self { group, serial };
        let put = |key: String| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: key.into(),
                value: write.to_string().into(),
                prev_kv: true,
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: vec![put(serial.to_string()), put(NEWEST.to_owned())],
            ..TxnRequest::default()
        };
        let response = KvClient::new(channel)
            .txn(to_group(group, deadline, txn))
            .await?;
        let last = response.into_inner().responses.pop();
        let Some(Response::ResponsePut(newest)) = last.and_then(|it| it.response) else {
            return Err(Status::internal("the put has no response"));
        };
        Ok((
            write,
            newest
                .prev_kv
                .and_then(|it| Self::find_all(&it.value).pop()),
        ))
    }
}

impl Stage<'_> {
    fn channel(&self, node: u32) -> Channel {
        self.controller.cluster.node(node).channel.clone()
    }

    /// A linearizable read of a group's writes.
    pub(super) async fn read(&self, group: u32, node: u32) -> Result<BTreeSet<Write>, Status> {
        let mut client = KvClient::new(self.channel(node));
        let found = client
            .range(to_group(group, CALL, all_keys()))
            .await?
            .into_inner();
        Ok(found
            .kvs
            .iter()
            .flat_map(|it| Write::find_all(&it.value))
            .collect())
    }

    /// Waits until a node serves all writes of a group's original history.
    pub(super) async fn await_original(&self, group: u32, node: u32) -> Result<(), Problem> {
        let what = format!("node {node} serves the original history of group {group}");
        persist(&what, PATIENCE, || async {
            let found = self.read(group, node).await?;
            for write in self.original.iter().filter(|it| it.group == group) {
                require(found.contains(write), &format_args!("it lacks {write}"))?;
            }
            Ok(())
        })
        .await
    }

    /// The original history of a group serves a read and a write through a node.
    pub(super) async fn extend_original(&mut self, group: u32, node: u32) -> Result<(), Problem> {
        self.await_original(group, node).await?;
        let what = format!("group {group} takes a write through node {node}");
        let attempt = || Write::make(self.channel(node), group, CALL);
        let (write, predecessor) = persist(&what, PATIENCE, attempt).await?;
        self.acknowledge(write, predecessor);
        self.original.push(write);
        Ok(())
    }

    /// Tries one write through each of these replicas, in whichever history it has. Each is a group and a node.
    pub(super) async fn try_writes(&mut self, replicas: &[(u32, u32)]) {
        let attempt = |&(group, node): &_| Write::make(self.channel(node), group, ATTEMPT);
        let attempts: JoinSet<_> = replicas.iter().map(attempt).collect();
        for (write, predecessor) in attempts.join_all().await.into_iter().flatten() {
            self.acknowledge(write, predecessor);
            self.report.count("writes beside wrong volumes", 1);
        }
    }

    fn acknowledge(&mut self, write: Write, predecessor: Option<Write>) {
        self.controller
            .cluster
            .note(format!("    {write} is acknowledged"));
        self.ledger.on_acknowledged(write, predecessor);
    }
}
