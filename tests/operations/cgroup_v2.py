#!/usr/bin/env python3
"""Under a real kernel with cgroup v2, a growing tenant stops at each kind of memory limit, and its neighbour goes on."""

import itertools
from pathlib import Path

from guest import Guest
from json_calls import Endpoint, b64
from support import BASE_PORT, PROGRAM, main, run, until

PARENT, OWN = "/sys/fs/cgroup/parent", "/sys/fs/cgroup/parent/node"
LIMIT_MIB = 160
KEY_BYTES, KEYS_PER_CALL = 12_000, 32
GROWING, NEIGHBOUR = (Endpoint(BASE_PORT, multiraft_group=group) for group in "12")
numbers = itertools.count()


def start(guest, *flags):
    """Starts an empty node that sees only its own cgroup, as in a container."""
    serve = "/disk/multiraft serve --node 1 --data-dir /disk/data --api-host 0.0.0.0 --api-advertise 127.0.0.1 --insecure-clients"
    inside = f"umount /sys/fs/cgroup && mount -t cgroup2 cgroup /sys/fs/cgroup && exec {serve} {' '.join(flags)}"
    guest.run(f"echo '{inside}' >/tmp/start")
    guest.run(f"sh -c 'echo $$ >{OWN}/cgroup.procs && exec /usr/bin/unshare --cgroup --mount sh /tmp/start' >/disk/log 2>&1 & node=$!")
    for group in "12":
        until("the group exists", lambda group=group: run(PROGRAM, "group", "create", group, "--endpoint", f"127.0.0.1:{BASE_PORT}"))


def stop(guest):
    assert "oom_kill 0" in guest.run(f"cat {PARENT}/memory.events")
    guest.run("kill -9 $node; wait $node; rm -r /disk/data")


def add_keys():
    """Returns `written` or `refused`, or None after another error."""
    keys = (f"{next(numbers):0{KEY_BYTES}}" for _ in range(KEYS_PER_CALL))
    status, body = GROWING.attempt("kv/txn", {"success": [{"requestPut": {"key": b64(key)}} for key in keys]})
    return "written" if status == 200 else "refused" if "space exceeded" in body["message"] else None


def check_stop():
    calls = (LIMIT_MIB << 20) // 2 // (KEY_BYTES * KEYS_PER_CALL)
    assert any(until("a call ends", add_keys) == "refused" for _ in range(calls)), "the keys took half of the limit"
    NEIGHBOUR.put("key", "value")


def check_limits(guest):
    guest.run(f"echo +memory >/sys/fs/cgroup/cgroup.subtree_control && mkdir -p {OWN} && echo +memory >{PARENT}/cgroup.subtree_control")

    guest.run(f"echo {LIMIT_MIB}M >{OWN}/memory.high && echo 512M >{OWN}/memory.max")
    start(guest)
    check_stop()
    guest.run(f"echo max >{OWN}/memory.high")
    until("the tenant resumes under the higher limit", lambda: add_keys() == "written")
    stop(guest)

    start(guest)
    guest.run(f"echo {LIMIT_MIB}M >{OWN}/memory.max")
    check_stop()
    stop(guest)

    guest.run(f"echo max >{OWN}/memory.max && echo {LIMIT_MIB}M >{PARENT}/memory.max")
    start(guest, f"--memory-limit={LIMIT_MIB}MiB")
    check_stop()
    stop(guest)


def test():
    guest = Guest(BASE_PORT)
    try:
        check_limits(guest)
    finally:
        # A failure shows this file. An ended guest cannot send it.
        if guest.process.poll() is None:
            Path("node.log").write_text(guest.run("touch /disk/log; cat /disk/log"))


if __name__ == "__main__":
    main(test)
