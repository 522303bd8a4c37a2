//! Settings, their reload, tokens, quotas, and what a node tells systemd and a collector of traces.

mod spelling;
mod starting;

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cli::{done, make_leader, refused, until};
use crate::support::{Cluster, PATIENCE, Process, group_status, put, to_group, wait};
use multiraft_proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use multiraft_proto::node::{WatchRequest, node_client::NodeClient};
use multiraft_tests_harness::Signal;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::sync::mpsc;
use tonic::transport::{Server, server::TcpIncoming};
use tonic::{Request, Response, Status};

const ANN: &str = "--token=a-token-of-ann-0123456789";
const BEN: &str = "--token=a-token-of-ben-0123456789";

#[test]
fn each_setting_is_printed_with_its_source() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("c.toml"),
        "node = 7\napi-port = 1\nraft_port = 2\ninsecureClients = true",
    )
    .unwrap();
    let mut print = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    print
        .current_dir(&dir)
        .args(["config", "print", "--config=c.toml", "--api-port=5"]);
    print.envs([
        ("MULTIRAFT_API_PORT", "3"),
        ("MULTIRAFT_RAFT_PORT", "4"),
        ("MULTIRAFT_INSECURE_CLIENTS", "false"),
    ]);
    let text = String::from_utf8(print.output().unwrap().stdout).unwrap();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for line in [
        "node = 7 # file",
        "api-port = 5 # flag",
        "raft-port = 4 # MULTIRAFT_RAFT_PORT",
        "insecure-clients = false # MULTIRAFT_",
        "data-dir = \"data/node-7\" # default",
        "group-rate = 0 # default *",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
}

async fn reload(node: &Process, settings: &str, outcome: &str) {
    let count = || node.log().matches(outcome).count();
    let before = count();
    std::fs::write(node.data_dir.with_extension("toml"), settings).unwrap();
    node.signal(Signal::HUP);
    until(outcome, || (count() > before, node.log())).await;
}

#[tokio::test]
async fn a_reload_changes_tokens_roles_and_quotas_or_nothing() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let [file, tokens] =
        ["toml", "tokens"].map(|end| node.data_dir.with_extension(end).display().to_string());
    std::fs::write(&file, "operator = ['ann']\nreader = ['ben']").unwrap();
    std::fs::write(
        &tokens,
        format!("# names\nann {}\nben {}\n", &ANN[8..], &BEN[8..]),
    )
    .unwrap();
    node.restart_with(&["--config", &file, "--token-file", &tokens]);
    node.channel().await;
    assert!(refused(&[node], &["node", "status"]).contains("UNAUTHENTICATED"));
    assert!(refused(&[node], &["node", "status", "--token=guessed"]).contains("UNAUTHENTICATED"));
    done(&[node], &["node", "status", BEN]);
    assert!(refused(&[node], &["group", "create", "1", BEN]).contains("--operator"));
    for group in ["1", "orders"] {
        done(&[node], &["group", "create", group, ANN]);
    }
    let value = "v".repeat(8000);
    let write = ["kv", "put", "--group=orders", "k", &value, ANN];
    done(&[node], &write);

    reload(
        node,
        "operator = ['ben']\ngroup-rate = 'many'",
        "stay as they were",
    )
    .await;
    refused(&[node], &["node", "drain", BEN]);

    let mut watch = Request::new(WatchRequest::default());
    watch.metadata_mut().insert(
        "authorization",
        format!("Bearer {}", &ANN[8..]).parse().unwrap(),
    );
    let mut events = NodeClient::new(node.channel().await)
        .watch(watch)
        .await
        .unwrap()
        .into_inner();
    std::fs::write(&tokens, format!("ben {}", &BEN[8..])).unwrap();
    let settings = "operator = ['ann', 'ben']\ngroup-quota-of = ['orders=1KiB']\ngroup-rate-of = ['1=20']\nlog-level = 'trace'\nmax-calls = 9\nnode = 5";
    reload(node, settings, "are reloaded").await;
    refused(&[node], &["node", "status", ANN]);
    while let Ok(Some(_)) = tokio::time::timeout(PATIENCE, events.message())
        .await
        .expect("the stream ends with its token")
    {}
    done(&[node], &["group", "snapshot", "1", BEN]);
    let write = ["kv", "put", "--group=orders", "k", &value, BEN];
    assert!(refused(&[node], &write).contains("database space exceeded"));
    let (mut keys, begin) = (KvClient::new(node.channel().await), Instant::now());
    for _ in 0..6 {
        let put = PutRequest {
            key: "k".into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        let (mut put, token) = (to_group(1, put), format!("Bearer {}", &BEN[8..]));
        put.metadata_mut()
            .insert("authorization", token.parse().unwrap());
        keys.put(put).await.unwrap(); // 8 units each, and the first 20 are free
    }
    assert!(begin.elapsed() >= Duration::from_millis(990));
    for told in [
        "outcome=\"refused\"",
        "client=\"ben\"",
        "next start on setting=\"max-calls\"",
        "TRACE",
        "gives it setting=\"node\"",
    ] {
        node.until_logged(told);
    }
    let log = node.log();
    assert!(!log.contains("a-token-of") && !log.contains("vvvvvvvv"));
}

#[test]
fn systemd_is_told_of_readiness_and_life_and_the_data_is_private() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.kill();
    let path = node.data_dir.with_extension("socket");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut shell = node.in_shell("WATCHDOG_PID=$$ WATCHDOG_USEC=300000 exec \"$@\"");
    node.launch_with(shell.env("NOTIFY_SOCKET", &path));
    for want in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        let mut told = [0; 64];
        systemd.recv(&mut told).unwrap();
        assert!(told.starts_with(want.as_bytes()), "{want}");
        done(&[node], &["node", "status"]);
    }
    for dir in ["", "kv", "log", "snapshots"] {
        assert_eq!(
            node.data_dir
                .join(dir)
                .metadata()
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            0o700,
            "{dir}"
        );
    }
}

struct Collector(mpsc::UnboundedSender<Span>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request
            .into_inner()
            .resource_spans
            .into_iter()
            .flat_map(|node| node.scope_spans);
        scopes
            .flat_map(|scope| scope.spans)
            .for_each(|span| drop(self.0.send(span)));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[tokio::test]
async fn a_write_that_waits_for_a_frozen_peer_is_traced_as_such() {
    let (sender, mut spans) = mpsc::unbounded_channel();
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let collector = format!("--otlp-endpoint=http://{}", incoming.local_addr().unwrap());
    tokio::spawn(
        Server::builder().serve_with_incoming(TraceServiceServer::new(Collector(sender)), incoming),
    );
    let mut cluster = Cluster::start(2);
    // A group gets one trace at a time, which a comparison of its replicas could take.
    cluster.nodes[0].restart_with(&[
        &collector,
        "--election-timeout=5s",
        "--corrupt-check-time=off",
    ]);
    cluster.bootstrap(1).await;
    make_leader(&cluster.nodes[0], 1);
    let last_index = async || group_status(&cluster.nodes[0], 1).await.unwrap().last_index;
    let before = last_index().await;
    cluster.nodes[1].freeze();
    let began = Instant::now();
    let written = tokio::spawn(put(cluster.nodes[0].channel().await, 1, "k", "v"));
    wait::until("the write is logged", async || {
        wait::require(last_index().await > before, ())
    })
    .await;
    // The wait for the peer must exceed the earlier stages, however long they took.
    tokio::time::sleep(began.elapsed() + Duration::from_secs(2)).await;
    assert!(!written.is_finished(), "the write needs both nodes");
    cluster.nodes[1].resume();
    written.await.unwrap().unwrap();
    let mut stages = Vec::new();
    let whole = loop {
        let span = tokio::time::timeout(PATIENCE, spans.recv())
            .await
            .unwrap()
            .unwrap();
        if span.name == "Put" {
            break span;
        }
        stages.push(span);
    };
    let time = |span: &Span| span.end_time_unix_nano - span.start_time_unix_nano;
    assert!(
        stages
            .iter()
            .all(|span| span.parent_span_id == whole.span_id && span.trace_id == whole.trace_id)
    );
    assert_eq!(stages.iter().map(time).sum::<u64>(), time(&whole));
    assert_eq!(
        stages.iter().max_by_key(|span| time(span)).unwrap().name,
        "peers"
    );
    for name in ["queue", "log", "commit", "apply", "store"] {
        assert!(
            stages.iter().any(|span| span.name == name),
            "{name}: {stages:?}"
        );
    }
}

#[tokio::test]
async fn a_token_goes_only_to_the_nodes_that_its_user_names() {
    let cluster = Cluster::start(2);
    cluster.bootstrap(1).await;
    let (one, two) = (&cluster.nodes[0], &cluster.nodes[1]);
    put(one.channel().await, 1, "k", "v").await.unwrap();
    for verb in [
        &["cluster", "version", ANN][..],
        &["group", "create", "2", ANN],
        &["group", "create", "orders", "--nodes=1", ANN],
    ] {
        let refusal = refused(&[one], verb);
        assert!(
            refusal.contains(&two.api_port.to_string()) && refusal.contains("add it to --endpoint"),
            "{refusal}"
        );
        done(&[one, two], verb);
    }
}
