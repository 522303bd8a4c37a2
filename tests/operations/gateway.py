#!/usr/bin/env python3
"""The JSON gateway has the routing, authorization, audit and metrics of gRPC, and refuses web pages and bad JSON."""

import json
import re
from pathlib import Path

from json_calls import Endpoint, b64, tls
from support import PROGRAM, Node, main, run, spawn, until


def series(endpoint, name, path="/metrics"):
    status, page = endpoint.page(path)
    assert status == 200, page
    return float(re.search(rf"^{re.escape(name)} (\S+)$", page, re.M)[1])


def in_the_clear():
    node = Node(1, "--default-group", 1).start()
    node.ask("group", "create", "1")
    node.ask("group", "create", "orders")
    first, orders = Endpoint(node.port), Endpoint(node.port, host="orders.localhost")
    orders.put("a", "1")
    assert (first.get("a"), Endpoint(node.port, multiraft_group="orders").get("a")) == (None, "1")
    assert node.ask("kv", "get", "--group", "orders", "a").strip() == "1"
    Endpoint(node.port, host="nosuch.localhost").refuses(404, "nosuch", "kv/range", {"key": b64("a")})

    with orders.open("POST", "/v3/watch", json.dumps({"create_request": {"key": b64("a")}})) as watch:
        assert json.loads(watch.readline())["result"]["created"]
        orders.call("kv/deleterange", key=b64("a"))
        assert json.loads(watch.readline())["result"]["events"] == [{"type": "DELETE", "kv": {"key": b64("a"), "mod_revision": "3"}}]

    put = {"key": b64("evil"), "value": b64("1")}
    for headers in {"origin": "http://example.com"}, {"origin": "null"}, {"sec_fetch_site": "cross-site"}:
        Endpoint(node.port, **headers).refuses(403, "web pages", "kv/put", put)
    first.refuses(400, "nested", "kv/put", '{"x":' * 100_000)
    first.refuses(400, "ends before", "kv/put", json.dumps(put)[:-1])
    first.refuses(400, "etcdserver: request is too large", "kv/put", {"key": b64("evil"), "value": b64("x" * 2_000_000)})
    assert first.get("evil") is None

    large = "v" * 300_000
    first.put("large", large)
    assert first.get("large") == large
    assert series(orders, "etcd_debugging_mvcc_current_revision") == 3
    assert series(first, "etcd_mvcc_db_total_size_in_bytes") > len(large) > series(orders, "etcd_mvcc_db_total_size_in_bytes")
    assert series(first, "etcd_network_client_grpc_sent_bytes_total") > len(large)

    orders.enable_users()
    orders.refuses(400, "user name is empty", "kv/range", {"key": b64("a")})
    token = orders.call("auth/authenticate", name="root", password="secret")["token"]
    Endpoint(node.port, host="orders.localhost", authorization=token).call("kv/range", key=b64("a"))
    Endpoint(node.port, host="orders.localhost", authorization="x.1").refuses(401, "invalid auth token", "kv/range", {"key": b64("a")})
    first.attempt("maintenance/transfer-leadership", {"targetID": "1"})
    until("the audit log has the call", lambda: "MoveLeader" in Path("node-1.log").read_text())

    metrics = Endpoint(node.port + 2)
    assert (metrics.page("/livez")[0], metrics.page("/health")[0]) == (200, 200)

    def names():
        return {line.split()[0] for line in metrics.page("/metrics")[1].splitlines() if line.startswith("etcd_")}

    before = names()
    for group in "a", "b":
        node.ask("group", "create", group)
        Endpoint(node.port, multiraft_group=group).put("k", "v")
        assert series(metrics, "etcd_server_has_leader", f"/metrics?group={group}") == 1
    assert names() == before


def with_certificates():
    run(PROGRAM, "certs", "init")
    run(PROGRAM, "certs", "node", "--node", 2, "--host", "127.0.0.1")
    run(PROGRAM, "certs", "client", "--name", "multiraft-operator")
    run(PROGRAM, "certs", "client", "--name", "shop", "--host", "orders.localhost")
    node = Node(2, "--cert-file", "certs/node-2.pem", "--key-file", "certs/node-2.key", "--trusted-ca-file", "certs/ca.pem")
    spawn(node.data, PROGRAM, *node.arguments)
    operator = ["--cacert", "certs/ca.pem", "--cert", "certs/client-multiraft-operator.pem", "--key", "certs/client-multiraft-operator.key"]
    until("the node serves", lambda: node.ask("group", "create", "orders", *operator))
    port = node.port + 100
    node.ask("group", "create", "billing", "--port", port, *operator)

    context = tls("certs/ca.pem", "certs/client-shop")
    shop = Endpoint(node.port, context)
    shop.put("a", "1")
    assert node.ask("kv", "get", "--group", "orders", "a", *operator).strip() == "1"
    assert series(shop, "etcd_debugging_mvcc_current_revision") == 2
    assert "multiraft_log" not in shop.page("/metrics")[1]
    for other in Endpoint(node.port, context, multiraft_group="billing"), Endpoint(port, context):
        assert other.attempt("kv/range", {"key": b64("a")})[0] == 403
    assert Endpoint(port, context).page("/metrics")[0] == 403
    assert shop.page("/metrics?group=billing")[0] == 403
    shop.refuses(403, "operator", "cluster/member/add", {"peerURLs": ["https://127.0.0.1:1"]})

    # The certificate's common name is the user.
    shop.call("auth/user/add", name="shop", options={"no_password": True})
    shop.call("auth/role/add", name="reader")
    shop.call("auth/role/grant", name="reader", perm={"permType": "READ", "key": b64("a")})
    shop.call("auth/user/grant", user="shop", role="reader")
    shop.enable_users()
    assert shop.get("a") == "1"
    shop.refuses(403, "permission denied", "kv/put", {"key": b64("a")})


def test():
    in_the_clear()
    with_certificates()


main(test)
