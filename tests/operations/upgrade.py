#!/usr/bin/env python3
"""A rolling upgrade and roll-back under load. Members change while the versions are mixed.

Usage: upgrade.py PROGRAM BASE-PORT [CACHE [RELEASE]]. `build-previous` provides the release's program.
"""

import itertools
import shutil
import sys
import time
from pathlib import Path

from etcd import call
from json_calls import Endpoint
from support import HERE, PROGRAM, REPOSITORY, SKIPPED, Node, attempt, main, metric, run, skip, until
from upgrade_load import GROUPS, RELEASE, Writer, check_data, pause, progress
from upgrade_members import change_by_hand, wipe

# The groups of a controller. These ids all prefer node 1, which this version finds too many.
FOUNDED = {"09a7341": (), "a51012b": (), "e2537ba": range(102, 138, 3)}.get(RELEASE, range(102, 114, 3))
# A preferred leader requests its leadership after ten seconds.
STABLE_SECONDS = 15
SECRET = "--cluster-secret-file", "secret"
# Whether the release rejoins after a wipe, and tells a wiped peer to do so.
HEALS = RELEASE not in ("09a7341", "a51012b", "e2537ba")


def previous():
    cache = sys.argv[3] if len(sys.argv) > 3 else REPOSITORY / "target/tmp/operations"
    built = attempt(HERE / "build-previous", cache, RELEASE, timeout=3600)
    if built.returncode == SKIPPED:
        skip(f"this checkout lacks release {RELEASE}: fetch the history, or set MULTIRAFT_PREVIOUS_{RELEASE} to its program")
    assert built.returncode == 0, built.stderr
    return built.stdout.strip()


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


def bootstrap(nodes, called=None, groups=FOUNDED):
    members = [(2, [(1, node.id), (2, "127.0.0.1"), (3, node.port + 1), (4, 1)]) for node in nodes]
    for group, node in itertools.product(groups, called or nodes):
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
    nodes = [Node(n, *SECRET).start(older) for n in (1, 2, 3)]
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

    def heal(node, leader):
        wipe(node, leader, lambda groups: bootstrap(nodes, [node], groups))
        check_data(nodes, writers)

    roll(PROGRAM, one)
    for leader, follower in [(one, two), (two, one)]:
        until(f"node {leader.id} sends a snapshot", lambda: lead_and_send_snapshot(leader, follower, writers))
        check_data(nodes, writers)
    if HEALS:
        heal(one, leader=two)
        heal(three, leader=one)
    change_by_hand(nodes, [Node(4, *SECRET).start(PROGRAM), Node(5, *SECRET).start(older)], writers)
    # A group takes up a new command format with its last member, and then has no way back.
    rest = [two, three] if version(one)[2] == version(two)[2] else [two]
    roll(PROGRAM, *rest)
    roll(older, one, *rest)
    for node in one, two:
        roll(PROGRAM, node)
        if RELEASE == "e2537ba":
            with pause:
                await_stable_leaders(node)
    if not HEALS:
        # The upgraded peer tells the wiped node to rejoin.
        heal(two, leader=three)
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
