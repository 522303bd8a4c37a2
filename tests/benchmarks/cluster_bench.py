#!/usr/bin/env python3
"""Measures nine nodes with TLS in three zones, with 1,000 groups: creation, forwarding, healing, filling, and two failures.

Give it a release build. The figures are printed, and no time is asserted.
"""

import contextlib
import http.client
import itertools
import json
import os
import statistics
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from fleet import as_operator, form
from json_calls import b64
from support import main, until

GROUPS, VALUE_BYTES, DEAD_AFTER_SECONDS, PUTS_PER_SECOND, WRITERS, RACERS = 1000, 100 << 10, 10, 200, 40, 50


def say(text):
    print(text, flush=True)


def put(link, group, key, value):
    link.request("POST", "/v3/kv/put", json.dumps({"key": b64(key), "value": value}), {"multiraft-group": group})
    with link.getresponse() as response:
        body = response.read()
        return "done" if response.status == 200 else json.loads(body)["message"]


def connect(node):
    return http.client.HTTPSConnection("127.0.0.1", node.port, timeout=60, context=as_operator())


def cpu_seconds(node):
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def load(nodes, names):
    """Puts to all these groups through all these nodes. A writer that was held up catches up."""
    outcomes, is_over, began = [], threading.Event(), time.monotonic()

    def write(number):
        link = connect(nodes[number % len(nodes)])
        for turn, name in enumerate(itertools.cycle(names[number::WRITERS])):
            if is_over.wait(began + (turn * WRITERS + number) / PUTS_PER_SECOND - time.monotonic()):
                return
            outcomes.append(put(link, name, "load", b64("x" * 256)))

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = pool.map(write, range(WRITERS))
        try:
            yield
        finally:
            is_over.set()
            seconds = time.monotonic() - began
        list(writers)
    say(f"  {len(outcomes) / seconds:.0f} puts/s meanwhile: {dict(Counter(outcomes))}")


def state(entry, node):
    return next(state for state in entry.survey()["nodes"] if state["record"]["nodeId"] == node.id)


def new_replicas(before, after):
    return sum(len(after[name] - before[name]) for name in before)


def race(nodes):
    with ThreadPoolExecutor(RACERS) as pool:
        answers = pool.map(lambda at: nodes[at % len(nodes)].ask("group", "create", "raced", "--json"), range(RACERS))
        ids = {json.loads(answer)["groups"][0]["groupId"] for answer in answers}
    say(f"{RACERS} racing creations of one name: {len(ids)} group")


def idle(nodes):
    time.sleep(20)  # the last writes reach their checkpoints
    before = [cpu_seconds(node) for node in nodes]
    time.sleep(10)
    shares = [(cpu_seconds(node) - used) * 10 for node, used in zip(nodes, before, strict=True)]
    say(f"idle node: median {statistics.median(shares):.1f} % of a core, most {max(shares):.1f} %")


def forwarding(nodes, group):
    voters = sorted(group["nodes"])
    leader = nodes[voters[group["groupId"] % len(voters)] - 1]
    other = next(node for node in nodes if node.id not in voters)
    times = {connect(leader): [], connect(other): []}
    for _, (link, taken) in itertools.product(range(500), times.items()):
        began = time.perf_counter()
        assert put(link, group["name"], "lone", b64("x")) == "done"
        taken.append(1000 * (time.perf_counter() - began))
    direct, forwarded = map(statistics.median, times.values())
    say(f"lone put: median {direct:.2f} ms at the leader, {forwarded:.2f} ms forwarded")


def healing(living, lost, names):
    replicas = state(living[0], lost)["replicas"]
    with load(living, names):
        began = time.monotonic()
        lost.kill()
        until("healed", lambda: not state(living[0], lost).get("replicas"))
        say(f"{replicas} replicas replaced {time.monotonic() - began - DEAD_AFTER_SECONDS:.1f} s after the node was dead")
    living[0].ask("node", "retire", lost.id)


def filling(nodes, number, names):
    """Counts the moves by samples of the placement. The fewest moves are one for each replica of the new node."""
    entry, samples = nodes[0], []

    def is_at_rest():
        samples.append(entry.placement())
        plan = json.loads(entry.ask("cluster", "plan", "--json"))
        return not plan.get("moves") and not plan.get("steps")

    until("at rest", is_at_rest)
    samples = [entry.placement()]
    with load(nodes, names):
        began = time.monotonic()
        new = entry.add(number)
        until("filled", is_at_rest)
        seconds, replicas = time.monotonic() - began, sum(number in voters for voters in entry.placement().values())
        moves = sum(itertools.starmap(new_replicas, itertools.pairwise([*samples, entry.placement()])))
        say(f"a new node has {replicas} replicas after {seconds:.1f} s and {moves} moves")
    return new


def lost_zone(nodes, names):
    lost, living = [node for node in nodes if node.zone == "b"], [node for node in nodes if node.zone != "b"]
    before = living[0].placement()
    with load(living, names):
        for node in lost:
            node.kill()
        time.sleep(3 * DEAD_AFTER_SECONDS)
        during = living[0].placement()
        for node in lost:
            node.start()
        time.sleep(DEAD_AFTER_SECONDS)
        say(f"a lost zone: {new_replicas(before, during)} moves, and {new_replicas(during, living[0].placement())} at its return")


def without_directory(nodes):
    """Stops a majority of the directory's voters, and loads the groups that keep their quorum."""
    voters, placement = nodes[0].survey()["directory"]["nodes"], nodes[0].placement()
    stopped = sorted((node for node in nodes if node.id in voters), key=lambda node: node.zone)[:3]
    living, ids = [node for node in nodes if node not in stopped], {node.id for node in stopped}
    names = [name for name, members in placement.items() if len(members & ids) < 2]
    with load(living, names):
        for node in stopped:
            node.stop()
        time.sleep(2 * DEAD_AFTER_SECONDS)
        assert not living[0].survey().get("leader")
        say(f"the directory is stopped, and {len(names)} groups have a quorum")
    living[0].stop()
    link = connect(living[0].start())
    say(f"  a put to each through a restarted node: {dict(Counter(put(link, name, 'load', '') for name in names))}")


def test():
    nodes = form(9, "--dead-after", f"{DEAD_AFTER_SECONDS}s")
    names, began = [f"tenant-{number}" for number in range(GROUPS)], time.monotonic()
    groups = json.loads(nodes[0].ask("group", "create", *names, "--json"))["groups"]
    say(f"{GROUPS} groups created in {time.monotonic() - began:.1f} s")
    race(nodes)
    link, value = connect(nodes[0]), b64(os.urandom(VALUE_BYTES // 2).hex())
    for name in names:
        assert put(link, name, "state", value) == "done"
    forwarding(nodes, groups[0])
    idle(nodes)
    lost = nodes.pop()
    healing(nodes, lost, names)
    nodes.append(filling(nodes, lost.id + 3, names))
    lost_zone(nodes, names)
    without_directory(nodes)


main(test)
