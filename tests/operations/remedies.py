#!/usr/bin/env python3
"""Each remedy works. A row causes a condition, and follows the printed text or the manual. Another node is then stopped.

The test also fails for a remedy in the console's source, or a section that an alert names, if no row and no other test covers it.
Further arguments select rows by name.
"""

import os
import queue
import re
import shutil
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from json_calls import b64
from remedy_cluster import TENANTS, Cluster
from support import DEPLOY, PROGRAM, REPOSITORY, attempt, main, run, until

PARALLEL_CLUSTERS = 3
ROWS = []
# The remedies whose conditions need whole machines, certificates or a preloaded library, with the test that ends each condition.
ELSEWHERE = {
    "Move the old files away": "runbook.py",
    "Replace the file.": "runbook.py",
    "a-certificate-has-expired": "runbook.py",
    "sizing": "runbook.py",
    "monitoring": "runbook.py",
    "upgrade": "runbook.py",
    "To connect them": "upgrade.py",
    "Raise it: add": "server/tests, the reload of settings",
    "Check the time synchronisation": "the campaign's wrong clocks",
    "clocks-differ": "the campaign's wrong clocks",
    "Look for errors of the disk": "the campaign's faults of disks",
    "Check the network between the two nodes": "the campaign's faults of links",
    "An election takes a few seconds": "the campaign's faults of links",
    "Wait, and stop no other node": "the campaign's restarts",
    "and the node's permissions in it": "the disasters' faults of buckets",
    # These only show more of a condition that has another remedy.
    "List the groups with their nodes": "directory_verbs",
}


def row(*covered, **options):
    """Adds a row. `covered` has words of its remedies, and the manual's sections that it follows."""

    def add(steps):
        ROWS.append((steps, covered, options))
        return steps

    return add


@row("Start node", "a-node-is-lost")
def node_down(cluster):
    cluster.three.kill()
    cluster.write("meanwhile")
    assert cluster.advice("Start node") == "systemctl restart multiraft"
    cluster.three.start()


@row("lost for good: retire it", "List the blocked groups", "The plan shows the group's next move", "the-planner-is-blocked")
def node_lost(cluster):
    cluster.three.kill()
    cluster.follow("lost for good: retire it")
    cluster.follow("List the blocked groups")
    cluster.follow("The plan shows the group's next move")
    cluster.add_node()


@row("take it out of all its groups", has_directory=False)
def node_lost_without_a_directory(cluster):
    cluster.three.kill()
    cluster.follow("take it out of all its groups")
    add_to_tenants(cluster, cluster.add_node())


@row("take it out of the group", has_directory=False)
def member_lost_without_a_directory(cluster):
    cluster.three.kill()
    for tenant in TENANTS:
        cluster.follow("take it out of the group", tenant)
    add_to_tenants(cluster, cluster.add_node())


def add_to_tenants(cluster, node):
    for tenant in TENANTS:
        until("the node is added", lambda tenant=tenant: cluster.ask("group", "add", tenant, "--new", node.api))


@row("hand the group to the planner")
def pinned_group_on_a_lost_node(cluster):
    cluster.ask("group", "pin", "orders")
    cluster.add_node()
    cluster.three.kill()
    cluster.follow("hand the group to the planner")
    cluster.follow("lost for good: retire it")


@row("Then stop it for good")
def retired_node_runs(cluster):
    cluster.add_node()
    cluster.ask("node", "decommission", cluster.three.id)
    until("the node says that it is retired", lambda: cluster.readiness(cluster.three).startswith("RETIRED"))
    cluster.three.stop()
    shutil.rmtree(cluster.three.data)


@row("Resume it")
def planner_paused(cluster):
    cluster.ask("cluster", "pause")
    cluster.follow("Resume it")


@row("If the silent nodes have failed for good")
def mass_failure(cluster):
    spares = [cluster.add_node() for _ in range(2)]
    for tenant, spare in zip(TENANTS, spares, strict=True):
        cluster.ask("group", "move", tenant, "--to", f"{cluster.one.id},{cluster.two.id},{spare.id}")
    cluster.ask("cluster", "set", "--dead-after=5s")
    for spare in spares:
        spare.kill()
    cluster.advice("If the silent nodes have failed for good")
    cluster.ask("group", "manage", *TENANTS)
    cluster.follow("If the silent nodes have failed for good")
    for spare in spares:
        until("the lost node is retired", lambda spare=spare: cluster.ask("node", "retire", spare.id))


@row("go on without them", "found the directory anew", "a-group-has-no-quorum", "the-directory-has-no-leader")
def majority_lost(cluster):
    until("the survivor has all writes", lambda: all(cluster.client(tenant).get("founded") for tenant in TENANTS))
    cluster.two.kill()
    cluster.three.kill()
    cluster.follow("found the directory anew")
    for tenant in TENANTS:
        cluster.follow("go on without them", tenant)
    cluster.add_node()
    cluster.add_node()
    until("the voters are back", lambda: all(len(cluster.client(tenant).members()) == 3 for tenant in TENANTS))
    cluster.await_moves()


@row("Undo it")
def fewer_copies_undone(cluster):
    cluster.ask("group", "move", "orders", "--to", cluster.one.id)
    cluster.follow("Undo it")
    until("the voters are back", lambda: len(cluster.client().members()) == 3)


@row("Or accept it")
def fewer_copies_accepted(cluster):
    cluster.ask("group", "move", "orders", "--to", cluster.three.id)
    cluster.follow("Or accept it")


def reach_quota(cluster):
    cluster.ask("group", "set", "orders", "--quota=1MiB")
    until("the quota is reached", lambda: not cluster.fill(["large"], "v" * 100_000))


@row("Raise it.", "a-disk-is-full")
def quota_raised(cluster):
    reach_quota(cluster)
    cluster.follow("Raise it.")


@row("Forget its history")
def quota_compacted(cluster):
    reach_quota(cluster)
    cluster.follow("Forget its history")


@row("End the alarm")
def alarm(cluster):
    member = cluster.client().members()[0]["ID"]
    cluster.client().call("maintenance/alarm", action="ACTIVATE", memberID=member, alarm="NOSPACE")
    assert cluster.advice("End the alarm") == "etcdctl alarm disarm"
    # The command sends these calls.
    for raised in cluster.client().call("maintenance/alarm", action="GET")["alarms"]:
        cluster.client().call("maintenance/alarm", action="DEACTIVATE", **raised)


@row("Enlarge the disk")
def disk_full(cluster):
    node = cluster.three
    node.stop()
    node.data.rename(f"{node.data}.small")
    node.data.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m", "none", node.data)
    cluster.mounts.append(node.data)
    shutil.copytree(f"{node.data}.small", node.data, dirs_exist_ok=True)
    node.start()
    run("fallocate", "-l", shutil.disk_usage(node.data).free - (40 << 20), node.data / "foreign")
    cluster.write("meanwhile")
    cluster.advice("Enlarge the disk")
    (node.data / "foreign").unlink()


def run_out_of_memory(cluster):
    assert not cluster.fill(f"large/{number:012000}" for number in range(10_000))


@row("Delete keys of that group", "memory-runs-out", flags=["--memory-limit=128MiB"])
def memory_freed(cluster):
    run_out_of_memory(cluster)
    cluster.advice("Delete keys of that group")
    for digits in range(1000):
        prefix = f"large/{digits:011999}"
        if not cluster.client().call("kv/deleterange", key=b64(prefix + "0"), range_end=b64(prefix + ":")).get("deleted"):
            break
    cluster.ask("kv", "compact", "--group", "orders")


@row("Or restart the node with more memory", flags=["--memory-limit=128MiB"])
def memory_raised(cluster):
    run_out_of_memory(cluster)
    cluster.advice("Or restart the node with more memory")
    for node in cluster.nodes:
        node.stop()
        node.arguments.remove("--memory-limit=128MiB")
        node.start()


@row("and the node's URL, key file and credentials", "the-backup-is-late", has_bucket=True)
def backup_late(cluster):
    cluster.ask("backup", "now")
    cluster.bucket.rename(f"{cluster.bucket}.away")
    cluster.bucket.touch()
    cluster.write("meanwhile")
    cluster.advice("and the node's URL, key file and credentials")
    cluster.bucket.unlink()
    Path(f"{cluster.bucket}.away").rename(cluster.bucket)
    cluster.follow("and the node's URL, key file and credentials")


@row("Restart it with the --backup-url", has_bucket=True)
def node_without_a_bucket(cluster):
    node, arguments = cluster.three, cluster.three.arguments
    node.stop()
    node.arguments = [word for word in arguments if not str(word).startswith("--backup")]
    node.start()
    cluster.advice("Restart it with the --backup-url")
    node.stop()
    node.arguments = arguments
    node.start()


def roll_back(cluster, nodes):
    """Sets the volumes of these nodes back. All nodes are stopped afterwards."""
    for node in nodes:
        cluster.copy_volume(node, "earlier")
    for number in range(3):
        cluster.write(f"later-{number}")
    for tenant in TENANTS:
        for node in cluster.nodes:
            until("each node has the writes", lambda tenant=tenant, node=node: node.ask("kv", "get", "--group", tenant, "later-2"))
    for node in cluster.nodes:
        node.kill()
    for node in nodes:
        cluster.swap_volume(node, "earlier")


def cause_conflict(cluster):
    roll_back(cluster, [cluster.one, cluster.two])
    cluster.one.start()
    cluster.two.start()
    cluster.write("other-history")
    cluster.three.start()
    cluster.advice("Start each node on its original volume")


def leave_conflicts(cluster):
    def leave():
        page = cluster.readiness(cluster.three)
        if group := re.match(r"CONFLICT: group (\d+)", page):
            cluster.three.ask("group", "leave", group[1])
        return not group and "CATCHING_UP" not in page

    until("no replica is in conflict", leave)


@row("The replica rejoins when the other voters have a quorum")
def one_volume_rolled_back(cluster):
    roll_back(cluster, [cluster.three])
    for node in cluster.nodes:
        node.start()


@row("Start each node on its original volume")
def conflict_undone(cluster):
    cause_conflict(cluster)
    for node in (cluster.one, cluster.two):
        cluster.swap_volume(node, "latest")
        node.start()


@row("run `multiraft group leave`")
def conflict_given_up(cluster):
    cause_conflict(cluster)
    leave_conflicts(cluster)


@row()
def blocked_refill_outlasts_a_restart(cluster):
    def is_dropped():
        return cluster.ask("cluster", "plan").count("a further voter") >= len(TENANTS)

    cluster.ask("node", "maintain", cluster.three.id)
    cause_conflict(cluster)
    leave_conflicts(cluster)
    until("the tenants have dropped the voter", is_dropped)
    cluster.three.kill()
    cluster.three.start()
    until("the node has started", lambda: cluster.readiness(cluster.three).startswith(("REFILLING", "ok")))
    assert cluster.readiness(cluster.three).startswith("REFILLING")
    cluster.ask("node", "activate", cluster.three.id)


@row("A pinned group needs `group manage`", "other-obstacles")
def conflict_of_a_pinned_group(cluster):
    cluster.ask("group", "pin", "orders")
    cause_conflict(cluster)
    leave_conflicts(cluster)
    cluster.follow("A pinned group needs `group manage`")
    until("a rolling update waits", lambda: cluster.readiness(cluster.three).startswith("REFILLING"))
    assert attempt(PROGRAM, "cluster", "status", "--check", "--endpoint", cluster.one.api).returncode == 1
    cluster.ask("group", "manage", "orders")


@row("join again, once the group has a leader", has_directory=False)
def conflict_without_a_directory(cluster):
    cause_conflict(cluster)
    leave_conflicts(cluster)
    for tenant in TENANTS:
        cluster.follow("join again, once the group has a leader", tenant)


def create_alone(node, group):
    node.ask("group", "create", group, f"--member={node.id}=127.0.0.1:{node.port + 1}")


def member_flags(cluster):
    return [f"--member={node.id}=127.0.0.1:{node.port + 1}" for node in cluster.nodes]


@row()
def group_created_at_two_of_its_nodes(cluster):
    members = member_flags(cluster)
    for node in (cluster.one, cluster.two):
        node.ask("group", "create", "77", *members)
    cluster.advice("A pinned group needs `group manage`")
    assert cluster.readiness(cluster.three).startswith("ok")
    cluster.three.ask("group", "create", "77", *members)


def pinned_group_on_an_older_volume(cluster, group, create):
    def has_started():
        records = cluster.ask("group", "list", "--json")
        return group in records and "founders" not in records and "awaitsBootstraps" not in records

    cluster.copy_volume(cluster.three, "older")
    create()
    until("all members have started", has_started)
    cluster.swap_volume(cluster.three, "older")
    cluster.three.start()
    cluster.advice("A pinned group needs `group manage`")
    until("a rolling update waits", lambda: cluster.readiness(cluster.three).startswith("REFILLING"))
    cluster.ask("group", "manage", group)


@row()
def older_volume_lacks_a_group_on_chosen_nodes(cluster):
    nodes = ",".join(str(node.id) for node in cluster.nodes)
    pinned_group_on_an_older_volume(cluster, "chosen", lambda: cluster.ask("group", "create", "chosen", "--nodes", nodes))


@row()
def older_volume_lacks_a_group_created_by_hand(cluster):
    def create():
        for node in cluster.nodes:
            node.ask("group", "create", "7777", *member_flags(cluster))

    pinned_group_on_an_older_volume(cluster, "7777", create)


@row("A paused planner needs `cluster resume`")
def conflict_beside_a_paused_planner(cluster):
    cluster.ask("cluster", "pause")
    cause_conflict(cluster)
    leave_conflicts(cluster)
    cluster.advice("A paused planner needs `cluster resume`")
    cluster.ask("cluster", "resume")


@row("Compare the replicas", "Delete each replica of the wrong side", has_directory=False)
def group_created_twice(cluster):
    for node in (cluster.one, cluster.three):
        create_alone(node, "77")
    cluster.follow("Compare the replicas")
    # The wrong side has one member, so the command needs the permission that its error names.
    cluster.three.ask("group", "leave", "77", "--delete-group")
    for node in (cluster.two, cluster.three):
        cluster.one.ask("group", "add", "77", "--new", node.api)


@row("Rename all of them but one", has_directory=False)
def name_used_twice(cluster):
    for node, other, group in ((cluster.two, cluster.three, "77"), (cluster.three, cluster.two, "78")):
        other.stop()
        create_alone(node, group)
        node.ask("group", "rename", group, "twin")
        other.start()
    cluster.follow("Rename all of them but one", new_name="other")


@row("replicas-differ")
def replica_replaced_by_hand(cluster):
    cluster.three.ask("group", "export", "orders", cluster.folder / "saved.db", "--allow-stale")
    cluster.three.ask("group", "leave", "orders")
    until("the node is added", lambda: cluster.one.ask("group", "add", "orders", "--new", cluster.three.api))
    until("the group is managed", lambda: cluster.one.ask("group", "manage", "orders"))
    until("the voters are back", lambda: [member.get("isLearner") for member in cluster.client().members()] == [None] * 3)


@row("the-log-is-corrupt")
def log_corrupt(cluster):
    node, value = cluster.three, "a value that rots"
    cluster.client().put("rotten", value)
    until("the node has the value", lambda: node.ask("kv", "get", "--group", "orders", "rotten"))
    cluster.write("afterwards")
    until("the node has later entries", lambda: node.ask("kv", "get", "--group", "orders", "afterwards"))
    node.kill()
    for file in (node.data / "log").iterdir():
        if file.is_file() and value.encode() in (content := file.read_bytes()):
            file.write_bytes(content.replace(value.encode(), value.upper().encode()))
    assert not node.try_start()
    listed = attempt(PROGRAM, "log", "repair", node.data)
    groups = re.search(r"--quarantine ([\d,]+)", listed.stdout + listed.stderr)
    assert groups, listed
    run(PROGRAM, "log", "repair", node.data, "--quarantine", groups[1])
    node.start()


def check_coverage():
    covered = [words for _, row_words, _ in ROWS for words in row_words] + list(ELSEWHERE)
    sources = "".join(file.read_text() for file in (REPOSITORY / "server/service/src/console").glob("diagnosis*/*.rs"))
    sources += (REPOSITORY / "server/service/src/console/diagnosis.rs").read_text()
    texts = re.findall(r'\b(?:remedy|last_resort)\(\s*(?:format!\(\s*)?"([^"]+)"', sources)
    sections = re.findall(r"runbook: \S+#(\S+)", (DEPLOY / "monitoring/alerts.yml").read_text())
    assert texts and sections
    missing = [text for text in texts if not any(words in text for words in covered)]
    missing += [section for section in sections if section not in covered]
    assert not missing, f"no row covers {missing}"


def play(slots, steps, options):
    """Returns None, or the report of the row's failure."""
    slot = slots.get()
    cluster = Cluster(steps.__name__, slot, **options)
    try:
        cluster.found()
        steps(cluster)
        cluster.check()
        print(f"passed: {steps.__name__}", flush=True)
    except Exception:  # noqa: BLE001 - the other rows go on, and the test fails at its end
        ends = [f"--- {node.log}\n" + "\n".join(node.log.read_text().splitlines()[-10:]) for node in cluster.nodes]
        return "\n".join([f"FAILED: {steps.__name__}", traceback.format_exc(), *ends])
    finally:
        cluster.end()
        slots.put(slot)
    return None


def test():
    assert os.geteuid() == 0, "the test mounts a small volume, so it needs root"
    check_coverage()
    slots = queue.SimpleQueue()
    for slot in range(PARALLEL_CLUSTERS):
        slots.put(slot)
    rows = [(steps, options) for steps, _, options in ROWS if steps.__name__ in sys.argv[4:] or not sys.argv[4:]]
    with ThreadPoolExecutor(PARALLEL_CLUSTERS) as pool:
        failures = [failure for failure in pool.map(lambda chosen: play(slots, *chosen), rows) if failure]
    assert rows and not failures, "\n\n".join(failures)


if __name__ == "__main__":
    main(test)
