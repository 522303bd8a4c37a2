//! A quiet group goes on being served while its neighbour does one odd thing after the other. Nothing is measured but
//! against what the same node does in quiet: that an answer comes at all while the odd thing is still under way.

use std::collections::BTreeMap;

use crate::support::locks::{count, wait_for_lock};
use crate::support::{Cluster, PATIENCE, put, to_group};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

const QUIET: u32 = 1;
/// The same shard has both groups, whether there are 1 or 16 of them.
const ODD: u32 = QUIET + 720_720;
/// Clients that do the odd thing at a time.
const CLIENTS: u32 = 8;

/// The quiet group's clients are served, while all of those go on.
async fn goes_on(channel: &Channel, what: &str, odd: &mut JoinSet<()>) {
    const PUTS: usize = 30;
    let served = async {
        for _ in 0..PUTS {
            let done = put(channel.clone(), QUIET, "k", "v").await;
            done.unwrap_or_else(|status| panic!("{what}: {status}"));
        }
    };
    tokio::select! {
        done = tokio::time::timeout(PATIENCE, served) => {
            done.unwrap_or_else(|_| panic!("{what}: the quiet group stands still"));
        }
        Some(ended) = odd.join_next() => panic!("{what}: {ended:?}"),
    }
}

/// Does something again and again with several clients.
fn many<F: Future<Output = ()> + Send + 'static>(
    work: impl Fn() -> F + Clone + Send + 'static,
) -> JoinSet<()> {
    let client = |_| {
        let work = work.clone();
        async move {
            loop {
                work().await;
            }
        }
    };
    (0..CLIENTS).map(client).collect()
}

fn put_op(key: String) -> RequestOp {
    RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: key.into(),
            ..PutRequest::default()
        })),
    }
}

fn delete_op(key: String) -> RequestOp {
    RequestOp {
        request: Some(Op::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        })),
    }
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

/// Transactions in transactions: as many requests as fit, each of another key.
fn nested() -> TxnRequest {
    let within = |ops| RequestOp {
        request: Some(Op::RequestTxn(txn(ops))),
    };
    let inner = |outer: usize, at: usize| {
        let ops = (0..40).map(|op| match op % 2 {
            0 => delete_op(format!("d{outer}/{at}/{op}")),
            _ => put_op(format!("p{outer}/{at}/{op}")),
        });
        within(ops.collect())
    };
    let outer = |outer| within((0..60).map(|at| inner(outer, at)).collect());
    txn((0..8).map(outer).collect())
}

/// Leases that one client keeps alive, each asked for many times before it has the answer.
async fn keep_leases(channel: Channel) {
    const LEASES: i64 = 1_000;
    const TIMES: i64 = 10;
    let mut client = LeaseClient::new(channel);
    let mut granted = JoinSet::new();
    for id in 1..=LEASES {
        let mut client = client.clone();
        let request = to_group(ODD, LeaseGrantRequest { id, ttl: 600 });
        granted.spawn(async move { client.lease_grant(request).await.map(|_| ()) });
    }
    for done in granted.join_all().await {
        done.unwrap();
    }
    let ids = (0..TIMES).flat_map(|_| 1..=LEASES);
    let requests = tokio_stream::iter(ids.map(|id| LeaseKeepAliveRequest { id }));
    let renewed = client.lease_keep_alive(to_group(ODD, requests)).await;
    let mut renewed = renewed.unwrap().into_inner();
    let mut answers = BTreeMap::new();
    while let Some(answer) = renewed.message().await.unwrap() {
        assert!((540..=600).contains(&answer.ttl), "{answer:?}"); // less the time that it has waited
        *answers.entry(answer.id).or_insert(0) += 1;
    }
    assert!(answers.len() == 1_000 && answers.values().all(|&times| times == TIMES));
}

/// Many keys, which are counted again and again.
async fn fill(channel: &Channel) {
    const TXNS: usize = 300;
    let mut client = KvClient::new(channel.clone());
    for at in 0..TXNS {
        let puts = (0..128).map(|key| put_op(format!("many/{at}/{key}")));
        let request = to_group(ODD, txn(puts.collect()));
        client.txn(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_group_is_served_whatever_its_neighbour_does() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(QUIET).await;
    cluster.bootstrap(ODD).await;
    let quiet = cluster.nodes[0].channel().await;
    let channel = cluster.nodes[0].channel().await;
    put(channel.clone(), ODD, "k", "v").await.unwrap();

    let client = KvClient::new(channel.clone());
    let mut odd = many(move || {
        let mut client = client.clone();
        async move {
            let refused = client.txn(to_group(ODD, nested())).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        }
    });
    goes_on(&quiet, "nested transactions", &mut odd).await;
    drop(odd);

    let kept = tokio::time::timeout(PATIENCE, keep_leases(channel.clone()));
    let (kept, ()) = tokio::join!(kept, async {
        goes_on(&quiet, "many leases", &mut JoinSet::new()).await;
    });
    kept.expect("all leases are renewed");

    let mut odd = wait_for_lock(&channel, ODD).await;
    goes_on(&quiet, "waiting for a lock", &mut odd).await;
    drop(odd);

    fill(&channel).await;
    let mut odd = many(move || {
        let channel = channel.clone();
        let all = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            count_only: true,
            ..RangeRequest::default()
        };
        async move { assert!(count(&channel, ODD, all).await > 30_000) }
    });
    goes_on(&quiet, "counting", &mut odd).await;
}
