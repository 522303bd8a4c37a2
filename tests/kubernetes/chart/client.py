"""A pod for the commands and the load that need the cluster's network."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from release import PATIENCE_SECONDS, eventually, get, kubectl
from support import REPOSITORY, run

NAMESPACE = "multiraft-test"
EXEC = ["kubectl", "-n", NAMESPACE, "exec", "-i", "client", "--"]
SERVICE = "multiraft-client.storage.svc:8080"
CREDENTIALS = "credentials/orders"


def start(image):
    environment = os.environ | {"CGO_ENABLED": "0", "GOTOOLCHAIN": "auto"}
    run("go", "build", "-C", REPOSITORY / "tests/etcd/clients", "-o", Path("load").resolve(), "./load", env=environment, timeout=None)
    container = {"name": "client", "image": image, "command": ["sleep", "inf"], "workingDir": "/tmp"}
    container["volumeMounts"] = [{"name": "files", "mountPath": "/tmp"}]
    spec = {"containers": [container], "volumes": [{"name": "files", "emptyDir": {}}], "terminationGracePeriodSeconds": 1}
    pod = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": spec})
    eventually("the namespace takes pods", lambda: kubectl("-n", NAMESPACE, "create", "-f-", input=pod))
    kubectl("-n", NAMESPACE, "wait", "pod/client", "--for=condition=Ready", f"--timeout={PATIENCE_SECONDS}s")
    kubectl("-n", NAMESPACE, "cp", "load", "client:/tmp/load")


def machine():
    return get("-n", NAMESPACE, "pod", "client")["spec"]["nodeName"]


def forget_credentials():
    run(*EXEC, "rm", "-rf", CREDENTIALS)


def contents(endpoint=SERVICE):
    """All keys and values, as the tenant reads them."""
    flags = [f"--cacert={CREDENTIALS}/ca.crt", f"--cert={CREDENTIALS}/client.crt", f"--key={CREDENTIALS}/client.key"]
    printed = eventually("the tenant reads", lambda: run(*EXEC, "multiraft", "kv", "get", f"--endpoint={endpoint}", *flags))
    return set(printed.splitlines())


@contextlib.contextmanager
def checked_load(endpoint=SERVICE):
    """Runs tests/etcd/clients/load. The keys of earlier stages must stay too."""
    with subprocess.Popen([*EXEC, "./load", endpoint, CREDENTIALS], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        assert load.stdout.readline() == "started\n"
        before = contents(endpoint)
        yield
        summary, _ = load.communicate()
    assert load.returncode == 0 and summary, "the load has failed"
    assert before < contents(endpoint)
    print(f"    {summary}", end="", flush=True)
