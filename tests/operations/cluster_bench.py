#!/usr/bin/env python3
"""Measures nine nodes in three zones: the creation of 1,000 groups, idle nodes, a forwarded put, and healing under load.

Give it a release build. The figures are printed, and no time is asserted.
"""

import http.client
import itertools
import json
import os
import statistics
import threading
import time
from collections import Counter
from pathlib import Path

from json_calls import b64
from support import Node, main, until

GROUPS, VALUE_BYTES, DEAD_AFTER_SECONDS, PUTS_PER_SECOND, WRITERS = 1000, 100 << 10, 10, 200, 8


def put(link, group, key, value):
    link.request("POST", "/v3/kv/put", json.dumps({"key": b64(key), "value": value}), {"multiraft-group": group})
    with link.getresponse() as response:
        response.read()
        return response.status


def connect(node):
    return http.client.HTTPConnection("127.0.0.1", node.port, timeout=60)


def cpu_seconds(node):
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def survey(node):
    return json.loads(node.ask("node", "list", "--json"))


def idle(nodes):
    before = [cpu_seconds(node) for node in nodes]
    time.sleep(5)
    shares = [(cpu_seconds(node) - used) * 20 for node, used in zip(nodes, before, strict=True)]
    print(f"idle node: median {statistics.median(shares):.1f} % of a core, most {max(shares):.1f} %", flush=True)


def forwarding(nodes, group):
    voters = sorted(group["nodes"])
    leader = nodes[voters[group["groupId"] % len(voters)] - 1]
    other = next(node for node in nodes if node.id not in voters)
    times = {connect(leader): [], connect(other): []}
    for _, (link, taken) in itertools.product(range(500), times.items()):
        began = time.perf_counter()
        assert put(link, group["name"], "lone", b64("x")) == 200
        taken.append(1000 * (time.perf_counter() - began))
    direct, forwarded = map(statistics.median, times.values())
    print(f"lone put: median {direct:.2f} ms at the leader, {forwarded:.2f} ms forwarded", flush=True)


def write(node, names, outcomes, is_over):
    link = connect(node)
    for name in itertools.cycle(names):
        if is_over.wait(WRITERS / PUTS_PER_SECOND):
            return
        outcomes.append(put(link, name, "load", b64("x" * 256)))


def healing(nodes, names):
    *living, lost = nodes
    outcomes, is_over = [], threading.Event()
    writers = [threading.Thread(target=write, args=(living[at], names[at::WRITERS], outcomes, is_over)) for at in range(WRITERS)]
    for writer in writers:
        writer.start()
    replicas, began = survey(living[0])["nodes"][-1]["replicas"], time.monotonic()
    lost.kill()
    try:
        until("healed", lambda: time.sleep(0.5) or not survey(living[0])["nodes"][-1].get("replicas"))
    finally:
        is_over.set()
    taken = time.monotonic() - began
    for writer in writers:
        writer.join()
    print(f"{replicas} replicas replaced {taken - DEAD_AFTER_SECONDS:.1f} s after the node was dead", flush=True)
    print(f"{len(outcomes) / taken:.0f} puts/s meanwhile, by HTTP status: {dict(Counter(outcomes))}")


def test():
    first = Node(1, "--zone", "a").start()
    first.ask("cluster", "init", "--dead-after", f"{DEAD_AFTER_SECONDS}s")
    join = ["--join", f"127.0.0.1:{first.port + 1}"]
    nodes = [first, *(Node(number, "--zone", "abc"[(number - 1) % 3], *join).start() for number in range(2, 10))]
    until("the directory has five voters", lambda: len(survey(first)["directory"]["nodes"]) == 5)
    names, began = [f"tenant-{number}" for number in range(GROUPS)], time.monotonic()
    groups = json.loads(first.ask("group", "create", *names, "--json"))["groups"]
    print(f"{GROUPS} groups created in {time.monotonic() - began:.1f} s", flush=True)
    link, value = connect(first), b64(os.urandom(VALUE_BYTES // 2).hex())
    for name in names:
        assert put(link, name, "state", value) == 200
    forwarding(nodes, groups[0])
    time.sleep(5)
    idle(nodes)
    healing(nodes, names)


main(test)
