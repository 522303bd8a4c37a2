//! A node whose standard error is a full pipe.

use std::io::{PipeReader, PipeWriter, Write};

use multiraft_tests_harness::{Running, Signal, free_ports};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::support::Cluster;
use crate::support::load::put_soon;
use crate::support::pages::until_page;
use crate::support::process::program;

fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(b"\n").is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

#[tokio::test]
async fn a_node_serves_meanwhile_and_writes_its_lines_before_it_exits() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let (reader, writer) = full_pipe();
    let running = Running::spawn(node.command().stderr(writer));
    until_page(node, "/metrics", "multiraft_dropped_audit_lines_total 0").await;
    cluster.bootstrap(1).await;
    put_soon(node, 1, "key", "value").await;

    running.signal(Signal::TERM);
    let reading = std::thread::spawn(|| std::io::read_to_string(reader).unwrap());
    assert!(running.ended().is_some());
    let log = reading.join().unwrap();
    for text in ["ready", "Bootstrap", "stopping"] {
        assert!(log.contains(text), "{}", log.trim());
    }
}

#[tokio::test]
async fn an_etcd_member_serves_and_stops_without_a_reader() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let url = |port| format!("http://127.0.0.1:{port}");
    let (clients, peers) = (url(node.api_port), url(free_ports(1)[0]));
    let (_reader, writer) = full_pipe();
    let running = Running::spawn(
        program()
            .args(["etcd", "--data-dir"])
            .arg(&node.data_dir)
            .args(["--listen-client-urls", &clients])
            .args(["--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers])
            .args(["--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &format!("default={peers}")])
            .stderr(writer),
    );
    put_soon(node, 1, "key", "value").await;
    running.signal(Signal::TERM);
    assert!(running.ended().is_some());
}

#[test]
fn a_failed_start_ends_without_a_reader() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    std::fs::write(&node.data_dir, "no directory").unwrap();
    let (_reader, writer) = full_pipe();
    let running = Running::spawn(node.command().stderr(writer));
    assert_eq!(running.ended().unwrap().code(), Some(1));
}
