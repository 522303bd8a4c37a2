"""Members of etcd and of `multiraft etcd`, driven alike. The fourth argument is the program of `tests/etcd/clients`."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from json_calls import Endpoint
from support import BASE_PORT, PATIENCE_SECONDS, PROGRAM, Process, run, until


def reference():
    return sys.argv[4]


def certify(name, common_name, hosts, authority="ca"):
    """Writes NAME.pem and NAME.key. A certificate without hosts is an authority."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
    leaf = ["-CA", f"{authority}.pem", "-CAkey", f"{authority}.key"]
    leaf += ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={hosts}"]
    run("openssl", "req", "-x509", *key, "-days", 2, "-subj", f"/CN={common_name}", *(leaf if hosts else []))


class Member(Process):
    """A member may use its `port` and the four ports above it. Its number is below 20."""

    def __init__(self, system, number):
        self.program = reference() if system == "etcd" else PROGRAM
        self.name, self.data = f"m{number}", Path(f"{system}-{number}")
        self.port = BASE_PORT + 5 * number + (100 if system == "etcd" else 0)
        self.client, self.peers, self.flags = Endpoint(self.port), [self.url(1)], []

    def url(self, offset, scheme="http", host="127.0.0.1"):
        return f"{scheme}://{host}:{self.port + offset}"

    def identity(self, cluster):
        flags = [f"--name={self.name}", f"--data-dir={self.data}"]
        if cluster:
            members = ",".join(f"{one.name}={url}" for one in cluster for url in one.peers)
            flags += [f"--initial-cluster={members}", f"--initial-advertise-peer-urls={','.join(self.peers)}"]
        return flags

    def launch(self, *flags):
        self.spawn(self.data, self.program, "etcd", *flags)

    def start(self, cluster=(), *flags):
        """A member without a cluster gets no initial-* flag."""
        urls = [f"--listen-client-urls={self.url(0)}", f"--advertise-client-urls={self.url(0)}"]
        self.launch(*self.identity(cluster), *urls, f"--listen-peer-urls={','.join(self.peers)}", *self.flags, *flags)

    def restart(self, cluster=(), *flags):
        self.kill()
        self.start(cluster, *flags)
        self.ready()

    def ready(self):
        self.says('"msg":"ready to serve client requests"')

    def ends(self, text):
        self.says(text)
        return self.process.wait(PATIENCE_SECONDS)

    def ctl(self, *words):
        """Repeats a command while the cluster refuses it."""
        command = [reference(), "etcdctl", f"--endpoints={self.url(0)}", "--dial-timeout=60s", "--command-timeout=60s", *words]
        return until(f"{words} at {self.data}", lambda: [run(*command)])[0]

    def id_of(self, other):
        members = json.loads(self.ctl("member", "list", "-w", "json"))["members"]
        return next(f"{member['ID']:x}" for member in members if other.peers[0] in member["peerURLs"])


def form(cluster):
    for member in cluster:
        member.start(cluster)
    for member in cluster:
        member.ready()


def compare(observe):
    """`observe(system)` yields names and outcomes, which must be equal for both systems."""
    with ThreadPoolExecutor() as pool:
        expected, found = pool.map(lambda system: list(observe(system)), ("etcd", "multiraft"))
    pairs = zip(expected, found, strict=True)
    differences = [f"{name}\n  etcd:      {one}\n  multiraft: {other}" for (name, one), (_, other) in pairs if one != other]
    assert not differences, "\n".join(differences)
    print(*(f"{name}: {outcome}" for name, outcome in found), sep="\n")
