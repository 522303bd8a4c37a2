#!/usr/bin/env python3
"""Measures five quiet tenants beside a busy one: as groups of three nodes, and with an etcd cluster each.

Usage: neighbours.py PROGRAM BASE_PORT ETCD. Fails if the median p99 of the groups' writes exceeds that of the etcd clusters.
"""

import json
import shutil
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from compare import SYSTEMS, cell, start_etcd, start_multiraft
from support import PROGRAM, Node, main, run
from update import table

QUIET = 5
ROUNDS = 3
FLOODS = {
    "256 puts of 256 B": "--inflight 256",
    "8 puts of 512 KiB": "--inflight 8 --value-size 524288 --keys 20",
}


def measure(system: str, flood: str, etcd: Path) -> tuple[float, float, float]:
    """Returns the p50 and the p99 of the quiet writes in milliseconds, and the rate of the flood."""
    count = QUIET + 1 if system == "etcd" else 1
    clusters = [[Node(3 * nth + member) for member in (1, 2, 3)] for nth in range(count)]
    endpoints = [",".join(node.api for node in nodes) for nodes in clusters]
    if system == "etcd":
        for nodes in clusters:
            start_etcd(nodes, etcd)
    else:
        start_multiraft(clusters[0], endpoints[0])
    isolation = "cluster" if system == "etcd" else "group"
    busy = f"kv --group kv --calls put {flood} --warmup 2 --seconds 8 --endpoint {endpoints[-1]}"
    quiet = f"tenants --tenants {QUIET} --isolation {isolation} --keys 10 --kinds 1 --writes 20 --warmup 1 --seconds 6"
    flags = ["--timeout=60s", "--json"]
    with ThreadPoolExecutor() as pool:
        # The busy client gets only idle CPU time, as if it ran elsewhere.
        flooding = pool.submit(run, "chrt", "--idle", "0", PROGRAM, "bench", *busy.split(), *flags, timeout=None)
        report = json.loads(run(PROGRAM, "bench", *quiet.split(), "--endpoint", ",".join(endpoints[:QUIET]), *flags))
        assert not flooding.done(), f"the flood has ended early: {flooding.exception()}"
        rate = json.loads(flooding.result())["per_s"]
    assert not report["errors"], f"calls have failed: {report}"
    for node in (node for nodes in clusters for node in nodes):
        node.kill()
        shutil.rmtree(node.data)
    latency = report["calls"]["write"]["latency_us"]
    return latency["p50"] / 1e3, latency["p99"] / 1e3, rate


def compare(etcd: Path) -> None:
    rows, slower = [], []
    for name, flood in FLOODS.items():
        rounds = [[measure(system, flood, etcd) for system in SYSTEMS] for _ in range(ROUNDS)]
        ours, theirs = ([*map(statistics.median, zip(*runs, strict=True))] for runs in zip(*rounds, strict=True))
        rows.append([name, *map(cell, ours, theirs)])
        if ours[1] > theirs[1]:
            slower.append(name)
    print(table(["Busy tenant, in flight", "Quiet p50, ms", "Quiet p99, ms", "Busy puts/s"], rows))
    assert not slower, f"separate etcd clusters have a lower p99 beside {slower}"


if __name__ == "__main__":
    if len(sys.argv) != 4 or not (FOUND := shutil.which(sys.argv[3])):
        sys.exit(__doc__)
    ETCD = Path(FOUND).absolute()
    main(lambda: compare(ETCD))
