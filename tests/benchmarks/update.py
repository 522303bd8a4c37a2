#!/usr/bin/env python3
"""Measures the engine beside dragonboat, and rewrites its tables and plots in docs/benchmarks/engine.md.

A section of the page lies between `<!-- begin NAME -->` and `<!-- end NAME -->`. Each round runs every case once, with
multiraft first and then with the peer. A table shows the medians. Build with `cargo build --release` first.
"""

import argparse
import functools
import json
import math
import os
import re
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict, namedtuple
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OURS, PEER = "multiraft", "dragonboat"
LIMIT_SECONDS = 180

# `workload` is a verb of `multiraft bench`, or "server": whole nodes that are set up and restarted.
Case = namedtuple("Case", "workload groups inflight payload", defaults=(4096, 16))

BASE = Case("replicate", 48)
DEEP = Case("replicate", 48, 32768)
ALONE = Case("replicate", 48, 1)
LARGE = Case("replicate", 48, payload=1024)
ONE_GROUP = Case("replicate", 1)
MANY = Case("replicate", 1024)
MOST = Case("replicate", 10000)
READ = Case("read", 48)
FAILOVER = Case("failover", 10000, 1)  # A failover has at least one operation in flight for each group.
SERVER = Case("server", 10000)
IDLE = [Case("idle", 1024), Case("idle", 10000)]
# These cases run in every round; the others have no target, or are steady and slow.
REPEATED = {BASE, DEEP, ALONE, ONE_GROUP, MANY, MOST, READ, FAILOVER, SERVER}

# A figure of a report: its heading, its path, and its divisor.
Column = namedtuple("Column", "name path divisor", defaults=(1,))

RATE = Column("operations/s", "rate")
P50 = Column("p50, ms", "latency_us/p50", 1e3)
P99 = Column("p99, ms", "latency_us/p99", 1e3)
CPU = Column("µs of CPU for each", "cpu_s_per_million")
MEMORY = Column("peak MiB", "max_rss_mib")
SETUP = Column("set up in s", "setup_s")
READY = Column("restarted in s", "ready_s")
RECOVERY = Column("failover p99, ms", "recovery_ms/p99")
GAP = Column("longest gap of the other groups, ms", "unaffected_commit_gap_ms/max")
CORE = Column("% of a core", "cpu_percent")
WIRE = Column("bytes/s on the wire", "loopback_bytes_per_s")
GROUP_MEMORY = Column("KiB a group", "rss_per_group_kib")
SYNC = Column("sync, ms", "floor_us/sync", 1e3)
ROUND_TRIP = Column("round trip, ms", "floor_us/round_trip", 1e3)


# Running the programs.


def peer_flags(case):
    """The best settings of dragonboat that were found for two cores."""
    if case.workload == "idle":
        return "--logdb tan-mux --logdb-mem tiny --rtt-ms 200 --quiesce=true --election-ms 1000 --seconds 5".split()
    flags = "--gomaxprocs 6 --gogc 400 --logdb-shards 1"
    flags += " --exec-shards 16" if case.groups >= 1000 else " --exec-shards 2"
    if case.groups == 1:
        flags += " --logdb tan"
    if case.groups < 1000:
        flags += " --election-ms 1000"  # It shortens the set-up and the failover.
    return flags.split()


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


def run_bench(options, system, case, directory):
    seconds, warmup = (options.idle_seconds, 3) if case.workload == "idle" else (options.seconds, options.warmup)
    flags = dict(case._asdict(), seconds=seconds, warmup=warmup, dir=directory, limit=LIMIT_SECONDS + seconds)
    arguments = [flags.pop("workload"), *(f"--{name}={value}" for name, value in flags.items())]
    if system == OURS:
        command = [*own_network(), options.multiraft, "bench", *arguments, "--json"]
    else:
        command = [options.peer, *arguments, *peer_flags(case)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(done.stdout + done.stderr)
    report = json.loads(done.stdout)
    return dict(report, rate=report.get("proposals_per_s", report.get("reads_per_s")))


def start_server(options, case, directory):
    """The seconds until `multiraft dev` reports that every group has a leader."""
    command = [*own_network(), options.multiraft, "dev", f"--groups={case.groups}", f"--data-dir={directory}"]
    start = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            select.select([server.stdout], [], [], LIMIT_SECONDS)
            seconds = time.monotonic() - start
            server.terminate()
            output, _ = server.communicate(timeout=LIMIT_SECONDS)
        finally:
            server.kill()
    if server.returncode != 0 or f"{case.groups} of {case.groups} groups have a leader" not in output:
        raise RuntimeError(f"multiraft dev ended with {server.returncode}: {output}")
    return seconds


def run(options, system, case):
    with tempfile.TemporaryDirectory(prefix="multiraft-bench-", dir=options.dir) as directory:
        if case.workload == "server":
            return {column.path: start_server(options, case, directory) for column in (SETUP, READY)}
        return run_bench(options, system, case, directory)


class Results:
    """The reports of all runs. A figure that is requested before `measure` adds its case to the plan."""

    def __init__(self):
        self.reports = defaultdict(lambda: defaultdict(list))

    def median(self, case, column, system=OURS):
        values = [functools.reduce(dict.__getitem__, column.path.split("/"), r) for r in self.reports[case][system]]
        values = [value for value in values if value is not None]
        return statistics.median(values) / column.divisor if values else math.nan

    def ratio(self, case, column):
        return self.median(case, column) / (self.median(case, column, PEER) or math.nan)

    def pair(self, case, column):
        return " and ".join(readable(self.median(case, column, system)) for system in (OURS, PEER))

    def measure(self, options, journal):
        """Makes the planned runs that the journal lacks, and adds them to it."""
        journal.seek(0)
        for system, case, report in map(json.loads, journal):
            if system in self.reports.get(Case(*case), ()):
                self.reports[Case(*case)][system].append(report)
        for number in range(1, options.rounds + 1):
            for case, systems in self.reports.items():
                for system, reports in systems.items():
                    if len(reports) >= number or (case not in REPEATED and number > options.other_rounds):
                        continue
                    start = time.monotonic()
                    name = f"round {number}, {system}, {title(case)}"
                    try:
                        reports.append(run(options, system, case))
                    except (RuntimeError, subprocess.TimeoutExpired) as error:
                        sys.exit(f"{name} failed, and the page is unchanged: {error}")
                    print(json.dumps([system, case, reports[-1]]), file=journal, flush=True)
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


def comparison(results, cases, columns):
    rows = [
        [title(case), *(results.pair(case, column) for column in columns), str(len(results.reports[case][OURS]))]
        for case in cases
    ]
    return table([f"{OURS} and {PEER}", *(column.name for column in columns), "runs"], rows)


# The sections. Each returns its text, and its plot or None.


def targets(results):
    rows = []

    def add(case, name, value, least=None, most=None):
        bound, is_met = (f"≥ {least:,}", value >= least) if most is None else (f"≤ {most:,}", value <= most)
        runs = str(len(results.reports[case][OURS]))
        rows.append([title(case), name, bound, readable(value), "met" if is_met else "**missed**", runs])

    def relative(case, column, **bound):
        add(case, f"{column.name.removesuffix(', ms')}, {PEER} = 1", results.ratio(case, column), **bound)

    def absolute(case, column, most):
        add(case, column.name, results.median(case, column), most=most)

    relative(BASE, CPU, most=0.25)
    for case, least in [(BASE, 3), (DEEP, 2.5)]:
        relative(case, RATE, least=least)
        relative(case, P50, most=0.5)
        relative(case, P99, most=0.5)
    relative(ONE_GROUP, RATE, least=2)
    relative(ALONE, P50, most=0.4)
    sync, trip = results.median(ALONE, SYNC), results.median(ALONE, ROUND_TRIP)
    floor = f"p50, a sync ({readable(sync)} ms) and a round trip ({readable(trip)} ms) = 1"
    add(ALONE, floor, results.median(ALONE, P50) / (sync + trip), most=1.3)
    relative(MANY, RATE, least=10)
    add(MOST, "operations/s, 48 groups = 1", results.median(MOST, RATE) / results.median(BASE, RATE), least=0.5)
    relative(READ, RATE, least=1.5)
    relative(READ, CPU, most=1)
    for case, percent in zip(IDLE, [1, 2]):
        absolute(case, CORE, percent)
        absolute(case, GROUP_MEMORY, 8)
        absolute(case, WIRE, 1000)
    absolute(SERVER, SETUP, 2)
    absolute(SERVER, READY, 3)
    absolute(FAILOVER, RECOVERY, 500)
    absolute(FAILOVER, GAP, 50)
    return table(["case", "figure", "target", "measured", "", "runs"], rows), None


def load(results):
    return comparison(results, [BASE, DEEP, ALONE, LARGE, ONE_GROUP, MANY, READ], [RATE, P50, P99, CPU]), None


def latency(results):
    cases = [BASE._replace(inflight=inflight) for inflight in (1, 64, 512, 4096, 32768)]
    curves = {
        f"{system} {name}": [(results.median(c, RATE, system), results.median(c, column, system)) for c in cases]
        for name, column in [("p50", P50), ("p99", P99)]
        for system in (OURS, PEER)
    }
    return comparison(results, cases, [RATE, P50, P99]), plot("proposals/s", "latency, ms", curves)


def growth(results):
    counts = [1, 10, 100, 1000, 10000]
    columns = [(BASE, column) for column in (RATE, P99, CPU, MEMORY, SETUP)]
    columns += [(Case("restart", 0), READY), (FAILOVER, RECOVERY)]
    rows = [
        [f"{count:,}", *(readable(results.median(case._replace(groups=count), column)) for case, column in columns)]
        for count in counts
    ]
    curves = {
        system: [(count, results.median(BASE._replace(groups=count), RATE, system)) for count in measured]
        for system, measured in [(OURS, counts), (PEER, [ONE_GROUP.groups, BASE.groups, MANY.groups])]
    }
    return table(["groups", *(column.name for _, column in columns)], rows), plot("groups", "proposals/s", curves)


def recovery(results):
    failover = comparison(results, [FAILOVER._replace(groups=48)], [RECOVERY, GAP])
    restart = comparison(results, [Case("restart", 48)], [READY])
    return f"{failover}\n\n{restart}", None


def idle(results):
    columns = [CORE, WIRE, GROUP_MEMORY]
    rows = [
        [system, f"{case.groups:,}", *(readable(results.median(case, column, system)) for column in columns)]
        for system, case in [(OURS, IDLE[0]), (OURS, IDLE[1]), (PEER, IDLE[0])]
    ]
    return table(["", "groups", *(column.name for column in columns)], rows), None


SECTIONS = {section.__name__: section for section in (targets, load, latency, growth, recovery, idle)}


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
    add("--peer", default=os.path.join(os.environ.get("PEERS", "."), "dragonboat-bench"), help="the peer, in $PEERS")
    add("--dir", type=Path, default=tempfile.gettempdir(), help="a directory on the disk to measure")
    add("--page", type=Path, default=ROOT / "docs/benchmarks/engine.md", help="the page to rewrite")
    add("--section", nargs="+", choices=SECTIONS, default=list(SECTIONS), help="the sections to rewrite")
    add("--rounds", type=int, default=5, help="runs of a case with a target")
    add("--other-rounds", type=int, default=1, help="runs of idle groups and of other cases, up to --rounds")
    add("--seconds", type=float, default=1.5, help="the measured time of a run under load")
    add("--warmup", type=float, default=0.5, help="the load before that, in seconds")
    add("--idle-seconds", type=float, default=22, help="the measured time of multiraft's idle groups")
    add("--journal", default=os.devnull, help="a file that keeps all reports; runs found in it are not repeated")
    options = parser.parse_args()
    for flag in ("multiraft", "peer"):
        if not os.access(getattr(options, flag), os.X_OK):
            parser.error(f"{getattr(options, flag)} is no program: build it, or name it with --{flag}")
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
