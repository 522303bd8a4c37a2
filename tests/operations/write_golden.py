#!/usr/bin/env python3
"""Writes tests/releases/VERSION for a release, or releases/NAME with MULTIRAFT_RELEASE=NAME. The set of a released version never changes."""

import hashlib
import json
import lzma
import os
import re
import shutil
from pathlib import Path

from etcd import call
from support import PROGRAM, REPOSITORY, Node, attempt, main, run, until

# A value for each setting that has no fixed default.
FLAGS = """--node 1 --raft-advertise one:5000 --api-advertise one:8080 --metrics-port 8081 --otlp-endpoint http://localhost:4317
    --group-quota-of orders=8GiB,7=0 --group-rate-of orders=500 --cert-file node.pem --key-file node.key
    --trusted-ca-file ca.pem --client-crl-file ca.crl --token-file tokens --client-cert-auth --writer deploy --reader monitor
    --client shop --default-group orders --peer-cert-file peer.pem --peer-key-file peer.key --peer-trusted-ca-file peer-ca.pem
    --peer-crl-file peer-ca.crl --refuse-node 8,9 --zone a --join one:5000 --memory 4GiB --memory-limit 8GiB --max-streams 5000
    --backup-url file:///backups --backup-key-file backup.key
    --queue-size 64MiB --request-memory 64MiB --answer-memory 128MiB --max-calls 4000""".split()
# These exclude certificates, so they have a file of their own.
INSECURE_FLAGS = "--seat 1 --join one:5000 --join-any seats:5000 --cluster-secret-file secret --insecure-peers --insecure-clients".split()
GROUP, LEASE, ROOT, READER = "orders", 7, "root:first", "reader:second"


def new_node(*flags):
    return Node(1, "--segment-size", "64KiB", *flags)


def answers(node):
    """What clients see of the group."""

    def get(*words, user=ROOT):
        command = ["kv", "get", *words, "--group", GROUP, "--user", user, "--json", "--timeout", "60s"]
        done = attempt(PROGRAM, *command, "--endpoint", node.api)
        return json.loads(done.stdout) if done.stdout else re.search(r"\(([A-Z_]+)\)", done.stderr)[1]

    name, password = ROOT.split(":")
    token = until("root logs in", lambda: call(node, GROUP, "Auth/Authenticate", (1, name), (2, password)))[2][0]
    lease = call(node, GROUP, "Lease/LeaseTimeToLive", (1, LEASE), (2, 1), token=token.decode())
    now = get("key/", "--prefix")
    bulk = get("bulk/", "--prefix")["kvs"] + get("bulk/", "--prefix", "--rev", 10)["kvs"]
    bulk += get("bulk/long/", "--prefix", "--rev", 410)["kvs"]  # old revisions are in the store's tables
    return {
        "revision": now["header"]["revision"],
        "keys": now["kvs"],
        "history": get("key/", "--prefix", "--rev", 4)["kvs"],
        "compacted": get("key/changed", "--rev", 2),
        "bulk": [len(bulk), hashlib.sha256(json.dumps(bulk, sort_keys=True).encode()).hexdigest()],
        "lease": [lease[4][0], sorted(key.decode() for key in lease[5])],
        "permitted": get("key/changed", user=READER)["kvs"],
        "forbidden": get("key/log", user=READER),
    }


def write_settings(out):
    unset = []
    for name, flags in [("settings.toml", FLAGS), ("insecure.toml", INSECURE_FLAGS)]:
        printed = run(PROGRAM, "config", "print", *flags)
        unset.append(set(re.findall(r"^(?:# )?(\S+).*# not set", printed, re.M)))
        (out / name).write_text(re.sub(r"^#.*\n| +#.*", "", printed, flags=re.M))
    assert not set.intersection(*unset), f"add {set.intersection(*unset)} to FLAGS"


def write_stage(node, stage):
    """Changes keys, and leaves one that is named after the stage."""
    until("the group serves", lambda: call(node, GROUP, "KV/Range", (1, "any")))
    call(node, GROUP, "KV/Put", (1, "key/changed"), (2, stage))
    call(node, GROUP, "KV/Put", (1, "key/deleted"), (2, b"\0\xff" + stage.encode() * 20))
    call(node, GROUP, "KV/Put", (1, f"key/{stage}"), (2, stage), (3, LEASE))
    call(node, GROUP, "KV/DeleteRange", (1, "key/deleted"))


def write_bulk(node):
    """Writes enough short and long values for the store to make tables of both. They compress to almost nothing."""
    for batch in range(400):
        puts = [(2, [(2, [(1, f"bulk/short/{batch % 2}/{n}"), (2, "s" * 900)])]) for n in range(16)]
        call(node, GROUP, "KV/Txn", *puts)
    for number in range(600):
        call(node, GROUP, "KV/Put", (1, f"bulk/long/{number % 2}"), (2, "l" * 15000))


def add_user(node, user):
    name, password = user.split(":")
    call(node, GROUP, "Auth/RoleAdd", (1, name))
    call(node, GROUP, "Auth/RoleGrantPermission", (1, name), (2, [(2, "key/changed")]))
    call(node, GROUP, "Auth/UserAdd", (1, name), (2, password))
    call(node, GROUP, "Auth/UserGrantRole", (1, name), (2, name))


def write():
    golden = REPOSITORY / "tests/releases" / os.environ.get("MULTIRAFT_RELEASE", run(PROGRAM, "--version").split()[1])
    assert not (golden / "data.tar.xz").exists(), f"{golden} exists: raise the version first"
    out = Path("set")
    out.mkdir()
    write_settings(out)

    node = new_node("--spare-segments", 1).start()
    node.ask("group", "create", GROUP)
    call(node, GROUP, "Lease/LeaseGrant", (1, 3_000_000_000), (2, LEASE))
    write_stage(node, "snapshot")
    add_user(node, ROOT)
    call(node, GROUP, "KV/Compact", (1, 3))
    write_bulk(node)
    node.ask("group", "snapshot", GROUP)
    node.ask("group", "compact-log", GROUP)
    write_stage(node, "store")
    node.stop()
    shutil.copytree(node.data / "kv", "flushed")

    node = new_node("--spare-segments", 1, "--entry-compression", "lz4").start()
    write_stage(node, "log")
    call(node, GROUP, "KV/Txn", (2, [(2, [(1, "bulk/compressed"), (2, "c" * 4000)])]))
    add_user(node, READER)
    call(node, GROUP, "Auth/AuthEnable")
    (out / "answers.json").write_text(json.dumps(answers(node), indent=1) + "\n")
    node.ask("group", "export", GROUP, "backup.db", "--user", ROOT)
    (out / "backup.db.xz").write_bytes(lzma.compress(Path("backup.db").read_bytes()))
    # As in a power cut, the log is not closed and the store loses what it has not flushed.
    node.kill()
    shutil.rmtree(node.data / "kv")
    shutil.move("flushed", node.data / "kv")
    run("tar", "-cJf", out / "data.tar.xz", "--owner=0", "--group=0", "-C", node.data, ".")
    shutil.copytree(out, golden, dirs_exist_ok=True)


if __name__ == "__main__":
    main(write)
