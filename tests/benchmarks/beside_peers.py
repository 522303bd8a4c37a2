#!/usr/bin/env python3
"""Measures the engine beside raft-rs and dragonboat, and rewrites that section of docs/benchmarks/engine.md.

The section lies between `<!-- begin peers -->` and `<!-- end peers -->`. Each round alternates the programs for each load.
The tables show medians. Build with `cargo build --release` and `tests/benchmarks/peers/build DIR` first.
"""

import argparse
import json
import math
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from update import ROOT, plot, readable, table

BEGIN, END = "<!-- begin peers -->", "<!-- end peers -->"
OURS, RAFT_RS, DRAGONBOAT = SYSTEMS = ("multiraft", "raft-rs", "dragonboat")
LIMIT_SECONDS = 300
# With 10,000 groups, dragonboat has not begun its load after four minutes on two cores.
MAX_DRAGONBOAT_GROUPS = 1000
# Go's collector works harder near this limit. The two Rust programs ignore the variable.
ENVIRONMENT = {"GOMEMLIMIT": "8GiB"}
# The default queues take about 1 MB for each replica. Only the send queues, which all groups share, grow.
MANY_GROUPS = (
    "PendingProposalShards=1,InMemEntrySliceSize=64,MinEntrySliceFreeSize=16,IncomingProposalQueueLength=64,"
    "IncomingReadIndexQueueLength=64,ReceiveQueueLength=64,SendQueueLength=16384"
)


class Load(NamedTuple):
    groups: int
    inflight: int = 4096
    payload: int = 16


class Run(NamedTuple):
    """A program and all its arguments except the directory. It identifies reports in the journal."""

    system: str
    arguments: tuple[str, ...]


class Figures(NamedTuple):
    rate: float
    cpu_us: float
    p99_ms: float


Reports = defaultdict[Run, list[Figures]]

LOADS = [Load(48, inflight=1), Load(48), Load(48, payload=1024), Load(1000), Load(10000)]


def title(load: Load) -> str:
    return f"{load.groups:,} groups, {load.inflight:,} in flight, {load.payload:,} B"


# Running the programs.


def dragonboat_flags(load: Load) -> list[str]:
    """The setting for two cores. peers/README.md gives the reasons."""
    flags = ["--logdb-shards=1", "--gomaxprocs=8", "--gogc=400"]
    flags += ["--rtt-ms=500", "--heartbeat-ms=1000", "--election-ms=10000"]
    if load.groups < 1000:
        return [*flags, "--exec-shards=2"]
    return [*flags, "--exec-shards=4", f"--soft={MANY_GROUPS}"]


def runs(load: Load) -> list[Run]:
    """The runs of one round, in their order."""
    flags = [*(f"--{name}={value}" for name, value in load._asdict().items()), "--warmup=2", "--seconds=3"]
    dragonboat = Run(DRAGONBOAT, ("replicate", *flags, *dragonboat_flags(load)))
    return [
        Run(OURS, ("bench", "replicate", "--json", *flags)),
        *(Run(RAFT_RS, (*flags, f"--workers={workers}", "--heartbeat-ms=1000")) for workers in (1, 2)),
        *([dragonboat] if load.groups <= MAX_DRAGONBOAT_GROUPS else []),
    ]


def programs(options: argparse.Namespace) -> dict[str, Path]:
    paths = (options.multiraft, options.peers / "raft-rs-peer", options.peers / "dragonboat-bench")
    return {system: path.absolute() for system, path in zip(SYSTEMS, paths)}


def figures(report: Any) -> Figures:
    result = Figures(report["proposals_per_s"], report["cpu_s_per_million"], report["latency_us"]["p99"] / 1e3)
    if min(result) <= 0:
        raise ValueError("a figure is not above zero")
    return result


def execute(options: argparse.Namespace, run: Run) -> Any:
    """Returns the report of one run, or ends this script."""
    with tempfile.TemporaryDirectory(prefix="multiraft-bench-", dir=options.dir) as directory:
        command = [str(programs(options)[run.system]), *run.arguments, f"--dir={directory}"]
        failed = f"A run failed, and the page is unchanged: {shlex.join(command)}\n"
        limit, environment = LIMIT_SECONDS, os.environ | ENVIRONMENT
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=limit, env=environment)
        except (OSError, subprocess.TimeoutExpired) as error:
            sys.exit(f"{failed}{error}")
    output = (done.stdout + done.stderr).strip()
    if done.returncode != 0:
        sys.exit(f"{failed}Its exit status is {done.returncode}.\n{output}")
    try:
        report = json.loads(done.stdout)
        figures(report)
    except (KeyError, TypeError, ValueError) as error:
        sys.exit(f"{failed}Its report is unusable: {error!r}\n{output}")
    return report


def read_journal(journal: TextIO) -> Reports:
    reports: Reports = defaultdict(list)
    journal.seek(0)
    for number, line in enumerate(journal, 1):
        try:
            (system, arguments), report = json.loads(line)
            reports[Run(system, tuple(arguments))].append(figures(report))
        except (KeyError, TypeError, ValueError):
            sys.exit(f"line {number} of {journal.name} is no report of this script: remove the line")
    return reports


def measure(options: argparse.Namespace, journal: TextIO) -> Reports:
    """Makes the runs that the journal lacks, and adds them to it."""
    reports = read_journal(journal)
    rounds = {OURS: options.rounds, RAFT_RS: options.rounds, DRAGONBOAT: options.dragonboat_rounds}
    for number in range(1, max(rounds.values()) + 1):
        for load in LOADS:
            for run in runs(load):
                if not len(reports[run]) < number <= rounds[run.system]:
                    continue
                start = time.monotonic()
                report = execute(options, run)
                reports[run].append(figures(report))
                print(json.dumps([run, report]), file=journal, flush=True)
                outcome = f"{readable(reports[run][-1].rate)}/s, took {time.monotonic() - start:.1f} s"
                print(f"round {number}, {title(load)}, {run.system}: {outcome}", file=sys.stderr)
    return reports


# The tables and the plot.


def best(reports: Reports, load: Load, system: str) -> Figures:
    """The medians of the system's setting that has the highest median rate, or NaN if the system has no run."""
    medians = [Figures(*map(statistics.median, zip(*reports[run]))) for run in runs(load) if run.system == system]
    return max(medians, key=lambda median: median.rate, default=Figures(math.nan, math.nan, math.nan))


def render(reports: Reports) -> tuple[str, str]:
    """The section's text, and its plot."""
    rates, costs = [], []
    for load in LOADS:
        ours, *peers = everyone = [best(reports, load, system) for system in SYSTEMS]
        beside = [cell for peer in peers for cell in (readable(peer.rate), readable(ours.rate / peer.rate))]
        rates.append([title(load), readable(ours.rate), *beside])
        costs.append(
            [title(load), *(readable(it.cpu_us) for it in everyone), *(readable(it.p99_ms) for it in everyone)]
        )
    rate_heading = ["load", f"{OURS}, proposals/s"]
    rate_heading += [name for peer in SYSTEMS[1:] for name in (f"{peer}, proposals/s", f"{OURS} / {peer}")]
    cost_heading = [
        "load",
        *(f"{system}, {unit}" for unit in ("µs of CPU for each", "p99 in ms") for system in SYSTEMS),
    ]
    plotted = [load for load in LOADS if load == Load(load.groups)]
    curves = {system: [(load.groups, best(reports, load, system).rate) for load in plotted] for system in SYSTEMS}
    parts = [
        table(rate_heading, rates),
        "![Plot: proposals/s by number of groups](peers.svg)",
        table(cost_heading, costs),
    ]
    return "\n\n".join(parts), plot("groups, with 4,096 proposals of 16 B in flight", "proposals/s", curves)


def with_section(page: Path, body: str) -> str:
    text = page.read_text(encoding="utf-8")
    text, count = re.subn(f"{BEGIN}.*?{END}", lambda _: f"{BEGIN}\n\n{body}\n\n{END}", text, flags=re.DOTALL)
    if count != 1:
        sys.exit(f"put the lines {BEGIN} and {END} into {page}, once")
    return text


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--peers", type=Path, required=True, help="the directory that peers/build has filled")
    add("--multiraft", type=Path, default=ROOT / "target/release/multiraft", help="the program to measure")
    add("--dir", type=Path, default=tempfile.gettempdir(), help="a directory on the disk to measure")
    add("--page", type=Path, default=ROOT / "docs/benchmarks/engine.md", help="the page to rewrite")
    add("--rounds", type=int, default=5, help="runs of multiraft, and of each setting of raft-rs")
    add("--dragonboat-rounds", type=int, default=3, help="runs of dragonboat")
    add("--journal", default=os.devnull, help="a file that keeps all reports; runs found in it are not repeated")
    options = parser.parse_args()
    for program in programs(options).values():
        if not program.is_file() or not os.access(program, os.X_OK):
            parser.error(f"{program} is no program: build it, or correct --multiraft or --peers")
    if not options.dir.is_dir() or not options.page.is_file():
        parser.error("give an existing directory as --dir and an existing file as --page")
    if min(options.rounds, options.dragonboat_rounds) <= 0:
        parser.error("give rounds above zero")
    return options


def main() -> None:
    options = parse_options()
    with_section(options.page, "")  # It checks the markers before the first run.
    with open(options.journal, "a+", encoding="utf-8") as journal:
        body, image = render(measure(options, journal))
    for path, text in {
        options.page: with_section(options.page, body),
        options.page.with_name("peers.svg"): image,
    }.items():
        path.write_text(text, encoding="utf-8")
        print(f"wrote {path}")


if __name__ == "__main__":
    main()
