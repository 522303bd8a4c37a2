#!/usr/bin/env python3
"""The command line in a terminal of 80 columns: messages fit, while data and commands stay whole."""

import contextlib
import json
import os
import re
import subprocess
import termios
from pathlib import Path

from support import PROGRAM, Node, attempt, main, run

WIDTH = 80
TENANT = "the-control-plane-of-a-customer-with-a-long-name"


def shown(*words, width=WIDTH):
    """The lines that a terminal gets, without colours."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (24, width))
    output = b""
    with subprocess.Popen([PROGRAM, *words], stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs, start_new_session=True):
        os.close(theirs)
        with contextlib.suppress(OSError):  # Linux reports the end as an error
            while chunk := os.read(ours, 4096):
                output += chunk
    os.close(ours)
    return re.sub(r"\x1b\[[\d;]*m", "", output.decode()).splitlines()


def check_messages(bucket):
    too_long = []
    for command, expected in {
        "etcd --help": "--initial-advertise-peer-urls",
        "serve --help": "--data-dir",
        "certs init": "has the authorities",
        "backup keygen other.key": "keep a copy",
        "node list": "leads it",
        "node status": "127.0.0.1",
        "group list": "leader",
        "group status": "leader",
        "cluster status": "NODE",
        "cluster version": "node",
        "cluster init": "already",
        "backup now": TENANT,
        f"backup list {bucket}": "timeline",
        f"backup verify {bucket}": "intact up to",
        f"group restore {TENANT} --as copy --dry-run {bucket}": "revision",
        f"group set {TENANT} --retention 5": "counts revisions",
        f"kv get --group no-{TENANT} key": "error:",
    }.items():
        lines = shown(*command.split())
        assert expected in " ".join(" ".join(lines).split()), (command, lines)
        too_long += [f"{command}: {line}" for line in lines if len(line) > WIDTH]
    assert not too_long, "\n".join(too_long)


def check_pipes():
    """A pipe, and a terminal of unknown width, get one line for each message."""
    command = ["backup", "forget", TENANT]
    piped = attempt(PROGRAM, *command).stderr.splitlines()
    assert len(piped[0]) > WIDTH and shown(*command, width=0) == piped, piped
    assert " ".join(shown(*command)).split() == " ".join(piped).split()


def check_data():
    value, group = "a few  words " * 20, f"--group={TENANT}"
    run(PROGRAM, "kv", "put", group, "key", value)
    for command in ["get", "key"], ["get", "--prefix", "k"], ["txn", "--then", "get key"]:
        lines = shown("kv", *command, group)
        assert any(value in line for line in lines), lines
    (line,) = shown("cluster", "status", "--json")
    assert json.loads(line)["nodes"]


def check_commands():
    lines = shown("certs", "init", "--dir", TENANT)
    assert f"  multiraft certs node --dir {TENANT} --node 1 --host NAME-OR-ADDRESS" in lines, lines
    command = ["group", "credentials", TENANT, "--format=cluster-api", f"--address={TENANT}.example:2379", "--out=-"]
    settings = [line for line in attempt(PROGRAM, *command).stderr.splitlines() if line.startswith("  ")]
    assert max(map(len, settings)) > WIDTH and set(settings) <= set(shown(*command)), settings


def test():
    run(PROGRAM, "backup", "keygen", "backup.key")
    Path("bucket").mkdir()
    bucket = f"--backup-url={Path('bucket').resolve().as_uri()} --backup-key-file=backup.key"
    node = Node(1, *bucket.split()).start()
    os.environ |= {"MULTIRAFT_ENDPOINT": node.api, "MULTIRAFT_TIMEOUT": "60s"}
    node.ask("cluster", "init")
    node.ask("group", "create", TENANT, "--voters", "1")
    node.ask("backup", "now")
    check_messages(bucket)
    check_pipes()
    check_data()
    check_commands()


if __name__ == "__main__":
    main(test)
