"""docs/alerts.md, from the alert rules for Prometheus."""

import re
from dataclasses import dataclass

from markdown_page import escape, table, title
from support import DEPLOY, REPOSITORY, anchor

RULES = DEPLOY / "monitoring/alerts.yml"
HEAD = title("Alerts", f"`{RULES.relative_to(REPOSITORY)}`") + f"""\
[alerts.yml](../{RULES.relative_to(REPOSITORY)}) has these rules for Prometheus. [Monitoring](operations/monitoring.md) describes the setup,
and [Metrics](metrics.md) each series. An alert fires when its expression has held for the duration. *N* is the value of the expression.
"""
SEVERITIES = ("critical", "warning")
# The standard library has no YAML parser. This is the one layout that all rules have, without comments and indentation.
RULE = re.compile(
    r"(?P<name>\w+)\n"
    r"expr: (?:>-\n)?(?P<expression>.+?)\n"
    r"(?:for: (?P<duration>\d+[smh])\n)?"
    rf"labels: {{severity: (?P<severity>{'|'.join(SEVERITIES)})}}\n"
    r"annotations:\n"
    r'summary: "(?P<summary>[^\n]+)"\n'
    r"runbook: docs/(?P<runbook>\S+#\S+)\n",
    re.DOTALL,
)
UNITS = {"s": "s", "m": "min", "h": "h"}


@dataclass(frozen=True)
class Alert:
    name: str
    expression: str
    duration: str
    severity: str
    summary: str
    # The section with the remedy, relative to docs/.
    runbook: str

    def metrics(self) -> set[str]:
        """The series that the expression reads, apart from Prometheus's own."""
        return set(re.findall(r"\b(?:multiraft|etcd|grpc_server|process)_\w+", self.expression))


def alerts() -> list[Alert]:
    lines = (line.strip() for line in RULES.read_text(encoding="utf-8").splitlines())
    text = "".join(f"{line}\n" for line in lines if line and not line.startswith("#"))
    found = []
    for rule in text.split("- alert: ")[1:]:
        if not (fields := RULE.fullmatch(rule)):
            raise ValueError(f"the rule {rule.split()[0]} in {RULES.name} does not have the layout of the others")
        found.append(Alert(**{key: " ".join(value.split()) for key, value in fields.groupdict("").items()}))
    return found


def remedy(runbook: str) -> str:
    """A link whose text is the heading of the section."""
    page, _, fragment = runbook.partition("#")
    for heading in re.findall(r"^#+ (.*)", (REPOSITORY / "docs" / page).read_text(encoding="utf-8"), re.MULTILINE):
        if anchor(heading) == fragment:
            return f"[{heading}]({runbook})"
    raise ValueError(f"the runbook docs/{runbook} in {RULES.name} does not exist")


def row(alert: Alert) -> list[str]:
    condition = re.sub(r"{{ \$value \| humanizeDuration }}", "*N* seconds", escape(alert.summary))
    condition = re.sub(r"{{ \$labels\.(\w+) }}", r"*\1*", condition.replace("{{ $value }}", "*N*"))
    if "{{" in condition:
        raise ValueError(f"the summary of {alert.name} has an unknown template")
    duration = f"{alert.duration[:-1]} {UNITS[alert.duration[-1]]}" if alert.duration else "None"
    return [f"`{alert.name}`", condition, duration, remedy(alert.runbook), f"`{alert.expression}`"]


def render() -> str:
    page = HEAD
    for severity in SEVERITIES:
        rows = [row(alert) for alert in alerts() if alert.severity == severity]
        page += f"\n## Severity {severity}\n\n" + table(["Alert", "Condition", "Duration", "Remedy", "Expression"], rows)
    return page
