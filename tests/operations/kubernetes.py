#!/usr/bin/env python3
"""The chart, the manifest and Kamaji's tenants, at an API server. Usage: PROGRAM BASE-PORT CACHE ETCD_CLIENTS

    MULTIRAFT_TEST_TENANTS=100   the number of Kamaji's tenants
    MULTIRAFT_TEST_CRDS=DIR      the real resource definition of Kamaji, in place of one without a schema

No pod runs here: tests/kubernetes/run has the kubelets. Kamaji (read at commit ddbabd8) is replaced by a test that signs and
calls as it does.
"""

import os
from pathlib import Path

import chart_rendering
import chart_upgrades
import protocol_upgrades
from chart_rendering import CHART, steps
from control_plane import ControlPlane, api, etcd_clients
from custom_resources import definitions
from fleet import OPERATOR
from network import isolated
from support import DEPLOY, REPOSITORY, need, run, shell_blocks, until

(ADD_TENANT,) = shell_blocks((REPOSITORY / "docs/operations/kamaji.md").read_text())


def check_admission():
    """The API server accepts all objects, and their pods meet the restricted Pod Security Standard."""
    api("POST", "/api/v1/namespaces", {"metadata": {"name": "storage", "labels": {"pod-security.kubernetes.io/warn": "restricted"}}})
    values = "--set=image=it,replicas=5,backup.url=s3://bucket,backup.secret=it"
    for objects in (run("helm", "template", "it", CHART, values), (DEPLOY / "kubernetes.yaml").read_text()):
        run("kubectl", "-n", "storage", "create", "--dry-run=server", "--warnings-as-errors", "-f-", input=objects)
    notes = run("helm", "install", "it", CHART, values, "--dry-run=server")
    assert ("WARNING" in notes) == (int(api("GET", "/version")["minor"]) < 35)


def host_kamaji(store):
    """Each tenant migrates from one store to another."""
    count = int(os.environ.get("MULTIRAFT_TEST_TENANTS", "2"))
    definition = definitions("kamaji.clastix.io/v1alpha1", "DataStore", scope="Cluster")
    run("kubectl", "create", "-f", os.environ.get("MULTIRAFT_TEST_CRDS", "-"), input=definition)
    until("kubectl knows the resource", lambda: "datastores" in run("kubectl", "api-resources") and run("kubectl", "get", "datastores", "-ojson"))
    api("POST", "/api/v1/namespaces", {"metadata": {"name": "kamaji-system"}})
    connection = {"ENDPOINT": store.api, "CACERT": "certs/ca.pem", "CERT": f"{OPERATOR}.pem", "KEY": f"{OPERATOR}.key", "TIMEOUT": "60s"}
    variables = os.environ | {f"MULTIRAFT_{name}": value for name, value in connection.items()}
    names = [f"shop-{number}" for number in range(2 * count)]
    for name in names:
        script = ADD_TENANT.replace("shop", name).replace("multiraft-client.storage.svc:8080", store.api)
        run("bash", "-euo", "pipefail", "-c", script, env=variables)
    Path("stores").write_text(run("kubectl", "-n", "kamaji-system", "get", "datastores,secrets", "-o", "json"))
    assert f"{count} tenants" in etcd_clients("kamaji", "stores", timeout=None)
    for name in names:
        store.ask("group", "delete", name, "--confirm", name)


def test():
    assert all(line in (REPOSITORY / "README.md").read_text() for line in steps("Install")[0].splitlines())
    chart_rendering.test()
    control_plane = ControlPlane()
    check_admission()
    protocol_upgrades.test()
    chart_upgrades.test()
    host_kamaji(control_plane.store)
    control_plane.outlive_rotation_and_restore()


if __name__ == "__main__":
    need("helm", "git", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
    isolated(test)
