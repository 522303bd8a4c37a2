#!/usr/bin/env python3
"""A rolling upgrade of a cluster with a directory under load. The arguments are those of upgrade.py."""

import json

from json_calls import Endpoint, b64
from support import PROGRAM, Node, main, run, until
from upgrade import previous
from upgrade_load import GROUPS, Writer, check_data, progress
from upgrade_members import change_by_planner, readmit


def order(node, *verb):
    """Runs a command with the node's own version of the program."""
    return run(node.process.args[0], *verb, "--endpoint", node.api, "--timeout", "60s")


def await_unknown(nodes, name):
    for node in nodes:
        client = Endpoint(node.port, multiraft_group=name)
        until(f"{name} is gone at node {node.id}", lambda client=client: client.attempt("kv/range", {"key": b64("who")})[0] == 404)


def life_of_a_tenant(nodes, entry):
    """Each call uses the names of the call before it."""
    order(entry, "group", "create", "guest")
    guest = Endpoint(entry.port, multiraft_group="guest")
    assert guest.get("who") is None, "the tenant has its predecessor's data"
    guest.put("who", entry.api)
    order(entry, "group", "rename", "guest", "renamed")
    assert {Endpoint(node.port, multiraft_group="renamed").get("who") for node in nodes} == {entry.api}
    await_unknown(nodes, "guest")
    order(entry, "group", "delete", "renamed", "--confirm", "renamed")
    await_unknown(nodes, "renamed")


def test(older):
    def start(number, *flags):
        return Node(number, "--zone", "abc"[number % 3], *flags).start(older)

    one = start(1)
    order(one, "cluster", "init")
    join = f"--join=127.0.0.1:{one.port + 1}"
    two, three = start(2, join), start(3, join)
    until("the directory has grown", lambda: len(json.loads(order(one, "node", "list", "--json"))["directory"]["nodes"]) == 3)
    four = start(4, join)
    nodes = [one, two, three, four]
    order(one, "group", "create", *GROUPS)
    # Each group lacks a replica on one node, which forwards the calls.
    writers = [Writer(node, group) for node in nodes for group in GROUPS]
    progress(writers)

    # An enrolled disk can go back until the last node is upgraded.
    for program in PROGRAM, older:
        three.stop()
        three.start(program)
        progress(writers)

    # The directory has an old leader at the first stage, and only new voters at the third.
    for node, entries in (three, [three, one]), (one, []), (two, [one, four]), (four, [four]):
        node.stop()
        node.start(PROGRAM)
        progress(writers)
        for entry in entries:
            life_of_a_tenant(nodes, entry)
        if node is one:
            change_by_planner(nodes, writers)
        elif node is two:
            # A node refuses to join for some seconds after it has learnt of a recovery. This stage has used that time.
            readmit(one, [three, four])
        check_data(nodes, writers)
    print(sum(len(writer.acknowledged) for writer in writers), "writes were acknowledged")


older_program = previous()
main(lambda: test(older_program))
