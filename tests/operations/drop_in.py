#!/usr/bin/env python3
"""The program under the name `etcd`: founding, joining, removal, peer certificates, and the data of a real etcd."""

import http.client
import json
import ssl
from pathlib import Path

from etcd_members import certify
from json_calls import Endpoint, b64, tls
from support import BASE_PORT, PATIENCE_SECONDS, PROGRAM, Process, attempt, main, need, run, until


class Member(Process):
    def __init__(self, number, scheme="https", certificate="peer"):
        self.name, self.port = f"m{number}", BASE_PORT + 2 * number
        self.api = f"127.0.0.1:{self.port}"
        self.url, self.client = f"{scheme}://127.0.0.1:{self.port + 1}", Endpoint(self.port)
        self.flags = ["-name", self.name, f"--listen-peer-urls={self.url}", "--listen-client-urls", f"http://127.0.0.1:{self.port}"]
        if scheme == "https" and certificate:
            self.flags += ["--peer-cert-file", f"{certificate}.pem", "--peer-key-file", f"{certificate}.key"]
            self.flags += ["--peer-trusted-ca-file", "ca.pem", "--peer-client-cert-auth", "--peer-cert-allowed-cn", "peer"]

    def command(self, cluster, *flags):
        return ["./etcd", *self.flags, "--initial-cluster", ",".join(f"{one.name}={one.url}" for one in cluster), *flags]

    def start(self, cluster, *flags):
        self.spawn(self.name, *self.command(cluster, *flags))


def refused(cause, command):
    ended = attempt(*command)
    assert ended.returncode != 0 and cause in ended.stderr, ended


def members_come_and_go():
    founders = one, two, three = [Member(number) for number in (1, 2, 3)]
    refused("--initial-advertise-peer-urls has", one.command(founders, f"--initial-advertise-peer-urls={two.url}"))
    for member in one, two:
        member.start(founders, "--enable-pprof", "--max-wals=3")
    one.says("this group waits for that node")
    three.start(founders[::-1])
    one.says("ready to serve client requests")
    one.says("enable-pprof, max-wals")
    one.client.put("a", "1")
    assert three.client.get("a") == "1"
    until("all have names", lambda: [member.get("name") for member in one.client.members()] == ["m1", "m2", "m3"])

    # The order of kubeadm: a learner is added, then started, then promoted.
    four, existing = Member(4), "--initial-cluster-state=existing"
    added = two.client.call("cluster/member/add", peerURLs=[four.url], isLearner=True)["member"]["ID"]
    two.client.refuses(400, "in sync with leader", "cluster/member/promote", {"ID": added})
    refused("--initial-cluster-state existing", four.command([*founders, four]))
    four.start([*founders, four], existing)
    four.says("ready to serve client requests")
    four.kill()
    for member in founders:
        until("the learner is missed", lambda member=member: f'connected{{peer="{added}"}} 1' not in member.client.page("/metrics")[1])
    for member in one, two:
        member.client.refuses(400, "in sync with leader", "cluster/member/promote", {"ID": added})
    four.start([*founders, four], existing)
    until("the learner is promoted", lambda: one.client.call("cluster/member/promote", ID=added))
    assert four.client.get("a") == "1"

    # A member without its data must not vote under its old id.
    three.kill()
    refused("already been bootstrapped", three.command(founders, "--data-dir=empty"))
    until("the member is removed", lambda: one.client.call("cluster/member/remove", ID="3"))
    refused("already been bootstrapped", three.command(founders, "--data-dir=empty"))
    until("it is added again", lambda: one.client.call("cluster/member/add", peerURLs=[three.url]))
    three.start([*founders, four], existing, "--data-dir=empty")
    until("four members vote", lambda: [member.get("isLearner") for member in three.client.members()] == [None] * 4)

    until("a running member is removed", lambda: one.client.call("cluster/member/remove", ID=added))
    assert four.process.wait(PATIENCE_SECONDS) == 0
    for member in one, two:
        member.kill()
    two.start([Member(2, scheme="http")])  # the data directory counts, and not the flag
    three.client.put("b", "2")
    assert two.client.get("b") == "2"

    for number, certificate, cause in (5, "other-host", "192.0.2.1"), (6, "other-name", "stranger"):
        stranger = Member(number, certificate=certificate)
        stranger.start([two, stranger], existing)
        two.says(cause)
        stranger.kill()
        assert not Path(f"{stranger.name}.etcd").exists()
    return two


def data_is_imported(source):
    run(PROGRAM, "group", "export", "1", "snapshot.db", "--endpoint", f"127.0.0.1:{source.port}")
    member = Member(7, scheme="http")
    Path("old/member/wal").mkdir(parents=True)
    Path("old/member/wal/0000000000000001-0000000000000009.wal").touch()
    refused("multiraft etcd --import", member.command([member], "--data-dir=old"))
    assert [path.name for path in Path("old").iterdir()] == ["member"]
    Path("damaged.db").write_bytes(Path("snapshot.db").read_bytes()[:-100])
    refused("etcd:", member.command([member], "--import=damaged.db"))
    member.start([member], "--import=snapshot.db")
    assert member.client.get("b") == "2"
    cluster_id = member.client.put("b", "3")["header"]["cluster_id"]
    member.kill()
    member.start([member], "--import=snapshot.db", "--data-dir=again")
    assert member.client.put("b", "4")["header"]["cluster_id"] != cluster_id
    assert [path.name for path in Path("again").iterdir()] == ["member"]
    member.kill()
    member.start([member], "--import=snapshot.db")
    assert member.client.get("b") == "3"

    # The node's own services close when the group has users.
    member.client.enable_users()
    for verb in ["group", "delete", "1", "--confirm", "1"], ["group", "export", "1", "stolen.db"], ["group", "create", "2"]:
        assert attempt(PROGRAM, *verb, "--endpoint", f"127.0.0.1:{member.port}").returncode == 1, verb
    member.client.refuses(400, "user name is empty", "cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]})


def a_member_that_is_behind_lets_nobody_in():
    founders = one, _, late = [Member(number, scheme="http") for number in (10, 11, 12)]
    for member in founders:
        member.start(founders)
    for member in founders:
        member.says("ready to serve client requests")
    late.kill()
    for at in range(30):
        one.client.put(f"k{at}", "x" * 500_000)
    one.client.enable_users()
    late.start(founders)
    path, get = "kv/range", {"key": b64("k0"), "serializable": True}
    status, error = until("the member listens", lambda: late.client.attempt(path, get))
    assert status == 400 and "user name is empty" in error["message"], status
    for member in founders:
        member.kill()


def certificates_are_made_or_demanded():
    pair = one, two = [Member(number, certificate=None) for number in (8, 9)]
    secure = BASE_PORT + 50
    both = f"--listen-client-urls=http://127.0.0.1:{one.port},https://127.0.0.1:{secure}"
    files = ["--cert-file=peer.pem", "--key-file=peer.key", "--trusted-ca-file=ca.pem", "--client-cert-auth=true"]
    one.start(pair, "--peer-auto-tls", both, *files, "--tls-min-version=TLS1.3")
    two.start(pair, "--peer-auto-tls")
    Endpoint(secure, tls("ca.pem", "other-name")).put("a", "1")
    assert (one.client.get("a"), two.client.get("a")) == ("1", "1")
    old = tls("ca.pem", "peer")
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    for context in tls("ca.pem"), old:
        try:
            Endpoint(secure, context).attempt("kv/range", {"key": b64("a")})
        except OSError:
            continue
        raise AssertionError("the handshake has passed")


def each_url_serves_only_its_protocols():
    member, pages = Member(13, scheme="http"), Member(14)
    flags = [f"--listen-client-urls=https://{member.api},unixs://127.0.0.1:0", f"--listen-client-http-urls=http://{pages.api}"]
    flags += ["--cert-file=peer.pem", "--key-file=peer.key", "--trusted-ca-file=ca.pem", "--client-cert-auth"]
    by_socket = ["curl", "-sf", "--noproxy", "*", "--unix-socket", "127.0.0.1:0", "--cacert", "ca.pem", "https://127.0.0.1/version"]
    for gateway, status in ("true", 200), ("false", 404):
        member.start([member], *flags, f"--enable-grpc-gateway={gateway}")
        until("the member is healthy", lambda: pages.client.page("/health")[0] == 200)
        for endpoint in pages.client, Endpoint(member.port, tls("ca.pem", "peer")):
            assert endpoint.attempt("kv/range", {"key": b64("a")})[0] == status
        assert pages.client.open("POST", "/console/etcdserverpb.KV/Range", "{}").status == 404
        assert attempt(PROGRAM, "kv", "put", "a", "1", "--endpoint", pages.api).returncode == 1
        assert attempt(*by_socket).returncode != 0
        assert "etcdserver" in run(*by_socket, "--cert", "peer.pem", "--key", "peer.key")
        member.kill()


def passwords_are_turned_off():
    member, login = Member(15, scheme="http"), {"name": "root", "password": "secret"}
    member.start([member])
    member.client.put("a", "1")
    member.client.enable_users()
    root = Endpoint(member.port, authorization=member.client.call("auth/authenticate", **login)["token"])
    assert root.get("a") == "1"
    member.kill()
    member.start([member], "--auth-token=")
    until("the member listens", lambda: member.client.page("/version"))
    member.client.refuses(400, "authentication failed", "auth/authenticate", login)
    root.refuses(401, "invalid auth token", "kv/range", {"key": b64("a")})
    member.kill()


def a_watch_stream_outlives_its_token():
    member, key = Member(16, scheme="http"), {"key": b64("a")}
    member.start([member], "--auth-token-ttl=3")
    member.client.put("a", "1")
    member.client.enable_users()
    request = json.dumps({"create_request": key}).encode() + b"\n"
    chunk = b"%x\r\n%s\r\n" % (len(request), request)

    def login():
        return Endpoint(member.port, authorization=member.client.call("auth/authenticate", name="root", password="secret")["token"])

    def open_stream(user):
        link = http.client.HTTPConnection(member.api, timeout=PATIENCE_SECONDS)
        link.request("POST", "/v3/watch", chunk, user.headers | {"transfer-encoding": "chunked"})
        responses = link.getresponse()
        return is_created(responses) and (user, link, responses)

    def is_created(responses):
        return not json.loads(responses.readline())["result"].get("canceled")

    root, link, responses = until("a stream opens", lambda: open_stream(login()))
    until("the token expires", lambda: root.attempt("kv/range", key)[0] == 401)
    link.send(chunk)
    assert is_created(responses) and not open_stream(root)
    until("the password changes", lambda: login().call("auth/user/changepw", name="root", password="secret"))
    link.send(chunk)
    assert not is_created(responses)
    member.kill()


def test():
    need("openssl", "curl")
    Path("etcd").symlink_to(PROGRAM)
    assert run("./etcd", "--version").startswith("etcd Version: 3.7")
    certify("ca", "ca", None)
    certify("peer", "peer", "IP:127.0.0.1")
    certify("other-host", "peer", "IP:192.0.2.1")
    certify("other-name", "stranger", "IP:127.0.0.1")
    data_is_imported(members_come_and_go())
    a_member_that_is_behind_lets_nobody_in()
    certificates_are_made_or_demanded()
    each_url_serves_only_its_protocols()
    passwords_are_turned_off()
    a_watch_stream_outlives_its_token()


main(test)
