"""The manual's Helm release in the namespace `storage`, and the shell of its operator."""

import json
import os
import shutil
import time
from pathlib import Path

from support import PROGRAM, attempt, run

# This only ends a step that hangs. Kubernetes waits up to five minutes before it restarts a container.
PATIENCE_SECONDS = 600
CHECKOUT = Path("checkout")
NODES = "app.kubernetes.io/name=multiraft"


def select(context, directory):
    """Later commands run in this directory. They know no other cluster, and none of the caller's credentials."""
    config = directory / "kubeconfig"
    config.touch(mode=0o600)
    config.write_text(run("kubectl", "config", "view", "--minify", "--flatten", "--context", context))
    for name in [name for name in os.environ if name.startswith(("AWS_", "HELM_", "MULTIRAFT_"))]:
        del os.environ[name]
    os.environ.update(KUBECONFIG=str(config), PROGRAM=str(PROGRAM))
    os.environ["PATH"] = f"{Path(__file__).resolve().parent / 'bin'}:{os.environ['PATH']}"
    os.chdir(directory)


def eventually(what, condition):
    """Like `support.until`, at the pace of Kubernetes."""
    deadline, last = time.monotonic() + PATIENCE_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except AssertionError as error:
            last = error
        time.sleep(2)
    raise AssertionError(f"never true: {what}: {last}")


def open_shell():
    """Begins with an empty working directory, and without a connection."""
    run("rm", "-rf", CHECKOUT)
    CHECKOUT.mkdir()
    Path("variables").write_text("")


def check_out(deploy):
    run("rm", "-rf", CHECKOUT / "server")
    shutil.copytree(deploy, CHECKOUT / "server/deploy")


def shell(script, runner=run, **variables):
    """Exported variables of the connection last."""
    keep = "export -p | sed -n '/^declare -x MULTIRAFT_/p' >../variables"
    command = ["bash", "-euo", "pipefail", "-c", f'source ../variables\ntrap "{keep}" EXIT\n{script}']
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    return runner("timeout", PATIENCE_SECONDS, *command, cwd=CHECKOUT, env=environment, timeout=None)


def ask(command):
    """Repeats a subcommand that is safe to repeat, because a Service may still list a pod that has gone."""
    return json.loads(eventually(command, lambda: shell(f"multiraft {command} --json")))


def set_values(flags, runner=run):
    return shell(f"helm upgrade multiraft server/deploy/chart -n storage --reuse-values {flags}", runner)


def kubectl(*words, runner=run, **options):
    return runner("kubectl", "-n", "storage", *words, timeout=PATIENCE_SECONDS, **options)


def get(*words):
    """Returns None if there is no such object."""
    return json.loads(kubectl("get", *words, "--ignore-not-found", "-ojson") or "null")


def pods():
    return {pod["metadata"]["name"]: pod for pod in (get("pods", "-l", NODES) or {}).get("items", [])}


def pod_uids():
    return {name: pod["metadata"]["uid"] for name, pod in pods().items()}


def container(name):
    """The status of a pod's container."""
    return pods().get(name, {}).get("status", {}).get("containerStatuses", [{}])[0]


def is_ready(pod_or_machine):
    conditions = {each["type"]: each["status"] for each in pod_or_machine["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod_or_machine["metadata"]


def await_rollout():
    def is_done():
        found = get("statefulset", "multiraft")
        status, count = found["status"], found["spec"]["replicas"]
        if status.get("observedGeneration") != found["metadata"]["generation"] or status.get("readyReplicas") != count:
            return False
        revisions = [is_ready(pod) and pod["metadata"]["labels"]["controller-revision-hash"] for pod in pods().values()]
        return revisions == [status["updateRevision"]] * count

    eventually("all pods are new and ready", is_done)


def records():
    """The record of each pod's newest node."""
    found = sorted((node["record"] for node in ask("node list")["nodes"]), key=lambda record: record["nodeId"])
    return {record["apiAddress"].split(".")[0]: record for record in found}


def await_three_copies():
    """The directory and the tenant have their voters in the three pods."""

    def is_done():
        newest = records()
        ids = sorted(newest[f"multiraft-{seat}"]["nodeId"] for seat in (1, 2, 3))
        (tenant,) = ask("group list")["groups"]
        plan = ask("cluster plan")
        is_at_rest = not any(plan.get(part) for part in ("moves", "steps", "blocked"))
        return is_at_rest and ask("node list")["directory"]["nodes"] == tenant["nodes"] == ids

    await_rollout()
    eventually("each pod has all groups", is_done)


def print_state():
    for command in ("get nodes,pods,pvc -o wide", "events --types=Warning", f"logs -l {NODES} --prefix --tail=15 --ignore-errors"):
        print(kubectl(*command.split(), runner=attempt).stdout, flush=True)
