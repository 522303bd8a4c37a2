//! A tenant with one writer. Each transaction is repeated until its outcome is known, so the model has no doubt.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use multiraft_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use multiraft_proto::mvccpb::KeyValue;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::super::Campaign;
use super::super::clients::LONG_BYTES;
use super::super::operations::done_if;
use super::judge::{Keys, Past, Version};
use crate::Problem;
use crate::call::{address, all_keys};
use crate::directory::{persist, require};

/// The key that each transaction compares and writes.
const STEP: &str = "step";
const KEYS: u32 = 12;
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which the writer tries another node.
const ATTEMPT: Duration = Duration::from_secs(2);

pub struct Ledger {
    pub(super) name: String,
    pub(super) past: Mutex<Past>,
    /// Only its holder changes the tenant.
    pub(super) pen: tokio::sync::Mutex<SmallRng>,
}

impl Ledger {
    pub fn new(number: u32, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            name: format!("ledger-{number}"),
            past: Mutex::new(Past::new(SystemTime::now())),
            pen: SmallRng::seed_from_u64(seed ^ u64::from(number) << 40).into(),
        })
    }
}

/// Draws the transaction of a revision, and applies it to the model.
fn draw(keys: &mut Keys, revision: i64, rng: &mut SmallRng) -> TxnRequest {
    let step = keys.get(STEP.as_bytes()).map_or(0, |it| it.mod_revision);
    let count = rng.random_range(0..4);
    let names = (0..KEYS).map(|it| it.to_string()).sample(rng, count);
    let change = |name: String| {
        if name != STEP && rng.random_ratio(1, 3) {
            keys.remove(name.as_bytes());
            return RequestDeleteRange(DeleteRangeRequest {
                key: name.into(),
                ..DeleteRangeRequest::default()
            });
        }
        let pair = keys.entry(name.clone().into()).or_insert(KeyValue {
            key: name.into(),
            create_revision: revision,
            ..KeyValue::default()
        });
        let width = LONG_BYTES * usize::from(rng.random_ratio(1, 4));
        pair.value = format!("{:<width$}", rng.random::<u64>()).into();
        pair.mod_revision = revision;
        pair.version += 1;
        RequestPut(PutRequest {
            key: pair.key.clone(),
            value: pair.value.clone(),
            ..PutRequest::default()
        })
    };
    let changes = names.into_iter().chain([STEP.to_owned()]).map(change);
    TxnRequest {
        compare: vec![Compare {
            key: STEP.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(step)),
            ..Compare::default()
        }],
        success: changes.map(|it| RequestOp { request: Some(it) }).collect(),
        failure: Vec::new(),
    }
}

impl Campaign {
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.cluster.node(self.any_node()).channel.clone())
    }

    pub async fn open_ledgers(self: &Arc<Self>, tasks: &mut JoinSet<()>) -> Result<(), Problem> {
        for ledger in &self.ledgers {
            self.insist(&format!("group create {}", ledger.name))
                .await?;
            self.ship(ledger).await?;
            tasks.spawn(Arc::clone(self).keep_writing(Arc::clone(ledger)));
        }
        Ok(())
    }

    async fn keep_writing(self: Arc<Self>, ledger: Arc<Ledger>) {
        loop {
            let written = self.write(&ledger, &mut *ledger.pen.lock().await).await;
            if let Err(Problem(text)) = written {
                return self.report.lock().problems.push(text);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// Adds one revision, and returns its version. A failed comparison means that an earlier attempt took effect.
    pub(super) async fn write(
        &self,
        ledger: &Ledger,
        pen: &mut SmallRng,
    ) -> Result<usize, Problem> {
        let Version {
            revision, mut keys, ..
        } = ledger.past.lock().present().clone();
        let (revision, began) = (revision + 1, SystemTime::now());
        let txn = draw(&mut keys, revision, pen);
        let attempt = || async {
            let answer = timeout(ATTEMPT, self.kv().txn(address(&ledger.name, txn.clone()))).await;
            let answer = answer.map_err(|_| Status::deadline_exceeded("no answer"))??;
            let header = answer.into_inner().header.unwrap_or_default();
            require(header.revision == revision, &header)
        };
        let what = format!("{} reaches revision {revision}", ledger.name);
        persist(&what, self.patience(), attempt).await?;
        Ok(ledger
            .past
            .lock()
            .push(revision, keys, began..SystemTime::now()))
    }

    /// The revision and the keys of a group.
    pub(super) async fn read_all(&self, name: &str) -> Result<(i64, Keys), Problem> {
        let read = || async { self.kv().range(address(name, all_keys())).await };
        let found = persist(name, self.patience(), read).await?.into_inner();
        let keys = found.kvs.into_iter().map(|it| (it.key.clone(), it));
        Ok((found.header.unwrap_or_default().revision, keys.collect()))
    }

    /// Ships a ledger, and may then compact it. Such a compaction excuses no gap.
    pub(super) async fn compact_shipped(
        &self,
        ledger: &Ledger,
        rng: &mut SmallRng,
    ) -> Result<(), Problem> {
        let revision = ledger.past.lock().present().revision;
        self.ship(ledger).await?;
        if rng.random() {
            self.compact(ledger, revision).await?;
        }
        Ok(())
    }

    pub(super) async fn compact(&self, ledger: &Ledger, revision: i64) -> Result<(), Problem> {
        let compaction = CompactionRequest {
            revision,
            physical: false,
        };
        let compact = || async {
            done_if(
                Code::OutOfRange,
                self.kv().compact(address(&ledger.name, compaction)).await,
            )
        };
        self.cluster
            .note(format!("{} is compacted at {revision}", ledger.name));
        self.report.lock().count("compactions", 1);
        persist("the compaction", self.patience(), compact).await
    }
}
