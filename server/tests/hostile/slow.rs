//! Slow clients are not hostile ones.

use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use hyper::{Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::{connect_from, request, start};
use crate::support::put;

/// Asks for all keys from `k` on.
async fn list(port: u16, is_json: bool) -> Response<RecvStream> {
    let stream = connect_from(1, port).await;
    stream.set_nodelay(true).unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (head, body) = if is_json {
        let head = Request::post("http://localhost/v3/kv/range").body(());
        (head.unwrap(), r#"{"key":"aw==","range_end":"bA=="}"#)
    } else {
        (request("KV/Range"), "\0\0\0\0\x06\x0a\x01k\x12\x01l")
    };
    let mut client = client.ready().await.unwrap();
    let (response, mut upload) = client.send_request(head, false).unwrap();
    upload.send_data(Bytes::from(body), true).unwrap();
    let response = response.await.unwrap();
    let is_served = response.status() == 200 && !response.headers().contains_key("grpc-status");
    assert!(is_served, "{response:?}");
    response
}

/// The first list holds most of the group's room, for longer than a stuck client may.
async fn waits_behind_a_slow_reader(is_json: bool) {
    let cluster = start(&["--answer-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    for key in 1..8 {
        let (key, value) = (format!("k{key}"), "v".repeat(1 << 20));
        put(node.channel().await, 1, &key, &value).await.unwrap();
    }
    let mut first = list(node.api_port, is_json).await.into_body();
    let read = async {
        let mut bytes = 0;
        while let Some(data) = first.data().await {
            let length = data.unwrap().len();
            sleep(Duration::from_nanos(500 * length as u64)).await;
            first.flow_control().release_capacity(length).unwrap();
            bytes += length;
        }
        assert!(bytes > 8 << 20, "{bytes}");
    };
    tokio::join!(read, list(node.api_port, is_json));
}

#[tokio::test]
async fn a_list_waits_behind_a_slow_reader() {
    waits_behind_a_slow_reader(false).await;
}

#[tokio::test]
async fn a_list_waits_behind_a_slow_reader_of_json() {
    waits_behind_a_slow_reader(true).await;
}

/// The default of the HTTP library closes it after 30 s.
#[tokio::test]
#[ignore = "takes long"]
async fn an_idle_http1_connection_stays_open() {
    let cluster = start(&[]).await;
    let mut stream = connect_from(1, cluster.nodes[0].api_port).await;
    let get = "GET /version HTTP/1.1\r\nhost: localhost\r\n";
    stream
        .write_all(format!("{get}\r\n").as_bytes())
        .await
        .unwrap();
    sleep(Duration::from_secs(32)).await;
    let last = format!("{get}connection: close\r\n\r\n");
    stream.write_all(last.as_bytes()).await.unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.unwrap();
    assert_eq!(responses.matches("200 OK").count(), 2, "{responses}");
}
