#!/usr/bin/env python3
"""The procedures of etcd's operations guide have the same outcomes on etcd and on `multiraft etcd`."""

import base64
import hmac
import re
import shutil
from pathlib import Path

from etcd_members import Member, certify, compare, form, reference
from json_calls import Endpoint, b64, tls
from support import main, need, run, until

EXISTING, REMOVED = "--initial-cluster-state=existing", "the member has been permanently removed from the cluster"
SERIES = "mvcc_put_total", "mvcc_delete_total", "debugging_mvcc_keys_total", "debugging_mvcc_watcher_total", "server_has_leader"


def write(client, key):
    """A repetition changes nothing, so the revisions are equal."""
    put = {"request_put": {"key": b64(key), "value": b64("v")}}
    until(f"{key} is written", lambda: client.call("kv/txn", compare=[{"key": b64(key), "version": 0}], success=[put]))


def contents(client):
    found = until("a range", lambda: client.call("kv/range", key=b64("\0"), range_end=b64("\0")))
    return found["header"]["revision"], [(kv["key"], kv["mod_revision"], kv.get("lease")) for kv in found.get("kvs", [])]


def refusal(client, **fields):
    """The response to a range. A change of the leader gives 503, so the call is then repeated."""

    def ask():
        response = client.attempt("kv/range", {"key": b64("a"), **fields})
        assert response[0] != 503, response
        return response

    return until("a range gets a response", ask)


def outcome(step, cluster):
    """Each member lists the cluster as voters, and has the same keys after a write."""
    write(cluster[-1].client, step)
    assert all((one.data / "member/snap/db").is_file() for one in cluster), step
    expected = [(one.name, one.peers, None) for one in cluster]
    for member in cluster:

        def is_listed(member=member):
            found = sorted((one.get("name", ""), one["peerURLs"], one.get("isLearner")) for one in member.client.members())
            assert found == expected, found
            return True

        until(f"{step}: the members at {member.data}", is_listed)
    states = [contents(member.client) for member in cluster]
    assert all(state == states[0] for state in states), states
    return step, states[0]


def checks(member, *pages):
    """The status and the verdicts of each page. The reasons of failures are each system's own."""
    found = [until(page, lambda page=page: member.client.page(page)) for page in pages]
    return [(status, sorted(re.findall(r"^\[.\]\w+ \w+|^ok$|RAFT NO LEADER(?=.})", text, re.M))) for status, text in found]


def add(cluster, new, *flags):
    cluster[0].ctl("member", "add", new.name, f"--peer-urls={','.join(new.peers)}", *flags)
    new.start(cluster, EXISTING)
    new.ready()


def grow(cluster):
    one, two, three = cluster
    form([one])
    one.client.call("lease/grant", ID=7, TTL=9000)
    one.client.call("kv/put", key=b64("leased"), lease=7)
    page = one.client.page("/metrics")[1]
    yield "series", [float(re.search(rf"^etcd_{name} (.*)", page, re.M)[1]) for name in SERIES]
    for name in 'etcd_server_version{server_version="3.7.', "etcd_server_id{", "etcd_server_slow_apply_total", "process_start_time_seconds":
        assert f"\n{name}" in page, name
    yield "checks", checks(one, "/readyz?verbose", "/livez?verbose=1", "/livez/serializable_read", "/readyz/data_corruption", "/readyz/x")
    pages = "/health", "/livez", "/readyz", "/readyz/data_corruption", "/version", "/metrics"
    yield "HAProxy's bare check", one.client.page("/", "OPTIONS")[0]
    yield "methods", [one.client.page(path, method)[0] for path in pages for method in ("OPTIONS", "POST")]
    add([one, two], two, "--learner")
    yield "a learner's checks", checks(two, "/readyz/non_learner", "/readyz?exclude=linearizable_read", "/livez")
    one.ctl("member", "promote", one.id_of(two))
    three.peers.append(three.url(2))
    add(cluster, three)
    yield outcome("grow", cluster)


def replace(cluster):
    one, _, three = cluster
    three.kill()
    write(one.client, "while one is down")
    one.ctl("member", "remove", one.id_of(three))
    three.start(cluster)
    three.ends(REMOVED)  # etcd exits with 0 or 1 by chance
    shutil.rmtree(three.data / "member")
    three.peers.pop()
    add(cluster, three)
    yield outcome("replace", cluster)


def move(cluster):
    one, two, _ = cluster
    two.kill()
    write(one.client, "while one moves")
    one.ctl("member", "update", one.id_of(two), f"--peer-urls={two.url(2)}")
    old, two.data, two.peers = two.data, Path(f"{two.data}-moved"), [two.url(2)]
    two.data.mkdir()
    run("cp", "-a", old / "member", two.data)
    shutil.rmtree(old)
    two.start()
    two.says("established TCP streaming connection with remote peer")
    yield outcome("move", cluster)


def restore(cluster, file, *flags):
    for member in cluster:
        member.kill()
        shutil.rmtree(member.data)
        run(reference(), "snapshot", "restore", file, *member.identity(cluster), *flags)


def back_up_and_restore(cluster):
    one, two, three = cluster
    one.client.enable_users()
    one.ctl("--user=root:secret", "snapshot", "save", f"{one.data}.db")
    one.ctl("--user=root:secret", "put", "after the backup", "v")
    restore(cluster, f"{one.data}.db", "--bump-revision=1000", "--mark-compacted")
    # Any majority starts, and needs no initial-* flag.
    for member in two, three:
        member.start()
    two.ready()
    one.start(cluster)
    one.ready()
    yield "users", refusal(one.client)
    yield "status", until("the status", lambda: one.client.call("auth/status"))["enabled"]
    text = "cm9vdA.99.9999999999"
    blank = base64.urlsafe_b64encode(hmac.digest(bytes(32), text.encode(), "sha256")).decode().rstrip("=")
    yield "a token with a blank key", refusal(Endpoint(one.port, authorization=f"{text}.{blank}"))
    three.ctl("--user=root:secret", "auth", "disable")
    two.restart()
    yield outcome("restore", cluster)
    yield "history", refusal(one.client, revision=3)


def recover(cluster):
    one, two, three = cluster
    two.kill()
    three.kill()
    until("the leader is missed", lambda: "etcd_server_has_leader 0" in one.client.page("/metrics")[1])
    yield "a survivor's checks", checks(one, "/health", "/livez", "/readyz?exclude=linearizable_read&verbose")
    one.ctl("snapshot", "save", f"{one.data}-survivor.db")
    one.restart(cluster, "--force-new-cluster")
    yield outcome("force", [one])
    one.restart(cluster)
    for member in two, three:
        member.start(cluster)
    for member in two, three:
        member.ends(REMOVED)
    one.kill()
    three.restart(cluster, "--force-new-cluster")
    yield "a member that was left out keeps its data", three.client.get("move")
    three.kill()
    one.restart(cluster)
    shutil.rmtree(two.data / "member")
    add([one, two], two)
    yield outcome("recover", [one, two])
    for member in cluster:
        member.peers = [member.url(1, "https")]
    restore(cluster, f"{one.data}-survivor.db")


def rotate(cluster):
    """Replaces the authority: members trust both, get new certificates while they run, and then trust the new one."""
    own = f"{cluster[0].data}-own"

    def install(name):
        for end in "pem", "key":
            shutil.copy(f"{name}.{end}", f"{own}.{end}")

    def trust(member, authorities):
        files = f"cert-file={own}.pem", f"key-file={own}.key", f"trusted-ca-file={authorities}"
        member.flags = [f"--{side}{file}" for side in ("", "peer-") for file in files]
        member.flags.append(f"--listen-client-urls={member.url(0)},{member.url(3, 'https')}")

    def admits(member, authority, certificate):
        try:
            return Endpoint(member.port + 3, tls(authority, certificate)).page("/version")[0] == 200
        except OSError:
            return False

    install("old")
    for member in cluster:
        trust(member, "both.pem")
    form(cluster)
    yield outcome("the survivor's snapshot", cluster)
    install("new")
    for member in cluster:
        until("the new certificate is shown", lambda member=member: admits(member, "new-ca.pem", "old"))
    for member in cluster:
        trust(member, "new-ca.pem")
        member.restart()
    yield outcome("rotate", cluster)
    yield "clients", [admits(member, "new-ca.pem", name) for member in cluster for name in ("old", "new")]


def observe(system):
    cluster = [Member(system, number) for number in (1, 2, 3)]
    for procedure in grow, replace, move, back_up_and_restore, recover, rotate:
        yield from procedure(cluster)
    for member in cluster:
        member.kill()


def directories_are_not_confused():
    ours, theirs = Member("multiraft", 1), Member("etcd", 1)
    assert (ours.data / "member/restored/snap/db").is_file()
    ours.start((), f"--data-dir={theirs.data}")
    assert ours.ends("an etcd has run") == 1
    theirs.start((), f"--data-dir={ours.data}")
    assert theirs.ends("invalid database") != 0

    # Members with different snapshots must not form a cluster.
    pair = [Member("multiraft", number) for number in (4, 5)]
    for member, file in zip(pair, ("etcd-1.db", "etcd-1-survivor.db"), strict=True):
        run(reference(), "snapshot", "restore", file, *member.identity(pair))
    pair[0].start()
    until("the first one has its data", lambda: pair[0].client.page("/readyz/serializable_read")[0] == 200)
    pair[1].start()
    assert pair[1].ends("the same restore") == 1


def a_former_majority_keeps_its_writes():
    """Its members meet the forced cluster while they have a leader of their own."""
    one, *others = cluster = [Member("multiraft", number) for number in (6, 7, 8)]
    form(cluster)
    outcome("common", cluster)
    for member in cluster:
        member.kill()
    one.restart(cluster, "--force-new-cluster")
    one.kill()
    for member in others:
        member.start()
    write(others[0].client, "later")
    one.start()
    for member in others:
        assert member.ends("this member keeps its data") == 0
    one.kill()
    for member in others:
        member.restart(cluster, "--force-new-cluster")
        assert member.client.get("later") == "v"
        member.kill()


def test():
    need("openssl")
    for name in "old", "new":
        certify(f"{name}-ca", f"{name}-ca", None)
        certify(name, name, "IP:127.0.0.1", f"{name}-ca")
    Path("both.pem").write_text(Path("old-ca.pem").read_text() + Path("new-ca.pem").read_text())
    compare(observe)
    directories_are_not_confused()
    a_former_majority_keeps_its_writes()


main(test)
