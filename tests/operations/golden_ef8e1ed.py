#!/usr/bin/env python3
"""The set of release ef8e1ed, which had keys and history alone: no transactions, compaction, names, leases or users.

server/tests/golden.rs checks it. Run with the program of that release, this file writes it.
"""

import hashlib
import json
import shutil

from etcd import call, decode
from support import PROGRAM, REPOSITORY, Node, attempt, main, run, spawn, until

SET = REPOSITORY / "tests/compat/golden/ef8e1ed"
GROUPS = ["1", "7"]
SETTINGS = {"heartbeatPeriod": "0.050s", "election_timeout": "2s", "snapshotEntryThreshold": "7", "compactionRetainEntries": 8, "dataDir": "d"}


def answers(node):
    """Each group's keys at the newest revision and at older ones."""

    def read(group, prefix, revision=0):
        response = call(node, group, "KV/Range", (1, prefix + "/"), (2, prefix + "0"), (4, revision))
        pairs = map(decode, response.get(2, []))
        return decode(response[1][0])[3][0], [[kv[1][0].decode(), kv[2][0], kv[3][0], kv[4][0], kv[5][0].hex()] for kv in pairs]

    found = {}
    for group in GROUPS:
        revision, keys = until(f"group {group} serves", lambda group=group: read(group, "key"))
        bulk = [read(group, f"bulk/{number}", at)[1] for number in range(4) for at in (0, revision // 2)]
        older = json.dumps([read(group, "key", at)[1] for at in [*range(1, 8), *range(revision - 8, revision)]] + bulk)
        found[group] = {"revision": revision, "keys": keys, "history": read(group, "key", 3)[1]}
        found[group]["older"] = hashlib.sha256(older.encode()).hexdigest()
    return found


def start(*flags):
    node = Node(1, "--segment-size", "64KiB", "--spare-segments", 1, *flags)
    node.process = spawn(node.data, PROGRAM, *node.arguments)
    until("the node starts", lambda: attempt(PROGRAM, "status", "--endpoint", node.api).returncode == 0)
    return node


def write_stage(node, stage):
    for group in GROUPS:
        until("the group serves", lambda group=group: call(node, group, "KV/Range", (1, "any")))
        call(node, group, "KV/Put", (1, "key/changed"), (2, stage + group))
        call(node, group, "KV/Put", (1, "key/deleted"), (2, b"\0\xff" + stage.encode()))
        call(node, group, "KV/Put", (1, f"key/{stage}"), (2, stage))
        call(node, group, "KV/DeleteRange", (1, "key/deleted"))


def write():
    assert not (SET / "data.tar.xz").exists(), f"{SET} exists, and never changes"
    SET.mkdir(exist_ok=True)
    (SET / "settings.json").write_text(json.dumps(SETTINGS, indent=1) + "\n")
    node = start()
    for group in GROUPS:
        node.ask("bootstrap", "--group", group, "--member", f"1=127.0.0.1:{node.port + 1}")
    write_stage(node, "snapshot")
    for number in range(40):
        call(node, GROUPS[1], "KV/Put", (1, f"bulk/{number % 4}/key"), (2, f"{number:04}" * 2000))
    for group in GROUPS:
        node.ask("snapshot", "--group", group)
        node.ask("compact", "--group", group)
    write_stage(node, "store")
    node.stop()
    shutil.copytree(node.data / "kv", "flushed")

    node = start("--entry-compression", "lz4")
    write_stage(node, "log")
    call(node, GROUPS[1], "KV/Put", (1, "bulk/0/compressed"), (2, "c" * 4000))
    (SET / "answers.json").write_text(json.dumps(answers(node)) + "\n")
    # As in a power cut, the log is not closed and the store loses what it has not flushed.
    node.kill()
    shutil.rmtree(node.data / "kv")
    shutil.move("flushed", node.data / "kv")
    run("tar", "-cJf", SET / "data.tar.xz", "--owner=0", "--group=0", "-C", node.data, ".")


if __name__ == "__main__":
    main(write)
