//! What the crate `etcd-client` finds at a group, also while the group's leader dies.
//!
//! `rust_client GROUP HOST:PORT,HOST:PORT,…`: it says when a node may be killed, and works on until a line on standard
//! input tells that one was. Its keys must be of no other use.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcd_client::{
    Channel, Client, Compare, CompareOp, DeleteOptions, Error, EventType, GetOptions, LockOptions,
    PutOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tonic::transport::Endpoint;

const READY: &str = "a node may go now";
/// Acknowledged writes before a node goes, and after that.
const WRITES: usize = 100;
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(50);
/// Long beyond anything that works.
const PATIENCE: Duration = Duration::from_secs(180);

/// A client that goes to several nodes. The host name chooses the group; where names below `localhost` lead to this
/// machine, `Client::connect(["http://orders.localhost:7401", …], None)` does the same.
async fn connect(group: &str, nodes: &str) -> Client {
    let endpoint = |node: &str| {
        let (_, port) = node.rsplit_once(':').expect("a node has a port");
        let named = format!("http://{group}.localhost:{port}");
        let endpoint = Endpoint::from_shared(format!("http://{node}")).expect("an address");
        endpoint.origin(named.parse().expect("a host name"))
    };
    let endpoints = nodes.split(',').map(endpoint);
    let channel = tonic::transport::Channel::balance_list(endpoints);
    let client = Client::from_channel(Channel::Tonic(channel), None).await;
    client.expect("a client without a user connects later")
}

async fn keys(mut client: Client) -> Result<(), Error> {
    client.put("rust/a", "1", None).await?;
    let options = PutOptions::new().with_prev_key();
    let second = client.put("rust/a", "2", Some(options)).await?;
    assert_eq!(second.prev_key().expect("it was there").value(), b"1");
    client.put("rust/b", "3", None).await?;
    let options = GetOptions::new()
        .with_prefix()
        .with_sort(SortTarget::Key, SortOrder::Descend);
    let found = client.get("rust/", Some(options)).await?;
    let found: Vec<_> = found.kvs().iter().map(|kv| (kv.key(), kv.value())).collect();
    assert_eq!(found, [(&b"rust/b"[..], &b"3"[..]), (b"rust/a", b"2")]);
    let options = DeleteOptions::new().with_prefix();
    let deleted = client.delete("rust/", Some(options)).await?;
    assert_eq!(deleted.deleted(), 2);
    Ok(())
}

async fn transactions(mut client: Client) -> Result<(), Error> {
    client.put("rust/balance", "1", None).await?;
    let replace = |from: &str, to: &str| {
        let is_so = Compare::value("rust/balance", CompareOp::Equal, from);
        Txn::new()
            .when([is_so])
            .and_then([TxnOp::put("rust/balance", to, None)])
            .or_else([TxnOp::get("rust/balance", None)])
    };
    assert!(client.txn(replace("1", "2")).await?.succeeded());
    let refused = client.txn(replace("1", "3")).await?;
    assert!(!refused.succeeded());
    match &refused.op_responses()[..] {
        [TxnOpResponse::Get(found)] => assert_eq!(found.kvs()[0].value(), b"2"),
        other => panic!("{other:?}"),
    }
    Ok(())
}

async fn leases(mut client: Client) -> Result<(), Error> {
    let lease = client.lease_grant(2, None).await?.id();
    let options = PutOptions::new().with_lease(lease);
    let put = client.put("rust/mortal", "", Some(options)).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        keeper.keep_alive().await?;
        let answer = answers.message().await?.expect("an answer to each renewal");
        assert_eq!(answer.ttl(), 2);
    }
    let found = client.get("rust/mortal", None).await?;
    assert_eq!(found.count(), 1, "it ended although it was renewed");
    let written = put.header().expect("a header").revision();
    let options = WatchOptions::new().with_start_revision(written + 1);
    let mut watch = client.watch("rust/mortal", Some(options)).await?;
    while let Some(answer) = watch.message().await? {
        if let [event] = answer.events() {
            assert_eq!(event.event_type(), EventType::Delete);
            return Ok(());
        }
    }
    panic!("the watch ended");
}

/// What writers and a watcher know while a node dies: numbers by the revision that wrote them.
#[derive(Default)]
struct Numbers {
    acknowledged: Mutex<BTreeMap<i64, String>>,
}

impl Numbers {
    /// Writes numbers. One whose answer is missing may be there, and is not written again.
    async fn write(&self, mut client: Client) {
        for number in 0_u64.. {
            let text = number.to_string();
            match client.put("rust/number", text.clone(), None).await {
                Ok(put) => {
                    let revision = put.header().expect("a header").revision();
                    self.acknowledged.lock().unwrap().insert(revision, text);
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    async fn progress(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let goal = count() + WRITES;
        while count() < goal {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// All changes from a revision on until `end`, each heard once and in order, also when the stream breaks.
async fn watch(mut client: Client, mut next: i64) -> (BTreeMap<i64, String>, u32) {
    let (mut heard, mut breaks) = (BTreeMap::new(), 0);
    loop {
        let options = WatchOptions::new().with_start_revision(next);
        if let Ok(mut watch) = client.watch("rust/number", Some(options)).await {
            while let Ok(Some(answer)) = watch.message().await {
                for event in answer.events() {
                    let kv = event.kv().expect("a key");
                    assert!(kv.mod_revision() >= next, "told twice, or out of order");
                    next = kv.mod_revision() + 1;
                    match kv.value_str().expect("a text") {
                        "end" => return (heard, breaks),
                        text => heard.insert(kv.mod_revision(), text.to_owned()),
                    };
                }
            }
        }
        breaks += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn lasting(mut client: Client) -> Result<(), Error> {
    let begin = client.put("rust/begin", "", None).await?;
    let begin = begin.header().expect("a header").revision();
    let watcher = tokio::spawn(watch(client.clone(), begin));
    let numbers = Arc::new(Numbers::default());
    let writer = tokio::spawn({
        let (numbers, client) = (Arc::clone(&numbers), client.clone());
        async move { numbers.write(client).await }
    });
    let held = lock(&mut client).await?;
    numbers.progress().await;

    println!("{READY}");
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    lines.next_line().await.expect("a line");
    numbers.progress().await;
    let waiting = tokio::spawn(wait_for_lock(client.clone()));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished(), "a lock is lost with a node");
    until_answered(async || client.unlock(held.clone()).await).await;
    waiting.await.expect("it gets the lock");

    writer.abort();
    drop(writer.await); // it was stopped
    until_answered(async || client.put("rust/number", "end", None).await).await;
    let (heard, breaks) = watcher.await.expect("it hears the end");
    let acknowledged = numbers.acknowledged.lock().unwrap().clone();
    for (revision, text) in &acknowledged {
        let told = heard.get(revision);
        assert_eq!(told, Some(text), "acknowledged at {revision}");
    }
    let count = acknowledged.len();
    println!("{count} writes acknowledged, all heard of; the watch broke {breaks} times");
    Ok(())
}

/// Takes the lock for long, and gives the key that is to be unlocked.
async fn lock(client: &mut Client) -> Result<Vec<u8>, Error> {
    let lease = client.lease_grant(PATIENCE.as_secs().cast_signed(), None).await?;
    let options = LockOptions::new().with_lease(lease.id());
    let locked = client.lock("rust/lock", Some(options)).await?;
    Ok(locked.key().to_vec())
}

async fn wait_for_lock(mut client: Client) {
    while lock(&mut client).await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks again while there is no answer. What is asked may be done twice.
async fn until_answered<T>(mut ask: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn judge(mut client: Client) -> Result<(), Error> {
    let options = DeleteOptions::new().with_prefix();
    client.delete("rust/", Some(options)).await?;
    keys(client.clone()).await?;
    println!("keys: as with an etcd");
    transactions(client.clone()).await?;
    println!("transactions: as with an etcd");
    leases(client.clone()).await?;
    println!("leases: as with an etcd");
    lasting(client).await
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [group, nodes] = &arguments[..] else {
        panic!("rust_client GROUP HOST:PORT,HOST:PORT,…");
    };
    let client = connect(group, nodes).await;
    let judged = tokio::time::timeout(PATIENCE, judge(client)).await;
    judged.expect("it does not end").expect("a request fails");
    std::process::exit(0); // standard input may still be open
}
