//! Upgrades, packages, monitoring and the manual. Each test is a program in `tests/operations`.
//!
//! Tests start in the order of their names. The longest have early names, so that they do not run alone at the end.

use std::process::Command;

use multiraft_tests_harness::free_base;

use crate::support::judge::{build_go, output, source};

fn passes(name: &str) {
    passes_with(name, &[]);
}

fn passes_with(name: &str, arguments: &[&str]) {
    let test = format!("operations/{name}.py");
    let ended = Command::new("python3")
        .arg("-B")
        .arg(source(&test))
        .arg(env!("CARGO_BIN_EXE_multiraft"))
        .arg(free_base().to_string())
        .arg(output("operations"))
        .args(arguments)
        .output()
        .expect("python3 runs");
    println!("{}", String::from_utf8_lossy(&ended.stdout));
    let errors = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{errors}");
}

#[test]
#[ignore = "needs Python 3.15 and curl"]
fn the_released_commands_flags_calls_and_routes_are_still_there() {
    passes("interface");
}

#[test]
#[ignore = "needs Python 3.15 and the git history"]
fn a_cluster_of_the_latest_release_is_upgraded_with_its_tenants_and_its_backup() {
    passes("upgrade");
}

#[test]
#[ignore = "needs Python 3.15, root and Debian with systemd"]
fn a_cluster_of_packaged_machines_is_mended_by_the_manual() {
    passes("runbook");
}

#[test]
#[ignore = "needs Python 3.15, root, Go, Helm, Prometheus, kubectl, kube-apiserver, kube-controller-manager and the git history"]
fn an_api_server_accepts_the_chart_and_runs_as_a_tenant_of_kamaji() {
    let clients = crate::support::judge::build_go("etcd/clients").unwrap();
    passes_with("kubernetes", &[clients.to_str().unwrap()]);
}

#[test]
#[ignore = "needs Python 3.15, root, xfsprogs and strace"]
fn a_refill_a_stop_and_deletions_survive_power_cuts() {
    passes("power_cuts");
}

#[test]
#[ignore = "needs Python 3.15 and Prometheus"]
fn alerts_and_dashboard_find_their_metrics() {
    passes("monitoring");
}

#[test]
#[ignore = "needs Python 3.15 and Prometheus"]
fn alerts_on_the_metrics_of_etcd_fire_and_clear_for_one_group() {
    passes("etcd_alerts");
}

#[test]
#[ignore = "needs Python 3.15, PostgreSQL and user namespaces"]
fn patroni_bootstraps_replicates_and_switches_over_while_nodes_die() {
    passes("patroni");
}

#[test]
#[ignore = "needs Python 3.15 with venv"]
fn etcd3gw_and_tooz_keep_their_watches_and_locks_when_a_leader_dies() {
    passes("openstack");
}

#[test]
#[ignore = "needs Python 3.15"]
fn the_gateway_has_the_routing_and_the_guards_of_grpc() {
    passes("gateway");
}

#[test]
#[ignore = "needs Python 3.15"]
fn the_options_of_a_group_hold_on_all_replicas() {
    passes("group_options");
}

#[test]
#[ignore = "needs Python 3.15"]
fn a_cluster_places_routes_and_heals_its_groups() {
    passes("cluster");
}

#[test]
#[ignore = "needs Python 3.15, openssl and kube-apiserver"]
fn a_kubernetes_api_server_works_while_its_group_moves_and_is_restored() {
    passes("moving_tenant");
}

#[test]
#[ignore = "needs Python 3.15, curl, SeaweedFS and etcd"]
fn a_backup_in_s3_outlasts_an_outage_and_starts_an_etcd() {
    passes("backup_s3");
}

#[test]
#[ignore = "needs Python 3.15, curl and SeaweedFS"]
fn a_backup_outlasts_the_unusual_responses_of_s3_servers() {
    passes("backup_s3_faults");
}

#[test]
#[ignore = "needs Python 3.15 and root"]
fn a_cluster_is_well_after_each_remedy() {
    passes("remedies");
}

#[test]
#[ignore = "needs Python 3.15, Debian, qemu, busybox and kmod"]
fn a_node_follows_the_memory_limits_of_cgroup_v2() {
    passes("cgroup_v2");
}

#[test]
#[ignore = "needs Python 3.15, openssl and curl"]
fn the_program_stands_in_for_etcd() {
    passes("drop_in");
}

fn passes_beside_etcd(name: &str) {
    let etcd = build_go("etcd/clients").unwrap();
    passes_with(name, &[etcd.to_str().unwrap()]);
}

#[test]
#[ignore = "needs Python 3.15, openssl and Go"]
fn etcds_procedures_have_etcds_outcomes() {
    passes_beside_etcd("etcd_procedures");
}

#[test]
#[ignore = "needs Python 3.15, openssl and Go"]
fn etcds_settings_have_etcds_meaning() {
    passes_beside_etcd("etcd_settings");
}

#[test]
#[ignore = "needs Python 3.15, openssl, curl, iproute2 and user namespaces"]
fn an_etcd_member_serves_each_url() {
    passes("etcd_listeners");
}

#[test]
#[ignore = "needs Python 3.15"]
fn an_etcd_member_survives_a_start_script_that_replaces_it() {
    passes("etcd_start_script");
}

#[test]
#[ignore = "needs Python 3.15"]
fn the_links_of_the_manual_resolve_and_its_reference_pages_are_current() {
    passes("documents");
}

#[test]
#[ignore = "needs Python 3.15"]
fn messages_fit_a_terminal_while_data_and_commands_stay_whole() {
    passes("terminal");
}

#[test]
#[ignore = "needs Python 3.15 and grpcurl"]
fn the_walk_through_of_the_node_api_works() {
    passes("node_api");
}
