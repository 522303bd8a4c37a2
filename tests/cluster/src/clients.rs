//! Clients that put, get and delete a few keys through every node, and write down what they were told.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use multiraft_proto::mvccpb::KeyValue;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::call::{AFTER_REFUSAL, Failure, attempt, draw_deadline, to_group};
use super::history::{Answer, Ask, FOREIGN, Record, Register, Serial};
use super::{Cluster, Plan};

/// Between two operations of a client.
const PAUSE_MS: std::ops::Range<u64> = 5..45;

/// All that clients of a history share.
pub struct Clients {
    began: Instant,
    records: Mutex<Vec<Record>>,
    serial: AtomicU64,
    is_over: AtomicBool,
}

impl Clients {
    /// Nobody has asked anything yet.
    pub fn new(began: Instant) -> Arc<Self> {
        Arc::new(Self {
            began,
            records: Mutex::default(),
            serial: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        })
    }

    /// Clients that go on until [`Self::end`].
    pub fn start(self: &Arc<Self>, cluster: &Arc<Cluster>) -> JoinSet<()> {
        let client = |client| {
            let (clients, cluster) = (Arc::clone(self), Arc::clone(cluster));
            async move { clients.work(client, &cluster).await }
        };
        (1..=cluster.plan.clients).map(client).collect()
    }

    /// Waits for the last answers.
    pub async fn end(&self, clients: JoinSet<()>) {
        self.is_over.store(true, Ordering::Relaxed);
        clients.join_all().await;
    }

    /// All that was asked so far.
    pub fn records(&self) -> Vec<Record> {
        self.records.lock().clone()
    }

    async fn work(&self, client: u32, cluster: &Cluster) {
        let plan = &cluster.plan;
        let mut rng = SmallRng::seed_from_u64(plan.seed ^ u64::from(client) << 32);
        while !self.is_over.load(Ordering::Relaxed) {
            let register = Register {
                group: rng.random_range(plan.group_ids()),
                key: rng.random_range(1..=plan.keys),
            };
            let ask = match rng.random_range(0..10) {
                0..5 => Ask::Get,
                5..9 => Ask::Put(1 + self.serial.fetch_add(1, Ordering::Relaxed)),
                _ => Ask::Delete,
            };
            let node = rng.random_range(plan.nodes());
            let deadline = draw_deadline(&mut rng);
            let answer = self.ask(cluster, (client, node), register, ask, deadline);
            if let Answer::Refused(_) = answer.await {
                tokio::time::sleep(AFTER_REFUSAL).await;
            }
            tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        }
    }

    /// Asks a node, and writes down what it answered.
    pub async fn ask(
        &self,
        cluster: &Cluster,
        (client, node): (u32, u32),
        register: Register,
        ask: Ask,
        deadline: Duration,
    ) -> Answer {
        let channel = cluster.node(node).channel.clone();
        let start = self.began.elapsed();
        let asking = send(channel, register, ask, deadline);
        let (answer, revision) = match attempt(deadline, asking).await {
            Ok((found, revision)) => (Answer::Found(found), revision),
            Err(Failure::Unknown(why)) if ask != Ask::Get => (Answer::Unknown(why), 0),
            // A read has no effect, whatever its failure.
            Err(Failure::Refused(why) | Failure::Unknown(why)) => (Answer::Refused(why), 0),
        };
        let end = self.began.elapsed();
        self.records.lock().push(Record {
            client,
            node,
            register,
            ask,
            answer: answer.clone(),
            revision,
            start,
            end,
        });
        answer
    }

    /// Reads every key through every node with data, when nobody writes any more: two nodes whose states differ
    /// cannot both be right.
    pub async fn read_all(self: &Arc<Self>, cluster: &Arc<Cluster>, deadline: Duration) {
        let readers = (1..=cluster.plan.members).map(|node| {
            let (clients, cluster) = (Arc::clone(self), Arc::clone(cluster));
            async move {
                let Plan {
                    keys,
                    clients: count,
                    ..
                } = cluster.plan;
                for group in cluster.plan.group_ids() {
                    for key in 1..=keys {
                        let register = Register { group, key };
                        let who = (count + node, node);
                        clients
                            .ask(&cluster, who, register, Ask::Get, deadline)
                            .await;
                    }
                }
            }
        });
        readers.collect::<JoinSet<()>>().join_all().await;
    }
}

async fn send(
    channel: Channel,
    Register { group, key }: Register,
    ask: Ask,
    deadline: Duration,
) -> Result<(Serial, i64), Status> {
    let mut client = KvClient::new(channel);
    let key = format!("key-{key}").into();
    let (there, header) = match ask {
        Ask::Get => {
            let range = RangeRequest {
                key,
                ..RangeRequest::default()
            };
            let answer = client.range(to_group(group, deadline, range)).await?;
            let mut answer = answer.into_inner();
            (answer.kvs.pop(), answer.header)
        }
        Ask::Put(serial) => {
            let put = PutRequest {
                key,
                value: serial.to_string().into(),
                prev_kv: true,
                ..PutRequest::default()
            };
            let answer = client.put(to_group(group, deadline, put)).await?;
            let answer = answer.into_inner();
            (answer.prev_kv, answer.header)
        }
        Ask::Delete => {
            let delete = DeleteRangeRequest {
                key,
                prev_kv: true,
                ..DeleteRangeRequest::default()
            };
            let answer = client
                .delete_range(to_group(group, deadline, delete))
                .await?;
            let mut answer = answer.into_inner();
            (answer.prev_kvs.pop(), answer.header)
        }
    };
    Ok((
        serial(there.as_ref()),
        header.map_or(0, |header| header.revision),
    ))
}

/// The serial of a value, which may be padded with spaces.
pub fn serial(there: Option<&KeyValue>) -> Serial {
    let Some(there) = there else {
        return 0;
    };
    let serial = std::str::from_utf8(&there.value).ok();
    serial
        .and_then(|text| text.trim_end().parse().ok())
        .unwrap_or(FOREIGN)
}
