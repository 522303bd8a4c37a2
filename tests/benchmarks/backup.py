#!/usr/bin/env python3
"""Measures the continuous backup of three nodes, for docs/benchmarks/backup.md.

The figures are printed, and no time is asserted. The nodes and their bucket are on the disk of $TMPDIR.

- `shipping` runs `bench tenants` on a cluster without a bucket, and then on one with a bucket. Each run warms up for one
  backup interval, and measures the next. `--seconds 120` reduces the noise. The peak RSS is the highest of a node.
  Anonymous memory and the cache of the data directories are sums over the nodes, at the end of the run.
  Ten further puts per second sample the backup's delay, from a put's response until the first object with that revision
  has its final name. The last ten samples are exported as a check.
- `idle` waits until the groups are unloaded, restarts all nodes, waits 30 s, and reads their metrics for one interval. The counts
  include the directory's three replicas.
- `restore` and `tenfold` time `group restore --replace`, which ends when the new group has three voters. Memory is the
  command's peak RSS. The number of keys and all changed keys are compared afterwards.
- `cluster` wipes the nodes, and times `cluster restore` in a new cluster that ships to the same bucket. Every fiftieth
  tenant is compared afterwards.
"""

import argparse
import base64
import contextlib
import json
import math
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from bucket import CONFIG, FOLDER, backup, configure, found
from json_calls import Endpoint, b64
from server_memory import cache_mib
from support import PROGRAM, cleanup, main, metric, need, run, until

INTERVAL_SECONDS, PROBES_PER_SECOND, VALUE_BYTES, TXN_PUTS, CHANGED_KEYS = 20, 10, 4096, 100, 1000
KEYS_PER_MIB = (1 << 20) // VALUE_BYTES
# The idle time after which a node unloads a group.
UNLOAD_SECONDS = 120
# The first id that a directory gives to a group.
FIRST_GROUP = 1_000_000_000


def memory_mib(pid, field):
    size = re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(size[1]) / 1024 if size else 0


def total(nodes, series):
    return int(sum(metric(node.metrics, series) for node in nodes))


def at(nodes, group):
    return Endpoint(random.choice(nodes).port, multiraft_group=str(group))


@contextlib.contextmanager
def cluster(groups, *flags):
    """Yields new nodes with so many groups."""
    nodes = found(*flags)
    if groups:
        nodes[0].ask("group", "create", *(f"tenant-{number + 1}" for number in range(groups)), "--quota=8GiB")
    yield nodes
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data)


def tenants(nodes, groups, flags):
    common = f"--first-group {FIRST_GROUP} --tenants {groups} --kinds 1 --reads 0 --timeout 60s --json".split()
    common += ["--endpoint", ",".join(node.api for node in nodes), "--pids", ",".join(str(node.process.pid) for node in nodes)]
    return json.loads(run(PROGRAM, "bench", "tenants", *common, *flags.split(), timeout=None))


def fill(nodes, groups, keys, value_bytes):
    tenants(nodes, groups, f"--keys {keys} --value-size {value_bytes} --writes 0.01 --warmup 0 --seconds 1")


def timed(nodes, *verb):
    """Returns the seconds of a command, and its peak memory."""
    began, peak = time.monotonic(), 0
    with open("command.log", "w") as log:
        process = subprocess.Popen([PROGRAM, *verb, "--endpoint", nodes[0].api], stdout=log, stderr=log)
    cleanup.callback(process.kill)
    while process.poll() is None:
        peak = max(peak, memory_mib(process.pid, "VmHWM"))
        time.sleep(0.05)
    assert process.returncode == 0, Path("command.log").read_text()
    return time.monotonic() - began, peak


def load(title, nodes):
    """Returns the cores of all nodes, the peak memory of one, and the group, revision and time of sampled writes."""
    flags = f"--keys 10 --writes {OPTIONS.rate / OPTIONS.groups} --warmup {INTERVAL_SECONDS} --seconds {OPTIONS.seconds}"
    probes = []
    with ThreadPoolExecutor() as pool:
        running = pool.submit(tenants, nodes, OPTIONS.groups, flags)
        while not running.done():
            group = FIRST_GROUP + random.randrange(OPTIONS.groups)
            probes.append((group, int(at(nodes, group).put("probe", "")["header"]["revision"]), time.time()))
            time.sleep(1 / PROBES_PER_SECOND)
    report, memory = running.result(), max(memory_mib(node.process.pid, "VmHWM") for node in nodes)
    assert not report["errors"], report
    writes, cores = report["calls"]["write"], report["servers"]["cores"]
    rate, p99 = writes["count"] / OPTIONS.seconds, writes["latency_us"]["p99"] / 1e3
    print(f"{title}: {rate:.0f} puts/s, p99 {p99:.1f} ms, {cores} cores, a peak RSS of {memory:.0f} MiB a node")
    anonymous, cache = report["servers"]["anonymous_mib"], cache_mib(*(node.data for node in nodes))
    print(f"  all nodes: {anonymous} MiB of anonymous memory, {cache:.0f} MiB of cache")
    return cores, memory, probes


def delays(probes):
    """The seconds from each write to the first finished object that reaches its revision."""
    folders = {int(folder.name): folder for folder in FOLDER.glob("*/groups/*")}
    for group, revision, written in probes:
        files = [file for file in folders[group].glob("*/*/*") if "#" not in file.name] if group in folders else []
        arrivals = [file.stat().st_ctime for file in files if int(file.name.split("-")[0]) >= revision]
        yield min(arrivals, default=math.inf) - written


def shipping():
    need("fincore")
    with cluster(OPTIONS.groups) as nodes:
        plain_cores, plain_memory, _ = load("without a bucket", nodes)
    with cluster(OPTIONS.groups, CONFIG) as nodes:
        cores, memory, probes = load("with a bucket", nodes)
        print(f"  {100 * (cores / plain_cores - 1):+.1f} % CPU, {memory - plain_memory:+.0f} MiB of peak RSS a node")
        until("all writes are shipped", lambda: max(delays(probes)) < math.inf)
        ages = sorted(delays(probes))
        median, p99 = ages[len(ages) // 2], ages[len(ages) * 99 // 100]
        print(f"  {len(ages)} writes reach the bucket after {median:.1f} s, p99 {p99:.1f} s, at most {ages[-1]:.1f} s")
        for group, revision, _ in probes[-10:]:
            assert backup("export", group, f"{group}-{revision}.db", "--revision", revision)[0]["revision"] == revision


def idle():
    """A restart makes each leader look for its position in the bucket."""
    with cluster(OPTIONS.groups, CONFIG) as nodes:
        fill(nodes, OPTIONS.groups, 1, VALUE_BYTES)
        timed(nodes, "backup", "now")
        # Unloading writes a checkpoint. Without one, the start would load a group to apply its entries again.
        time.sleep(UNLOAD_SECONDS)
        until("all tenants are unloaded", lambda: total(nodes, "store_loaded_groups") <= len(nodes))
        for node in nodes:
            node.stop()
        for node in nodes:
            node.start()
        time.sleep(1.5 * INTERVAL_SECONDS)
        before, resting = total(nodes, "backup_requests_total"), []
        for _ in range(INTERVAL_SECONDS):
            time.sleep(1)
            resting.append(total(nodes, "groups_resting"))
        requests, loaded = total(nodes, "backup_requests_total") - before, total(nodes, "store_loaded_groups")
        print(f"idle: {before} requests after a restart, then {requests} in {INTERVAL_SECONDS} s")
        print(f"  of {3 * (OPTIONS.groups + 1)} replicas, at least {min(resting)} are quiesced, and {loaded} are loaded")


def summary(nodes, name):
    """The number of keys, and the first keys with their values. The changed keys sort first."""
    listed = until("a list", lambda: at(nodes, name).call("kv/range", key="AA==", range_end="AA==", limit=CHANGED_KEYS + 10))
    return listed["count"], listed["kvs"]


def restore(factor):
    def change(_):
        keys = random.sample(range(CHANGED_KEYS), TXN_PUTS)
        puts = [{"key": b64(f"/changed/{key}"), "value": base64.b64encode(os.urandom(256)).decode()} for key in keys]
        until("a transaction", lambda: at(nodes, FIRST_GROUP).call("kv/txn", success=[{"request_put": put} for put in puts]))

    mib, changes = factor * OPTIONS.mib, factor * OPTIONS.mib * 1000
    with cluster(1, CONFIG) as nodes, ThreadPoolExecutor(4) as pool:
        fill(nodes, 1, OPTIONS.mib * KEYS_PER_MIB, factor * VALUE_BYTES)
        timed(nodes, "backup", "now", "--base")
        list(pool.map(change, range(changes // TXN_PUTS)))
        timed(nodes, "backup", "now")
        expected = summary(nodes, "tenant-1")
        seconds, peak = timed(nodes, "group", "restore", "tenant-1", "--replace", "--confirm=tenant-1", CONFIG)
        assert summary(nodes, "tenant-1") == expected
        print(f"{mib} MiB and {changes} changes are restored in {seconds:.1f} s, by a command of {peak:.0f} MiB")


def whole_cluster():
    names = [f"tenant-{number}" for number in range(1, OPTIONS.groups + 1, 50)]
    with cluster(OPTIONS.groups, CONFIG) as nodes:
        fill(nodes, OPTIONS.groups, KEYS_PER_MIB, VALUE_BYTES)
        timed(nodes, "backup", "now")
        expected, source = [summary(nodes, name) for name in names], backup("list", names[0])[0]["directoryId"]
    with cluster(0, CONFIG) as nodes:
        seconds, peak = timed(nodes, "cluster", "restore", "--directory", source, CONFIG)
        groups = json.loads(nodes[0].ask("group", "list", "--json"))["groups"]
        assert [len(group["nodes"]) for group in groups] == [3] * OPTIONS.groups
        assert [summary(nodes, name) for name in names] == expected
        print(f"{OPTIONS.groups} groups of 1 MiB are restored in {seconds:.1f} s, by a command of {peak:.0f} MiB")


PARTS = {"shipping": shipping, "idle": idle, "restore": lambda: restore(1), "tenfold": lambda: restore(10), "cluster": whole_cluster}


def measure():
    for part in OPTIONS.parts:
        began = time.monotonic()
        configure()
        PARTS[part]()
        shutil.rmtree(FOLDER)
        print(f"{part} took {time.monotonic() - began:.0f} s in {tempfile.gettempdir()}", file=sys.stderr)


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", help="a release build of multiraft")
    parser.add_argument("base_port", help="the nodes listen on loopback, on the 11 ports above it")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="the measurements")
    parser.add_argument("--groups", type=int, default=1000, help="the groups of shipping, idle and cluster")
    parser.add_argument("--rate", type=int, default=500, help="the puts per second of shipping")
    parser.add_argument("--seconds", type=int, default=INTERVAL_SECONDS, help="the measured time of shipping, in whole intervals")
    parser.add_argument("--mib", type=int, default=100, help="the data of restore; each MiB adds 1,000 changes")
    return parser.parse_args()


if __name__ == "__main__":
    OPTIONS = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    main(measure)
