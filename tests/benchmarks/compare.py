#!/usr/bin/env python3
"""Measures three multiraft nodes beside three etcd members, and prints the table of docs/benchmarks/service.md.

The rounds alternate between the systems. Each benchmark gets a new cluster, on the disk of $TMPDIR.
Under cloud/run, each node has one of its volumes instead.

Anonymous memory is `Pss_Anon`. The cache is the resident pages of the data directories, whether mapped or not.
"""

import argparse
import contextlib
import itertools
import json
import shutil
import statistics
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from confinement import use_volume
from json_calls import Endpoint
from server_memory import cache_mib
from support import PROGRAM, SMALL_SEGMENTS, Node, main, need, run, spawn
from update import readable, table

COLUMNS = ["Workload", "Requests/s", "p99, ms", "CPU per request, µs", "Anonymous memory, MiB", "Cache, MiB"]
SYSTEMS = "multiraft", "etcd"
# A directory gives ids from 1,000,000,000 on, and the group `kv` has the first.
FIRST_TENANT = 1_000_000_001


def start_multiraft(nodes, endpoints):
    SMALL_SEGMENTS.clear()  # nodes are measured with their defaults
    for node in nodes:
        node.start()
    run(PROGRAM, "cluster", "init", "--endpoint", endpoints)
    run(PROGRAM, "group", "create", "kv", "--endpoint", endpoints)


def start_etcd(nodes, etcd):
    peers = {node.id: f"http://127.0.0.1:{node.port + 1}" for node in nodes}
    members = ",".join(f"{name}={url}" for name, url in peers.items())
    for node in nodes:
        flags = [f"--name={node.id}", f"--data-dir={node.data}", f"--initial-cluster={members}"]
        flags += [f"--{kind}-peer-urls={peers[node.id]}" for kind in ("listen", "initial-advertise")]
        flags += [f"--{kind}-client-urls=http://{node.api}" for kind in ("listen", "advertise")]
        node.process = spawn(node.data, etcd, *flags)
    for node in nodes:
        Endpoint(node.port).put("ready", "1")


@contextlib.contextmanager
def cluster(system, etcd, tenants=0):
    """Yields a function that runs one measurement of `multiraft bench` against a new cluster, and returns its report.

    The report's `servers` gain `cache_mib`. The groups of `tenants` outlive the measurement, so that their files count.
    """
    nodes = [Node(number) for number in (1, 2, 3)]
    endpoints = ",".join(node.api for node in nodes)
    for node in nodes:
        use_volume(node)
    if system == "etcd":
        start_etcd(nodes, etcd)
    else:
        start_multiraft(nodes, endpoints)
        if tenants:
            run(PROGRAM, "group", "create", *(f"tenant-{number}" for number in range(tenants)), "--endpoint", endpoints)
    pids = ",".join(str(node.process.pid) for node in nodes)
    flags = ["--endpoint", endpoints, "--pids", pids, "--timeout=60s", "--json"]

    def bench(line):
        report = json.loads(run(PROGRAM, "bench", *line.split(), *flags, timeout=None))
        report["servers"]["cache_mib"] = cache_mib(*(node.data for node in nodes))
        return report

    yield bench
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data.resolve())
        node.data.unlink(missing_ok=True)


def figures(rate, call, servers):
    memory = servers["anonymous_mib"], servers["cache_mib"]
    return rate, call["latency_us"]["p99"] / 1e3, servers["cores"] / rate * 1e6, *memory


def one_round(system, options):
    """Yields each workload's name and figures."""
    seconds = options.seconds
    with cluster(system, options.etcd) as bench:
        for inflight, call in itertools.product((1, 64), ("put", "get")):
            # etcd ignores the group.
            row = bench(f"kv --group kv --calls {call} --inflight {inflight} --warmup 0.5 --seconds {seconds}")
            yield f"{call.title()}, {inflight} in flight", figures(row["per_s"], row, row["servers"])
    isolation = "prefix" if system == "etcd" else "group"
    load = f"tenants --isolation {isolation} --warmup {2 * seconds}"
    with cluster(system, options.etcd, options.tenants) as bench:
        groups = "" if system == "etcd" else f"--first-group {FIRST_TENANT}"
        report = bench(f"{load} {groups} --seconds {5 * seconds} --tenants {options.tenants}")
        yield f"{options.tenants:,} tenants", tenant_figures(report)
    with cluster(system, options.etcd) as bench, ThreadPoolExecutor() as pool:
        flood = pool.submit(bench, f"kv --group kv --calls put --inflight 256 --warmup 1 --seconds {8 * seconds}")
        report = bench(f"{load} --seconds {3 * seconds} --tenants 20 --keys 10 --kinds 1")
        assert not flood.done(), f"the flood has ended early ({flood.exception()}): raise --seconds"
        flood.result()
        # The servers' costs are the flood's.
        yield "20 tenants beside a flood of puts", tenant_figures(report)[:2]


def tenant_figures(report):
    assert not report["errors"] and not report["wrong_events"], f"calls have failed: {report}"
    calls = report["calls"]
    rate = (calls["write"]["count"] + calls["read"]["count"]) / report["seconds"]
    return figures(rate, calls["write"], report["servers"])


def cell(ours, theirs):
    return f"{readable(ours)}, {readable(theirs)}: **{ours / theirs:.2f}**"


def compare(options):
    need("fincore")
    for program in PROGRAM, options.etcd:
        print(run(program, "--version").splitlines()[0], "in", tempfile.gettempdir(), file=sys.stderr)
    results = defaultdict(lambda: defaultdict(list))
    for number in range(1, options.rounds + 1):
        for system in SYSTEMS:
            for workload, row in one_round(system, options):
                print(f"round {number}, {system}, {workload}:", *map(readable, row), file=sys.stderr)
                results[workload][system].append(row)
    rows = []
    for workload, rounds in results.items():
        medians = [map(statistics.median, zip(*rounds[system])) for system in SYSTEMS]
        rows.append([workload, *map(cell, *medians)])
    print(table(COLUMNS, rows))


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of multiraft")
    parser.add_argument("base_port", help="the nodes listen on loopback, on the 11 ports above it")
    parser.add_argument("etcd", nargs="?", default="etcd", help="the etcd program (default: from $PATH)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tenants", type=int, default=100)
    parser.add_argument("--seconds", type=int, default=2, help="for each put and get; tenants get five times as long")
    options = parser.parse_args()
    if not (etcd := shutil.which(options.etcd)):
        parser.error(f"{options.etcd!r} is no program: install etcd, or give its path")
    if min(options.rounds, options.tenants, options.seconds) < 1:
        parser.error("give rounds, tenants and seconds above zero")
    options.etcd = Path(etcd).absolute()
    return options


if __name__ == "__main__":
    OPTIONS = parse_options()
    main(lambda: compare(OPTIONS))
