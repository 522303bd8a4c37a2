#!/usr/bin/env python3
"""A cluster of the previous release is stopped, upgraded and started, by the steps of docs/operations/upgrade.md.

Usage: upgrade.py PROGRAM BASE-PORT [CACHE]. runbook.py runs the page's own commands, with the package.
"""

import hashlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import bucket
import previous_release
from json_calls import Endpoint, b64
from support import PATIENCE_SECONDS, Node, main, run, until

TENANTS = [f"tenant-{number}" for number in range(100)]
# These tenants have authentication on. Each login costs a password hash, so they are few.
GUARDED = TENANTS[:3]
# These have a snapshot and a compacted log. The others have their whole history in the log.
COMPACTED = TENANTS[::10]
MOVED, RESTORED = TENANTS[20], TENANTS[21]
EVERYTHING = {"key": b64("\0"), "range_end": b64("\0")}
LEASE, LEASE_SECONDS = 7, 100_000
# A tenant's revision before its first key was overwritten.
EARLY_REVISION = 3
UPGRADE_STEP = "stop all nodes"


class VersionedNode(Node):
    """Its commands use the program that it runs."""

    def ask(self, *verb):
        return run(self.process.args[0], *verb, "--endpoint", self.api, "--timeout", "60s")

    def protocol(self):
        """The major version of the peer protocol."""
        return json.loads(self.ask("node", "status", "--json"))["peerProtocol"].partition(".")[0]

    def problems(self):
        return json.loads(self.ask("top", "--json")).get("problems", [])


def for_each(function, tenants=TENANTS):
    with ThreadPoolExecutor(8) as pool:
        return dict(zip(tenants, pool.map(function, tenants)))


def call(client, path, **fields):
    """Repeats the call while the group has no leader."""
    return until(f"{path} of {client.headers['multiraft-group']}", lambda: client.call(path, **fields))


def connect(node, tenant, user="root"):
    client = Endpoint(node.port, multiraft_group=tenant)
    if tenant in GUARDED:
        client.headers["authorization"] = call(client, "auth/authenticate", name=user, password="secret")["token"]
    return client


def create_once(client, path, **fields):
    """An attempt that has timed out may have succeeded."""

    def exists():
        status, body = client.attempt(path, fields)
        assert status == 200 or "already exists" in body["message"], f"{path}: {body}"
        return True

    until(path, exists)


def fill(node, tenant):
    client = Endpoint(node.port, multiraft_group=tenant)
    client.put("changed", "first")
    client.put("deleted", "soon")
    client.put("changed", tenant)
    call(client, "kv/deleterange", key=b64("deleted"))
    create_once(client, "lease/grant", ID=LEASE, TTL=LEASE_SECONDS)
    call(client, "kv/put", key=b64("leased"), lease=LEASE)
    create_once(client, "auth/role/add", name="readers")
    call(client, "auth/role/grant", name="readers", perm={"permType": "READ", "key": b64("changed")})
    secret = {"password": "secret"} if tenant in GUARDED else {"options": {"no_password": True}}
    for user, role in ("root", "root"), ("reader", "readers"):
        create_once(client, "auth/user/add", name=user, **secret)
        call(client, "auth/user/grant", user=user, role=role)


def state(node, tenant):
    client = connect(node, tenant)
    newest = call(client, "kv/range", **EVERYTHING)
    lease = call(client, "lease/timetolive", ID=LEASE, keys=True)
    return {
        "cluster id": newest["header"]["cluster_id"],
        "revision": int(newest["header"]["revision"]),
        "keys": newest["kvs"],
        "history": call(client, "kv/range", **EVERYTHING, revision=EARLY_REVISION)["kvs"],
        "lease": [lease["grantedTTL"], lease["keys"]],
        "users": call(client, "auth/user/list")["users"],
        "permissions": call(client, "auth/role/get", role="readers")["perm"],
    }


def records(node):
    return {group["name"]: [group["groupId"], group["tenantId"]] for group in json.loads(node.ask("group", "list", "--json"))["groups"]}


def await_health(nodes):
    def is_healthy(node):
        assert not (problems := node.problems()), problems
        return True

    for node in nodes:
        until(f"node {node.id} sees no problem", lambda node=node: is_healthy(node))


def found_cluster(older):
    """Each tenant has three voters, so one of the four nodes forwards its calls."""
    bucket.configure()
    first = VersionedNode(1, bucket.CONFIG).start(older)
    first.ask("cluster", "init")
    join = f"--join=127.0.0.1:{first.port + 1}"
    nodes = [first, *(VersionedNode(number, bucket.CONFIG, join).start(older) for number in (2, 3, 4))]
    until("the directory has grown", lambda: len(json.loads(first.ask("node", "list", "--json"))["directory"]["nodes"]) == 3)
    until("the tenants exist", lambda: first.ask("group", "create", *TENANTS))
    for_each(lambda tenant: fill(first, tenant))
    for tenant in GUARDED:
        call(Endpoint(first.port, multiraft_group=tenant), "auth/enable")
    for tenant in COMPACTED:
        for node in voters(nodes, tenant):
            until("a snapshot", lambda node=node, tenant=tenant: node.ask("group", "snapshot", tenant))
            node.ask("group", "compact-log", tenant)
    return nodes


def voters(nodes, tenant):
    """The nodes that are members by the tenant's own log."""
    ids = {int(member["ID"]) for member in call(connect(nodes[0], tenant), "cluster/member/list", linearizable=True)["members"]}
    return [node for node in nodes if node.id in ids]


def back_up(node):
    until("the bucket has all writes", lambda: node.ask("backup", "now"))


def check_node_upgraded_alone(node, others):
    """The node explains why it reaches no peer, and the others keep serving."""
    old_version = node.protocol()
    node.stop()
    node.start()
    new_version = node.protocol()
    assert old_version != new_version

    def explains(text):
        return UPGRADE_STEP in text and re.search(rf"speaks (peer )?protocol {old_version}, (and )?this node {new_version}\b", text)

    until("top shows the step", lambda: any(explains(json.dumps(problem)) for problem in node.problems()))
    for_each(lambda tenant: connect(others[0], tenant).put("beside", "a lone node"))
    lines = [line for line in node.log.read_text().splitlines() if UPGRADE_STEP in line]
    peers = [re.search(r"refused a peer.* node=(\d+)", line) for line in lines]
    assert lines and all(map(explains, lines)) and all(peers), lines
    assert len({peer[1] for peer in peers}) == len(lines), f"a peer has several lines: {lines}"


def check_data(nodes, before):
    for node in nodes:
        for tenant, found in for_each(lambda tenant, node=node: state(node, tenant)).items():
            assert found == before[tenant], f"{tenant} at node {node.id}: {found} is not {before[tenant]}"
    for tenant in GUARDED:
        Endpoint(nodes[0].port, multiraft_group=tenant).refuses(400, "user name is empty", "kv/range", EVERYTHING)
        reader = connect(nodes[0], tenant, "reader")
        assert reader.get("changed") == tenant
        reader.refuses(403, "permission denied", "kv/put", {"key": b64("changed")})


def check_writes(nodes, before):
    def write(tenant):
        writer, reader = (connect(node, tenant) for node in nodes[:2])
        assert int(writer.put("changed", "upgraded")["header"]["revision"]) > before[tenant]["revision"]
        assert reader.get("changed") == "upgraded"

    for_each(write)
    client = connect(nodes[0], MOVED)
    until("the lease takes its key along", lambda: client.attempt("lease/revoke", {"ID": LEASE}) and client.get("leased") is None)


def check_membership_change(nodes):
    """The tenant's log is compacted, so the new voter needs a snapshot that the previous release has written."""
    former = voters(nodes, MOVED)
    (spare,) = (node for node in nodes if node not in former)
    wanted = sorted([spare, *former[1:]], key=nodes.index)
    expected = call(connect(spare, MOVED), "kv/range", **EVERYTHING)["kvs"]
    nodes[0].ask("group", "move", MOVED, "--to", ",".join(str(node.id) for node in wanted))
    until("the voters have changed", lambda: voters(nodes, MOVED) == wanted)
    client = connect(spare, MOVED)
    until("the new voter has all keys", lambda: client.call("kv/range", **EVERYTHING, serializable=True)["kvs"] == expected)
    client.put("moved", "yes")


def check_backup(node, before, moment):
    back_up(node)
    assert set(TENANTS) <= {group.get("name") for group in bucket.backup("verify", "--all")}
    for name, point, expected in [
        ("before", ["--at", moment], before[RESTORED]["keys"]),
        ("after", [], state(node, RESTORED)["keys"]),
    ]:
        node.ask("group", "restore", RESTORED, bucket.CONFIG, *point, "--as", name)
        client = connect(node, name)
        assert call(client, "kv/range", **EVERYTHING)["kvs"] == expected, name
        assert call(client, "auth/user/list")["users"] == before[RESTORED]["users"], name


def digests(folder):
    return {path: path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() for path in folder.rglob("*")}


def check_refusal(node, older):
    """The previous release changes nothing in an upgraded data directory."""
    node.stop()
    intact = digests(node.data)
    node.spawn(node.data, older, *node.arguments)
    assert node.process.wait(PATIENCE_SECONDS) == 1
    assert re.search("version|format", node.log.read_text()), node.log.read_text()
    found = digests(node.data)
    assert found == intact, sorted({path for path, _ in found.items() ^ intact.items()})
    node.start()


def check_way_back(older, before, moment):
    """A new cluster of the previous release restores the last point before the upgrade, from the bucket that the upgraded one has used."""
    node = VersionedNode(5).start(older)
    node.ask("cluster", "init", "--voters", 1)
    until("the tenants are restored", lambda: node.ask("cluster", "restore", bucket.CONFIG, "--at", moment))
    found = for_each(lambda tenant: call(connect(node, tenant), "kv/range", **EVERYTHING)["kvs"])
    assert found == {tenant: before[tenant]["keys"] for tenant in TENANTS}


def test(older):
    nodes = found_cluster(older)
    await_health(nodes)
    check_node_upgraded_alone(nodes[-1], nodes[:-1])
    before, tenants = for_each(lambda tenant: state(nodes[0], tenant)), records(nodes[0])

    back_up(nodes[0])
    moment = datetime.now().astimezone().isoformat()
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()
    await_health(nodes)
    assert "one version" in nodes[0].ask("cluster", "version")

    assert records(nodes[0]) == tenants
    check_data(nodes, before)
    check_writes(nodes, before)
    check_membership_change(nodes)
    check_backup(nodes[0], before, moment)
    check_refusal(nodes[0], older)
    await_health(nodes)

    for node in nodes:
        node.stop()
    check_way_back(older, before, moment)


if __name__ == "__main__":
    older_program = previous_release.program()
    main(lambda: test(older_program))
