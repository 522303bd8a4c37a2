"""Debian machines with a real systemd, in namespaces. A stand-in for ssh enters them."""

import os
import signal
import tempfile
from pathlib import Path

from network import add_host, is_inside, isolated
from support import HERE, attempt, cleanup, need, run, skip, spawn, until

CGROUP = "OPERATIONS_TEST_CGROUP"
SSH = """#!/bin/sh
pid=$(cat "$1.pid") && shift && exec nsenter --all --target "$pid" env -i PATH=/usr/sbin:/usr/bin sh -c "$*"
"""


class Machine:
    def __init__(self, name):
        self.name, self.network = name, add_host(name)
        Path(name).mkdir()
        self.boot()
        cleanup.callback(self.destroy)

    def boot(self):
        cgroup = tempfile.mkdtemp(dir=os.environ[CGROUP])
        os.chmod(cgroup, 0o755)
        unshare = "unshare --mount --pid --uts --ipc --fork --kill-child".split()
        self.process = spawn(self.name, *self.network, *unshare, HERE / "boot", self.name, cgroup)
        self.init = int(until("it boots", lambda: run("pgrep", "--parent", self.process.pid, "--exact", "systemd")))
        Path(f"{self.name}.pid").write_text(str(self.init))
        until("its journal runs", lambda: self.run("systemctl is-active systemd-journald"))

    def destroy(self):
        os.kill(self.init, signal.SIGKILL)
        self.process.wait()

    def replace(self):
        """The machine dies with all its files, and a fresh one takes its name."""
        self.destroy()
        self.boot()

    def run(self, command, **options):
        return run("ssh", self.name, command, **options)

    def succeeds(self, command):
        return attempt("ssh", self.name, command).returncode == 0

    def service(self, name):
        return self.run(f"systemctl show --value --property {name} multiraft").strip()


def with_machines(test, *names):
    def inside():
        Path("target/release/ssh").write_text(SSH)
        Path("target/release/ssh").chmod(0o755)
        machines = list(map(Machine, names))
        try:
            test(*machines)
        finally:
            for name in names:
                Path(f"{name}.log").write_text(attempt("ssh", name, "journalctl --output cat").stdout)

    if is_inside():
        return isolated(inside)
    if not Path("/var/lib/dpkg").exists() or "overlay" not in Path("/proc/filesystems").read_text():
        skip("it needs Debian and overlayfs")
    need("systemctl", "pgrep")
    try:
        top = attempt("findmnt", "-n", "-t", "cgroup2", "-o", "TARGET").stdout.split()[0]
        own = Path("/proc/self/cgroup").read_text().split("0::")[-1].strip()
        os.environ[CGROUP] = tempfile.mkdtemp(prefix="multiraft-test-", dir=top + own)
    except (IndexError, OSError) as error:
        skip(f"systemd needs a cgroup of version 2 to write to: {error}")
    try:
        isolated(inside)
    finally:
        for directory, _, _ in os.walk(os.environ[CGROUP], topdown=False):
            os.rmdir(directory)
