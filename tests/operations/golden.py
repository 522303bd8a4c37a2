#!/usr/bin/env python3
"""Every set in golden/ opens and gives its recorded answers, and newer formats are refused. write_golden.py adds a set."""

import hashlib
import json
import lzma
import re
import shutil
import struct
import tomllib
import zlib
from pathlib import Path

import golden_ef8e1ed
from etcd import call
from support import HERE, PROGRAM, Node, attempt, main, run, until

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


def unpack(golden, *without):
    node = new_node()
    shutil.rmtree(node.data, ignore_errors=True)
    node.data.mkdir()
    run("tar", "-xf", golden / "data.tar.xz", "-C", node.data, "--no-same-owner", *[f"--exclude={x}" for x in without])
    return node


def check_answers(golden, what, node, answers):
    found = answers(node)
    assert found == json.loads((golden / "answers.json").read_text()), f"{golden.name}, {what}: {found}"
    assert not list(node.data.rglob("*damaged*")), f"{golden.name}, {what}: a file was set aside"
    node.stop()


def check_data(golden, answers):
    def check(what, node):
        check_answers(golden, what, node, answers)

    # The last writes are in the log alone. The first ones are not in the log, so store and snapshot must each give them.
    check("the whole directory", unpack(golden).start())
    check("store and log", unpack(golden, "*.snap").start())
    check("snapshot and log", unpack(golden, "kv").start())
    node = unpack(golden)
    log = run(PROGRAM, "log", "dump", node.data)
    assert "key/log" in log and "key/snapshot" not in log, log


def check_backup(golden):
    node = new_node()
    shutil.rmtree(node.data)
    Path("backup.db").write_bytes(lzma.decompress((golden / "backup.db.xz").read_bytes()))
    node.start().ask("group", "import", GROUP, "backup.db")
    check_answers(golden, "the backup", node, answers)


def check_settings(file):
    printed = tomllib.loads(run(PROGRAM, "config", "print", "--config", file))
    for name, value in tomllib.loads(file.read_text()).items():
        assert printed[name] == value, f"{file}: {name} is {printed[name]}"


def check_first_release():
    check_data(golden_ef8e1ed.SET, golden_ef8e1ed.answers)
    printed = tomllib.loads(run(PROGRAM, "config", "print", "--node", 1, "--config", golden_ef8e1ed.SET / "settings.json"))
    names = "heartbeat-period election-timeout snapshot-entry-threshold compaction-retain-entries data-dir".split()
    assert [printed[name] for name in names] == ["0.050s", "2s", 7, 8, "d"], printed


def newer_log(data):
    return json.dumps(json.loads(data) | {"format": 200}).encode()


def newer_snapshot(data):
    head, (length,) = data[:8] + struct.pack("<I", 200) + data[12:36], struct.unpack_from("<I", data, 32)
    return head + struct.pack("<I", zlib.crc32(head + data[40 : 40 + length])) + data[40:]


def check_newer_store(golden):
    node, newer = unpack(golden), b"FJL\xc8"
    (node.data / "kv/version").write_bytes(newer)
    done = attempt(PROGRAM, *node.arguments)
    assert done.returncode == 1 and "another version" in done.stderr, done
    assert (node.data / "kv/version").read_bytes() == newer


def check_refusals(golden):
    for pattern, change in [("log/IDENTITY", newer_log), ("snapshots/*.snap", newer_snapshot)]:
        node = unpack(golden)
        (file,) = node.data.glob(pattern)
        newer = change(file.read_bytes())
        file.write_bytes(newer)
        done = attempt(PROGRAM, *node.arguments)
        assert done.returncode == 1 and "panicked" not in done.stderr, done
        assert "format 200" in done.stderr and file.read_bytes() == newer, done
    Path("newer.toml").write_text("setting-of-the-future = 1\n" + (golden / "settings.toml").read_text())
    done = attempt(PROGRAM, "config", "print", "--config", "newer.toml")
    assert done.returncode in (1, 2) and "setting-of-the-future" in done.stderr, done


def check_lost_state(golden):
    """The only replica has lost its store and its snapshot, and says so."""
    node = unpack(golden, "kv", "*.snap")
    node.start()
    until("the loss is shown", lambda: "damaged replica" in run(PROGRAM, "top", "--endpoint", node.api))
    node.kill()


def current_set():
    return HERE / "golden" / run(PROGRAM, "--version").split()[1]


def test():
    assert current_set().exists(), "this version has no golden files: run write_golden.py"
    check_first_release()
    for golden in sorted(set((HERE / "golden").iterdir()) - {golden_ef8e1ed.SET}):
        check_data(golden, answers)
        check_backup(golden)
        check_settings(golden / "settings.toml")
        check_settings(golden / "insecure.toml")
    check_refusals(current_set())
    check_newer_store(current_set())
    check_lost_state(current_set())


if __name__ == "__main__":
    main(test)
