"""Three nodes for a program that was written for etcd. The program uses the group `orders`, beside a default group."""

import json
import os
import sys
from pathlib import Path

from support import BASE_PORT, HERE, PROGRAM, REPOSITORY, Node, attempt, fetch, need, run, skip, until

GROUP, GROUP_PORT = "orders", BASE_PORT + 20


def enter_environment():
    """Starts this test again in the Python environment that has the packages of requirements.txt."""
    need("flock")
    cache = sys.argv[3] if len(sys.argv) > 3 else REPOSITORY / "target/tmp/operations"
    installed = attempt(HERE / "install-packages", cache, timeout=None)
    if installed.returncode:
        skip(f"its Python packages cannot be installed: {installed.stderr.strip()}")
    environment = Path(installed.stdout.strip())
    if Path(sys.prefix) != environment:
        python = environment / "bin/python"
        direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execve(python, [python, "-B", *sys.argv], direct)


def address(node):
    """The group's own port on this node."""
    return f"127.0.0.1:{GROUP_PORT + node.id}"


def post(endpoint, path, **request):
    return json.loads(fetch(f"http://{endpoint}/v3/{path}", json.dumps(request).encode()))


def start_nodes(*flags, default_members=3):
    """The default group is on the first `default_members` nodes."""
    nodes = [Node(number, "--default-group", 1, "--group-port-offset", number, *flags).start() for number in (1, 2, 3)]
    run(PROGRAM, "group", "create", 1, "--endpoint", ",".join(node.api for node in nodes[:default_members]))
    run(PROGRAM, "group", "create", GROUP, "--port", GROUP_PORT, "--endpoint", ",".join(node.api for node in nodes))
    leader(nodes)
    return nodes


def leader(nodes):
    """Waits until all these nodes follow one of them and serve reads. Returns that node."""

    def agreed():
        ids = {post(address(node), "maintenance/status").get("leader") for node in nodes}
        for node in nodes:
            post(address(node), "kv/range", key="AA==")
        return next((node for node in nodes if ids == {str(node.id)}), None)

    return until("the nodes agree on a leader", agreed)


def kill(victim, nodes):
    """Kills a node while it leads the group. Returns the other nodes when they have elected a leader."""
    until(f"node {victim.id} leads", lambda: leader(nodes) is victim or victim.ask("group", "transfer", GROUP, "--to", victim.id))
    victim.kill()
    survivors = [node for node in nodes if node is not victim]
    leader(survivors)
    return survivors


def check_placement(node, prefix):
    """The group has keys with this prefix. The default group has never had a key, and has no lease."""
    assert node.ask("kv", "get", prefix, "--prefix", "--keys-only", "--group", GROUP).startswith(prefix)
    keys = until("the default group answers", lambda: post(node.api, "kv/range", key="AA==", range_end="AA=="))
    assert keys["header"]["revision"] == "1" and "kvs" not in keys, keys
    leases = post(node.api, "lease/leases")
    assert "leases" not in leases, leases
