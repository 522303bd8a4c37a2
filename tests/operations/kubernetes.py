#!/usr/bin/env python3
"""The image and the manifests. A real API server admits the manifests, and Kubernetes' controller makes the pods.

The test takes the place of the kubelet and the DNS: it runs each pod from the image, with its arguments, volumes and probes.
The base image is made of this machine's files, so no registry is needed.
"""

import base64
import json
import os
import re
import shutil
from pathlib import Path

from network import OWN_ADDRESS, add_host, isolated
from support import DEPLOY, PROGRAM, Node, blocks, fetch, need, run, spawn, until

BUILDAH = ["buildah", "--root", "images", "--runroot", "/run/images", "--storage-driver", "vfs"]
OPERATOR = "--cacert certs/ca.pem --cert certs/client-multiraft-operator.pem --key certs/client-multiraft-operator.key".split()
KUBECONFIG = """{apiVersion: v1, kind: Config, current-context: it, users: [{name: it, user: {token: secret}}],
    clusters: [{name: it, cluster: {server: 'https://127.0.0.1:6443', insecure-skip-tls-verify: true}}],
    contexts: [{name: it, context: {cluster: it, user: it}}]}"""


def build_image():
    run("mount", "-t", "tmpfs", "none", "/var/lib")  # buildah keeps a cache there
    os.environ["BUILDAH_ISOLATION"] = "chroot"
    base = run(*BUILDAH, "from", "scratch").strip()
    tools = ["/bin/sh", "/usr/bin/install"]
    libraries = set(re.findall(r"(/\S+) \(0x", run("ldd", PROGRAM, *tools)))
    run("cp", "--parents", "--dereference", *tools, *libraries, run(*BUILDAH, "mount", base).strip())
    run(*BUILDAH, "commit", base, "base")
    run(*BUILDAH, "build", "--build-arg", "BASE=localhost/base", "-f", DEPLOY / "Containerfile", "-t", "multiraft", "target/release")


def start_control_plane():
    store = Node(1).start()
    store.ask("group", "create", 1)
    Path("tokens").write_text("secret,admin,admin,system:masters")
    Path("kubeconfig").write_text(KUBECONFIG)
    os.environ |= {"KUBECONFIG": "kubeconfig", "HOME": os.getcwd()}
    run("openssl", "genrsa", "-out", "accounts.key")
    server = f"""kube-apiserver --etcd-servers=http://{store.api} --advertise-address={OWN_ADDRESS} --cert-dir=apiserver
        --token-auth-file=tokens --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://it
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
    spawn("apiserver", *server.split())
    until("the API server listens", lambda: "Serving securely" in Path("apiserver.log").read_text())
    until("the API server is ready", lambda: run("kubectl", "get", "--raw=/readyz"))
    flags = "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --controllers=statefulset,serviceaccount,disruption"
    spawn("controllers", "kube-controller-manager", *flags.split())


def get(*what):
    return json.loads(run("kubectl", "-n", "storage", "get", *what, "-o", "json"))


class Pod:
    def __init__(self, pod):
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        (self.container,) = self.spec["containers"]
        service = get("service", self.spec["subdomain"])["spec"]
        assert service["clusterIP"] == "None" and service["selector"].items() <= self.metadata["labels"].items()
        self.host = f"{self.spec['hostname']}.{self.spec['subdomain']}.{self.metadata['namespace']}.svc"
        self.network = add_host(self.host)
        self.volumes = {volume["name"]: self.make_volume(volume) for volume in self.spec["volumes"]}

    def make_volume(self, volume):
        path = Path(self.host, volume["name"]).resolve()
        path.mkdir(parents=True)
        path.chmod(0o2770)
        shutil.chown(path, group=self.spec["securityContext"]["fsGroup"])
        if secret := volume.get("secret"):
            for name, data in get("secret", secret["secretName"])["data"].items():
                (path / name).write_bytes(base64.b64decode(data))
                (path / name).chmod(secret["defaultMode"])
        return path

    def start(self, *settings):
        fields = {f"metadata.{name}": value for name, value in self.metadata.items()}
        fields |= {f"metadata.labels['{name}']": value for name, value in self.metadata["labels"].items()}
        variables = {each["name"]: fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in self.container["env"]}
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in self.container["args"]]
        mounts = [f"--volume={self.volumes[each['name']]}:{each['mountPath']}" for each in self.container["volumeMounts"]]
        name = run(*BUILDAH, "from", "--pull-never", self.container["image"]).strip()
        entrypoint = json.loads(run(*BUILDAH, "inspect", name))["OCIv1"]["config"]["Entrypoint"]
        self.process = spawn(self.host, *self.network, *BUILDAH, "run", "--cap-drop=all", *settings, *mounts, name, "--", *entrypoint, *arguments)

    def await_probes(self):
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            request = self.container[probe]["httpGet"]
            until(probe, lambda: fetch(f"http://{self.address(request['port'])}{request['path']}"))

    def kill(self):
        for pid in run("ip", "netns", "pids", self.host).split():
            if Path(f"/proc/{pid}/comm").read_text() == "multiraft\n":
                assert Path(f"/proc/{pid}").stat().st_uid != 0, "the node runs as root"
                run("kill", "-KILL", pid)
                return self.process.wait()
        raise AssertionError(f"{self.host} has no node")

    def address(self, port):
        return next(f"{self.host}:{each['containerPort']}" for each in self.container["ports"] if each["name"] == port)

    def kv(self, *words):
        return until(words, lambda: run(PROGRAM, "kv", *words, "--group", "orders", "--endpoint", self.address("api"), *OPERATOR))

    def survey(self):
        return json.loads(run(PROGRAM, "node", "list", "--json", "--endpoint", self.address("api"), *OPERATOR))


def has_settled(survey):
    return not survey.get("moves") and all(node.get("replicas") == 2 for node in survey["nodes"])


def start_all(pods, *settings):
    """As with the manifest's `podManagementPolicy: Parallel`. A restarted node is not ready until its groups have a quorum."""
    for pod in pods:
        pod.start(*settings)
    for pod in pods:
        pod.await_probes()


def test():
    build_image()
    start_control_plane()
    install, create_group = blocks("install-on-kubernetes")
    run("bash", "-euc", install)
    until("the budget covers three pods", lambda: get("pdb", "multiraft")["status"]["expectedPods"] == len(get("pods")["items"]) == 3)
    pods = list(map(Pod, get("pods")["items"]))
    start_all(pods)
    run("bash", "-euc", create_group)
    pods[0].kv("put", "colour", "blue")
    until("the directory has three voters", lambda: has_settled(pods[0].survey()))
    # New containers find the data on their volumes. A pod that has lost its volume returns under a new id.
    for pod in pods:
        pod.kill()
    (container,) = get("statefulset", "multiraft")["spec"]["template"]["spec"]["containers"]
    (join,) = [f"--env={each['name']}={each['value']}" for each in container["env"] if "value" in each]
    run("find", pods[2].volumes["data"], "-mindepth", 1, "-delete")
    start_all(pods[:2], join)
    start_all(pods[2:], join)
    until("the new id is enrolled", lambda: [node["record"]["nodeId"] for node in pods[0].survey()["nodes"]] == [1, 2, 3, 10003])
    assert [pod.kv("get", "colour") for pod in pods] == ["blue"] * 3


if __name__ == "__main__":
    need("buildah", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
    isolated(test)
