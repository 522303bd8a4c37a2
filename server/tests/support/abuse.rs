//! A hundred groups, one of which takes all it can.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, request_op};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;

use super::{Cluster, Process, all, put, to_group};

pub const ABUSER: u32 = 100;
const IS_MEASURED: bool = !cfg!(debug_assertions);
/// Between two puts of the other groups, whether the first is answered or not.
pub const INTERVAL: Duration = Duration::from_millis(if IS_MEASURED { 2 } else { 5 });

#[derive(Debug, Clone, Copy)]
pub enum Abuse {
    SmallPuts,
    LargePuts,
    Ranges,
    /// Small transactions that compare a MB of values on each replica.
    Comparisons,
    /// Calls that fail before a group pays for them.
    Refused,
    /// A new connection for each such call.
    Connections,
}

/// The p99 of so many puts to the other groups.
pub async fn others(channel: &Channel, puts: usize) -> Duration {
    let (mut pace, mut tasks) = (tokio::time::interval(INTERVAL), JoinSet::new());
    for group in (1..ABUSER).cycle().take(puts) {
        pace.tick().await;
        let (begin, written) = (Instant::now(), put(channel.clone(), group, "k", "v"));
        tasks.spawn(async move { written.await.map(|_| begin.elapsed()).unwrap() });
    }
    let mut times = tasks.join_all().await;
    times.sort_unstable();
    times[puts * 99 / 100]
}

async fn compare_all(channel: Channel) -> Result<(), Status> {
    let compare = Compare {
        key: vec![0].into(),
        range_end: vec![0].into(),
        target: CompareTarget::Value as i32,
        result: CompareResult::NotEqual as i32,
        target_union: Some(TargetUnion::Value("x".into())),
    };
    let change = RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        })),
    };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![change],
        failure: Vec::new(),
    };
    KvClient::new(channel)
        .txn(to_group(ABUSER, txn))
        .await
        .map(drop)
}

/// Goes on until it is dropped.
pub fn abuse(node: &Process, kind: Abuse, served: &Arc<AtomicU64>) -> JoinSet<()> {
    // Tenants share no client. On one runtime, the others' answers would wait while the abuser decodes its own.
    static THREADS: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let (clients, bytes) = match kind {
        Abuse::SmallPuts | Abuse::Refused => (512, 100),
        Abuse::LargePuts => (32, 256 << 10),
        Abuse::Ranges | Abuse::Comparisons | Abuse::Connections => (64, 0),
    };
    let _entered = THREADS.enter();
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{}", node.api_port)).unwrap();
    let channel = endpoint.connect_lazy();
    let client = |_| {
        let (channel, served, value) = (channel.clone(), Arc::clone(served), "v".repeat(bytes));
        let endpoint = endpoint.clone();
        async move {
            loop {
                let is_served = match kind {
                    Abuse::Ranges => all(channel.clone(), ABUSER).await.is_ok(),
                    Abuse::Comparisons => compare_all(channel.clone()).await.is_ok(),
                    Abuse::Refused => put(channel.clone(), ABUSER, "", &value).await.is_err(),
                    Abuse::Connections => put(endpoint.connect_lazy(), ABUSER, "", &value)
                        .await
                        .is_err(),
                    Abuse::SmallPuts | Abuse::LargePuts => {
                        put(channel.clone(), ABUSER, "k", &value).await.is_ok()
                    }
                };
                served.fetch_add(is_served.into(), Relaxed);
            }
        }
    };
    (0..clients).map(client).collect()
}

pub async fn hundred_groups() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.bootstrap_on(&[1, 2, 3], 1..=ABUSER).await;
    let channel = cluster.nodes[0].channel().await;
    for group in 1..=ABUSER {
        put(channel.clone(), group, "k", "v").await.unwrap();
        put(
            channel.clone(),
            ABUSER,
            &group.to_string(),
            &"v".repeat(10_000),
        )
        .await
        .unwrap();
    }
    cluster
}
