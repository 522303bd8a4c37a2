#!/usr/bin/env python3
"""The image, the manifest and the chart, by the commands of the manual. Usage: PROGRAM BASE-PORT CACHE ETCD_CLIENTS

    MULTIRAFT_TEST_TENANTS=100   the number of Kamaji's tenants
    MULTIRAFT_TEST_TIMES=1       the founding must take under 60 s, and no put over 2 s; for an idle machine
    MULTIRAFT_TEST_CRDS=DIR      the real resource definitions of cert-manager, Kamaji and the Prometheus operator

The test replaces these parts of a real installation:

| Not run | Substitute |
|---|---|
| The kubelet, `kubectl exec`, DNS, the proxy of Services, volume drivers | The test, which runs each pod as a process from the image |
| cert-manager, and Kamaji (read at commit ddbabd8) | Tests that sign and call as they do |
| Their resource definitions, and the Prometheus operator's | Definitions without a schema |
| Debian's base image, with `ca-certificates` | A base from local files |
"""

import json
import os
import re
import socket
import ssl
import time
from pathlib import Path

import cert_manager
import chart_rendering
from backup_s3 import PORTS, start_seaweedfs, use_only_this_server
from chart_rendering import CHART, steps
from client_service import Writer, proxy, serve
from control_plane import SELF_SIGNED, ControlPlane, api, core, etcd_clients
from kubelet import Kubelet, build_image
from network import OWN_ADDRESS, isolated
from support import DEPLOY, PROGRAM, REPOSITORY, attempt, need, run, shell_blocks, until

(INSTALL,), (CONNECT,), (BACK_UP,) = map(steps, ("Install", "Connect", "Backup and alerts"))
(OWN_SECRETS,), (TAKE_OVER,) = map(steps, ("Your own certificates", "Take over the plain manifest"))
(ADD_TENANT,) = shell_blocks((REPOSITORY / "docs/operations/kamaji.md").read_text())


def report(what, seconds, limit):
    print(f"{what}: {seconds:.2f} s", flush=True)
    assert seconds <= limit or "MULTIRAFT_TEST_TIMES" not in os.environ, what


class Cluster:
    """A namespace, and an operator's shell in a directory of that name."""

    def __init__(self, kubelet, namespace):
        self.kubelet, self.namespace, self.variables = kubelet, namespace, os.environ | {"IMAGE": "localhost/multiraft"}
        Path(namespace).mkdir()
        Path(namespace, "server").symlink_to(REPOSITORY / "server")

    def shell(self, script):
        """Exported variables last."""
        script = re.sub(r"\bstorage\b", self.namespace, script)
        printed = run("bash", "-euo", "pipefail", "-c", f"{script}\nenv -0 >variables", cwd=self.namespace, env=self.variables)
        self.variables = dict(each.split("=", 1) for each in Path(self.namespace, "variables").read_text().split("\0")[:-1])
        return printed

    def ask(self, *words):
        return json.loads(run(PROGRAM, *words, "--json", "--timeout=60s", cwd=self.namespace, env=self.variables))

    def upgrade(self, values):
        return attempt("helm", "upgrade", "multiraft", CHART, "-n", self.namespace, "--reuse-values", "--set", values)

    def pods(self):
        return [pod for pod in self.kubelet.pods(self.namespace) if "subdomain" in pod.spec]

    def nodes(self):
        return {node["record"]["nodeId"]: node for node in self.ask("node", "list")["nodes"]}

    def budget(self):
        return api("GET", f"/apis/policy/v1/namespaces/{self.namespace}/poddisruptionbudgets/multiraft")["status"]

    def stateful_set(self):
        return api("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/multiraft")

    def await_rollout(self):
        def is_done():
            found, pods = self.stateful_set(), self.pods()
            status, count = found["status"], found["spec"]["replicas"]
            revisions = [pod.metadata["labels"]["controller-revision-hash"] for pod in pods if pod.is_ready]
            is_current = status.get("observedGeneration") == found["metadata"]["generation"]
            return is_current and status.get("readyReplicas") == count and revisions == [status["updateRevision"]] * count

        until("all pods are new and ready", is_done)
        self.await_liveness()

    def await_liveness(self):
        until("the pods are alive", lambda: {pod.probe(kind)[0] for pod in self.pods() for kind in ("startup", "liveness")} == {200})

    def await_directory(self):
        until("the directory has three voters", lambda: len(self.ask("node", "list")["directory"]["nodes"]) == 3)


def wrong_values_are_named():
    for values, names in {
        "image=,replica=3,storage.size=20GB,service.port=0,backup.url=bucket": ["/image", "'replica'", "/storage/size", "/service/port", "/backup/url"],
        "image=it,replicas=31": ["maxSeats"],
        "image=it,backup.url=s3://bucket": ["backup.secret"],
        "image=it,settings=memory": ["settings"],
    }.items():
        done = attempt("helm", "install", "wrong", CHART, "--set", values)
        assert done.returncode and all(name in done.stderr for name in names), done


def run_the_manifest(cluster):
    install, create_group = shell_blocks((DEPLOY / "manifest.md").read_text())
    cluster.shell(install)
    cluster.await_rollout()
    until("the budget covers three pods", lambda: cluster.budget()["expectedPods"] == 3)
    cluster.shell(create_group)
    cluster.await_rollout()
    until("a put", lambda: cluster.shell("multiraft kv put --group orders colour blue"))
    cluster.await_directory()
    # New containers find the data on their volumes. A pod that has lost its volume returns under a new id.
    pods = cluster.pods()
    cluster.kubelet.crash(pods, wiped=pods[2])
    until("the new id is enrolled", lambda: list(cluster.nodes()) == [1, 2, 3, 10003])
    until("the former id is retired", lambda: cluster.ask("node", "retire", 3))
    cluster.await_rollout()


def take_over(cluster):
    cluster.shell("multiraft group credentials orders")
    addresses = [f"{pod.host}:{pod.port('api')}" for pod in cluster.pods()]
    writer = Writer(addresses, f"{cluster.namespace}/credentials/orders")
    cluster.shell(OWN_SECRETS + TAKE_OVER)
    cluster.await_rollout()
    report("the longest put of the takeover", writer.longest_stall(), 2)
    writer.check()
    assert list(cluster.nodes()) == [1, 2, 3, 10003]
    for address in addresses:
        until(address, lambda address=address: cluster.shell(f"multiraft kv get --group orders colour --endpoint {address}") == "blue")
    cluster.shell("helm uninstall multiraft -n storage")
    until("the pods have gone", lambda: not cluster.pods())
    claims = api("GET", core(cluster.namespace, "persistentvolumeclaims"))["items"]
    assert ["deletionTimestamp" in claim["metadata"] for claim in claims] == [False] * 3


def found(cluster):
    """The second command of the manual."""
    name, command = re.search(r"exec (\S+) -- (.*)", INSTALL).groups()
    return run(*next(pod for pod in cluster.pods() if pod.name == name).exec, *command.split())


def install(cluster):
    assert all(line in (REPOSITORY / "README.md").read_text() for line in INSTALL.splitlines())
    cluster.shell(INSTALL.splitlines()[0] + "\nkubectl label namespace storage pod-security.kubernetes.io/enforce=restricted")
    cert_manager.issue_all(cluster.namespace)
    began = time.monotonic()
    until("three pods wait", lambda: [pod.probe("readiness")[0] for pod in cluster.pods()] == [503] * 3)
    cluster.await_liveness()
    assert "already" not in found(cluster)
    cluster.await_rollout()
    report("the founding", time.monotonic() - began, 60)
    address = serve(cluster.kubelet, cluster.namespace, "multiraft-client")
    cluster.shell(CONNECT)
    assert sorted(node["record"]["zone"] for node in cluster.nodes().values()) == ["a", "b", "c"]
    cluster.await_directory()
    return Writer([address], f"{cluster.namespace}/credentials/orders")


def renew(cluster):
    def shown(pod, port):
        with SELF_SIGNED.wrap_socket(socket.create_connection((pod.host, pod.port(port)))) as link:
            return ssl.DER_cert_to_PEM_cert(link.getpeercert(binary_form=True))

    cert_manager.issue_all(cluster.namespace)
    renewed = [Path(f"multiraft-{name}.crt").read_text() for name in ("api", "peer")]
    for pod in cluster.pods():
        assert pod.mount()
        until("the pod shows new certificates", lambda pod=pod: [shown(pod, "api"), shown(pod, "raft")] == renewed)


def upgrade(cluster):
    """The upgrade turns on the backup and the alerts."""
    start_seaweedfs()
    proxy(PORTS["s3"], lambda: [("127.0.0.1", PORTS["s3"])])
    cluster.variables |= {"BUCKET_URL": "s3://backups/chart", "AWS_ENDPOINT": f"http://{OWN_ADDRESS}:{PORTS['s3']}"}
    cluster.shell(BACK_UP)
    with_secrets = run("grep", "-rlF", "-e", cluster.variables["AWS_SECRET_ACCESS_KEY"], "-e", "PRIVATE KEY", cwd=cluster.namespace).split()
    assert all(re.fullmatch(r"variables|credentials/.*|.*\.key", file) for file in with_secrets), f"git would stage one of {with_secrets}"
    cluster.await_rollout()
    until("the bucket has all writes", lambda: cluster.shell("multiraft backup now"))
    cluster.shell("kubectl -n storage create job verify --from=cronjob/multiraft-verify")
    (job,) = until("the job runs", lambda: [pod for pod in cluster.kubelet.pods(cluster.namespace) if pod.name.startswith("verify")])
    assert job.process.wait() == 0 and "orders" in Path(f"{job.host}.log").read_text()
    monitoring = f"/apis/monitoring.coreos.com/v1/namespaces/{cluster.namespace}"
    rules = [rule["alert"] for group in api("GET", f"{monitoring}/prometheusrules/multiraft")["spec"]["groups"] for rule in group["rules"]]
    assert rules == re.findall(r"- alert: (\w+)", (DEPLOY / "monitoring/alerts.yml").read_text()) + ["MultiraftPodMissing"]
    monitor = api("GET", f"{monitoring}/podmonitors/multiraft")["spec"]
    scraped = [pod for pod in cluster.kubelet.pods(cluster.namespace) if pod.is_selected({"selector": monitor["selector"]["matchLabels"]})]
    assert [pod.port(monitor["podMetricsEndpoints"][0]["port"]) for pod in scraped] == [8081] * 3


def lose_the_first_volume(cluster):
    first, directory = cluster.pods()[0], cluster.ask("node", "list")["cluster"]["directoryId"]
    cluster.kubelet.crash([first], wiped=first)
    assert "already" in found(cluster)
    until("the pod waits for its healing", lambda: "node retire 1`" in first.probe("readiness")[1])
    until("drains wait", lambda: cluster.budget()["disruptionsAllowed"] == 0 and cluster.stateful_set()["status"]["readyReplicas"] == 2)
    assert "upgradeUnready" in cluster.upgrade("image=other").stderr
    cluster.ask("cluster", "set", "--dead-after", "5s")  # in place of ten minutes
    cluster.await_rollout()
    cluster.ask("cluster", "set", "--dead-after", "10m")
    survey, (orders,) = cluster.ask("node", "list", "--endpoint", f"{first.host}:8080"), cluster.ask("group", "list")["groups"]
    assert survey["cluster"]["directoryId"] == directory
    assert survey["directory"]["nodes"] == orders["nodes"] == [2, 3, 10001]


def grow(cluster):
    before, done = cluster.pods(), cluster.upgrade("replicas=5")
    assert done.returncode == 0, done
    assert ("WARNING" in done.stdout) == (int(api("GET", "/version")["minor"]) < 35)
    cluster.await_rollout()
    assert cluster.pods()[:3] == before, "growth restarts no pod"
    nodes = cluster.nodes()
    assert nodes[4]["record"]["zone"] != nodes[5]["record"]["zone"]
    cluster.shell("multiraft group move orders --to 3,4,5")


def host_kamaji(cluster):
    """Each tenant migrates from one store to another."""
    count = int(os.environ.get("MULTIRAFT_TEST_TENANTS", "2"))
    api("POST", "/api/v1/namespaces", {"metadata": {"name": "kamaji-system"}})
    names = [f"shop-{number}" for number in range(2 * count)]
    for name in names:
        cluster.shell(ADD_TENANT.replace("shop", name))
    Path("stores").write_text(run("kubectl", "-n", "kamaji-system", "get", "datastores,secrets", "-o", "json"))
    assert f"{count} tenants" in etcd_clients("kamaji", "stores", timeout=None)
    for name in names:
        cluster.ask("group", "delete", name, "--confirm", name)


def test():
    use_only_this_server()
    chart_rendering.test()
    build_image()
    control_plane, kubelet = ControlPlane(), Kubelet()
    wrong_values_are_named()
    plain, cluster = Cluster(kubelet, "plain"), Cluster(kubelet, "storage")
    run_the_manifest(plain)
    take_over(plain)
    writer = install(cluster)
    for step, limit in ((renew, 2), (upgrade, 2), (lose_the_first_volume, 60), (grow, 2)):
        step(cluster)
        report(f"the longest put of {step.__name__}", writer.longest_stall(), limit)
    writer.check()
    host_kamaji(cluster)
    kubelet.stop()
    control_plane.outlive_rotation_and_restore()


if __name__ == "__main__":
    need("buildah", "helm", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "openssl", "weed")
    isolated(test)
