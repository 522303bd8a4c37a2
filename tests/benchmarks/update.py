#!/usr/bin/env python3
"""Measures the engine, and rewrites its tables and plots in docs/benchmarks/engine.md.

A section of the page lies between `<!-- begin NAME -->` and `<!-- end NAME -->`. Each round runs every case once.
A table shows the medians. Build with `cargo build --release` first.
"""

import argparse
import functools
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict, namedtuple
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIMIT_SECONDS = 180

# `workload` is a verb of `multiraft bench`.
Case = namedtuple("Case", "workload groups inflight payload", defaults=(4096, 16))

BASE = Case("replicate", 48)
DEEP = Case("replicate", 48, 32768)
ONE_GROUP = Case("replicate", 1)
MOST = Case("replicate", 10000)
READ = Case("read", 48)
FAILOVER = Case("failover", 10000, 1)  # A failover has at least one operation in flight for each group.
IDLE = [Case("idle", 1024), Case("idle", 10000)]
# These cases run in every round; the others run --other-rounds times.
REPEATED = {BASE, DEEP, ONE_GROUP, MOST, READ, FAILOVER}

# A figure of a report: its heading, its path, and its divisor.
Column = namedtuple("Column", "name path divisor", defaults=(1,))

RATE = Column("operations/s", "rate")
BATCHING = Column("appends per fsync", "appends_per_fsync")
P50 = Column("p50, ms", "latency_us/p50", 1e3)
P99 = Column("p99, ms", "latency_us/p99", 1e3)
CPU = Column("µs of CPU for each", "cpu_s_per_million")
MEMORY = Column("peak MiB", "max_rss_mib")
SETUP = Column("set up in s", "setup_s")
READY = Column("restarted in s", "ready_s")
RECOVERY = Column("failover p99, ms", "recovery_ms/p99")
CORE = Column("% of a core", "cpu_percent")
WIRE = Column("bytes/s on the wire", "loopback_bytes_per_s")
GROUP_MEMORY = Column("KiB a group", "rss_per_group_kib")


# Running the programs.


@functools.cache
def own_network():
    """A command prefix that keeps other programs off the loopback counters and ports, where that is permitted."""
    prefix = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    try:
        subprocess.run([*prefix, "true"], check=True, capture_output=True)
        return prefix
    except (OSError, subprocess.CalledProcessError):
        print("no network namespace: the bytes on the wire include other programs", file=sys.stderr)
        return []


def run_bench(options, case, directory):
    seconds, warmup = (options.idle_seconds, 3) if case.workload == "idle" else (options.seconds, options.warmup)
    flags = dict(case._asdict(), seconds=seconds, warmup=warmup, dir=directory, limit=LIMIT_SECONDS + seconds)
    arguments = [flags.pop("workload"), *(f"--{name}={value}" for name, value in flags.items())]
    command = [*own_network(), options.multiraft, "bench", *arguments, "--json"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(done.stdout + done.stderr)
    report = json.loads(done.stdout)
    return dict(report, rate=report.get("proposals_per_s", report.get("reads_per_s")))


def run(options, case):
    with tempfile.TemporaryDirectory(prefix="multiraft-bench-", dir=options.dir) as directory:
        return run_bench(options, case, directory)


class Results:
    """The reports of all runs. A figure that is requested before `measure` adds its case to the plan."""

    def __init__(self):
        self.reports = defaultdict(list)

    def median(self, case, column):
        values = [functools.reduce(dict.__getitem__, column.path.split("/"), r) for r in self.reports[case]]
        values = [value for value in values if value is not None]
        return statistics.median(values) / column.divisor if values else math.nan

    def measure(self, options, journal):
        """Makes the planned runs that the journal lacks, and adds them to it."""
        journal.seek(0)
        for case, report in map(json.loads, journal):
            if Case(*case) in self.reports:
                self.reports[Case(*case)].append(report)
        for number in range(1, options.rounds + 1):
            for case, reports in self.reports.items():
                if len(reports) >= number or (case not in REPEATED and number > options.other_rounds):
                    continue
                start = time.monotonic()
                name = f"round {number}, {title(case)}"
                try:
                    reports.append(run(options, case))
                except RuntimeError as error:
                    sys.exit(f"{name} failed, and the page is unchanged: {error}")
                print(json.dumps([case, reports[-1]]), file=journal, flush=True)
                print(f"{name}: {time.monotonic() - start:.1f} s", file=sys.stderr)


# Tables and plots.


def readable(number):
    if math.isnan(number):
        return "none"
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def title(case):
    text = f"{case.workload}, {case.groups:,} group{'s' * (case.groups > 1)}"
    if case.workload in ("replicate", "read"):
        text += f", {case.inflight:,} in flight"
    return text if case.payload == BASE.payload else f"{text}, {case.payload:,} B"


def table(heading, rows):
    return "\n".join(f"| {' | '.join(row)} |" for row in [heading, ["---"] * len(heading), *rows])


def log_axis(values, start, end):
    """The ticks of a logarithmic axis over whole decades, and the function from a value to its pixel."""
    low = math.floor(math.log10(min(values, default=1)))
    high = max(math.ceil(math.log10(max(values, default=1))), low + 1)
    ticks = [10**power for power in range(low, high + 1)]
    return ticks, lambda value: round(start + (math.log10(value) - low) / (high - low) * (end - start))


def plot(x_name, y_name, curves):
    """An SVG image of named curves, with logarithmic axes."""
    left, right, top, bottom = 80, 520, 40, 290
    curves = {name: [(x, y) for x, y in points if x > 0 and y > 0] for name, points in curves.items()}
    x_ticks, x_at = log_axis([x for points in curves.values() for x, _ in points], left, right)
    y_ticks, y_at = log_axis([y for points in curves.values() for _, y in points], bottom, top)

    def text(x, y, anchor, words, colour="#222"):
        return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{words}</text>'

    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="680" height="340" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        text(left, top - 16, "middle", y_name),
        text((left + right) // 2, bottom + 40, "middle", x_name),
    ]
    for tick in x_ticks:
        parts.append(f'<path d="M{x_at(tick)} {top}V{bottom}" stroke="#ddd"/>')
        parts.append(text(x_at(tick), bottom + 20, "middle", readable(tick)))
    for tick in y_ticks:
        parts.append(f'<path d="M{left} {y_at(tick)}H{right}" stroke="#ddd"/>')
        parts.append(text(left - 6, y_at(tick) + 4, "end", readable(tick)))
    for row, (name, colour) in enumerate(zip(curves, ["#1f77b4", "#d62728", "#17becf", "#ff7f0e"])):
        pixels = [(x_at(x), y_at(y)) for x, y in curves[name]]
        line = " ".join(f"{x},{y}" for x, y in pixels)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.extend(f'<circle cx="{x}" cy="{y}" r="3" fill="{colour}"/>' for x, y in pixels)
        parts.append(text(right + 14, top + 12 + 20 * row, "start", name, colour))
    return "\n".join([*parts, "</svg>\n"])


def figures(results, cases, columns):
    rows = [
        [title(case), *(readable(results.median(case, column)) for column in columns), str(len(results.reports[case]))]
        for case in cases
    ]
    return table(["case", *(column.name for column in columns), "runs"], rows)


# The sections. Each returns its text, and its plot or None.


def load(results):
    cases = [BASE._replace(inflight=inflight) for inflight in (1, 64, 512, 4096, 32768)]
    curves = {
        name: [(results.median(case, RATE), results.median(case, column)) for case in cases]
        for name, column in [("p50", P50), ("p99", P99)]
    }
    # beside_peers.py gives the figures of the lighter loads, and those by the number of groups.
    text = figures(results, [DEEP, READ], [RATE, P50, P99, CPU])
    return text, plot("proposals/s", "latency, ms", curves)


def growth(results):
    counts = [1, 10, 100, 1000, 10000]
    columns = [(BASE, column) for column in (BATCHING, MEMORY, SETUP)]
    columns += [(Case("restart", 0), READY), (FAILOVER, RECOVERY)]
    rows = [
        [f"{count:,}", *(readable(results.median(case._replace(groups=count), column)) for case, column in columns)]
        for count in counts
    ]
    return table(["groups", *(column.name for _, column in columns)], rows), None


def idle(results):
    return figures(results, IDLE, [CORE, WIRE, GROUP_MEMORY]), None


SECTIONS = {section.__name__: section for section in (load, growth, idle)}


def render(page, names, results):
    """The page with these sections replaced, and their plots by path."""
    text, images = page.read_text(encoding="utf-8"), {}
    for name in names:
        body, image = SECTIONS[name](results)
        if image:
            images[page.parent / f"{name}.svg"] = image
            body += f"\n\n![Plot: {name}]({name}.svg)"
        begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
        text, count = re.subn(f"{begin}.*?{end}", f"{begin}\n\n{body}\n\n{end}", text, flags=re.DOTALL)
        if count != 1:
            sys.exit(f"put the lines {begin} and {end} into {page}, once")
    return {page: text, **images}


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--multiraft", default=str(ROOT / "target/release/multiraft"), help="the program to measure")
    add("--dir", type=Path, default=tempfile.gettempdir(), help="a directory on the disk to measure")
    add("--page", type=Path, default=ROOT / "docs/benchmarks/engine.md", help="the page to rewrite")
    add("--section", nargs="+", choices=SECTIONS, default=list(SECTIONS), help="the sections to rewrite")
    add("--rounds", type=int, default=5, help="runs of the main cases")
    add("--other-rounds", type=int, default=1, help="runs of idle groups and of other cases, up to --rounds")
    add("--seconds", type=float, default=1.5, help="the measured time of a run under load")
    add("--warmup", type=float, default=0.5, help="the load before that, in seconds")
    add("--idle-seconds", type=float, default=22, help="the measured time of idle groups")
    add("--journal", default=os.devnull, help="a file that keeps all reports; runs found in it are not repeated")
    options = parser.parse_args()
    if not os.access(options.multiraft, os.X_OK):
        parser.error(f"{options.multiraft} is no program: build it, or name it with --multiraft")
    if not options.dir.is_dir() or not options.page.is_file():
        parser.error("give an existing directory as --dir and an existing file as --page")
    if min(options.rounds, options.other_rounds, options.seconds, options.warmup, options.idle_seconds) <= 0:
        parser.error("give rounds and seconds above zero")
    return options


def main():
    options, results = parse_options(), Results()
    render(options.page, options.section, results)  # It plans the runs and checks the markers.
    with open(options.journal, "a+", encoding="utf-8") as journal:
        results.measure(options, journal)
    for path, text in render(options.page, options.section, results).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        print(f"wrote {path}")


if __name__ == "__main__":
    main()
