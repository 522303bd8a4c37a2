#!/usr/bin/env python3
"""What the chart renders. These checks need no server: kubernetes.py runs them, and they also run alone."""

import json
import re
from pathlib import Path

from documents import resolves
from monitoring import check_unit_tests, unit_test
from support import DEPLOY, REPOSITORY, attempt, main, need, run, shell_blocks

CHART = DEPLOY / "chart"
PAGE = (REPOSITORY / "docs/operations/kubernetes.md").read_text()
# This selects the pods of each peer protocol. Only the StatefulSet has a narrower selector.
NODES = {"matchLabels": {"app.kubernetes.io/name": "it"}}
ALL_PARTS = "image=it,certificates.certManager=true,backup.url=s3://bucket,backup.secret=it,monitoring.enabled=true"


def steps(heading):
    """The shell blocks between this heading of the page and the next."""
    return shell_blocks(re.search(rf"^#+ {heading}\n(.*?)(?=^##|\Z)", PAGE, re.M | re.S)[1])


def template(*flags):
    return run("helm", "template", "it", CHART, "-n", "storage", "--set", ALL_PARTS, *flags)


def specs(text, part="spec"):
    """A part of each resource, by KIND/NAME. kubectl serves as the YAML parser."""
    lines = run("kubectl", "patch", "--local", "-f-", "--type=merge", "-p{}", '-ojsonpath={@}{"\\n"}', input=text)
    return {f"{each['kind']}/{each['metadata']['name']}": each.get(part) for each in map(json.loads, lines.splitlines())}


def pods(found):
    return found["StatefulSet/it"]["template"], found["CronJob/it-verify"]["jobTemplate"]["spec"]["template"]


def check_defaults(found):
    assert "podAntiAffinity" in pods(found)[0]["spec"]["affinity"]
    (spread,) = pods(found)[0]["spec"]["topologySpreadConstraints"]
    assert spread["topologyKey"] == "topology.kubernetes.io/zone" and spread["labelSelector"] == NODES
    assert found["PodDisruptionBudget/it"]["selector"] == NODES and found["Service/it-client"]["selector"] == NODES["matchLabels"]
    assert "it-client.storage.svc.cluster.local" in found["Certificate/it-api"]["dnsNames"]
    copied = {f"AWS_{name}" for name in re.search(r"AWS_\((.*?)\)", steps("Backup and alerts")[0])[1].split("|")}
    for pod in pods(found):
        variables = pod["spec"]["containers"][0]["env"]
        assert {each["name"] for each in variables if each["name"].startswith("AWS_")} == copied


def check_values(default):
    fields = {"priorityClassName": "high", "serviceAccountName": "bucket", "terminationGracePeriodSeconds": 90}
    issuer = {"name": "ours", "kind": "ClusterIssuer"}
    values = fields | {"podLabels": {"team": "1"}, "podAnnotations": {"mesh": "off"}, "imagePullPolicy": "Always"}
    values |= {"fsGroup": "none", "certificates": {"apiIssuer": issuer, "clusterDomain": "example"}}
    Path("values.json").write_text(json.dumps(values))
    Path("private-ca.yaml").write_text(re.search(r"```yaml\n(.*?)```", PAGE, re.S)[1])
    trial = [f"--set={each}" for each in re.findall(r"--set (\S+)", steps("A trial on one machine")[0])]
    region = "--set=extraEnv[1].name=AWS_REGION,extraEnv[1].value=north"
    found = specs(template("-fvalues.json", "-fprivate-ca.yaml", region, *trial))
    for pod in pods(found):
        spec, (container,) = pod["spec"], pod["spec"]["containers"]
        assert pod["metadata"]["labels"]["team"] == "1" and pod["metadata"]["annotations"]["mesh"] == "off"
        assert fields.items() <= spec.items() and container["imagePullPolicy"] == "Always"
        assert "fsGroup" not in spec["securityContext"] and "affinity" not in spec
        assert [each.get("value") for each in container["env"] if each["name"] == "AWS_REGION"] == ["north"]
        mount = container["volumeMounts"][-1]
        assert {"name": "SSL_CERT_FILE", "value": f"{mount['mountPath']}/ca.crt"} in container["env"]
        assert spec["volumes"][-1]["name"] == mount["name"]
    unchangeable = [each["StatefulSet/it"] | {"template": None} for each in (default, found)]
    assert unchangeable[0] == unchangeable[1]
    issuers = [found[f"Certificate/it-{name}"]["issuerRef"] for name in ("api", "operator", "peer")]
    assert issuers == [issuer, issuer, {"name": "it-peer-ca"}]
    assert default.keys() - found.keys() == {"Certificate/it-ca", "Issuer/it-ca"}
    assert "*.it.storage.svc.example" in found["Certificate/it-api"]["dnsNames"]


def check_common_labels(default):
    """Each resource and pod has them, unless its own labels differ. No selector has them."""
    common = {"team": "all", "cost": "7"}
    values = {"commonLabels": common, "podLabels": {"team": ""}, "monitoring": {"labels": {"team": "alerts"}}}
    Path("values.json").write_text(json.dumps(values))
    text = template("-fvalues.json")
    for name, metadata in specs(text, "metadata").items():
        is_monitoring = name in ("PodMonitor/it", "PrometheusRule/it")
        assert metadata["labels"] == common | ({"team": "alerts"} if is_monitoring else {}), name
    found = specs(text)
    for pod in pods(found):
        assert [pod["metadata"]["labels"].pop(label) for label in common] == ["", "7"]
    assert found == default


def check_security_context(default):
    context = {"runAsUser": 1000680000, "fsGroup": 0, "runAsNonRoot": False}
    Path("values.json").write_text(json.dumps({"podSecurityContext": context}))
    for own, pod in zip(pods(default), pods(specs(template("-fvalues.json")))):
        assert pod["spec"]["securityContext"] == own["spec"]["securityContext"] | context


def check_placement(default):
    """A user's rules add to those that keep the nodes apart."""
    required, rack = "requiredDuringSchedulingIgnoredDuringExecution", {"topologyKey": "rack"}
    affinity = {"podAffinity": {required: [rack]}, "podAntiAffinity": {required: [rack]}}
    service = {"loadBalancerSourceRanges": ["10.0.0.0/8"]}
    values = {"enabled": True, "affinity": affinity, "topologySpreadConstraints": [rack], "service": service}
    Path("values.json").write_text(json.dumps(values))
    found = specs(template("-fvalues.json"))
    own, spec = (pods(each)[0]["spec"] for each in (default, found))
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": NODES}
    assert spec["affinity"] == affinity | {"podAntiAffinity": {required: [rack, apart]}}
    assert spec["topologySpreadConstraints"] == [rack, *own["topologySpreadConstraints"]]
    assert service.items() <= found["Service/it-client"].items()


def check_cluster_ids():
    for settings, number in {"cluster_id = 7": 7, 'CLUSTER-ID = ["070"]': 70, "cluster-id = 0": 0}.items():
        assert f"multiraft://{number}/seat/1\n" in template(f"--set-literal=settings={settings}"), settings


def check_conflicts():
    for value, problem in {
        r"podLabels.app\.kubernetes\.io/name=other": "podLabels cannot",
        r"commonLabels.app\.kubernetes\.io/name=other": "commonLabels cannot",
        "podLabels.multiraft/peer-protocol=other": "podLabels cannot",
        "podSecurityContext.runAsUsr=1": "runAsUsr",
        "terminationGracePeriodSeconds=0": "terminationGracePeriodSeconds",
        "podAnnotations.checksum/settings=fixed": "podAnnotations cannot",
        "podAnnotations.multiraft/settings=fixed": "podAnnotations cannot",
        "replicas=31": "maxSeats",
        "backup.url=s3://bucket": "backup.secret",
        "settings=memory": "settings",
        "extraEnv[0].name=MULTIRAFT_CLUSTER_ID": "extraEnv cannot",
        "topologySpreadConstraints[0].topologyKey=topology.kubernetes.io/zone": "see requireZones",
        "certificates.peerIssuer.name=ours": "need certificates.certManager",
    }.items():
        done = attempt("helm", "template", "it", CHART, f"--set=image=it,{value}")
        assert done.returncode and problem in done.stderr, done


def check_schema():
    done = attempt("helm", "template", "it", CHART, "--set=image=,replica=3,storage.size=20GB,service.port=0,backup.url=bucket")
    names = ["/image", "'replica'", "/storage/size", "/service/port", "/backup/url"]
    assert done.returncode and all(name in done.stderr for name in names), done


def check_settings():
    """The settings file comes from the pod itself."""
    settings = 'group-quota = "4GiB"\n# a comment\n'
    pod, _ = pods(specs(template(f"--set-literal=settings={settings}")))
    (file,) = next(volume for volume in pod["spec"]["volumes"] if volume["name"] == "settings")["downwardAPI"]["items"]
    assert pod["metadata"]["annotations"][file["fieldRef"]["fieldPath"].split("'")[1]] == settings


def check_monitor(found):
    monitor, (node, job) = found["PodMonitor/it"], pods(found)
    assert [monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items() for pod in (node, job)] == [True, False]
    assert {"name": monitor["podMetricsEndpoints"][0]["port"], "containerPort": 8081} in node["spec"]["containers"][0]["ports"]


def check_alerts(rules):
    names = [rule["alert"] for group in rules["groups"] for rule in group["rules"]]
    assert names == re.findall(r"- alert: (\w+)", (DEPLOY / "monitoring/alerts.yml").read_text()) + ["MultiraftPodMissing"]
    for link in {rule["annotations"]["runbook"] for group in rules["groups"] for rule in group["rules"]}:
        assert resolves(REPOSITORY, link) and not link.endswith("recovery.md#a-node-is-lost"), link
    Path("rules.json").write_text(json.dumps(rules))
    two = [('up{pod="1"}', 1), ('up{pod="2"}', 1)]
    third = {"1 stale _ _ 1": [], "1 stale _": ["PodMissing"]}
    check_unit_tests("rules.json", [unit_test([*two, ('up{pod="3"}', values)], alerts) for values, alerts in third.items()])


def test():
    need("helm", "kubectl", "promtool")
    text = template()
    default = specs(text)
    check_defaults(default)
    check_values(default)
    check_common_labels(default)
    check_security_context(default)
    check_placement(default)
    check_cluster_ids()
    check_conflicts()
    check_schema()
    check_settings()
    check_monitor(default)
    check_alerts(default["PrometheusRule/it"])


if __name__ == "__main__":
    main(test)
