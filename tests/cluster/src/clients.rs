//! Clients that put, get and delete a few keys through every node, and write down what they were told.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use multiraft_proto::mvccpb::KeyValue;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::history::{Answer, Ask, FOREIGN, Record, Register, Serial};
use super::{Cluster, Plan};

/// How long a client waits for an answer, one of these.
pub const DEADLINES_MS: [u64; 4] = [300, 1_000, 3_000, 8_000];
/// Between two operations of a client.
const PAUSE_MS: std::ops::Range<u64> = 5..45;
/// Before the next operation of a client that was refused.
pub const AFTER_REFUSAL: Duration = Duration::from_millis(100);
/// Beyond a deadline that the client's own library keeps.
pub const GRACE: Duration = Duration::from_millis(500);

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
            let deadline = DEADLINES_MS[rng.random_range(0..DEADLINES_MS.len())];
            let deadline = Duration::from_millis(deadline);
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
        let (answer, revision) = match tokio::time::timeout(deadline + GRACE, asking).await {
            Ok(Ok((found, revision))) => (Answer::Found(found), revision),
            Ok(Err(status)) => (failed(&status), 0),
            Err(_) => (Answer::Unknown("no answer".to_owned()), 0),
        };
        let answer = match answer {
            Answer::Unknown(why) if ask == Ask::Get => Answer::Refused(why), // nothing can come of it
            answer => answer,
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

/// A request to a group that is given up after the deadline.
pub fn to_group<T>(group: u32, deadline: Duration, message: T) -> Request<T> {
    let mut request = to_group_for_ever(group, message);
    request.set_timeout(deadline);
    request
}

/// The same without a deadline, for streams.
pub fn to_group_for_ever<T>(group: u32, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let group = group.to_string().parse().expect("digits are ASCII");
    request.metadata_mut().insert("multiraft-group", group);
    request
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

/// What an error says of a write.
fn failed(status: &Status) -> Answer {
    let text = format!("{:?}: {}", status.code(), status.message());
    if is_refusal(status) {
        Answer::Refused(text)
    } else {
        Answer::Unknown(text)
    }
}

/// Whether an error promises that the request never happens. If it does all the same, the judges see a value that nobody
/// wrote.
pub fn is_refusal(status: &Status) -> bool {
    match status.code() {
        Code::ResourceExhausted
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::OutOfRange => true,
        Code::Unavailable => {
            let text = status.message();
            text == "etcdserver: no leader" || text.contains("not accepted") || was_not_sent(status)
        }
        _ => false,
    }
}

/// No process listened.
fn was_not_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        let io = error.downcast_ref::<std::io::Error>();
        if io.is_some_and(|io| io.kind() == std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        source = error.source();
    }
    false
}
