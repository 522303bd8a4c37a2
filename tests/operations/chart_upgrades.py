"""The chart's checks of an upgrade against the installed release. The pods are only objects of an API server."""

from chart_rendering import CHART
from control_plane import api
from custom_resources import definitions
from support import attempt, run, until

NAMESPACE = "upgrades"


def kubectl(*words, **options):
    return run("kubectl", "-n", NAMESPACE, *words, **options)


def set_readiness(seat, is_ready):
    kubectl("patch", "pod", f"it-{seat}", "--subresource=status", "-p", f"status: {{conditions: [{{type: Ready, status: '{is_ready}'}}]}}")


def install():
    api("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    api("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "pods"}})
    kubectl("create", "-f-", input=definitions("cert-manager.io/v1", "Certificate", "Issuer"))
    until("the resources are served", lambda: kubectl("api-resources") and kubectl("get", "certificates,issuers", "-ojson"))
    run("helm", "install", "it", CHART, "-n", NAMESPACE, "--set=image=it,replicas=5,certificates.certManager=true,settings=cluster-id=7")
    labels = api("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/it")["spec"]["template"]["metadata"]["labels"]
    for seat in range(1, 6):
        spec = {"serviceAccountName": "pods", "containers": [{"name": "it", "image": "it"}]}
        api("POST", f"/api/v1/namespaces/{NAMESPACE}/pods", {"metadata": {"name": f"it-{seat}", "labels": labels}, "spec": spec})
        set_readiness(seat, True)


def upgrade(values, runner=run):
    return runner("helm", "upgrade", "it", CHART, "-n", NAMESPACE, "--reuse-values", "--dry-run=server", "--set", values)


def is_refused(values, cause):
    ended = upgrade(values, attempt)
    return ended.returncode != 0 and cause in ended.stderr


def test():
    install()
    assert is_refused("settings=", "from 7 to 1")
    upgrade("replicas=3,settings=cluster_id=7")
    upgrade("settings=,upgradeUnready=true")

    set_readiness(4, False)
    assert is_refused("image=new", "it-4 is not ready")
    kubectl("patch", "statefulset", "it", "-p", "spec: {updateStrategy: {type: OnDelete, rollingUpdate: null}}")
    upgrade("image=new")
    assert is_refused("replicas=4", "it-4 is not ready")
