//! Compares the latency of a single request with the latency of its parts in the same run, to detect a timer on its path.

use std::io::Write;
use std::time::{Duration, Instant};

use h2::client::SendRequest;
use h2::{Ping, PingPong};
use multiraft_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use prost::Message;
use prost::bytes::{BufMut, Bytes, BytesMut};
use tokio::net::TcpStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::support::{Cluster, PATIENCE};

const GROUP: u32 = 1;
/// Requests of each kind to each node.
const ROUNDS: u32 = 101;
/// The maximum latency of a request, in units of one sync plus one empty call. The limit allows for a debug build on a busy
/// machine. A timer of 40 ms exceeds it by far.
const AT_MOST: u32 = 10;

pub async fn run() {
    let cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    let mut disk = tempfile::tempfile_in(&cluster.nodes[0].data_dir).unwrap();
    let mut empty = Client::connect(empty_server()).await;
    let mut slow = Vec::new();
    for node in &cluster.nodes {
        let mut client = Client::connect(node.api_port).await;
        // Warm up, to exclude the first connection, the first election and the first page faults.
        let began = Instant::now();
        while client.put().await.is_none() {
            assert!(began.elapsed() < PATIENCE, "node {} takes no put", node.id);
        }
        let [mut syncs, mut calls, mut puts, mut gets] = [(); 4].map(|()| Vec::new());
        for _ in 0..ROUNDS {
            // The four measurements alternate, so that other load on the machine affects them equally.
            let mut began = Instant::now();
            let mut lap = || std::mem::replace(&mut began, Instant::now()).elapsed();
            disk.write_all(&[1; 4096]).unwrap();
            disk.sync_data().unwrap();
            syncs.push(lap());
            empty.check().await.unwrap();
            calls.push(lap());
            client.put().await.unwrap();
            puts.push(lap());
            assert_eq!(client.get().await.unwrap().count, 1);
            gets.push(lap());
        }
        let [sync, call, put, get] = [syncs, calls, puts, gets].map(median);
        let line = format!(
            "node {}: put {put:.0?}, get {get:.0?}; a sync {sync:.0?}, an empty call {call:.0?}",
            node.id
        );
        println!("{line}");
        if put.max(get) > AT_MOST * (sync + call) {
            slow.push(line);
        }
    }
    assert!(slow.is_empty(), "too slow:\n{}", slow.join("\n"));
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Starts an in-process server that only responds, and returns its port.
fn empty_server() -> u16 {
    let (_, service) = tonic_health::server::health_reporter();
    let listener = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(listener.with_nodelay(Some(true))));
    port
}

/// A client that sends a PING with each request, as Go's clients do to measure the connection.
///
/// The server's reply to the PING is a small segment that the client does not acknowledge at once. A server without
/// `TCP_NODELAY` then delays the response until the acknowledgement arrives, 40 ms later.
struct Client {
    requests: SendRequest<Bytes>,
    pings: PingPong,
    port: u16,
}

impl Client {
    async fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (requests, mut connection) = h2::client::handshake(stream).await.unwrap();
        let pings = connection.ping_pong().unwrap();
        tokio::spawn(connection);
        Self {
            requests,
            pings,
            port,
        }
    }

    async fn put(&mut self) -> Option<PutResponse> {
        let request = PutRequest {
            key: "key".into(),
            value: "value".into(),
            ..PutRequest::default()
        };
        self.call("etcdserverpb.KV/Put", &request).await
    }

    /// A linearizable read of one key.
    async fn get(&mut self) -> Option<RangeResponse> {
        let request = RangeRequest {
            key: "key".into(),
            ..RangeRequest::default()
        };
        self.call("etcdserverpb.KV/Range", &request).await
    }

    async fn check(&mut self) -> Option<HealthCheckResponse> {
        let request = HealthCheckRequest::default();
        self.call("grpc.health.v1.Health/Check", &request).await
    }

    /// Sends a request, and returns its response if there is one.
    async fn call<T: Message + Default>(
        &mut self,
        method: &str,
        message: &impl Message,
    ) -> Option<T> {
        let request =
            tonic::codegen::http::Request::post(format!("http://127.0.0.1:{}/{method}", self.port))
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .header("multiraft-group", GROUP);
        let mut body = BytesMut::new();
        body.put_u8(0); // not compressed
        body.put_u32(u32::try_from(message.encoded_len()).unwrap());
        message.encode(&mut body).unwrap();
        self.pings.send_ping(Ping::opaque()).unwrap();
        let (response, mut stream) = self
            .requests
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        stream.send_data(body.freeze(), true).unwrap();
        let mut response = response.await.unwrap().into_body();
        let mut answer = BytesMut::new();
        while let Some(data) = response.data().await {
            answer.extend_from_slice(&data.unwrap());
        }
        std::future::poll_fn(|context| self.pings.poll_pong(context))
            .await
            .unwrap();
        answer.get(5..).map(|message| T::decode(message).unwrap())
    }
}
