#!/usr/bin/env python3
"""A cluster adopts running nodes, serves each group at each node, and replaces a wiped node while a client writes and watches."""

import base64
import contextlib
import json
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from json_calls import Endpoint, b64
from support import PROGRAM, Node, attempt, main, run, until

TENANTS = [f"tenant-{number}" for number in range(6)]
# Node 3 is this group's preferred leader, so calls are forwarded there first.
TWIN = "302"


def raft(node):
    return f"127.0.0.1:{node.port + 1}"


def at(node, group):
    return Endpoint(node.port, multiraft_group=group)


def refused(cause, node, *verb):
    done = attempt(PROGRAM, *verb, "--endpoint", node.api)
    assert done.returncode != 0 and cause in done.stderr, done


def create(node, *words):
    """Waits until enough nodes count as up. A node does not while its disk is slow."""

    def has_ended():
        done = attempt(PROGRAM, "group", "create", *words, "--endpoint", node.api, "--timeout", "60s")
        assert "active nodes that are up" not in done.stderr, done
        return done

    done = until("enough nodes are up", has_ended)
    assert done.returncode == 0, done


def voters(node, group):
    """The members of a group by its own log, as a set of node ids."""
    return {int(member["ID"]) for member in at(node, group).members()}


class Traffic:
    """Counts a key up with compare-and-swap through one node, and watches it there. A watch that ends is resumed."""

    def __init__(self, endpoint):
        self.endpoint, self.acknowledged, self.seen, self.is_over = endpoint, 0, [], threading.Event()
        self.first = int(endpoint.put("count", "0")["header"]["revision"])
        self.writer = threading.Thread(target=self.write, daemon=True)
        self.writer.start()
        threading.Thread(target=self.watch, daemon=True).start()

    def write(self):
        key, value = b64("count"), 0
        while not self.is_over.wait(0.02):
            status, body = self.endpoint.attempt("kv/txn", {
                "compare": [{"key": key, "target": "VALUE", "value": b64(str(value))}],
                "success": [{"request_put": {"key": key, "value": b64(str(value + 1))}}],
                "failure": [{"request_range": {"key": key}}],
            })
            if status == 200 and body.get("succeeded"):
                self.acknowledged = value = value + 1
            elif status == 200:
                value = int(base64.b64decode(body["responses"][0]["response_range"]["kvs"][0]["value"]))

    def watch(self):
        while len(self.seen) <= self.acknowledged or self.writer.is_alive():
            request = {"create_request": {"key": b64("count"), "start_revision": self.first + len(self.seen)}}
            with contextlib.suppress(OSError), self.endpoint.open("POST", "/v3/watch", json.dumps(request)) as stream:
                for line in stream:
                    events = json.loads(line).get("result", {}).get("events", [])
                    self.seen += [int(base64.b64decode(event["kv"]["value"])) for event in events]

    def check(self):
        reached = self.acknowledged
        until("a further write", lambda: self.acknowledged > reached)
        self.is_over.set()
        self.writer.join()
        until("the watch has every write", lambda: len(self.seen) > self.acknowledged)
        assert self.seen == list(range(len(self.seen))), self.seen
        assert int(self.endpoint.get("count")) >= self.acknowledged


def adopt(nodes):
    run(PROGRAM, "group", "create", "old", "--endpoint", ",".join(node.start().api for node in nodes), "--timeout", "60s")
    traffic = Traffic(at(nodes[1], "old"))
    refused("cluster init", nodes[0], "node", "list")
    for _ in range(2):
        nodes[0].ask("cluster", "init")
    traffic.check()


def names_and_policies(nodes):
    entry = nodes[-1]
    assert at(entry, "old").get("count")
    create(entry, *TENANTS)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda node: create(node, "raced"), nodes))
    at(entry, "raced").put("who", "first")
    assert [at(node, "raced").get("who") for node in nodes] == ["first"] * len(nodes)
    refused("taken", entry, "group", "rename", "raced", "old")
    refused("5 active nodes", entry, "group", "create", "large", "--voters", 5)
    at(entry, "large").refuses(404, "large", "kv/range", {"key": b64("a")})
    for node in nodes:
        oversized = {"create_request": {"key": b64("x" * (4 << 20))}}
        assert at(node, "raced").attempt("watch", oversized)[0] == 429, "a client would repeat it after UNAVAILABLE"
    at(entry, "4294967295").refuses(403, "directory", "kv/put", {"key": b64("a")})

    at(entry, "raced").put("filler", "x" * 20_000)
    nodes[1].ask("group", "set", "raced", "--quota", "4KiB")
    for node in nodes:
        until("the quota holds", lambda node=node: at(node, "raced").get("filler"))
        at(node, "raced").refuses(429, "space exceeded", "kv/put", {"key": b64("a"), "value": b64("x" * 2000)})
    entry.ask("group", "delete", "raced", "--confirm", "raced")
    create(entry, "raced")
    assert not any(at(node, "raced").get("who") for node in nodes)
    entry.ask("group", "undelete", "raced", "--name", "back")
    assert at(nodes[0], "back").get("who") == "first"


def last_member_leaves(host, entry):
    host.ask("group", "create", "solo", "--nodes", host.id)
    at(entry, "solo").put("who", "first")
    host.ask("group", "leave", "solo", "--delete-group")
    until("the name is free", lambda: entry.ask("group", "create", "solo", "--voters", 1))
    assert not at(entry, "solo").get("who")
    entry.ask("group", "delete", "solo", "--confirm", "solo", "--now")


def wipe(lost, entry):
    """The wiped node first runs without the directory. Its own group gets no call for the cluster's group of that id."""
    entry.ask("group", "create", TWIN, "--nodes", "1,2,3")
    at(entry, TWIN).put("who", "the cluster")
    lost.kill()
    shutil.rmtree(lost.data)
    lost.start().ask("group", "create", TWIN)
    at(lost, TWIN).put("who", "the wiped node")
    for _ in range(10):
        assert until("a read", lambda: time.sleep(0.2) or at(entry, TWIN).get("who")) == "the cluster"
    lost.kill()
    shutil.rmtree(lost.data)


def replace_wiped(nodes):
    entry, lost = nodes[3], nodes[2]
    for name in TENANTS:
        at(entry, name).put("who", name)
        assert lost.id in voters(entry, name), "it is the only node of its zone"
    traffic = Traffic(at(entry, TENANTS[0]))
    entry.ask("group", "manage", "old")
    until("the directory has three voters", lambda: len(json.loads(entry.ask("node", "list", "--json"))["directory"]["nodes"]) == 3)
    wipe(lost, entry)
    lost.arguments += ["--join", raft(nodes[0])]
    assert not lost.try_start()
    assert "never used again" in Path(f"{lost.data}.log").read_text()
    new = Node(5, "--zone", "c", "--join", raft(nodes[0])).start()
    entry.ask("cluster", "set", "--dead-after", "10s")
    for name in [*TENANTS, "old"]:
        until(f"{name} is healed", lambda name=name: len(ids := voters(entry, name)) == 3 and new.id in ids and lost.id not in ids)
    entry.ask("cluster", "set", "--dead-after", "1h")
    entry.ask("node", "retire", lost.id)
    entry.ask("group", "move", TENANTS[0], "--to", "1,2,4")
    traffic.check()
    assert [at(new, name).get("who") for name in TENANTS] == TENANTS
    return new


def without_directory(survivor, others):
    """A group goes on without the directory's quorum, also after a restart. The directory is then recovered."""
    create(survivor, "alone", "--voters", 1)
    survivor.ask("group", "move", "alone", "--to", survivor.id)
    at(survivor, "alone").put("who", "alone")
    # A node saves its copy of the records some time after a change. The recovery needs the earlier retirement of node 3.
    until("the survivor has saved its copy", lambda: b"alone" in (survivor.data / "cluster").read_bytes())
    for node in others:
        node.kill()
    survivor.stop()
    survivor.start()
    assert at(survivor, "alone").get("who") == "alone"
    at(survivor, "nobody").refuses(503, "no leader", "kv/range", {"key": b64("a")})
    recover = ["cluster", "recover", "--lost", ",".join(str(node.id) for node in others)]
    survivor.ask(*recover, "--confirm", json.loads(survivor.ask(*recover, "--json"))["code"])
    create(survivor, "after", "--voters", 1)
    at(survivor, "nobody").refuses(404, "nobody", "kv/range", {"key": b64("a")})


def test():
    nodes = [Node(number, "--zone", zone) for number, zone in zip((1, 2, 3), "abc", strict=True)]
    adopt(nodes)
    nodes.append(Node(4, "--zone", "a", "--join", raft(nodes[1])).start())
    names_and_policies(nodes)
    last_member_leaves(nodes[0], nodes[3])
    new = replace_wiped(nodes)
    without_directory(nodes[3], [nodes[0], nodes[1], new])


main(test)
