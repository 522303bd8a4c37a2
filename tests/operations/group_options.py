#!/usr/bin/env python3
"""A group's port, cluster id and alarms hold on all replicas and across restarts. Each node has its own request limits."""

import contextlib
import http.client
import json
import socket

from json_calls import Endpoint, b64
from support import BASE_PORT, PROGRAM, Node, attempt, main, metric, run, until

PORT = BASE_PORT + 100


def is_closed(port):
    with socket.socket() as link:
        return link.connect_ex(("127.0.0.1", port)) != 0


def test():
    nodes = [
        Node(1, "--default-group", "none", "--max-txn-ops", 1000, "--max-request-bytes", "5MiB"),
        Node(2, "--default-group", "billing", "--group-port-offset", 1),
        Node(3, "--group-port-offset", 2),
    ]
    endpoints = ["--endpoint", ",".join(node.start().api for node in nodes), "--timeout", "60s"]
    printed = run(PROGRAM, "group", "create", "orders", "--port", PORT, *endpoints)
    assert all(f"127.0.0.1:{PORT + offset}" in printed for offset in range(3)), printed
    taken = attempt(PROGRAM, "group", "create", "billing", "--port", PORT, *endpoints)
    assert taken.returncode == 1 and f"has port {PORT} already" in taken.stderr, taken
    assert "billing" not in nodes[0].ask("group", "list")
    run(PROGRAM, "group", "create", "billing", *endpoints)

    orders = [Endpoint(PORT + offset) for offset in range(3)]
    billing = Endpoint(nodes[1].port)
    own, other = (endpoint.put("who", name)["header"]["cluster_id"] for endpoint, name in ((orders[0], "orders"), (billing, "billing")))
    assert len({own, other, "1"}) == 3
    assert [endpoint.get("who") for endpoint in orders] == ["orders"] * 3
    assert run(PROGRAM, "kv", "get", "who", "--endpoint", f"127.0.0.1:{PORT}").strip() == "orders"
    assert Endpoint(nodes[2].port, multiraft_group="billing").get("who") == "billing"
    assert Endpoint(PORT, multiraft_group="billing").attempt("kv/range", {"key": b64("who")})[0] != 200
    assert attempt(PROGRAM, "group", "delete", "billing", "--confirm", "billing", "--endpoint", f"127.0.0.1:{PORT}").returncode == 1
    Endpoint(nodes[0].port).refuses(400, "group", "kv/range", {"key": b64("who")})
    urls = [[f"http://127.0.0.1:{PORT + offset}"] for offset in range(3)]
    until("the members have their ports", lambda: [member["clientURLs"] for member in orders[1].members()] == urls)

    many = {"success": [{"request_put": {"key": b64(f"k{at}"), "value": b64("v")}} for at in range(500)]}
    large = "x" * 4_500_000
    orders[1].refuses(400, "too many operations", "kv/txn", many)
    orders[0].call("kv/txn", **many)
    orders[0].call("kv/put", key=b64("large"), value=b64(large))
    alarm = {"memberID": "1", "alarm": "NOSPACE"}
    orders[2].call("maintenance/alarm", action="ACTIVATE", **alarm)

    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    assert [(endpoint.get("k499"), endpoint.get("large") == large) for endpoint in orders] == [("v", True)] * 3
    assert len({endpoint.call("maintenance/hashkv")["hash"] for endpoint in orders}) == 1
    for endpoint in orders:
        listed = endpoint.call("maintenance/alarm")
        assert (listed["alarms"], listed["header"]["cluster_id"]) == ([alarm], own)
        endpoint.refuses(429, "database space exceeded", "kv/put", {"key": b64("a")})
    billing.put("free", "1")
    orders[0].call("maintenance/alarm", action="DEACTIVATE", **alarm)
    orders[1].call("kv/put", key=b64("a"))

    # A wrong address costs no quorum, and can be removed.
    added = orders[0].call("cluster/member/add", peerURLs=[f"http://127.0.0.1:{PORT + 50}"])["member"]
    nodes[2].kill()
    orders[0].put("a", "2")
    until("the member is removed", lambda: orders[0].call("cluster/member/remove", ID=added["ID"]))
    assert len(orders[1].members()) == 3

    with orders[1].open("POST", "/v3/watch", json.dumps({"create_request": {"key": b64("a")}})) as watch:
        assert json.loads(watch.readline())["result"]["created"]
        nodes[0].ask("group", "set", "orders", "--port", PORT + 10)
        with contextlib.suppress(http.client.IncompleteRead, ConnectionError):
            assert watch.readline() == b"", "a connection ends with its port"
    nodes[2].start()
    assert [Endpoint(PORT + 10 + offset).get("a") for offset in range(3)] == ["2"] * 3

    # A new member gets the port with a snapshot.
    for node in nodes:
        node.ask("group", "snapshot", "orders")
        node.ask("group", "compact-log", "orders")
    new = Node(4, "--group-port-offset", 3).start()
    new.ask("group", "create", "rival", "--port", PORT + 10)
    rival = attempt(PROGRAM, "group", "add", "orders", "--new", new.api, "--endpoint", nodes[0].api)
    assert rival.returncode == 1 and f"has port {PORT + 10} too" in rival.stderr, rival
    new.ask("group", "delete", "rival", "--confirm", "rival")
    nodes[0].ask("group", "add", "orders", "--new", new.api)
    assert Endpoint(PORT + 13).get("a") == "2"
    assert metric(new.metrics, "snapshots_received_total") == 1
    nodes[0].ask("group", "set", "orders", "--port", PORT + 20)  # this waits until the new voter has reported its format
    assert Endpoint(PORT + 23).get("a") == "2"
    new.stop()

    nodes[0].ask("group", "set", "orders", "--port", "none")
    until("the ports are closed", lambda: all(is_closed(PORT + offset) for offset in (0, 1, 2, 10, 11, 12, 20, 21, 22)))


main(test)
