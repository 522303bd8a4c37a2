#!/usr/bin/env python3
"""A rolling upgrade and roll-back under load.

Usage: upgrade.py PROGRAM BASE-PORT [CACHE [RELEASE]]. `build-previous` provides the release's program.
"""

import itertools
import shutil
import sys
import threading
import time
from pathlib import Path

from etcd import call
from json_calls import Endpoint
from support import HERE, PROGRAM, REPOSITORY, SKIPPED, Node, attempt, cleanup, main, metric, run, skip, until

GROUPS = ["orders", "bills"]
RELEASE = sys.argv[4] if len(sys.argv) > 4 else "ad395cf"
# The puts take most of the processor time. The release whose store is migrated gets the higher rate.
WRITE_PAUSE_SECONDS = 0.02 if RELEASE == "09a7341" else 0.1
# The groups of a controller. These ids all prefer node 1, which this version finds too many.
FOUNDED = {"09a7341": (), "a51012b": (), "e2537ba": range(102, 138, 3)}.get(RELEASE, range(102, 114, 3))
# A preferred leader requests its leadership after ten seconds.
STABLE_SECONDS = 15

# The writers wait while this is held.
pause = threading.Lock()


def previous():
    cache = sys.argv[3] if len(sys.argv) > 3 else REPOSITORY / "target/tmp/operations"
    built = attempt(HERE / "build-previous", cache, RELEASE, timeout=3600)
    if built.returncode == SKIPPED:
        skip(f"this checkout lacks release {RELEASE}: fetch the history, or set MULTIRAFT_PREVIOUS_{RELEASE} to its program")
    assert built.returncode == 0, built.stderr
    return built.stdout.strip()


class Writer(threading.Thread):
    """Puts new keys into one group through one node."""

    def __init__(self, node, group):
        super().__init__(daemon=True)
        self.node, self.group, self.acknowledged, self.ended = node, group, [], threading.Event()
        cleanup.callback(self.ended.set)
        self.start()

    def run(self):
        for number in itertools.count():
            if self.ended.wait(WRITE_PAUSE_SECONDS):
                return
            with pause:
                key, value = f"{self.node.id}/{number}", f"{self.group} {number}"
            try:
                call(self.node, self.group, "KV/Put", (1, key), (2, value))
            except OSError:
                continue
            self.acknowledged.append(f"{key}\t{value}")


def progress(writers):
    for writer, before in [(writer, len(writer.acknowledged)) for writer in writers]:
        until(f"node {writer.node.id} takes writes", lambda: len(writer.acknowledged) >= before + 5)


def check_data(nodes, writers):
    for node, group in itertools.product(nodes, GROUPS):
        promised = {line for writer in writers if writer.group == group for line in list(writer.acknowledged)}
        found = until("the node answers", lambda: node.ask("kv", "get", "--group", group))
        lost = promised - set(found.splitlines())
        assert not lost, f"node {node.id} has lost {sorted(lost)}"


def lead_and_send_snapshot(leader, follower, writers):
    """Returns false if another node took the leadership meanwhile."""
    group, sent = GROUPS[0], f'transport_snapshot_completed_sends_total{{peer="{follower.id}"}}'
    follower.kill()
    try:
        before = metric(leader.metrics, sent)
        progress([writer for writer in writers if writer.node != follower])
        for node in {writer.node for writer in writers} - {follower}:
            node.ask("group", "snapshot", group)
            node.ask("group", "compact-log", group)
        leader.ask("group", "transfer", group, "--to", leader.id)
    finally:
        follower.start(follower.process.args[0])
    progress(writers)
    return metric(leader.metrics, sent) > before and leader.status(group)["groups"][0].get("leaderId") == leader.id


def version(node):
    status = node.status()
    return status["version"], status.get("peerProtocol"), status.get("commandFormat", 1)


def bootstrap(nodes, called=None):
    members = [(2, [(1, node.id), (2, "127.0.0.1"), (3, node.port + 1), (4, 1)]) for node in nodes]
    for group, node in itertools.product(FOUNDED, called or nodes):
        call(node, str(group), "atomix.multiraft.v1.Node/Bootstrap", (1, [(1, group), *members]))


def founded(node, *fields):
    return [[group.get(field) for field in fields] for group in node.status(*FOUNDED)["groups"]]


def await_stable_leaders(node):
    """A stalled machine may cause elections, but only a fight between the releases causes them without end."""
    first_seen = {}

    def is_stable():
        leaders = founded(node, "leaderId", "term")
        since = first_seen.setdefault(str(leaders), time.monotonic())
        assert all(leader for leader, _ in leaders) and time.monotonic() - since > STABLE_SECONDS, leaders
        return leaders

    print("leaders and terms:", until("the leaders stay", is_stable))


def check_repeated_bootstrap(nodes):
    before = [founded(node, "members") for node in nodes]
    bootstrap(nodes)
    assert [founded(node, "members") for node in nodes] == before
    for group, node in itertools.product(FOUNDED, nodes):
        until(f"group {group} serves", lambda: call(node, str(group), "KV/Put", (1, "key"), (2, "value")))


def clients(*nodes):
    return [Endpoint(node.port, multiraft_group=str(group)) for node in nodes for group in FOUNDED]


def check_start_without_volumes(nodes):
    """The controller founds its groups again on empty directories. The volumes then return one at a time."""
    one, two, three = nodes

    def start(*chosen):
        bootstrap(nodes, [node.start() for node in chosen])

    def put_back(node):
        node.kill()
        shutil.rmtree(node.data)
        node.data.with_suffix(".intact").rename(node.data)
        start(node)

    for node in nodes:
        node.kill()
        node.data.rename(node.data.with_suffix(".intact"))
    # A late founder is recorded by a later entry, so the second history's membership may look like the newer one.
    for chosen in (one, two), (three,):
        start(*chosen)
        assert not any(client.get("founder") for client in clients(*chosen))
    put_back(three)
    three.says("another history")
    for node in two, one:
        put_back(node)
        assert all(client.get("founder") == RELEASE for client in clients(node, three))


def test(older):
    Path("secret").write_text("the secret of this cluster")
    nodes = [Node(n, "--cluster-secret-file", "secret").start(older) for n in (1, 2, 3)]
    one, two, three = nodes
    for group in GROUPS:
        run(older, "group", "create", group, "--endpoint", ",".join(node.api for node in nodes))
    bootstrap(nodes)
    for client in clients(one):
        client.put("founder", RELEASE)
    writers = [Writer(node, group) for node in nodes for group in GROUPS]
    progress(writers)

    def roll(program, *chosen):
        for node in chosen:
            node.stop()
            if program == older and RELEASE == "09a7341":
                run(PROGRAM, "store", "downgrade", node.data)
            node.start(program)
            progress(writers)
            check_data(nodes, writers)
            # Right after a release both programs have one version.
            verdict = "are mixed" if len(set(map(version, nodes))) > 1 else "one version, and their groups use all"
            until(verdict, lambda: verdict in node.ask("cluster", "version"))
            print(f"node {node.id} runs {version(node)}: {verdict}")

    roll(PROGRAM, one)
    for leader, follower in [(one, two), (two, one)]:
        until(f"node {leader.id} sends a snapshot", lambda: lead_and_send_snapshot(leader, follower, writers))
        check_data(nodes, writers)
    # A group takes up a new command format with its last member, and then has no way back.
    rest = [two, three] if version(one)[2] == version(two)[2] else [two]
    roll(PROGRAM, *rest)
    roll(older, one, *rest)
    for node in one, two:
        roll(PROGRAM, node)
        if RELEASE == "e2537ba":
            with pause:
                await_stable_leaders(node)
    roll(PROGRAM, three)
    if FOUNDED:
        check_repeated_bootstrap(nodes)
    if RELEASE in ("9491041", "ad395cf"):
        with pause:
            check_start_without_volumes(nodes)
            check_data(nodes, writers)
    print(sum(len(writer.acknowledged) for writer in writers), "writes were acknowledged")


if __name__ == "__main__":
    older_program = previous()
    main(lambda: test(older_program))
