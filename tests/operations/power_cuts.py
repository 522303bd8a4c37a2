#!/usr/bin/env python3
"""The syncs outside the log: a node's ext4 loses its power while it is refilled, after a stop, and after deletions.

The node's series must also count the syncs that strace sees.
"""

import contextlib
import os
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from json_calls import Endpoint, b64
from support import PROGRAM, Node, cleanup, main, metric, need, run, until

# A stopping node stores fewer small groups than these.
GROUPS = [str(number) for number in range(1, 41)]


class OnVolume(Node):
    def __init__(self, number):
        super().__init__(number)
        self.volume = Path("volume").absolute()
        self.volume.mkdir()
        run("mkfs.ext4", "-q", "image", "2G")
        self.mount()
        cleanup.callback(run, "umount", "--lazy", self.volume)
        self.move_to(self.volume / "first")

    def mount(self):
        run("mount", "-o", "loop,commit=600", "image", self.volume)

    def move_to(self, directory):
        self.directory = directory
        self.arguments[self.arguments.index("--data-dir") + 1] = directory

    def cut_power(self):
        # A sync that overlaps the shutdown can succeed without effect, so the node must not act on its result.
        self.process.send_signal(signal.SIGSTOP)
        run("xfs_io", "-x", "-c", "shutdown", self.volume)
        self.kill()
        until("the volume is unused", lambda: run("umount", self.volume) == "")
        self.mount()

    def files(self, pattern):
        return list(self.directory.glob(pattern))


def start_traced(node):
    trace = ["strace", "-D", "-f", "-y", "--seccomp-bpf", "-e", "trace=fsync,fdatasync", "-o", f"{node.data}.trace"]
    node.spawn(node.data, *trace, PROGRAM, *node.arguments)
    until(f"node {node.id} starts", lambda: node.ask("node", "status"))


def has_counted_its_syncs(node):
    paths = re.findall(r"sync\(\d+<([^>]*)>", Path(f"{node.data}.trace").read_text())
    for origin, folder in ("store", "/kv/groups"), ("snapshots", "/snapshots"):
        seen = sum(folder in path for path in paths)
        counted = metric(node.metrics, f'fsyncs_total{{origin="{origin}"}}')
        assert counted == seen > 3, f"{origin}: {counted} syncs were counted, and {seen} made"
    return metric(node.metrics, "log_fsyncs_total") < metric(node.metrics, 'fsyncs_total{origin="log"}')


def for_all(work):
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, GROUPS))


def value(group, version):
    return f"{group}.{version} " * 500  # long enough for a value file


def put_all(node, version):
    for_all(lambda group: Endpoint(node.port, multiraft_group=group).put("key", value(group, version)))


def stored(node, group):
    found = Endpoint(node.port, multiraft_group=group).call("kv/range", key=b64("key"), serializable=True)
    return [pair["value"] for pair in found.get("kvs", [])]


def has_all(node, version):
    for_all(lambda group: until(f"group {group} is whole", lambda: stored(node, group) == [b64(value(group, version))]))


def lacking(node, version):
    """The groups without that version. This export is not forwarded and needs no quorum, so it shows what the node has by itself."""
    for_all(lambda group: node.ask("group", "export", group, f"{group}.db", "--force", "--allow-stale"))
    return [group for group in GROUPS if value(group, version).encode() not in Path(f"{group}.db").read_bytes()]


@contextlib.contextmanager
def paused(node):
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


def test():
    need("strace", "xfs_io", "mkfs.ext4")
    # Another test's new mount namespace would copy the volume's mount, and keep its file system alive after a shutdown.
    os.unshare(os.CLONE_NEWNS)
    run("mount", "--make-rprivate", "/")
    one, two, three = nodes = Node(1).start(), Node(2), OnVolume(3).start()
    start_traced(two)
    members = [f"--member={node.id}=127.0.0.1:{node.port + 1}" for node in nodes]
    endpoints = ",".join(node.api for node in nodes)
    for_all(lambda group: run(PROGRAM, "group", "create", group, "--endpoint", endpoints, "--timeout=60s", *members))
    put_all(three, 1)
    until("all incarnations are recorded", lambda: metric(three.metrics, "groups_resting") == len(GROUPS))

    def join(group):
        return three.ask("group", "join", group, *members)

    def try_join(group, cut):
        while not cut.is_set():
            with contextlib.suppress(AssertionError):
                run(PROGRAM, "group", "join", group, "--endpoint", three.api, "--timeout=3s", *members)
                return

    three.kill()
    three.move_to(three.volume / "second")
    three.start()
    for first in 0, 12:
        cut = threading.Event()
        with ThreadPoolExecutor(12) as pool:
            for group in GROUPS[first : first + 12]:
                pool.submit(try_join, group, cut)
            try:
                until("a restore has begun", lambda first=first: len(three.files("kv/groups/*")) > first)
            finally:
                cut.set()
            three.cut_power()
        three.start()
    for_all(join)

    # The deletions become durable, so the store has the only copy on this node.
    until("the received files are deleted", lambda: not three.files("snapshots/*.snap"))
    run("sync", three.directory / "snapshots")
    three.cut_power()
    has_all(three.start(), 1)
    assert metric(three.metrics, "snapshots_received_total") == 0, "a peer had to repair the store"

    put_all(three, 2)
    # A node forwards puts while it replays or its disk is slow, so a response does not show that it has applied them.
    until("the node has applied all puts", lambda: not lacking(three, 2))
    with paused(one), paused(two):
        three.stop()
        three.cut_power()
        three.start()
        assert not (groups := lacking(three, 2)), f"the groups {groups} lack their last write"
    has_all(three, 2)
    assert metric(three.metrics, "snapshots_received_total") == 0, "a peer had to repair the log"

    for_all(lambda group: three.ask("group", "leave", group))
    three.cut_power()
    three.start()
    assert not three.files("kv/groups/*") + three.files("snapshots/*.snap")

    has_all(one, 2)
    two.ask("group", "leave", GROUPS[0])
    until("the series agree with the system calls", lambda: has_counted_its_syncs(two))
    beats, frames = (metric(two.metrics, f"transport_heartbeats_per_frame_{part}") for part in ("sum", "count"))
    assert beats > frames > 0, f"{beats} heartbeats in {frames} frames"


main(test)
