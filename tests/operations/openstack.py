#!/usr/bin/env python3
"""OpenStack's etcd3gw and tooz use a group through the JSON gateway, before and after the death of its leader.

A client of either library knows one node. The clients of the dead node lose their leases; the others keep theirs.
"""

import queue

from support import PATIENCE_SECONDS, cleanup, main, until
from tenant import address, check_placement, enter_environment, kill, start_nodes

# A lease of the first length outlasts the test. The test waits for the end of one of the second.
LONG_SECONDS, SHORT_SECONDS = 3600, 15
TEAM = b"workers"


def gateway_client(node):
    import etcd3gw

    host, port = address(node).split(":")
    return etcd3gw.client(host, int(port), timeout=PATIENCE_SECONDS)


def coordinator(node, name, lease_seconds):
    from tooz import coordination

    options = f"timeout={PATIENCE_SECONDS}&lock_timeout={lease_seconds}&membership_timeout={lease_seconds}"
    member = coordination.get_coordinator(f"etcd3+http://{address(node)}?{options}", name)
    member.start()
    return member


def watch(client, prefix):
    """Returns a function that waits for the next event, as (type, key, value)."""
    from etcd3gw.watch import Watcher

    events = queue.Queue()
    revision = int(client.status()["header"]["revision"])
    watcher = Watcher(client, prefix + "/", events.put, range_end=prefix + "0", start_revision=revision + 1)
    cleanup.callback(watcher.stop)

    def next_event():
        event = events.get(timeout=PATIENCE_SECONDS)
        return event.get("type", "PUT"), event["kv"]["key"].decode(), event["kv"].get("value", b"").decode()

    return next_event


def check_etcd3gw(one, two):
    """Pauses once, for the leader's death."""
    writer, reader = gateway_client(one), gateway_client(two)
    assert sorted(member["clientURLs"] for member in writer.members())[:2] == [[f"http://{address(node)}"] for node in (one, two)]
    next_event = watch(reader, "/jobs")
    assert writer.create("/jobs/a", "new") and not reader.create("/jobs/a", "again")
    assert reader.get("/jobs/a") == [b"new"] and reader.get("/jobs/none") == []
    lease = writer.lease(LONG_SECONDS)
    writer.put("/jobs/b", "leased", lease)
    lock, rival = writer.lock("door", LONG_SECONDS), reader.lock("door", LONG_SECONDS)
    assert lock.acquire() and not rival.acquire()
    assert [next_event(), next_event()] == [("PUT", "/jobs/a", "new"), ("PUT", "/jobs/b", "leased")]

    yield
    assert lease.refresh() == LONG_SECONDS and 0 < lease.ttl() <= LONG_SECONDS and lease.keys() == [b"/jobs/b"]
    assert [value for value, _ in reader.get_prefix("/jobs/")] == [b"new", b"leased"]
    assert writer.replace("/jobs/a", "new", "done") and not writer.replace("/jobs/a", "new", "lost")
    assert lease.revoke() and reader.get("/jobs/b") == []
    assert [next_event(), next_event()] == [("PUT", "/jobs/a", "done"), ("DELETE", "/jobs/b", "")]
    assert lock.is_acquired() and not rival.acquire()
    assert lock.release() and rival.acquire() and not lock.is_acquired()

    # etcd3gw parses each HTTP chunk as one message, so a long message must not be split and short ones must not be joined.
    values = ["x" * 300_000, *map(str, range(20))]
    for value in values:
        writer.put("/jobs/c", value)
    assert [next_event() for _ in values] == [("PUT", "/jobs/c", value) for value in values]


def check_tooz(one, two, victim):
    """Pauses once, for the leader's death."""
    first, second = coordinator(one, b"first", LONG_SECONDS), coordinator(two, b"second", LONG_SECONDS)
    first.create_group(TEAM).get()
    first.join_group(TEAM, {"cores": 2}).get()
    second.join_group(TEAM).get()
    held, wanted = first.get_lock(b"held"), second.get_lock(b"held")
    assert held.acquire(blocking=False) and not wanted.acquire(blocking=False)

    lost = coordinator(victim, b"lost", SHORT_SECONDS)
    lost.join_group(TEAM).get()
    abandoned = second.get_lock(b"abandoned")
    assert lost.get_lock(b"abandoned").acquire(blocking=False) and not abandoned.acquire(blocking=False)
    assert second.get_members(TEAM).get() == {b"first", b"second", b"lost"}
    left = []
    second.watch_leave_group(TEAM, lambda event: left.append(event.member_id))

    yield
    first.heartbeat()
    assert abandoned.acquire(blocking=PATIENCE_SECONDS)
    until("the member on the dead node leaves", second.run_watchers)
    assert left == [b"lost"] and second.get_members(TEAM).get() == {b"first", b"second"}
    assert second.get_member_capabilities(TEAM, b"first").get() == {"cores": 2}
    assert not wanted.acquire(blocking=False)
    assert held.release() and wanted.acquire(blocking=False)
    first.leave_group(TEAM).get()
    assert second.get_members(TEAM).get() == {b"second"}


def test():
    one, two, victim = nodes = start_nodes()
    checks = [check_etcd3gw(one, two), check_tooz(one, two, victim)]
    for check in checks:
        next(check)
    kill(victim, nodes)
    for check in checks:
        next(check, None)
    for prefix in ("/jobs/", "tooz/groups/"):
        check_placement(one, prefix)


if __name__ == "__main__":
    enter_environment()
    main(test)
