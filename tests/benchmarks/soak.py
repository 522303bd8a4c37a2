#!/usr/bin/env python3
"""Three nodes with TLS and a continuous backup serve many tenants for an hour, and nothing may grow without a bound.

The load has watches, compactions, lists, leases, a slow snapshot reader, deleted and new tenants, and killed nodes.
Each node has a memory cgroup. Under cloud/run, it also has one of the emulated volumes.

Usage: soak.py PROGRAM BASE-PORT [MINUTES [TENANTS]]. It needs root, etcdctl, fincore and a release build.
A shorter run has the same events at shorter intervals, so it needs fewer tenants. It may end before its figures are steady.
"""

import contextlib
import http.client
import itertools
import json
import os
import resource
import secrets
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from bucket import CONFIG, FOLDER, backup, configure
from confinement import limited_program, use_volume
from fleet import OPERATOR, as_operator, form
from json_calls import b64
from server_memory import anonymous_mib, cache_mib
from soak_verdict import KILL_SECONDS, Figure, follows_kill, p99
from support import PATIENCE_SECONDS, PROGRAM, Node, cleanup, fetch, main, metric, need, run, spawn, until

SECONDS = round(60 * float(sys.argv[3])) if len(sys.argv) > 3 else 3600
TENANTS = int(sys.argv[4]) if len(sys.argv) > 4 else 100
NAMES = [f"tenant-{number}" for number in range(TENANTS)]
SAMPLE_EVERY, CHURN_EVERY, KILL_EVERY = max(SECONDS // 360, 1), max(SECONDS // 30, 5), max(SECONDS // 10, 60)
# A watch loses events if a compaction overtakes it while it moves away from a killed node.
COMPACT_EVERY = max(CHURN_EVERY, 2 * KILL_SECONDS)
MIB = 1 << 20
# The limit includes the page cache, and is below the size of a data directory.
MEMORY_LIMIT_BYTES = max(512, 2 * TENANTS) * MIB
# The bound of docs/operations/resources.md#sizing-a-disk beyond twice the live data, with default flags and no lagging peer.
LOG_MIB, SEGMENT_MIB = 928, 32
DISK_CONSTANT_MIB = LOG_MIB + TENANTS * (512 + 128) / 1024
# The time of a sync varies severalfold on a shared disk. The bound is half of the default of --slow-request.
P99_BOUND_MS = 50
TLS = ["--cacert", "certs/ca.pem", "--cert", f"{OPERATOR}.pem", "--key", f"{OPERATOR}.key"]
WORKLOAD = f"--writes 0.5 --reads 0.5 --lists {10 / SECONDS} --compact-every {COMPACT_EVERY} --kinds 20"
# Segments have their default size. The bucket begins to drop old objects in the first third.
NODE_FLAGS = [CONFIG, f"--segment-size={SEGMENT_MIB}MiB", f"--default-group={NAMES[0]}"]
NODE_FLAGS += [f"--backup-interval={2 * SAMPLE_EVERY}s", f"--backup-keep={2 * CHURN_EVERY}s"]


def disk_mib(folder: Path) -> float:
    # A file that vanishes meanwhile makes du fail, after it has printed the sum.
    return int(subprocess.run(["du", "-sB1", folder], capture_output=True, check=False).stdout.split()[0]) / MIB


def descriptors(node: Node) -> tuple[int, int, int]:
    """Counts those of the store's trees, of the log's segments, and all others. A deleted file is among the others."""
    targets = []
    for link in Path(f"/proc/{node.process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            targets.append(os.readlink(link))
    store = sum("/kv/groups/" in target and not target.endswith("(deleted)") for target in targets)
    log = sum(target.endswith(".seg") for target in targets)
    return store, log, len(targets) - store - log


def create_tenants(nodes: list[Node], names: list[str], flags: str) -> list[str]:
    """Returns the command that puts a load on the new tenants."""
    nodes[0].ask("group", "create", *names)
    groups = json.loads(nodes[0].ask("group", "list", "--json"))["groups"]
    ids = sorted(int(group["groupId"]) for group in groups if group.get("name") in names)
    assert ids == list(range(ids[0], ids[0] + len(names))), f"the benchmark needs consecutive ids: {ids}"
    flags += f" --first-group {ids[0]} --tenants {len(ids)} --warmup 0 --timeout 60s --json"
    return [str(PROGRAM), "bench", "tenants", "--endpoint", ",".join(node.api for node in nodes), *TLS, *flags.split()]


def replace_visitor(nodes: list[Node], number: int) -> None:
    """Deletes the previous visiting tenant, and creates one with 10 MB."""
    if number > 0:
        nodes[0].ask("group", "delete", f"visitor-{number - 1}", "--confirm", f"visitor-{number - 1}", "--now")
    report = json.loads(run(*create_tenants(nodes, [f"visitor-{number}"], "--value-size 20000 --seconds 1")))
    assert not report["errors"] and not report["wrong_events"], report


class SlowBackups:
    """Saves the default group again and again, with a client that runs for 5 ms in each second."""

    def __init__(self, node: Node) -> None:
        self.node, self.saved = node, 0
        for key in range(30):  # more than the sockets buffer
            run(PROGRAM, "kv", "put", f"ballast/{key}", "--endpoint", node.api, *TLS, input=secrets.token_urlsafe(750_000))
        self.start()

    def start(self) -> None:
        Path("backup.log").unlink(missing_ok=True)
        self.process = spawn("backup", "etcdctl", "--endpoints", self.node.api, *TLS, "snapshot", "save", "backup.db")
        # The client's timeout for a connection would pass while it is stopped.
        while self.process.poll() is None and "opened snapshot stream" not in Path("backup.log").read_text():
            time.sleep(0.005)
        self.process.send_signal(signal.SIGSTOP)

    def finish(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        assert self.process.wait(PATIENCE_SECONDS) == 0, "a backup has failed"
        self.saved += 1

    def step(self) -> None:
        if self.process.poll() is not None:
            self.finish()
            self.start()
        self.process.send_signal(signal.SIGCONT)
        time.sleep(0.005)
        self.process.send_signal(signal.SIGSTOP)


class Leases:
    """Grants up to ten leases per second, each with a new key, to the tenants in turn. Half are revoked, and half expire.

    These writes also give the p99 of each third, because the benchmark reports only that of its whole run.
    """

    def __init__(self, node: Node, kills: list[float]) -> None:
        self.link = http.client.HTTPSConnection("127.0.0.1", node.port, timeout=PATIENCE_SECONDS, context=as_operator())
        self.kills, self.stop = kills, threading.Event()
        self.latency = Figure("write p99, ms", p99, P99_BOUND_MS)

    def call(self, tenant: str, path: str, **fields: object) -> Any:
        self.link.request("POST", f"/v3/{path}", json.dumps(fields).encode(), {"multiraft-group": tenant})
        with self.link.getresponse() as response:
            body = json.load(response)
        assert response.status == 200, f"{tenant}: {path}: {body}"
        return body

    def write(self, tenant: str, path: str, **fields: object) -> Any:
        began = time.monotonic()
        body = self.call(tenant, path, **fields)
        if not follows_kill(time.time(), self.kills):
            self.latency.samples.append((began, 1000 * (time.monotonic() - began)))
        return body

    def churn(self) -> int:
        """Returns the number of leases."""
        count = 0
        while not self.stop.wait(0.1):
            tenant = NAMES[count // 2 % TENANTS]
            try:
                lease = self.write(tenant, "lease/grant", TTL=10)["ID"]
                self.write(tenant, "kv/put", key=b64(f"leased/{count}"), value=b64("1"), lease=lease)
                if count % 2:
                    self.write(tenant, "lease/revoke", ID=lease)
                count += 1
            except AssertionError:
                if not follows_kill(time.time(), self.kills):
                    raise
        until("all leases have ended with their keys", lambda: not any(map(self.remains, NAMES)))
        return count

    def remains(self, tenant: str) -> bool:
        keys = self.call(tenant, "kv/range", key=b64("leased/"), range_end=b64("leased0"))
        return bool(keys.get("kvs") or self.call(tenant, "lease/leases").get("leases"))


class Resources:
    """Samples the process of node 1, which is never killed, the largest data directory, and the bucket."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.disk, self.excess = nodes, Figure("disk, MiB"), -float("inf")
        file_limit, _ = resource.prlimit(nodes[0].process.pid, resource.RLIMIT_NOFILE)
        self.figures = [
            Figure("anonymous memory, MiB"),
            Figure("store descriptors", bound=min(file_limit // 16, 8192)),  # the cache in server/kv/src/store/tree.rs
            Figure("log descriptors", bound=(LOG_MIB + TENANTS / 2) / SEGMENT_MIB),
            Figure("other descriptors"),
            Figure("threads"),
            Figure("bucket, MiB"),
            self.disk,
        ]
        # The cache is not judged, because it grows until the cgroup's limit.
        print("second", *(figure.name for figure in self.figures), "cache, MiB", sep="\t")

    def sample(self, second: int) -> None:
        process = Path(f"/proc/{self.nodes[0].process.pid}")
        memory = anonymous_mib(self.nodes[0].process.pid)
        disk = max(disk_mib(node.data.resolve()) for node in self.nodes)
        values = [memory, *descriptors(self.nodes[0]), len(os.listdir(process / "task")), disk_mib(FOLDER), disk]
        for figure, value in zip(self.figures, values, strict=True):
            figure.samples.append((time.monotonic(), value))
        self.disk.bound = DISK_CONSTANT_MIB + 2 * metric(self.nodes[0].metrics, "groups_bytes") / MIB
        self.excess = max(self.excess, disk - self.disk.bound)
        print(second, *map(round, values), round(cache_mib(self.nodes[0].data)), sep="\t", flush=True)


def form_confined() -> dict[Node, Path]:
    """Returns the running nodes, each with the program that starts it in its cgroup."""
    for number in 1, 2, 3:
        use_volume(Node(number))
    programs = {node: limited_program(MEMORY_LIMIT_BYTES) for node in form(3, flags=NODE_FLAGS)}
    for node, program in programs.items():
        # A node reads its limit only when it starts.
        node.stop()
        node.start(program)
        until(f"node {node.id} is ready", partial(fetch, f"http://{node.metrics}/readyz"))
    return programs


def restart(node: Node, program: Path) -> None:
    assert node.process.poll() is None, "a node has ended"
    node.kill()
    time.sleep(5)
    node.start(program)
    until("the node has caught up", lambda: node.ask("kv", "get", "none", "--prefix") or True)


def test() -> None:
    need("etcdctl", "fincore")
    configure()
    programs = form_confined()
    nodes = list(programs)
    command = create_tenants(nodes, NAMES, f"{WORKLOAD} --seconds {SECONDS}")
    kills: list[float] = []
    backups, leases, resources = SlowBackups(nodes[0]), Leases(nodes[0], kills), Resources(nodes)
    with open("report.json", "w") as out:
        bench = subprocess.Popen(command, stdout=out)
    cleanup.callback(bench.kill)
    # The benchmark first writes all objects, and the last tenant is among the last to get them.
    objects = {"key": b64("/multiraft-bench/"), "range_end": b64("/multiraft-bench0"), "limit": 1}
    until("the tenants are filled", lambda: leases.call(NAMES[-1], "kv/range", **objects).get("kvs"))
    churn = ThreadPoolExecutor().submit(leases.churn)
    cleanup.callback(leases.stop.set)

    began, victims, visitors, next_sample = time.monotonic(), itertools.cycle(nodes[1:]), 0, 0
    while (second := int(time.monotonic() - began)) < SECONDS:
        assert not bench.poll(), "the benchmark has failed"
        assert not churn.done(), churn.result()
        assert all(node.process.poll() is None for node in nodes), "a node has ended"
        backups.step()
        if second >= next_sample:
            resources.sample(second)
            next_sample = second + SAMPLE_EVERY
        if second >= (visitors + 0.5) * CHURN_EVERY and not follows_kill(time.time(), kills):
            replace_visitor(nodes, visitors)
            visitors += 1
        if second > len(kills) * KILL_EVERY + SECONDS // 120:
            kills.append(time.time())
            victim = next(victims)
            restart(victim, programs[victim])
        time.sleep(1)

    leases.stop.set()
    verdicts = [figure.judge(began, SECONDS) for figure in (*resources.figures, leases.latency)]
    for is_sound, line in verdicts:
        print("ok    " if is_sound else "FAILED", line, flush=True)
    backups.finish()
    assert bench.wait(PATIENCE_SECONDS) == 0, "the benchmark has failed"
    report = json.loads(Path("report.json").read_text())
    print(json.dumps(report), f"\nkills at {[round(at) for at in kills]}")
    print(f"{SECONDS} s, {TENANTS} tenants, {visitors} visitors, {churn.result()} leases, {backups.saved} snapshots")
    stray = {at: count for at, count in report["errors"].items() if not follows_kill(int(at), kills)}
    assert not stray, f"calls have failed without a kill: {stray}"
    assert report["wrong_events"] == 0, "events were lost or repeated"
    assert {"write", "read", "list", "compact"} <= set(report["calls"]), "a kind of call was never made"
    assert resources.excess <= 0, f"a data directory was {resources.excess:.0f} MiB above its bound"
    nodes[0].ask("backup", "now")
    for node in nodes:  # They would delete old objects during the check.
        node.kill()
    assert len(backup("verify", *NAMES)) >= TENANTS, "a tenant has no backup"
    if not all(is_sound for is_sound, _ in verdicts):
        sys.exit("a figure has failed")


if __name__ == "__main__":
    main(test)
