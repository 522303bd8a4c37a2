"""The chart and the manifest of the previous release, whose peer protocol is older, are upgraded by the manual's commands.

Kubernetes' own controllers create and delete the pods and the volume claims. No pod runs, so none becomes ready.
"""

import json
import os

import previous_release
from chart_rendering import CHART, steps
from control_plane import api
from support import DEPLOY, Process, attempt, run, shell_blocks, until

NAMESPACE = "storage"
ADVICE = "stop all pods first"


def kubectl(*words, runner=run, **options):
    return runner("kubectl", "-n", NAMESPACE, *words, **options)


def helm(*words, runner=run):
    return runner("helm", *words, "-n", NAMESPACE)


def shell(script, runner=run):
    """Leaves out the wait for ready pods."""
    script = "".join(line for line in script.splitlines(keepends=True) if "rollout status" not in line)
    return runner("bash", "-euo", "pipefail", "-c", script, env=os.environ | {"IMAGE": "new"})


def objects(kind):
    return json.loads(kubectl("get", kind, "-ojson"))["items"]


def uids(kind):
    """The objects that exist and are not being deleted."""
    return {each["metadata"]["uid"] for each in objects(kind) if "deletionTimestamp" not in each["metadata"]}


def await_pods(image):
    until(f"three pods have {image}", lambda: [pod["spec"]["containers"][0]["image"] for pod in objects("pods")] == [image] * 3)
    return uids("pods")


def fails(done, cause):
    assert done.returncode != 0 and cause in done.stderr, done


def check_chart(previous):
    helm("install", "multiraft", previous / "chart", "--set=image=old")
    pods, claims = await_pods("old"), uids("pvc")
    fails(shell(steps("Upgrade")[0], attempt), ADVICE)
    for flags in ["--set=image=new"], ["--reuse-values", "--set=image=new,upgradeUnready=true"]:
        fails(helm("upgrade", "multiraft", CHART, *flags, runner=attempt), ADVICE)
    assert len(json.loads(helm("history", "multiraft", "-ojson"))) == 1
    rendered = helm("template", "multiraft", CHART, "--set=image=new")
    fails(kubectl("apply", "--dry-run=server", "-f-", input=rendered, runner=attempt), "updates to statefulset spec")
    assert await_pods("old") == pods

    shell(steps("Upgrade to another peer protocol")[0])
    pods = await_pods("new")
    assert uids("pvc") == claims and len(claims) == 3

    fails(shell(steps("Roll back")[0], attempt), "updates to statefulset spec")
    shell(steps("Upgrade")[0])
    assert await_pods("new") == pods
    helm("uninstall", "multiraft")
    until("the pods have gone", lambda: not objects("pods"))


def check_manifest(previous):
    def apply_previous():
        kubectl("apply", "-f-", input=(previous / "kubernetes.yaml").read_text().replace("localhost/multiraft", "old"))

    apply_previous()
    pods, claims = await_pods("old"), uids("pvc")
    fails(kubectl("apply", "-f", DEPLOY / "kubernetes.yaml", runner=attempt), "updates to statefulset spec")
    fails(shell(steps("Take over the plain manifest")[0], attempt), ADVICE)
    apply_previous()
    until("the StatefulSet has its pods again", lambda: all("ownerReferences" in pod["metadata"] for pod in objects("pods")))
    assert await_pods("old") == pods

    _, found, upgrade = shell_blocks((DEPLOY / "manifest.md").read_text())
    shell(found.splitlines(keepends=True)[0] + upgrade)
    await_pods("localhost/multiraft")
    assert uids("pvc") == claims


def test():
    previous = previous_release.unpack_deploy()
    assert api("GET", f"/api/v1/namespaces/{NAMESPACE}"), "the test needs the manual's namespace"
    controllers = Process()
    flags = "--controllers=statefulset,garbagecollector,serviceaccount --leader-elect=false --secure-port=0"
    controllers.spawn("controllers", "kube-controller-manager", "--kubeconfig", os.environ["KUBECONFIG"], *flags.split())
    check_chart(previous)
    check_manifest(previous)
    controllers.kill()
