"""docs/metrics.md, from the metrics pages of two running nodes. They keep their files in the current directory."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from urllib.request import Request

from alerts_page import alerts
from markdown_page import code_list, escape, table, title
from support import PROGRAM, REPOSITORY, Node, fetch, run, until

# The nodes have client certificates, so a group's page needs a reader.
TOKEN = "the-token-of-the-reader-monitor"
HEAD = title("Metrics", "the help texts in the source") + """\
A node serves these series at `/metrics` on its metrics port, in the OpenMetrics format. [Monitoring](operations/monitoring.md) describes
the setup, and [Alerts](alerts.md) the rules that read them. No series has a group label, so 10,000 groups produce as many series as one.
A histogram has the series `_bucket`, `_sum` and `_count`.
"""
# The heading of each section, the pattern with which its names begin, and its introduction. A metric is in the first one that matches.
SECTIONS = [
    ("Groups", "multiraft_(groups|voters|unapplied)", "These series are totals over the node's replicas. They are up to 2 s old."),
    ("Engine", "multiraft_engine_", ""),
    ("Log and snapshot files", "multiraft_(log_|snapshots_|fsyncs)", ""),
    ("Store, memory and disk", "multiraft_(store|memory|disk)_", ""),
    (
        "Transport",
        "multiraft_(transport|peers)_",
        "The label `peer` is a node id. A series with a † appears with its first event at that peer.",
    ),
    (
        "Directory and planner",
        "multiraft_(directory|cluster)_",
        "Only enrolled nodes have these series, and only the directory's leader has `multiraft_cluster_*`. The label `wish` is a node's mode.",
    ),
    ("Backup", "multiraft_backup_", "A node without a bucket reports 0."),
    (
        "Calls",
        "grpc_|multiraft_(throttled|slow)_",
        "The series of a method appear with its first call, and those of an error code with its first occurrence.",
    ),
    ("Node and process", "multiraft_|process_", "A certificate's expiry appears only on a node with that certificate."),
    (
        "One group",
        "etcd_",
        (
            "`/metrics?group=NAME` has these series, the group's own `grpc_server_*`, and the node's `process_*`. The node's page has these "
            "series for the default group. [Monitoring](operations/monitoring.md#metrics-of-a-group) lists the differences from etcd."
        ),
    ),
]
# The labels with a fixed set of values, all of which every page has.
ENUMERATED_LABELS = {"origin", "health", "wish", "reason"}
# A page omits a metric with labels until it has a series. These need a fault or a snapshot transfer for that, so their descriptions
# are repeated here. Each has the label `peer`. `check_complete` compares them with the source.
RARE = [
    ("connection_failures", "counter", "Lost connections"),
    ("dropped_messages", "counter", "Messages dropped"),
    ("oversized_messages", "counter", "Messages dropped because they exceed a frame"),
    ("snapshot_aborted_sends", "counter", "Sends given up"),
    ("snapshot_completed_sends", "counter", "Snapshots sent"),
    ("snapshot_open_sends", "gauge", "Sends waiting or under way"),
    ("snapshot_postponed_sends", "counter", "Sends put off"),
    ("snapshot_received", "counter", "Snapshots received"),
    ("snapshot_received_bytes", "counter", "Bytes of snapshot files received"),
    ("snapshot_resent_chunks", "counter", "Chunks sent again"),
    ("snapshot_sent_bytes", "counter", "Bytes of files sent"),
]
# The sources of the program, apart from the crate `multiraft`, which has a registry of its own.
SOURCES = ("engine/src", "logdb/src", "transport/src", "server/service/src")
# A name without its prefix, and a help text.
REGISTRATION = re.compile(r'\(\s*"([a-z_]+)",\s*"([A-Z1][^"]* [^"]*|[A-Z][a-z]+)"')


@dataclass
class Metric:
    # The name in the HELP line, which lacks a counter's `_total`.
    name: str
    kind: str
    help: str
    # The values of each label.
    labels: dict[str, set[str]] = field(default_factory=dict)
    is_rare: bool = False

    def series(self) -> list[str]:
        suffixes = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "_sum", "_count"]}
        return [self.name + suffix for suffix in suffixes[self.kind]]

    def is_registered_as(self, suffix: str, help_text: str) -> bool:
        return f"_{self.name}".endswith(f"_{suffix}") and self.help == help_text


def parse(page: str) -> list[Metric]:
    metrics = []
    for name, help_text, kind, samples in re.findall(r"^# HELP (\S+) (.*)\n# TYPE \1 (\w+)\n((?:[^#].*\n)*)", page, re.MULTILINE):
        metric = Metric(name, kind, help_text.rstrip("."))
        for label, value in re.findall(r'(\w+)="([^"]*)"', samples):
            if label != "le":
                metric.labels.setdefault(label, set()).add(value)
        metrics.append(metric)
    return metrics


def registrations() -> set[tuple[str, str]]:
    """The names and help texts that stand side by side in the source. A help text in a variable is not found."""
    found = set()
    for folder in SOURCES:
        for file in (REPOSITORY / folder).rglob("*.rs"):
            source = file.read_text(encoding="utf-8").partition("\nmod tests {")[0]
            if "test" not in file.name and re.search(r"prometheus_client::(registry|collector)", source):
                found |= {(name, help_text.rstrip(".")) for name, help_text in REGISTRATION.findall(source)}
    return found


def check_complete(metrics: list[Metric], registered: set[tuple[str, str]]) -> None:
    """Fails unless these are all metrics of the source and of the alerts."""
    series = {name for metric in metrics for name in metric.series()}
    problems = [f"{alert.name} reads {name}, which no node reports" for alert in alerts() for name in alert.metrics() - series]
    for suffix, help_text in registered:
        if not any(metric.is_registered_as(suffix, help_text) for metric in metrics):
            problems.append(f'no node reports {suffix} ("{help_text}"): is the program stale, or does RARE lack it?')
    for metric in metrics:
        if metric.is_rare and not any(metric.is_registered_as(*registration) for registration in registered):
            problems.append(f"RARE describes {metric.name} unlike the source")
    assert not problems, "\n".join(["the list of metrics is incomplete", *sorted(problems)])


def start_nodes() -> list[Node]:
    """Two nodes with certificates, a directory and a common group, which has served a call."""
    run(PROGRAM, "certs", "init")
    client = run(PROGRAM, "certs", "client", "--name", "multiraft-operator").split()[-6:]
    Path("tokens").write_text(f"monitor {TOKEN}\n")
    nodes = []
    for number in 1, 2:
        flags = re.findall(r"(--\S+-file) (\S+)", run(PROGRAM, "certs", "node", "--node", number))
        node = Node(number, *map("=".join, flags), "--token-file=tokens", "--reader=monitor")
        node.spawn(node.data, PROGRAM, *node.arguments)
        nodes.append(node)
    for node in nodes:
        until(f"node {node.id} starts", lambda node=node: node.process.poll() is not None or node.ask("node", "status", *client))
        assert node.process.poll() is None, f"node {node.id} has ended"
    run(PROGRAM, "group", "create", 1, "--endpoint", ",".join(node.api for node in nodes), *client)
    nodes[0].ask("cluster", "init", *client)
    until("a put succeeds", lambda: nodes[0].ask("kv", "put", "a", "b", *client))
    return nodes


def collect() -> list[Metric]:
    """Scrapes the nodes until they report every metric, so the result does not depend on when a series appears."""
    nodes, registered = start_nodes(), registrations()
    rare = [Metric(f"multiraft_transport_{name}", kind, text, {"peer": set()}, is_rare=True) for name, kind, text in RARE]
    found: dict[str, Metric] = {}

    def scrape() -> list[Metric]:
        for node in nodes:
            for query in "", "?group=1":
                request = Request(f"http://{node.metrics}/metrics{query}", headers={"Authorization": f"Bearer {TOKEN}"})
                for metric in parse(fetch(request)):
                    known = found.setdefault(metric.name, metric)
                    known.labels |= metric.labels
        metrics = list((found | {metric.name: metric for metric in rare}).values())
        check_complete(metrics, registered)
        return metrics

    return until("the nodes report every metric", scrape)


def row(metric: Metric) -> list[str]:
    name = metric.name if metric.kind == "histogram" else metric.series()[0]
    labels = [
        f"`{label}` ({code_list(sorted(values))})" if label in ENUMERATED_LABELS else f"`{label}`"
        for label, values in metric.labels.items()
    ]
    return [f"`{name}`{'†' if metric.is_rare else ''}", metric.kind, ", ".join(labels), escape(metric.help) + "."]


def render() -> str:
    page, left = HEAD, sorted(collect(), key=lambda metric: metric.name)
    for heading, pattern, introduction in SECTIONS:
        rows = [row(metric) for metric in left if re.match(pattern, metric.name)]
        left = [metric for metric in left if not re.match(pattern, metric.name)]
        page += f"\n## {heading}\n\n" + (introduction and introduction + "\n\n")
        page += table(["Metric", "Type", "Labels", "Description"], rows)
    if left:
        raise ValueError(f"no section has these metrics: {[metric.name for metric in left]}")
    return page
