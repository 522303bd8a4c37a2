#!/usr/bin/env python3
"""Three nodes under many tenants, with compactions, lists, a slow backup, deleted and new tenants, and killed nodes.

Usage: soak.py PROGRAM BASE-PORT [MINUTES [TENANTS]]. It needs etcdctl and a release build, and is no part of `cargo test`.
"""

import itertools
import json
import secrets
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from support import PROGRAM, Node, cleanup, main, metric, need, run, spawn, until

MINUTES = float(sys.argv[3]) if len(sys.argv) > 3 else 60
TENANTS = int(sys.argv[4]) if len(sys.argv) > 4 else 200
MIB = 1 << 20
# The constant of "Disk for each node" in docs/operations/install.md, with default flags.
DISK_CONSTANT = 896 * MIB + TENANTS * (MIB // 2 + 128 * 1024)
# Calls that were sent to a killed node, or that waited for its groups' elections, fail within this time.
KILL_SECONDS = 15
WORKLOAD = "--writes 0.5 --reads 0.5 --lists 0.003 --compact-every 120 --kinds 20 --warmup 0 --json".split()


def anonymous_bytes(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) * 1024


def disk_bytes(node):
    # A file that vanishes meanwhile makes du fail, after it has printed the sum.
    return int(subprocess.run(["du", "-sB1", node.data], capture_output=True, check=False).stdout.split()[0])


def add_tenant(group, endpoints):
    """Creates a group beside those of the benchmark, with 10 MB."""
    run(PROGRAM, "group", "create", group, "--endpoint", endpoints)
    flags = f"--first-group {group} --tenants 1 --keys 500 --value-size 20000 --warmup 0 --seconds 1 --json".split()
    report = json.loads(run(PROGRAM, "bench", "tenants", "--endpoint", endpoints, *flags))
    assert not report["errors"] and not report["wrong_events"], report


class SlowBackups:
    """Saves the default group again and again, with a client that runs for 5 ms in each second."""

    def __init__(self, node):
        self.node, self.process, self.saved = node, None, 0
        for key in range(30):  # more than the sockets buffer
            run(PROGRAM, "kv", "put", f"ballast/{key}", "--endpoint", node.api, input=secrets.token_urlsafe(750_000))

    def step(self):
        if self.process and self.process.poll() is not None:
            assert self.process.returncode == 0, "a backup has failed"
            self.process, self.saved = None, self.saved + 1
        if not self.process:
            self.process = spawn("backup", "etcdctl", "--endpoints", self.node.api, "snapshot", "save", "backup.db")
        self.process.send_signal(signal.SIGCONT)
        time.sleep(0.005)
        self.process.send_signal(signal.SIGSTOP)


def test():
    need("etcdctl")
    nodes = [Node(n).start() for n in (1, 2, 3)]
    endpoints = ",".join(node.api for node in nodes)
    for group in range(1, TENANTS + 1):
        run(PROGRAM, "group", "create", group, "--endpoint", endpoints)
    backups = SlowBackups(nodes[0])
    command = [PROGRAM, "bench", "tenants", "--endpoint", endpoints, "--tenants", str(TENANTS), *WORKLOAD]
    with open("report.json", "w") as out:
        bench = subprocess.Popen([*command, "--seconds", str(round(60 * MINUTES))], stdout=out)
    cleanup.callback(bench.kill)

    # Node 1 is never killed, so its memory shows a leak.
    victims = itertools.cycle(nodes[1:])
    kills, memory, excess, extra = [], [], [], TENANTS
    for second in itertools.count(1):
        time.sleep(1)
        if bench.poll() is not None:
            break
        backups.step()
        if second % 20 == 0:
            memory.append(anonymous_bytes(nodes[0]))
            live = metric(nodes[0].metrics, "groups_bytes")
            disk = max(map(disk_bytes, nodes))
            excess.append(disk - 2 * live)
            print(f"{second} s: memory {memory[-1] // MIB}, live {live // MIB:.0f}, disk {disk // MIB} MiB", flush=True)
        if second % 120 == 60:
            if extra > TENANTS:
                run(PROGRAM, "group", "delete", extra, "--confirm", extra, "--endpoint", endpoints)
            extra += 1
            add_tenant(extra, endpoints)
        if second % 360 == 200:
            victim = next(victims)
            kills.append(time.time())
            victim.kill()
            time.sleep(5)
            victim.start()
            until("the node has caught up", lambda victim=victim: victim.ask("kv", "get", "none", "--prefix") or True)

    assert bench.returncode == 0
    report = json.loads(Path("report.json").read_text())
    print(json.dumps(report), f"\n{len(kills)} kills at {[round(at) for at in kills]}, {backups.saved} backups")
    stray = {at: count for at, count in report["errors"].items() if all(not -1 <= int(at) - kill <= KILL_SECONDS for kill in kills)}
    quarter = len(memory) // 4
    early, late = statistics.median(memory[quarter : 2 * quarter]), statistics.median(memory[-quarter:])
    print(f"memory {early // MIB:.0f} then {late // MIB:.0f} MiB; disk beyond twice the live data {max(excess) // MIB:.0f} MiB")
    assert not stray, f"calls have failed without a kill: {stray}"
    assert report["wrong_events"] == 0
    assert late <= 1.15 * early
    assert max(excess) <= DISK_CONSTANT
    assert backups.saved > 0


if __name__ == "__main__":
    main(test)
