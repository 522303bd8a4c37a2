"""Changes of members while the two versions of a rolling upgrade are mixed, under its load.

A side is a group's id, its leader, and a guest: a node of the other version that joins and leaves. Two sides cover both directions.
"""

import itertools
import json
import shutil
from concurrent.futures import ThreadPoolExecutor

from etcd import call
from support import PROGRAM, attempt, fetch, run, until
from upgrade_load import GROUPS, check_data, progress

# A stalled machine may cause an election, after which a step is repeated.
ATTEMPTS = 10


def program(node):
    return node.process.args[0]


def endpoints(*nodes):
    return "--endpoint", ",".join(node.api for node in nodes), "--timeout", "60s"


def replicas(node):
    status = json.loads(node.ask("node", "status", "--json"))
    return {replica["groupId"]: replica for replica in status.get("groups", [])}


def group_ids(nodes):
    by_name = {replica.get("name"): group for node in nodes for group, replica in replicas(node).items()}
    return [by_name[name] for name in GROUPS]


def await_members(entry, group, nodes, witness=None):
    roles = {node.id: "WITNESS" if node is witness else "MEMBER" for node in nodes}

    def has_roles():
        found = {member["nodeId"]: member["role"] for member in replicas(entry)[group]["members"]}
        assert found == roles, found
        return True

    until(f"group {group} has the members {roles}", has_roles)


def await_deletion(node, group):
    until(f"node {node.id} has deleted its replica of group {group}", lambda: group not in replicas(node))


def check(nodes, writers):
    progress([writer for writer in writers if writer.node in nodes])
    check_data(nodes, writers)


def on_both(sides, step):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda side: step(*side), sides))


def lead(node, group):
    """Returns the node's term as the leader. Only a voter that has caught up can lead."""

    def term():
        node.ask("group", "transfer", group, "--to", node.id)
        replica = replicas(node)[group]
        return replica.get("role") == "LEADER" and replica["term"]

    return until(f"node {node.id} leads group {group}", term)


def under(leader, group, step):
    """Repeats a step until this node has led throughout. A failure of the step is not repeated."""
    for _ in range(ATTEMPTS):
        term = lead(leader, group)
        step()
        if replicas(leader)[group]["term"] == term:
            return
    raise AssertionError(f"node {leader.id} does not stay the leader of group {group}")


def remove(group, entry, node):
    entry.ask("group", "remove", group, "--node", node.id)
    await_deletion(node, group)


def join(group, leader, node, role="member"):
    """A node that is a member already leaves first."""

    def add():
        done = attempt(PROGRAM, "group", "add", group, "--new", node.api, "--role", role, *endpoints(leader))
        assert "first deletes its old replica" not in done.stderr, done
        return done

    def step():
        if group in replicas(node):
            remove(group, leader, node)
        done = until(f"node {node.id} has no replica from before a recovery", add)
        assert done.returncode == 0, done

    under(leader, group, step)


def wipe(node, leader, bootstrap):
    """A wiped node heals when it gets the founding calls of its groups."""
    group, groups = group_ids([leader])[0], list(replicas(node))

    def step():
        node.kill()
        shutil.rmtree(node.data)
        node.start(program(node))
        bootstrap(groups)
        until(f"node {node.id} is ready", lambda: fetch(f"http://{node.metrics}/readyz"))

    under(leader, group, step)
    lead(node, group)


def recover(new, old, lost):
    """Each version recovers one group of these four voters. Each quorum has a survivor, so no acknowledged write may be lost."""
    by_old, by_new = groups = group_ids([new])
    leaders = {by_old: old, by_new: new}

    def end(node, group):
        replica = replicas(node)[group]
        return int(replica["lastTerm"]), int(replica["lastIndex"])

    # The last leader has the most complete log, unless an election has come before the kill.
    for _ in range(ATTEMPTS):
        for group, leader in leaders.items():
            await_members(leader, group, [new, old, *lost])
            lead(leader, group)
        for node in lost:
            node.kill()
        until("no group has a leader", lambda: not any(replicas(n)[g].get("leaderId") for n in (new, old) for g in groups))
        if end(old, by_old) >= end(new, by_old) and end(new, by_new) >= end(old, by_new):
            break
        for node in lost:
            node.start(program(node))
    else:
        raise AssertionError("a follower always has the most complete log")

    # Of two equal logs, the command chooses that of the lower id. The older version therefore gets the call itself.
    verb = [PROGRAM, "group", "recover-quorum", by_new, "--survivors", f"{new.id},{old.id}", *endpoints(new, old)]
    plan = run(*verb)
    assert f"Node {new.id} goes on" in plan, plan
    run(*verb, "--confirm", plan.split()[-1])
    term, index = end(old, by_old)
    seen = (3, index), (4, term), (5, int(replicas(old)[by_old]["membershipIndex"]))
    call(old, str(by_old), "multiraft.admin.v1.Admin/RecoverQuorum", (1, by_old), (2, new.id), (2, old.id), *seen)
    for group in groups:
        for node in new, old:
            await_members(node, group, [new, old])


def change_by_hand(nodes, guests, writers):
    """Members join, leave and return, and both guests are then lost. Only the first node and the first guest run the new version."""
    new, old, third = nodes
    orders, bills = group_ids(nodes)
    sides = (orders, old, guests[0]), (bills, new, guests[1])

    def return_as_witness(group, leader, guest):
        """The guest is removed while it leads."""
        lead(guest, group)
        remove(group, leader, guest)
        join(group, leader, guest, "witness")
        await_members(leader, group, [*nodes, guest], witness=guest)
        lead(old if leader is new else new, group)

    def replace_third(group, leader, guest):
        lead(third, group)
        remove(group, leader, third)
        join(group, leader, next(other for other in guests if other is not guest))

    on_both(sides, join)
    # Without the third node, each election, write and read needs the guest.
    third.kill()
    on_both(sides, return_as_witness)
    check([new, old], writers)
    on_both(sides, join)
    for group, leader, guest in sides:
        await_members(leader, group, [*nodes, guest])
    check([new, old], writers)
    third.start(program(third))

    on_both(sides, replace_third)
    check([new, old, *guests], writers)
    recover(new, old, guests)
    on_both([(group, leader, third) for group, leader, _ in sides], join)
    check(nodes, writers)


def change_by_planner(nodes, writers):
    """Groups move away from a node and back, and are then recovered without the last two nodes.

    The first and the third node run the new version. The first two must be a quorum of the directory.
    """
    new, old, *guests = nodes
    orders, bills = group_ids(nodes)
    sides = (orders, old, guests[0]), (bills, new, guests[1])

    def move(group, target, source):
        """Nothing changes if the group is there already."""
        new.ask("group", "move", group, "--to", f"{new.id},{old.id},{target.id}")
        await_members(new, group, [new, old, target])
        await_deletion(source, group)

    def away_and_back(group, leader, guest):
        other = next(node for node in guests if node is not guest)
        move(group, guest, other)
        lead(guest, group)
        move(group, other, guest)

        def step():
            move(group, other, guest)
            move(group, guest, other)

        under(leader, group, step)
        join(group, leader, other)

    on_both(sides, away_and_back)
    check(nodes, writers)
    recover(new, old, guests)
    for node in guests:
        node.start(program(node))
    for node, group in itertools.product(guests, (orders, bills)):
        await_deletion(node, group)
    check(nodes, writers)


def readmit(leader, guests):
    """Each group gets back one node that its recovery has left out."""
    on_both([(group, leader, guest) for group, guest in zip(group_ids([leader]), guests, strict=True)], join)


def replace_etcd_member(cluster, leader, member):
    """A leader is removed. It then joins under another leader, with an empty data directory."""

    def is_listed():
        return any(found.get("peerURLs") == member.peers for found in leader.client.members())

    def leave():
        until("the removal", lambda: not is_listed() or leader.client.call("cluster/member/remove", ID=member.id))
        member.kill()
        shutil.rmtree(member.data)

    def step():
        if member.data.exists():
            leave()
        until("the addition", lambda: is_listed() or leader.client.call("cluster/member/add", peerURLs=member.peers))
        member.start(cluster, "--initial-cluster-state=existing")
        member.id = until(f"{member.name} serves", member.status)["nodeId"]
        await_members(leader, 1, cluster)

    lead(member, 1)
    leave()
    under(leader, 1, step)
    lead(member, 1)
