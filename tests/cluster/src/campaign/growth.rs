//! A tenant adds small keys, far below its quota, until the nodes' memory stops it.

use std::sync::Arc;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use tonic::{Code, Status};

use super::clients::Client;
use super::service::machines;
use super::{Campaign, NODES};
use crate::Problem;
use crate::directory::{persist, require};

const GROWER: &str = "grower";
const KEYS_PER_BATCH: u64 = 128;
const BATCHES_PER_DELETION: u64 = 500;
/// Less than a key takes in an index.
const LEAST_KEY_BYTES: u64 = 100;

fn prefix(batch: u64) -> String {
    format!("{batch:08}/")
}

impl Campaign {
    /// The other tenants go on, a member restarts under its limit, and deletions lead out.
    pub async fn outgrow_memory(self: &Arc<Self>, limit_bytes: u64) -> Result<(), Problem> {
        let patience = self.patience();
        let group = persist(GROWER, patience, || self.create_group(GROWER, 1)).await?;
        let batches = self.grow(limit_bytes).await?;
        self.cluster.note(format!(
            "{GROWER} is stopped at {} keys",
            batches * KEYS_PER_BATCH
        ));
        let is_named = |it: &str| it.contains("has no memory") && it.contains(GROWER);
        self.await_top(1, "no memory", is_named).await?;
        let is_raised = |alerts: &[String]| alerts.iter().any(|it| it.contains("MemoryFull"));
        self.await_alerts("the alert MemoryFull", is_raised).await?;
        self.check_served(self.slots(), NODES).await?;

        let members = || async { machines(&self.cluster.group_records().await?, group) };
        let members = persist("the record", patience, members).await?;
        let member = self.cluster.node(self.cluster.choose(members.into_iter()));
        member.process.kill();
        self.restart_and_wait(member).await?;

        self.shrink(batches).await?;
        let grows = || async { require(self.put_batch(0).await?, &"it is refused") };
        persist("the tenant grows again", patience, grows).await?;
        self.insist(&format!(
            "group delete {GROWER} --confirm {GROWER} --now --force"
        ))
        .await?;
        self.report.lock().count("tenants stopped for memory", 1);
        self.check_whole().await
    }

    /// Its calls enter at any node, also at those with room and those without a replica.
    fn grower(&self) -> Client {
        let node = self.cluster.node(self.cluster.choose(NODES));
        Client::plain(node.channel.clone(), Some(GROWER.to_owned()))
    }

    /// Returns the number of batches up to the first refusal.
    async fn grow(&self, limit_bytes: u64) -> Result<u64, Problem> {
        for batch in 0..limit_bytes / LEAST_KEY_BYTES / KEYS_PER_BATCH {
            if !persist("a batch of keys", self.patience(), || self.put_batch(batch)).await? {
                return Ok(batch + 1);
            }
        }
        Err(Problem(format!("{GROWER} is never stopped")))
    }

    /// Returns whether the batch has found room.
    async fn put_batch(&self, batch: u64) -> Result<bool, Status> {
        let put = |key| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("{}{key:03}", prefix(batch)).into(),
                ..PutRequest::default()
            })),
        };
        let client = self.grower();
        let request = client.request(TxnRequest {
            success: (0..KEYS_PER_BATCH).map(put).collect(),
            ..TxnRequest::default()
        });
        match KvClient::new(client.channel).txn(request).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::ResourceExhausted => Ok(false),
            Err(status) => Err(status),
        }
    }

    async fn shrink(&self, batches: u64) -> Result<(), Problem> {
        let mut revision = 0;
        for part in 0..batches.div_ceil(BATCHES_PER_DELETION) {
            let delete = || async {
                let client = self.grower();
                let request = client.request(DeleteRangeRequest {
                    key: prefix(part * BATCHES_PER_DELETION).into(),
                    range_end: prefix((part + 1) * BATCHES_PER_DELETION).into(),
                    prev_kv: false,
                });
                KvClient::new(client.channel).delete_range(request).await
            };
            let deleted = persist("a deletion", self.patience(), delete).await?;
            revision = deleted.into_inner().header.unwrap_or_default().revision;
        }
        let compact = || async {
            let client = self.grower();
            let request = client.request(CompactionRequest {
                revision,
                physical: false,
            });
            match KvClient::new(client.channel).compact(request).await {
                Err(status) if status.code() != Code::OutOfRange => Err(status),
                Ok(_) | Err(_) => Ok(()), // an earlier attempt may have taken effect
            }
        };
        persist("the compaction", self.patience(), compact).await
    }
}
