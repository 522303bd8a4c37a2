//! A node meets peers that speak another version of the peer protocol.

use multiraft_transport::handshake::{HELLO_BYTES, VERSION};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::cli::{bootstrap, multiraft, until};
use crate::support::{Process, wait};

const OTHER: u16 = VERSION + 1;
const STEP: &str = "stop all nodes, upgrade them, and start them";

/// Sends the hello of node `from` to node 2 in the other version, and reads the node's hello.
async fn exchange_hellos(mut stream: TcpStream, from: u32) -> std::io::Result<()> {
    let (cluster, to, incarnation, messages) = (1_u64, 2_u32, 77_u64, 1_u32);
    let mut hello = [
        &b"MRFT"[..],
        &OTHER.to_le_bytes(),
        &[0; 2],
        &cluster.to_le_bytes(),
        &from.to_le_bytes(),
        &to.to_le_bytes(),
        &incarnation.to_le_bytes(),
        &messages.to_le_bytes(),
    ]
    .concat();
    hello.extend(crc32fast::hash(&hello).to_le_bytes());
    stream.write_all(&hello).await?;
    stream.read_exact(&mut [0; HELLO_BYTES]).await?;
    // The node closes the connection after it has recorded the refusal.
    stream.read_to_end(&mut Vec::new()).await.map(drop)
}

async fn until_top_shows(node: &Process, texts: &[&str]) {
    until(texts[0], || {
        let (_, screen) = multiraft(&[node], &["top"]);
        let words = screen.split_whitespace().collect::<Vec<_>>().join(" ");
        (texts.iter().all(|text| words.contains(text)), screen)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_peer_is_logged_once_and_shown_until_it_connects_with_this_version() {
    let dir = tempfile::tempdir().unwrap();
    let spawn = |id: u32| Process::spawn(id, dir.path().join(id.to_string()), Vec::new());
    let [mut one, two, mut three] = [1, 2, 3].map(spawn);
    bootstrap(&[&one, &two, &three], "1");
    one.kill();
    three.kill();

    // The stand-in for node 1 only dials, and that for node 3 only accepts.
    let listener = TcpListener::bind(("127.0.0.1", three.raft_port))
        .await
        .unwrap();
    for _retry in 0..3 {
        let dialled = TcpStream::connect(("127.0.0.1", two.raft_port)).await;
        exchange_hellos(dialled.unwrap(), 1).await.unwrap();
        wait::until("node 2 dials", async || {
            exchange_hellos(listener.accept().await?.0, 3).await
        })
        .await;
    }
    drop(listener);
    let titles =
        [1, 3].map(|id| format!("Node {id} speaks peer protocol {OTHER}, and this node {VERSION}"));
    until_top_shows(&two, &[&titles[0], &titles[1], STEP]).await;
    let (log, both) = (
        two.log(),
        format!("protocol {OTHER}, this node {VERSION}: {STEP}"),
    );
    let warnings = log
        .lines()
        .filter(|line| line.contains("WARN") && line.contains(&both));
    let warnings: Vec<_> = warnings.collect();
    assert_eq!(warnings.len(), 2, "{log}");
    for (warning, node) in warnings.into_iter().zip(["node=1", "node=3"]) {
        assert!(warning.contains(node), "{log}");
    }

    one.start();
    three.start();
    until_top_shows(&two, &["All is well"]).await;
    one.kill();
    three.kill();
    until_top_shows(&two, &["Node 1 is down", "Node 3 is down"]).await;
}
