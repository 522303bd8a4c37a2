#!/usr/bin/env python3
"""Runs the README's storage node and the commands of docs/node-api.md, on other ports. Compares the page with the API."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

from support import (
    BASE_PORT,
    PATIENCE_SECONDS,
    PROGRAM,
    REPOSITORY,
    main,
    need,
    run,
    shell_blocks,
    spawn,
    until,
)

PAGE = (REPOSITORY / "docs/node-api.md").read_text(encoding="utf-8")
SERVICES = ("atomix.multiraft.v1.Node", "multiraft.admin.v1.Admin", "multiraft.cluster.v1.Directory")


def the_node_of_the_readme_has_the_calls_and_events_of_the_page():
    readme = (REPOSITORY / "README.md").read_text(encoding="utf-8")
    (command,) = re.findall(r"^cargo run --release -- (serve [^#\n]*)", readme, re.M)
    ports = f"MULTIRAFT_API_PORT={BASE_PORT + 2}", f"MULTIRAFT_RAFT_PORT={BASE_PORT + 1}"
    Path("readme").mkdir()
    node = spawn("readme", "env", "--chdir=readme", *ports, PROGRAM, *command.split())
    grpcurl = "grpcurl", "-plaintext", f"127.0.0.1:{BASE_PORT + 2}"
    until("the node serves", lambda: run(*grpcurl, "list"))
    for service in SERVICES:
        calls = [name.removeprefix(f"{service}.") for name in run(*grpcurl, "list", service).split()]
        missing = [name for name in (service, *calls) if f"`{name}`" not in PAGE]
        assert calls and not missing, f"the page lacks {missing}"
    events = re.findall(r"Event (\w+) = \d+;", run(*grpcurl, "describe", "atomix.multiraft.v1.Event"))
    assert len(events) == 14 and events == re.findall(r"^\| `([a-z_]+)` \|", PAGE, re.M), events
    node.terminate()
    assert node.wait(PATIENCE_SECONDS) == 0


def the_walk_through_shows_its_events():
    bases = {"808": BASE_PORT + 10, "500": BASE_PORT + 20}
    script = re.sub(r"\b(808|500)(\d)\b", lambda port: str(bases[port[1]] + int(port[2])), "".join(shell_blocks(PAGE)))
    Path("multiraft").symlink_to(PROGRAM)
    environment = os.environ | {"PATH": f"{Path.cwd()}:{os.environ['PATH']}", "MULTIRAFT_TIMEOUT": "60s"}
    with open("shell.log", "w") as log:
        command = ["bash", "-euo", "pipefail", "-c", script + "wait"]
        shell = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        assert shell.wait(PATIENCE_SECONDS) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    printed = Path("shell.log").read_text()
    assert "8" in printed.splitlines(), "node 2 lacks keys"
    for event in ("snapshotCreated", "logCompacted", "logdbCompacted", "sendSnapshotCompleted", "snapshotRecovered"):
        assert re.search(rf'"{event}": {{\s+"groupId": 7,\s+"index": "\d+"', printed), event
    assert "snapshotReceived" in Path("events-2.json").read_text()
    print(printed)


def test():
    the_node_of_the_readme_has_the_calls_and_events_of_the_page()
    the_walk_through_shows_its_events()


if __name__ == "__main__":
    need("grpcurl")
    main(test)
