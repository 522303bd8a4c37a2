#!/usr/bin/env python3
"""promtool tests each alert rule. A real Prometheus scrapes real nodes, and runs every query of the rules and the dashboard."""

import json
import os
import re
from pathlib import Path
from urllib.parse import urlencode

from support import BASE_PORT, DEPLOY, PROGRAM, Node, attempt, fetch, main, manual, need, run, spawn, until

RULES, PROMETHEUS = DEPLOY / "monitoring/alerts.yml", f"127.0.0.1:{BASE_PORT + 1}"
CALLS = 'grpc_server_handled_total{grpc_type="unary",grpc_code="%s"}'
SYNCS = 'multiraft_log_fsync_seconds_bucket{le="%s"}'
NODES = 'multiraft_cluster_nodes{health="dead",wish="%s"}'
BLOCKED = 'multiraft_cluster_blocked_groups{reason="%s"}'
CONTACT = 'multiraft_directory_contact_age_seconds{node="%s"}'
DAY = 86400
# The series of each alert, with their values on a healthy and on a sick node. "0+5" grows by five a minute.
CASES = {
    "NodeDown": [("up", 1, 0)],
    "NoNodes": [('up{pod="1"}', 1, "1 stale _")],
    "NodeFailed": [("multiraft_engine_fenced", 0, 1)],
    "StoreStalled": [("multiraft_store_stalled", 0, 1)],
    "LogDamaged": [("multiraft_log_damaged_batches_total", 0, 1)],
    "PeerUnreachable": [('multiraft_transport_connected{peer="2"}', 1, 0)],
    "DuplicateNode": [("multiraft_transport_duplicate_nodes_total", 3, "0+1")],
    "GroupWithoutLeader": [("multiraft_groups_without_leader", "0 5 0", 1)],
    "ReplicaHalted": [("multiraft_groups_halted", "0 1 1 0", 1)],
    "ReplicaCorrupt": [("multiraft_groups_corrupt", 0, 1)],
    "ReplicaMissing": [("multiraft_groups_missing", "0 1 0", 1)],
    "ReplicaReplaying": [("multiraft_groups_replaying", "0 1 0", 1)],
    "VoterStalled": [("multiraft_voters_stalled", "0 1 0", 1)],
    "PeerLossy": [("multiraft_peers_lossy", "0 1 0", 1)],
    "GroupFailing": [("multiraft_groups_failing", "0 1 0", 1)],
    "CertificateRefused": [("multiraft_refused_certificate_files", "0 1 0", 1)],
    "DiskFull": [("multiraft_disk_full", 0, 1)],
    "DiskLow": [("multiraft_disk_free_bytes", 16, 14), ("multiraft_disk_bytes", 100, 100)],
    "GroupNearQuota": [("multiraft_groups_near_quota", 0, 1)],
    "MemoryLow": [("multiraft_memory_low", "0 1 0", 1)],
    "MemoryFull": [("multiraft_memory_stopped_groups", 0, 1)],
    "ApiCertificateExpires": [("multiraft_api_certificate_expiry_seconds", 22 * DAY, 20 * DAY)],
    "PeerCertificateExpires": [("multiraft_peer_certificate_expiry_seconds", 22 * DAY, 20 * DAY)],
    "ClocksDiffer": [("multiraft_clock_difference_seconds", "0 7200 0", 2)],
    "ApplyBacklog": [("multiraft_unapplied_entries", 9000, 11000)],
    "SlowDisk": [(SYNCS % 0.1, "0+995", "0+980"), (SYNCS % 1, "0+1000", "0+1000"), (SYNCS % "+Inf", "0+1000", "0+1000")],
    "FewFilesLeft": [("process_open_fds", 79, 81), ("process_max_fds", 100, 100)],
    "CallsFail": [(CALLS % "OK", "0+50", "0+94"), (CALLS % "NotFound", "0+46", 0), (CALLS % "Unavailable", "0+4", "0+6")],
    "MixedVersions": [('multiraft_build_info{version="1"}', "1 1 1 _", 1), ('multiraft_build_info{version="2"}', 1, 1)],
    "DirectoryWithoutLeader": [(CONTACT % 1, "1 60 1", "0+60"), (CONTACT % 2, "0+60", "0+60")],
    "NodeDead": [(NODES % "active", 0, 1), (NODES % "maintenance", 1, 0), (NODES % "retired", 1, 0)],
    "HealingBlocked": [(BLOCKED % "heal", "0 9 9 0", 1), (BLOCKED % "zones", 5, 0)],
    "MassFailure": [("multiraft_cluster_guarded_cells", "0 1 0", 1)],
    "PlannerPaused": [("multiraft_cluster_paused", "1x50 0", 1)],
    "BackupLate": [("multiraft_backup_late", "0 1 0", 1)],
    "BackupUpkeepFailing": [("multiraft_backup_upkeep_failing", "0 1 0", 1)],
    "BackupGap": [("multiraft_backup_gaps_total", 2, "0 0 1")],
    "NodeWithoutBucket": [('multiraft_backup_enabled{node="1"}', 1, 1), ('multiraft_backup_enabled{node="2"}', "0 0 1", 0)],
    "MoveStuck": [("multiraft_cluster_move_stall_seconds", "0+60x3 0", "0+60x3 0x2 " * 5 + "0")],
}


def unit_test(rows, alerts):
    """With these series exactly these alerts fire within 130 minutes."""
    if not any(re.match(r"up\b", selector) for selector, _ in rows):
        rows = [*rows, ("up", 1)]
    series = []
    for selector, values in rows:
        name, _, labels = selector.rstrip("}").partition("{")
        series.append({"series": f'{name}{{job="multiraft",instance="one",{labels}}}', "values": f"{values}x130"})
    fired = 'count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[3h]))'
    samples = [{"labels": f'{{alertname="Multiraft{alert}"}}', "value": 1} for alert in alerts]
    check = {"expr": fired, "eval_time": "130m", "exp_samples": samples}
    return {"interval": "1m", "input_series": series, "promql_expr_test": [check]}


def check_rules():
    tests = [unit_test([(series, sick) for series, _, sick in rows], [alert]) for alert, rows in CASES.items()]
    tests.append(unit_test([(series, healthy) for rows in CASES.values() for series, healthy, _ in rows], []))
    run("promtool", "check", "rules", RULES)
    check_unit_tests(RULES, tests)


def check_unit_tests(rules, tests):
    Path("tests.yml").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    run("promtool", "test", "rules", "tests.yml", timeout=900)


def start_nodes():
    run(PROGRAM, "certs", "init")
    _, ca, _, certificate, _, key = run(PROGRAM, "certs", "client", "--name", "multiraft-operator").split()[-6:]
    os.environ |= {"MULTIRAFT_CACERT": ca, "MULTIRAFT_CERT": certificate, "MULTIRAFT_KEY": key}
    for number, days in [(1, 5), (2, 365)]:
        flags = re.findall(r"(--\S+-file) (\S+)", run(PROGRAM, "certs", "node", "--node", number, "--days", days))
        yield Node(number, *map("=".join, flags)).start()


def ask(path, **parameters):
    return json.loads(fetch(f"http://{PROMETHEUS}/api/v1/{path}?{urlencode(parameters)}"))["data"]


def check_query(query, text):
    """The query has a result, with every label that the text shows."""
    result = until(query, lambda: ask("query", query=query)["result"])
    for label in re.findall(r"{{ ?(?:\$labels\.)?(\w+)", text):
        assert label in result[0]["metric"], f"{query} has no label {label}"


def check_rule(rule):
    assert rule["annotations"]["runbook"].partition("#")[2] in manual(), rule
    operand = re.fullmatch(r"(.*) (?:<|>|==) [\d.]+|absent\((.*)\)", rule["query"], re.S)
    check_query(operand[1] or operand[2], rule["annotations"]["summary"])


def test():
    check_rules()
    one, two = start_nodes()
    run(PROGRAM, "group", "create", 1, "--endpoint", f"{one.api},{two.api}")
    one.ask("cluster", "init")
    job = {"job_name": "multiraft", "static_configs": [{"targets": [one.metrics, two.metrics]}]}
    periods = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    Path("prometheus.yml").write_text(json.dumps({"global": periods, "rule_files": [str(RULES)], "scrape_configs": [job]}))
    spawn("prometheus", "prometheus",
          "--config.file=prometheus.yml", "--log.level=warn", "--storage.tsdb.path=tsdb", f"--web.listen-address={PROMETHEUS}")

    until("the nodes replicate", lambda: one.ask("kv", "put", "a", "b"))
    for panel in json.loads((DEPLOY / "monitoring/dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            query = target["expr"].replace("$instance", ".*").replace("$__rate_interval", "5m")
            check_query(query, target.get("legendFormat", ""))

    rules = until("the rules are loaded", lambda: ask("rules")["groups"])[0]["rules"]
    assert {rule["name"] for rule in rules} == {f"Multiraft{alert}" for alert in CASES}
    # The directory's leader may not outlast the loss of a node.
    for rule in rules:
        if "multiraft_cluster_" in rule["query"]:
            check_rule(rule)

    # The series of a code appears with the first call that ends with it.
    two.kill()
    refused = lambda: attempt(PROGRAM, "kv", "put", "a", "b", "--endpoint", one.api, "--timeout", "60s").stderr
    until("a put fails for lack of a quorum", lambda: "UNAVAILABLE" in refused())

    for rule in rules:
        if "multiraft_cluster_" not in rule["query"]:
            check_rule(rule)
    for alert in ["NodeDown", "PeerUnreachable", "GroupWithoutLeader", "ApiCertificateExpires", "PeerCertificateExpires"]:
        check_query(f'ALERTS{{alertname="Multiraft{alert}"}}', "")


if __name__ == "__main__":
    need("prometheus", "promtool")
    main(test)
