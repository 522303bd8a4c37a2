"""The stages, in their order. Those from `stuck_rollout` to `lost_machine` each begin and end with three ready pods."""

import contextlib
import os
import re
import shlex
import ssl
import subprocess
from pathlib import Path

import cert_manager
import client
import previous_release
from backup_s3 import PORTS, SECRET_KEY, start_seaweedfs, use_only_this_server
from chart_rendering import steps
from client import checked_load
from custom_resources import definitions
from release import (
    CHECKOUT,
    NODES,
    ask,
    await_rollout,
    await_three_copies,
    check_out,
    container,
    eventually,
    get,
    is_ready,
    kubectl,
    open_shell,
    pod_uids,
    pods,
    records,
    set_values,
    shell,
)
from support import DEPLOY, attempt, run, shell_blocks

DEFINITIONS = definitions("cert-manager.io/v1", "Certificate", "Issuer")
DEFINITIONS += definitions("monitoring.coreos.com/v1", "PodMonitor", "PrometheusRule")
INSTALL, FOUND = steps("Install")[0].splitlines()
CONNECT, ADD_TENANT = steps("Connect")
STAGES = {}


def stage(function):
    """A stage runs only in a cluster that `prepare` has accepted."""

    def guarded(arguments):
        assert function.__name__ == "prepare" or get("namespace", client.NAMESPACE), "the stage `prepare` must run first"
        function(arguments)

    STAGES[function.__name__] = guarded
    return function


@contextlib.contextmanager
def output_of(*words):
    """The output of a kubectl that runs until the end of the block."""
    with subprocess.Popen(["kubectl", "-n", "storage", *words], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def without_outage():
    """The block runs under the load, and a majority of the pods stays ready."""
    watch = ["get", "statefulset", "multiraft", "--watch", '-ojsonpath={.status.readyReplicas}{"\\n"}']
    with checked_load(), output_of(*watch) as watcher:
        assert watcher.stdout.readline() == "3\n"
        yield
        await_three_copies()
        assert watcher.poll() is None, "the watch has ended early"
        watcher.kill()
        counts = watcher.stdout.read().splitlines()
    assert all(int(count or 0) >= 2 for count in counts), f"ready pods: {counts}"


def for_pod(name, script):
    return script.replace("multiraft-3", name)


def images():
    return {pod["spec"]["containers"][0]["image"] for pod in pods().values()}


def put_first_key():
    eventually("a put", lambda: shell("multiraft kv put --group orders colour blue"))


def replace_volume(name):
    former = records()[name]["nodeId"]
    shell(for_pod(name, steps("Replace a volume")[0]), id=former)
    await_three_copies()
    assert records()[name]["nodeId"] == former + 10000


@stage
def prepare(arguments):
    assert not get("namespace", "storage"), "the namespace `storage` is in use"
    kubectl("create", "-f-", input=DEFINITIONS)
    kubectl("create", "namespace", client.NAMESPACE)
    client.start(arguments.image)


@stage
def manifest(arguments):
    open_shell()
    check_out(DEPLOY)
    file = CHECKOUT / "server/deploy/kubernetes.yaml"
    file.write_text(file.read_text().replace("localhost/multiraft", arguments.image).replace("minReadySeconds: 30", "minReadySeconds: 0"))
    apply, found, _ = shell_blocks((DEPLOY / "manifest.md").read_text())
    shell(apply)
    await_rollout()
    for name in pods():
        flags = "--cacert certs/ca.pem --cert certs/client-multiraft-operator.pem --key certs/client-multiraft-operator.key"
        ask(f"node status --endpoint {name}.multiraft.storage.svc:8080 {flags}")
    shell(found)
    await_three_copies()
    put_first_key()
    assert get("poddisruptionbudget", "multiraft")["status"]["expectedPods"] == 3
    replace_volume("multiraft-3")


@stage
def takeover(arguments):
    shell("multiraft group credentials orders")
    ids = [record["nodeId"] for record in records().values()]
    with checked_load(",".join(f"{name}.multiraft.storage.svc:8080" for name in pods())):
        shell(steps("Your own certificates")[0])
        shell(steps("Take over the plain manifest")[0].strip() + " --set minReadySeconds=0")
        await_rollout()
    shell(CONNECT)
    assert [record["nodeId"] for record in records().values()] == ids
    assert "colour\tblue" in client.contents()
    shell("helm uninstall multiraft -n storage")
    eventually("the pods have gone", lambda: not pods())
    assert ["deletionTimestamp" in claim["metadata"] for claim in get("pvc")["items"]] == [False] * 3
    kubectl("delete", "namespace", "storage")


def found_and_connect():
    eventually("three pods run", lambda: all(container(f"multiraft-{seat}").get("started") for seat in (1, 2, 3)))
    assert not any(map(is_ready, pods().values()))
    shell(FOUND)
    shell(CONNECT)
    eventually("the directory has three voters", lambda: len(ask("node list")["directory"]["nodes"]) == 3)


@stage
def own_certificates(arguments):
    open_shell()
    check_out(DEPLOY)
    shell("multiraft certs init; multiraft certs revoke; multiraft certs client --name multiraft-operator")
    shell(steps("Your own certificates")[0])
    shell(INSTALL.replace("certManager", "revocationLists"))
    found_and_connect()
    kubectl("delete", "namespace", "storage")


@stage
def install(arguments):
    """The chart and the image are those of the previous release."""
    open_shell()
    check_out(previous_release.unpack_deploy())
    shell(INSTALL, IMAGE=arguments.previous_image)
    kubectl("label", "namespace", "storage", "pod-security.kubernetes.io/enforce=restricted")
    cert_manager.issue_all()
    found_and_connect()
    client.forget_credentials()
    shell(ADD_TENANT)
    await_three_copies()


@stage
def upgrade(arguments):
    """The previous release has another peer protocol. Its pods keep serving until the operator stops them all."""
    check_out(DEPLOY)
    uids = pod_uids()
    with without_outage():
        assert "stop all pods first" in shell(steps("Upgrade")[0], attempt).stderr
    assert pod_uids() == uids
    put_first_key()
    ids, before = [record["nodeId"] for record in records().values()], client.contents()
    shell(steps("Upgrade to another peer protocol")[0])
    await_three_copies()
    assert images() == {arguments.image} and client.contents() == before
    assert [record["nodeId"] for record in records().values()] == ids
    zones = {name: pod["metadata"]["labels"].get("topology.kubernetes.io/zone", "") for name, pod in pods().items()}
    assert {name: record.get("zone", "") for name, record in records().items()} == zones


def marks():
    return {pod["metadata"]["annotations"].get("mark") for pod in pods().values()}


@stage
def rolling_upgrade(arguments):
    """An annotation stands for a further image with the same peer protocol."""
    with without_outage():
        shell(steps("Upgrade")[0].replace("image=$IMAGE", "image=$IMAGE,podAnnotations.mark=next"))
    assert marks() == {"next"}


@stage
def rollback(arguments):
    assert marks() == {"next"}, "this stage must follow `rolling_upgrade`"
    with without_outage():
        shell(steps("Roll back")[0])
    assert marks() == {None}


def misspell_a_setting():
    """The last pod fails. The others keep their settings, and the first one can restart."""
    set_values("--set image=$IMAGE --set-string 'settings=group-qouta = \"4GiB\"'")
    eventually("the last pod names the setting", lambda: "group-qouta" in shell(steps("A rollout is stuck")[0]))
    restarts = container("multiraft-1")["restartCount"]
    # The exit code is void, because the container's end may kill this command too.
    kubectl("exec", "multiraft-1", "--", "sh", "-c", "kill 1", runner=attempt)
    eventually("the first pod restarts", lambda: container("multiraft-1")["restartCount"] > restarts)
    eventually("two pods are ready", lambda: list(map(is_ready, pods().values())) == [True, True, False])
    assert "qouta" not in settings_of("multiraft-1") + settings_of("multiraft-2")
    assert client.contents()


def settings_of(name):
    return kubectl("exec", name, "--", "cat", "/settings/multiraft.toml")


@stage
def wrong_setting(arguments):
    """Later rollouts have no pauses, which saves time."""
    corrected = 'group-quota = "4GiB"\n'
    with checked_load():
        misspell_a_setting()
        set_values(f"--set minReadySeconds=0 --set-string 'settings={corrected}'")
        await_rollout()
    assert images() == {arguments.image} and set(map(settings_of, pods())) == {corrected}


@stage
def stuck_rollout(arguments):
    before = pod_uids()
    with checked_load():
        misspell_a_setting()
        shell(steps("Roll back")[0])
        await_rollout()
    assert [name for name, uid in pod_uids().items() if uid != before[name]] == ["multiraft-3"]


@stage
def out_of_memory(arguments):
    """The first pod fails, which a rolling update would reach last."""
    runbook = for_pod("multiraft-1", steps("A pod is killed for memory")[0])
    with without_outage():
        shell(runbook[: runbook.index("until")].replace("4Gi", "8Mi") + "true")
        eventually("the runbook shows the kill", lambda: "OOMKilled" in shell(for_pod("multiraft-1", steps("A node is lost")[0])))
        shell(runbook)
    assert {pod["spec"]["containers"][0]["resources"]["limits"]["memory"] for pod in pods().values()} == {"4Gi"}


def served_certificate(name, port):
    with output_of("port-forward", name, "--address=127.0.0.1", f":{port}") as forwarder:
        local_port = re.search(r":(\d+) ->", forwarder.stdout.readline())[1]
        return ssl.get_server_certificate(("127.0.0.1", int(local_port)))


@stage
def renewal(arguments):
    containers = [container(name)["containerID"] for name in pods()]
    with without_outage():
        cert_manager.issue_all()
        # A changed pod saves the wait for the kubelet's next refresh of volumes.
        kubectl("annotate", "pods", "-l", NODES, "--overwrite", f"renewal={os.getpid()}")
        renewed = [Path(f"multiraft-{name}.crt").read_text() for name in ("api", "peer")]
        for name in pods():
            eventually(f"{name} has new certificates", lambda name=name: [served_certificate(name, port) for port in (8080, 5000)] == renewed)
    assert [container(name)["containerID"] for name in pods()] == containers


@stage
def eviction(arguments):
    """The evicted pod finds no machine at first. The budget and the chart then protect the others."""
    first, second, _ = (pod["spec"]["nodeName"] for pod in pods().values())
    machines = kubectl("get", "nodes", "--field-selector=spec.unschedulable=false", "-oname").split()
    with without_outage():
        kubectl("cordon", *machines)
        try:
            kubectl("drain", first, "--pod-selector", NODES)
            eviction = '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "multiraft-2"}}'
            refused = kubectl("create", "--raw=/api/v1/namespaces/storage/pods/multiraft-2/eviction", "-f-", input=eviction, runner=attempt)
            assert "disruption budget" in refused.stderr, refused
            assert "upgradeUnready" in set_values("--set image=other", attempt).stderr
            kubectl("uncordon", first)
            kubectl("drain", second, "--pod-selector", NODES)
        finally:
            kubectl("uncordon", *machines)


@stage
def scaling(arguments):
    grow, shrink = steps("Scale")
    before = pod_uids()
    with without_outage():
        shell(grow)
        await_rollout()
        ids = [str(records()[f"multiraft-{seat}"]["nodeId"]) for seat in (2, 3, 4)]
        shell(f"multiraft group move orders --to {','.join(ids)}; multiraft group manage orders")
        shell(shrink, id=ids[-1])
    assert pod_uids() == before and len(get("pvc")["items"]) == 3


@stage
def lost_volume(arguments):
    """The first pod heals without `node retire`, and founds no second cluster."""
    former, directory = records()["multiraft-1"]["nodeId"], ask("node list")["cluster"]["directoryId"]
    with without_outage():
        kubectl("delete", "pvc", "data-multiraft-1", "--wait=false")
        kubectl("delete", "pod", "multiraft-1")
        eventually("the pod has a new id", lambda: records()["multiraft-1"]["nodeId"] > former)
        assert "already" in shell(FOUND)
        assert not is_ready(pods()["multiraft-1"])
        ask("cluster set --dead-after 5s")
    ask("cluster set --dead-after 10m")
    assert ask("node list --endpoint multiraft-1.multiraft.storage.svc:8080")["cluster"]["directoryId"] == directory


@contextlib.contextmanager
def silent_machine(arguments):
    """Yields the names of a pod and of its machine."""
    spared = client.machine()
    name, machine = next((name, pod["spec"]["nodeName"]) for name, pod in pods().items() if pod["spec"]["nodeName"] != spared)
    run(*shlex.split(arguments.disconnect), machine)
    try:
        yield name, machine
    finally:
        run(*shlex.split(arguments.connect), machine)
    eventually("the machine is back", lambda: is_ready(get("node", machine)))


@stage
def dead_machine(arguments):
    """The machine returns with its volume."""
    release, repair = steps("A machine has died")
    uids, before = pod_uids(), records()
    with without_outage():
        with silent_machine(arguments) as (name, machine):
            eventually("the runbook shows the machine", lambda: "NotReady" in shell(steps("A node is lost")[0].splitlines()[0]))
            shell(release, machine=machine)
            eventually("the pod is replaced", lambda: pod_uids().get(name) not in (None, uids[name]))
        shell(repair, machine=machine)
    assert records()[name]["nodeId"] == before[name]["nodeId"]


@stage
def lost_machine(arguments):
    with without_outage(), silent_machine(arguments) as (name, machine):
        eventually("the machine is not ready", lambda: not is_ready(get("node", machine)))
        replace_volume(name)
        assert pods()[name]["spec"]["nodeName"] != machine


def back_up(address):
    use_only_this_server()
    run("rm", "-rf", "weed", CHECKOUT / "backup.key")
    start_seaweedfs(address)
    os.environ.update(BUCKET_URL="s3://backups/chart", AWS_ENDPOINT=f"http://{address}:{PORTS['s3']}")
    with without_outage():
        shell(steps("Backup and alerts")[0])
    with_secrets = run("grep", "-rlF", "-e", SECRET_KEY, "-e", "PRIVATE KEY", cwd=CHECKOUT).split()
    assert all(file.endswith(".key") for file in with_secrets), f"git would stage one of {with_secrets}"
    eventually("the bucket has all writes", lambda: shell("multiraft backup now"))
    kubectl("create", "job", "verify", "--from=cronjob/multiraft-verify")
    eventually("the job succeeds", lambda: get("job", "verify")["status"].get("succeeded"))
    assert "orders" in kubectl("logs", "job/verify")


@stage
def restore(arguments):
    """The tenant finds all its keys in a new cluster, with its former credentials."""
    save_authority, create_authority, restore_tenants = steps("Restore a lost cluster")
    back_up(arguments.own_address)
    shell(save_authority)
    before = client.contents()
    kubectl("delete", "namespace", "storage")
    shell(create_authority + INSTALL)
    cert_manager.issue_all()
    found_and_connect()
    shell(restore_tenants)
    assert client.contents() == before
    print(f"    {len(before)} keys restored", flush=True)
    with checked_load():
        await_three_copies()


@stage
def clean(arguments):
    kubectl("delete", "namespace", "storage", client.NAMESPACE, "--ignore-not-found")
    kubectl("delete", "-f-", input=DEFINITIONS)
