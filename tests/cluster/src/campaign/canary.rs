//! The canary: the tenant at which each cell aims. It has the leases, the locks and the cold keys.
//!
//! The judge needs one put for each revision of a group, so the canary's calls are not recorded.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};

use multiraft_proto::admin;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
};
use multiraft_tests_harness::machine_of;
use tonic::{Code, Status};

use super::clients::{Client, LONG_BYTES, range, reply};
use super::operations::done_if;
use super::{Campaign, NODES};
use crate::Problem;
use crate::directory::{persist, require};

pub const CANARY: &str = "canary";
/// The key of the probes' puts.
pub const PROBE: u32 = 0;
/// The key that the canary's watchers follow.
pub const BEAT: u32 = 1;
pub const FILLER: u32 = 2;
const COLD_KEYS: std::ops::Range<u32> = 1000..1512;
const TXN_PUTS: usize = 128;
/// A group keeps at most 1 MiB of stored changes in memory.
const FILLER_BYTES: usize = 1 << 20;

#[derive(Default)]
pub struct Canary {
    group_id: OnceLock<u32>,
    /// The revision at which the cold keys have values that no memory holds.
    cold_revision: AtomicI64,
    cold_reads: AtomicU32,
}

impl Canary {
    pub fn group_id(&self) -> u32 {
        *self.group_id.get().expect("the canary is created first")
    }

    /// A read fills the block cache, so each one takes another key.
    pub fn next_cold_key(&self) -> RangeRequest {
        let turn = self.cold_reads.fetch_add(1, Ordering::Relaxed);
        RangeRequest {
            revision: self.cold_revision.load(Ordering::Relaxed),
            ..range(COLD_KEYS.start + turn % (COLD_KEYS.end - COLD_KEYS.start))
        }
    }
}

impl Campaign {
    pub async fn create_canary(&self) -> Result<(), Problem> {
        let id = persist("the canary", self.patience(), || {
            self.create_group(CANARY, 1)
        })
        .await?;
        self.canary.group_id.get_or_init(|| id);
        self.check_canary(NODES).await
    }

    pub fn canary_at(&self, node: u32) -> Client {
        Client::plain(
            self.cluster.node(node).channel.clone(),
            Some(CANARY.to_owned()),
        )
    }

    pub async fn canary_members(&self) -> Result<Vec<u32>, Status> {
        super::service::machines(&self.cluster.group_records().await?, self.canary.group_id())
    }

    pub async fn canary_leader(&self) -> Result<u32, Status> {
        let client = self.canary_at(self.cluster.choose(NODES));
        let request = client.request(StatusRequest {});
        let status = MaintenanceClient::new(client.channel)
            .status(request)
            .await?;
        let leader = u32::try_from(status.get_ref().leader).unwrap_or(0);
        require(leader != 0, &"no leader")?;
        Ok(leader)
    }

    /// Makes a put and a read of a cold key. Returns the machine whose replica has read it.
    pub async fn probe_canary(&self, node: u32) -> Result<u32, Status> {
        let (client, read) = (self.canary_at(node), self.canary.next_cold_key());
        let due = usize::from(read.revision != 0);
        client.put(PROBE, 1).await?;
        let found = client.get(read).await?;
        if found.values.len() != due {
            self.blame(&format!("cold keys: node {node} answers {found:?}"));
        }
        Ok(found.machine())
    }

    /// Waits until the canary is served through each of these nodes.
    pub async fn check_canary(&self, nodes: impl Iterator<Item = u32>) -> Result<(), Problem> {
        for node in nodes {
            let what = format!("a put and a cold read through node {node}");
            persist(&what, self.patience(), || self.probe_canary(node)).await?;
        }
        Ok(())
    }

    /// Waits until each recorded replica of the canary serves by itself.
    ///
    /// The source of a move forwards its calls. With a `broken_link`, it must apply the probe's write instead.
    pub async fn check_canary_whole(&self, broken_link: bool) -> Result<(), Problem> {
        let look = || async {
            for node in self.canary_members().await? {
                let server = self
                    .probe_canary(node)
                    .await
                    .map_err(|it| it.message().to_owned());
                if server != Ok(node) && !(broken_link && self.leaves_and_applies(node).await?) {
                    tokio::time::sleep(super::pages::INTERVAL).await;
                    return Err(Status::unavailable(format!(
                        "the server of a call to member {node} is {server:?}"
                    )));
                }
            }
            Ok(())
        };
        persist(
            "each replica of the canary works, or is replaced",
            self.patience(),
            look,
        )
        .await
    }

    async fn leaves_and_applies(&self, node: u32) -> Result<bool, Status> {
        let applied = async || {
            let mut admin = AdminClient::new(self.cluster.node(node).channel.clone());
            let replicas = admin
                .status(admin::StatusRequest::default())
                .await?
                .into_inner()
                .groups;
            let canary = replicas
                .iter()
                .find(|it| it.group_id == self.canary.group_id());
            Ok::<_, Status>(canary.map(|it| it.applied_index))
        };
        let before = applied().await?;
        self.probe_canary(node).await?;
        let leaves = self.cluster.survey().await?.moves.iter().any(|it| {
            it.group_id == self.canary.group_id()
                && it.r#move.is_some_and(|step| machine_of(step.from) == node)
        });
        Ok(leaves && applied().await? > before)
    }

    /// Writes values that only the members' files hold: they are overwritten, displaced by a filler, and stored.
    pub async fn write_cold_keys(&self) -> Result<(), Status> {
        let (client, keys) = (self.canary_at(1), COLD_KEYS.collect::<Vec<_>>());
        let former = self.canary.cold_revision.load(Ordering::Relaxed);
        if former != 0 {
            let request = client.request(CompactionRequest {
                revision: former,
                physical: false,
            });
            done_if(
                Code::OutOfRange,
                KvClient::new(client.channel.clone()).compact(request).await,
            )?;
        }
        let revision = write(&client, &keys, LONG_BYTES).await?;
        self.canary.cold_revision.store(revision, Ordering::Relaxed);
        write(&client, &keys, 0).await?;
        write(&client, &[FILLER], FILLER_BYTES).await?;
        write(&client, &[FILLER], 0).await?;
        self.store_canary().await
    }

    /// Each member writes a checkpoint, and empties its log.
    pub async fn store_canary(&self) -> Result<(), Status> {
        for node in self.canary_members().await? {
            self.canary_at(node).defragment().await?;
        }
        Ok(())
    }
}

/// Returns the revision of the last write.
pub async fn write(client: &Client, keys: &[u32], value_bytes: usize) -> Result<i64, Status> {
    let put = |key: &u32| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: key.to_string().into(),
            value: vec![b' '; value_bytes].into(),
            ..PutRequest::default()
        })),
    };
    let (mut kv, mut revision) = (KvClient::new(client.channel.clone()), 0);
    for keys in keys.chunks(TXN_PUTS) {
        let txn = TxnRequest {
            success: keys.iter().map(put).collect(),
            ..TxnRequest::default()
        };
        revision = reply(kv.txn(client.request(txn)).await?.into_inner().header, &[]).revision;
    }
    Ok(revision)
}
