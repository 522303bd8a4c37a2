#!/usr/bin/env python3
"""A real Prometheus evaluates alerts on etcd's metric names for one group, while that group loses its quorum and regains it.

The default group has one member, on the node that survives. It keeps its leader, so its series cannot pass for the group's.
"""

import json
from pathlib import Path

from monitoring import PROMETHEUS, ask
from support import main, need, spawn, until
from tenant import GROUP, address, check_placement, kill, post, start_nodes

QUOTA_BYTES = 1 << 20
ALERTS = {
    "NoLeader": "etcd_server_has_leader == 0",
    "LeaderChanged": "increase(etcd_server_leader_changes_seen_total[1h]) > 0",
    "PeerUnreachable": "increase(etcd_network_peer_sent_failures_total[1h]) > 0",
    "QuotaHalfUsed": "etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.5",
}
# Each has a positive value for a group that takes writes.
GRAPHS = [
    "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[1h]))",
    "histogram_quantile(0.99, etcd_network_peer_round_trip_time_seconds_bucket)",
    "rate(etcd_network_client_grpc_received_bytes_total[1h])",
    "rate(etcd_network_peer_sent_bytes_total[1h])",
    'grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}',
]
# The jobs that scrape the group: at its own port, and by a parameter at the metrics port.
JOBS = {"port", "parameter"}


def start_prometheus(nodes):
    def job(name, targets, **options):
        return {"job_name": name, "static_configs": [{"targets": targets}], **options}

    jobs = [
        job("port", [address(node) for node in nodes]),
        job("parameter", [node.metrics for node in nodes], params={"group": [GROUP]}),
        job("default", [nodes[0].metrics]),
    ]
    rules = [{"alert": name, "expr": expression, "for": "2s"} for name, expression in ALERTS.items()]
    Path("rules.yml").write_text(json.dumps({"groups": [{"name": "etcd", "rules": rules}]}))
    periods = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    Path("etcd.yml").write_text(json.dumps({"global": periods, "rule_files": ["rules.yml"], "scrape_configs": jobs}))
    flags = ["--config.file=etcd.yml", "--storage.tsdb.path=tsdb", "--log.level=warn"]
    spawn("prometheus", "prometheus", *flags, f"--web.listen-address={PROMETHEUS}")


def jobs_of(query):
    return {series["metric"]["job"] for series in ask("query", query=query)["result"]}


def firing(alert):
    return jobs_of(f'ALERTS{{alertname="{alert}",alertstate="firing"}}')


def await_health():
    """An alert also ends when its target is down, so each member must report a leader."""
    members = "sum by (job) (etcd_server_has_leader) == 3"
    until("all members report a leader", lambda: jobs_of(members) == JOBS)
    until("NoLeader is clear", lambda: not firing("NoLeader"))


def test():
    one, two, three = nodes = start_nodes("--group-quota", QUOTA_BYTES, default_members=1)
    start_prometheus(nodes)
    await_health()
    assert not jobs_of(ALERTS["QuotaHalfUsed"])
    post(address(one), "kv/put", key="Ymln", value="AAAA" * (QUOTA_BYTES // 5))  # "big", with 3/5 of the quota
    until("QuotaHalfUsed fires", lambda: firing("QuotaHalfUsed") == JOBS)
    for graph in GRAPHS:
        until(graph, lambda graph=graph: jobs_of(f"{graph} > 0") >= JOBS)

    kill(three, nodes)
    for alert in ("LeaderChanged", "PeerUnreachable"):
        until(f"{alert} fires", lambda alert=alert: firing(alert) == JOBS)
    until("NoLeader is clear with a quorum", lambda: not firing("NoLeader"))

    two.kill()
    until("NoLeader fires", lambda: firing("NoLeader") == JOBS)
    two.start()
    three.start()
    await_health()

    until("the default group reports a leader", lambda: jobs_of('etcd_server_has_leader{job="default"} == 1'))
    assert not jobs_of('count_over_time(ALERTS{job="default"}[1h])')
    check_placement(one, "big")


if __name__ == "__main__":
    need("prometheus")
    main(test)
