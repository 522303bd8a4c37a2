//! A hundred groups, one of which takes all it can.
//!
//! Any build shows that this one is throttled and the others are served. A release build also holds their p99 against twice
//! its usual value: `cargo test --release --test quiet fairness:: -- --nocapture`. The results are in
//! `docs/benchmarks/service.md`.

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

use crate::MACHINE;
use crate::support::{Cluster, PATIENCE, Process, all, overview, put, to_group};

const ABUSER: u32 = 100;
/// The quiet groups have stalls of their own, which decide single rounds.
const ROUNDS: usize = 7;
const IS_MEASURED: bool = !cfg!(debug_assertions);
/// Between two puts of the other groups, whether the first is answered or not.
const INTERVAL: Duration = Duration::from_millis(if IS_MEASURED { 2 } else { 5 });

#[derive(Debug, Clone, Copy)]
enum Abuse {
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
async fn others(channel: &Channel, puts: usize) -> Duration {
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
fn abuse(node: &Process, kind: Abuse, served: &Arc<AtomicU64>) -> JoinSet<()> {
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

#[tokio::test(flavor = "multi_thread")]
async fn one_group_at_full_load_is_throttled_for_the_sake_of_the_others() {
    let _alone = MACHINE.write().await;
    let cluster = Cluster::start(3);
    cluster.bootstrap_on(&[1, 2, 3], 1..=ABUSER).await;
    let node = &cluster.nodes[0];
    let (channel, served) = (node.channel().await, Arc::default());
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
    if IS_MEASURED {
        measure(node, &channel).await;
    }
    others(&channel, 400).await;
    let (_abuse, begin) = (abuse(node, Abuse::LargePuts, &served), Instant::now());
    let mut throttled = Vec::new();
    while throttled.is_empty() {
        assert!(begin.elapsed() < PATIENCE, "the abuser is never throttled");
        others(&channel, 400).await;
        let busiest = overview(node).await.activity.unwrap().busiest.into_iter();
        throttled.extend(
            busiest
                .filter(|load| load.is_throttled)
                .map(|load| load.group_id),
        );
    }
    assert_eq!(throttled, [ABUSER]);
    assert!(served.load(Relaxed) > 0);
}

/// Medians of alternating rounds. The node needs a moment to notice an abuser, which is told apart.
async fn measure(node: &Process, channel: &Channel) {
    let mut worst: f64 = 0.0;
    for kind in [
        Abuse::SmallPuts,
        Abuse::LargePuts,
        Abuse::Ranges,
        Abuse::Comparisons,
        Abuse::Refused,
        Abuse::Connections,
    ] {
        let (mut p99s, mut rates) = ([const { Vec::new() }; 3], Vec::new());
        for _ in 0..ROUNDS {
            others(channel, 1000).await;
            p99s[0].push(others(channel, 2500).await);
            let served = Arc::default();
            let _abuse = abuse(node, kind, &served);
            p99s[1].push(others(channel, 1000).await);
            served.store(0, Relaxed);
            p99s[2].push(others(channel, 2500).await);
            rates.push(served.load(Relaxed) / (2500 * INTERVAL).as_secs());
        }
        let [alone, onset, beside] =
            p99s.map(|mut rounds| *rounds.select_nth_unstable(ROUNDS / 2).1);
        let ratio = beside.div_duration_f64(alone);
        println!(
            "{kind:?}: p99 alone {alone:.1?}, in the first 2 s {onset:.1?}, then {beside:.1?}: {ratio:.2} times; the abuser's calls/s {rates:?}"
        );
        worst = worst.max(ratio);
    }
    assert!(worst <= 2.0);
}
