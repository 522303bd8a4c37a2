//! Work that reaches no group's rate: its address pays for it.

use std::time::{Duration, Instant};

use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use super::{Deaf, RANGE_K, connect_from, request, start};
use crate::support::{PATIENCE, put};

#[tokio::test]
async fn a_padded_request_is_refused_and_a_few_unknown_fields_are_not() {
    let cluster = start(&[]).await;
    let mut client = Deaf::connect(&cluster.nodes[0]).await;
    for padding in [b"\xf8\x07\0", RANGE_K] {
        let padded = [RANGE_K, &padding.repeat(1 << 20)].concat();
        let refusal = client.fill("KV/Range", &padded, 0).await.1;
        assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
        let newer = [RANGE_K, &padding.repeat(1000)].concat();
        let answer = client.send(request("KV/Range"), 0, &newer).await;
        assert!(!answer.await.unwrap().headers().contains_key("grpc-status"));
    }
}

#[derive(Debug, Clone, Copy)]
enum Flood {
    Frames,
    MalformedCalls,
    Connections,
    /// Connections to the port for metrics.
    Scrapes,
}

/// Goes on until its task is dropped.
async fn flood(port: u16, kind: Flood) {
    match kind {
        Flood::Frames => {
            let (mut answers, mut frames) = connect_from(1, port).await.into_split();
            let sent = async {
                let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
                frames.write_all(preface).await.unwrap();
                let pings = b"\0\0\x08\x06\0\0\0\0\0opaque!!".repeat(100);
                while frames.write_all(&pings).await.is_ok() {}
            };
            tokio::join!(sent, async { drop(copy(&mut answers, &mut sink()).await) });
        }
        Flood::MalformedCalls => {
            let mut client = Deaf::on(connect_from(1, port).await).await;
            loop {
                client.fill("KV/Put", &[0xff; 2000], 0).await;
            }
        }
        Flood::Connections | Flood::Scrapes => loop {
            let mut stream = connect_from(1, port).await;
            stream
                .write_all(b"GET /nothing HTTP/1.0\r\n\r\n")
                .await
                .unwrap();
            copy(&mut stream, &mut sink()).await.unwrap();
        },
    }
}

/// One put to each of five groups.
async fn quiet(channel: &Channel) {
    for group in 1..=5 {
        put(channel.clone(), group, "k", "v").await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// The floods come from the address of the sound client.
#[tokio::test(flavor = "multi_thread")]
async fn floods_that_reach_no_group_are_slowed_beside_quiet_groups() {
    for kind in [
        Flood::Frames,
        Flood::MalformedCalls,
        Flood::Connections,
        Flood::Scrapes,
    ] {
        // On a busy machine, a debug build refuses fewer calls per second than the default rate guarantees.
        let cluster = start(&["--group-guaranteed-rate", "100"]).await;
        cluster.bootstrap_on(&[1], 1..=5).await;
        let (node, begin) = (&cluster.nodes[0], Instant::now());
        let channel = node.channel().await;
        for _ in 0..30 {
            quiet(&channel).await;
        }
        assert!(!node.log().contains("is slowed"), "{}", node.log());
        let mut floods = JoinSet::new();
        let port = if matches!(kind, Flood::Scrapes) {
            node.metrics_port
        } else {
            node.api_port
        };
        for _ in 0..4 {
            floods.spawn(flood(port, kind));
        }
        while !node.log().contains("an address is slowed") {
            assert!(begin.elapsed() < 2 * PATIENCE, "{kind:?}");
            quiet(&channel).await;
        }
        quiet(&channel).await;
    }
}
