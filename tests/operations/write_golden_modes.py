#!/usr/bin/env python3
"""Adds a cluster with a directory, a `multiraft etcd` member and a bucket to tests/releases/NAME, with MULTIRAFT_RELEASE=NAME."""

import json
import os

import bucket
from json_calls import Endpoint, b64
from support import BASE_PORT, PROGRAM, REPOSITORY, Node, Process, main, run, until

# The stored addresses are dialled again at each check, so no other test may use this host.
FIRST_HOST = "127.51.1.2"
EVERYTHING = {"key": b64("\0"), "range_end": b64("\0")}
TENANTS = ["adopted", "managed", "pinned", "renamed"]


def contents(client, **fields):
    found = until("the group serves", lambda: client.call("kv/range", **EVERYTHING, **fields))
    return [found["header"]["cluster_id"], found["header"]["revision"], found["kvs"]]


class Cluster:
    name = "cluster"

    def __init__(self, host):
        flags = ["--segment-size", "64KiB", "--cluster-id", 51012, "--raft-host", host]
        self.nodes = [Node(number, "--zone", "abc"[number % 3], *flags) for number in (1, 2, 3, 4)]
        self.first, self.directories = self.nodes[0], [node.data for node in self.nodes]
        for node in self.nodes[1:]:
            node.arguments += ["--join", f"{host}:{self.first.port + 1}"]

    def at(self, name, number=0):
        return Endpoint(self.nodes[number].port, multiraft_group=name)

    def fill(self):
        ask = self.first.start().ask
        ask("group", "create", "adopted")
        ask("cluster", "init")
        for node in self.nodes[1:]:
            node.start()
        until("the directory has grown", lambda: len(json.loads(ask("node", "list", "--json"))["directory"]["nodes"]) == 3)
        ask("group", "create", "managed", "former", "deleted")
        ask("group", "create", "pinned", "--nodes", "2,3,4")
        for name in "adopted", "managed", "pinned", "former", "deleted":
            self.at(name).put("who", name)
        self.nodes[1].ask("group", "snapshot", "pinned")
        self.at("pinned").put("after", "the snapshot")
        ask("group", "set", "managed", "--quota", "3MiB")
        ask("group", "rename", "former", "renamed")
        ask("group", "delete", "deleted", "--confirm", "deleted")

    def answers(self):
        found = {name: contents(self.at(name)) for name in TENANTS}
        for number in range(len(self.nodes)):
            assert {name: contents(self.at(name, number)) for name in TENANTS} == found
            for gone in self.at("former", number), self.at("deleted", number):
                until("the name is unknown", lambda gone=gone: gone.attempt("kv/range", EVERYTHING)[0] == 404)
        records = json.loads(self.first.ask("group", "list", "--json"))["groups"]
        fields = "groupId", "tenantId", "isPinned", "policy"
        return found | {"records": {record["name"]: [record.get(field) for field in fields] for record in records}}

    def end(self):
        self.first.stop()
        for node in self.nodes[1:]:
            node.kill()


class Member(Process):
    name, directories = "etcd", ("one.etcd",)

    def __init__(self, host):
        self.client, self.peer = Endpoint(BASE_PORT + 50), f"http://{host}:{BASE_PORT + 51}"

    def start(self):
        urls = [f"--listen-client-urls=http://127.0.0.1:{self.client.port}", f"--listen-peer-urls={self.peer}"]
        self.spawn("one", PROGRAM, "etcd", "--name=one", *urls)

    def fill(self):
        self.start()
        self.client.put("key", "first")
        self.client.call("lease/grant", ID=7, TTL=3_000_000_000)
        self.client.call("kv/put", key=b64("leased"), lease=7)
        self.process.terminate()
        self.process.wait()
        self.start()
        self.client.put("key", "second")
        self.client.enable_users()

    def root(self):
        login = until("root logs in", lambda: self.client.call("auth/authenticate", name="root", password="secret"))
        return Endpoint(self.client.port, authorization=login["token"])

    def answers(self):
        root = self.root()
        self.client.refuses(400, "user name is empty", "kv/range", EVERYTHING)
        lease = root.call("lease/timetolive", ID=7, keys=True)
        return {
            "keys": contents(root),
            "history": contents(root, revision=2),
            "lease": [lease["grantedTTL"], lease["keys"]],
            "members": [[member["ID"], member["name"]] for member in root.members()],
        }

    def end(self):
        self.kill()


class Bucket:
    """The first writes are in a base, and the later ones in changes."""

    name, directories = "bucket", (bucket.FOLDER, "backup.key")

    def __init__(self):
        self.node = Node(5, bucket.CONFIG)
        self.client = Endpoint(self.node.port, multiraft_group="orders")

    def fill(self):
        bucket.configure()
        ask = self.node.start().ask
        ask("cluster", "init", "--voters", 1)
        ask("group", "create", "orders")
        self.client.put("key", "first")
        self.client.put("deleted", "soon")
        until("the base is shipped", lambda: ask("backup", "now", "orders", "--base"))
        self.client.put("key", "second")
        self.client.call("kv/deleterange", key=b64("deleted"))
        self.client.put("added", "later")
        ask("backup", "now")

    def answers(self):
        return {revision: contents(self.client, revision=revision)[2] for revision in (3, 4, 6)}

    def end(self):
        self.node.stop()


def record(release):
    for mode in Cluster(FIRST_HOST), Member(FIRST_HOST), Bucket():
        archive = REPOSITORY / "tests/releases" / release / f"{mode.name}.tar.xz"
        assert not archive.exists(), f"{archive} exists, and never changes"
        mode.fill()
        answers = mode.answers()
        mode.end()
        archive.with_name(f"{mode.name}.json").write_text(json.dumps(answers, indent=1) + "\n")
        run("tar", "-cSJf", archive, "--owner=0", "--group=0", *mode.directories)


main(lambda: record(os.environ["MULTIRAFT_RELEASE"]))
