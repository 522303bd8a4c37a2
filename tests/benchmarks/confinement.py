"""Gives a node an emulated volume, and a memory limit that the kernel enforces."""

import os
import re
import shlex
import tempfile
from pathlib import Path

from support import PROGRAM, Node, cleanup, skip

# The files of the memory limit and of swap, in cgroups of version 1 and 2.
LIMIT_FILES = {"memory.limit_in_bytes": "memory.swappiness", "memory.max": "memory.swap.max"}


def use_volume(node: Node) -> None:
    """Links the data directory to the node's volume of cloud/run. The call has no effect outside cloud/run."""
    if volumes := os.environ.get("VOLUMES"):
        node.data.symlink_to(tempfile.mkdtemp(dir=Path(volumes, str(node.id))))


def parent_cgroup() -> Path:
    if parent := os.environ.get("CGROUP"):
        return Path(parent)
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
    if not own:
        skip("CGROUP must name a cgroup of version 2 with the memory controller and without processes")
    return Path("/sys/fs/cgroup/memory", own[1])


def limited_program(limit_bytes: int) -> Path:
    """Creates a cgroup that ends with the test. Returns a script that enters it, and then becomes the program."""
    try:
        cgroup = Path(tempfile.mkdtemp(prefix="multiraft-test-", dir=parent_cgroup()))
    except OSError as error:
        skip(f"it needs a cgroup to write to: {error}")
    cleanup.callback(cgroup.rmdir)
    limit = next((name for name in LIMIT_FILES if (cgroup / name).exists()), None)
    if not limit:
        skip(f"{cgroup.parent} has no memory controller")
    (cgroup / limit).write_text(str(limit_bytes))
    if (swap := cgroup / LIMIT_FILES[limit]).exists():
        swap.write_text("0")
    members, program = shlex.quote(str(cgroup / "cgroup.procs")), shlex.quote(str(PROGRAM))
    script = Path(cgroup.name).absolute()
    script.write_text(f'#!/bin/sh\necho $$ >{members} && exec {program} "$@"\n')
    script.chmod(0o755)
    return script
