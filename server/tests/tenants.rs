//! Many tenants on real nodes: their benchmark, their memory and their disk space.

use std::path::Path;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{DefragmentRequest, RangeRequest};

use crate::support::cli::{done, refused, until};
use crate::support::damage::tree_of;
use crate::support::pages::until_page;
use crate::support::{Cluster, Process, group_status, to_group, wait};

const GROUPS: u32 = 4;

fn bytes_of(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_of(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |about| about.len()),
    }
}

/// Runs the benchmark for a second, and gives its output.
fn bench(nodes: &[&Process], flags: &str) -> String {
    let command =
        format!("bench tenants --tenants {GROUPS} --kinds 5 --warmup 0 --seconds 1 {flags}");
    done(nodes, &command.split_whitespace().collect::<Vec<_>>())
}

/// Checks the memory in a JSON report, whose `--pids` named this process.
fn assert_memory_is_split(report: &serde_json::Value) {
    let mib = |field: &str| report["servers"][field].as_u64().expect(field);
    let (anonymous, mapped_files) = (mib("anonymous_mib"), mib("mapped_files_mib"));
    assert!(anonymous > 0 && mapped_files > 0, "{report}");
    assert!(anonymous + mapped_files <= mib("pss_mib"), "{report}");
}

async fn starts_unloaded(node: &Process) {
    until_page(node, "/metrics", "\nmultiraft_groups_without_leader 0\n").await;
    until_page(node, "/metrics", "\nmultiraft_store_loaded_groups 0\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_reports_each_kind_of_call_and_names_a_missing_group() {
    let cluster = Cluster::start_with(1, &["--default-group=1"]);
    let node = &cluster.nodes[0];
    cluster.bootstrap_on(&[1], 1..=GROUPS).await;
    let flags = format!(
        "--keys 20 --writes 20 --reads 20 --lists 20 --pids {}",
        std::process::id()
    );
    let report = bench(&[node], &format!("{flags} --client-per-kind --json"));
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    for call in ["write", "read", "list", "event"] {
        assert!(
            report["calls"][call]["count"].as_u64() > Some(0),
            "{report}"
        );
    }
    assert_eq!(report["wrong_events"], 0);
    assert!(report["entries_per_fsync"].as_f64() > Some(0.0), "{report}");
    assert_memory_is_split(&report);

    let search = bench(&[node], "--keys 20 --writes 50 --find-capacity 600000");
    assert!(search.contains("Capacity: at least 4 tenants."), "{search}");

    let page = node.data_dir.join("page.html");
    let text = bench(
        &[node],
        &format!("{flags} --isolation prefix --html {}", page.display()),
    );
    assert!(text.contains("Lost or repeated events: 0."), "{text}");
    for words in [
        "MiB of anonymous memory",
        "MiB of mapped files",
        "page cache",
    ] {
        assert!(text.contains(words), "{text}");
    }
    assert!(std::fs::read_to_string(page).unwrap().contains("<svg"));
    let missing = refused(
        &[node],
        &["bench", "tenants", "--tenants=1", "--first-group=9"],
    );
    assert!(missing.contains("group 9"), "{missing}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmarks_leave_no_keys_and_no_scratch_groups() {
    let cluster = Cluster::start_with(1, &["--default-group=1"]);
    let node = &[&cluster.nodes[0]];
    cluster.bootstrap_on(&[1], 1..=1).await;
    let run = |line: &str| done(node, &line.split_whitespace().collect::<Vec<_>>());
    run("kv put /multiraft-bench/mine precious");

    let kv = "bench kv --keys 5 --warmup 0.01 --seconds 0.05";
    let rows = run(&format!(
        "{kv} --inflight 3 --json --pids {}",
        std::process::id()
    ));
    assert_eq!(rows.lines().count(), 2, "{rows}");
    for (row, call) in rows.lines().zip(["put", "get"]) {
        let row: serde_json::Value = serde_json::from_str(row).unwrap();
        assert_eq!(row["call"], call);
        assert!(row["count"].as_u64() >= Some(3), "{row}");
        assert_memory_is_split(&row);
    }
    let table = run(&format!(
        "{kv} --calls get --group 1 --pids {}",
        std::process::id()
    ));
    for words in ["ANONYMOUS MiB", "MAPPED FILES MiB", "page cache"] {
        assert!(table.contains(words), "{table}");
    }
    assert!(table.contains("get") && !table.contains("put"), "{table}");
    for flags in [
        ["bench", "kv", "--group=2"],
        ["bench", "tenants", "--first-group=1"],
    ] {
        let missing = refused(node, &flags);
        assert!(missing.contains("group 2"), "{missing}");
    }

    for has_directory in [false, true] {
        if has_directory {
            run("cluster init --voters 1");
        }
        let report = bench(node, "--keys 5");
        assert!(report.contains(&format!("Tenants: {GROUPS}.")), "{report}");
        until("the scratch groups are gone", || {
            let groups = run("group list");
            (!groups.contains("bench-"), groups)
        })
        .await;
    }
    assert_eq!(
        run("kv get --prefix / --keys-only").trim(),
        "/multiraft-bench/mine"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shared_log_is_bounded_and_space_comes_back_and_a_restart_loads_nothing() {
    // A comparison of the replicas loads a group that has changed, at a time of its own.
    const NO_COMPARISON: &str = "--corrupt-check-time=off";
    let mut cluster = Cluster::start(2);
    for node in &mut cluster.nodes {
        node.restart_with(&["--snapshot-byte-threshold=256KiB", NO_COMPARISON]);
    }
    cluster.bootstrap_on(&[1, 2], 1..=GROUPS).await;
    let node = &cluster.nodes[0];
    // Each group's ten entries are fewer than it retains by itself, and all together are four times the node's limit.
    bench(&[node], "--keys 500 --value-size 4000 --writes 0 --reads 0");
    let first_indexes = async || {
        let mut sum = 0;
        for group in 1..=GROUPS {
            sum += group_status(node, group).await.unwrap().first_index;
        }
        sum
    };
    wait::until("the logs are compacted", async || {
        let sum = first_indexes().await;
        wait::require(sum >= 7 * u64::from(GROUPS), sum)
    })
    .await;

    let delete = |group: &str, prefix: &str| {
        done(
            &[node],
            &["kv", "del", "--group", group, "--prefix", prefix],
        );
        done(&[node], &["kv", "put", "--group", group, "k", "v"]);
        done(&[node], &["kv", "compact", "--group", group]);
    };
    let size = |group| bytes_of(&tree_of(node, group));
    delete("1", "/");
    until("the space of group 1", || {
        (size(1) < 100_000, size(1).to_string())
    })
    .await;
    delete("2", "/multiraft-bench/2/kind000/");
    let mut client = MaintenanceClient::new(node.channel().await);
    client
        .defragment(to_group(2, DefragmentRequest {}))
        .await
        .unwrap();
    assert!(size(2) < 1_750_000, "{}", size(2));

    // The stop stores what was just written. From then on the groups are idle, and a crash loads none either.
    assert_eq!(cluster.nodes[0].stop(), Some(0));
    cluster.nodes[0].start();
    starts_unloaded(&cluster.nodes[0]).await;
    cluster.nodes[0].restart_with(&["--memory=256MiB", NO_COMPARISON]);
    let node = &cluster.nodes[0];
    starts_unloaded(node).await;
    let keys = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(node.channel().await);
    let keys = client.range(to_group(2, keys)).await.unwrap();
    assert_eq!(keys.into_inner().kvs.len(), 401);
    until_page(node, "/metrics", "\nmultiraft_store_loaded_groups 1\n").await;
}
