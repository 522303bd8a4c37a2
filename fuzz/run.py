#!/usr/bin/env python3
"""Fuzzes each target until it has had its processor time on the present code. Needs Linux and cargo-fuzz.

Each run is a row of ledger.tsv, kept up to date while it runs: an interrupted campaign goes on where it was.
A row counts as long as the code that its target reaches is the same, but for comments and files with tests only.
"""

import argparse
import csv
import datetime
import hashlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

FUZZ = Path(__file__).resolve().parent
LEDGER = FUZZ / "ledger.tsv"
COLUMNS = ["date", "target", "code", "cpu_seconds", "inputs", "edges", "peak_mib", "finding"]
SAVE_SECONDS = 10
RELEASE_SECONDS = 600
MESSAGE_CHARACTERS = 200

ENGINE, LOG = "engine/src", "logdb/src"
WIRE = [ENGINE, "transport/src/codec", "transport/src/frame"]
SNAPSHOTS = ["logdb/src/snapshots", "logdb/src/sim"]
# The directories and modules whose code a target runs.
REACH = {
    "raft_search": [ENGINE, "tests/judges/scenarios/src"],
    "raft_step": [*WIRE, LOG, "transport/src/queue", "transport/src/snapshot"],
    "raft_input": [*WIRE, LOG],
    "handshake": ["transport/src"],
    "wire_frame": WIRE,
    "message_decode": WIRE,
    "logdb_ops": [ENGINE, LOG],
    "logdb_recover": [ENGINE, LOG],
    "snapshot_chunks": [*WIRE, *SNAPSHOTS, "transport/src/snapshot"],
    "kv_ops": [ENGINE, *SNAPSHOTS, "server/kv/src"],
    "config_file": ["server/service/src/config", "server/client/src/address", "server/client/src/group_ref"],
    "gateway_json": ["server/service/src/transcode"],
    "backup_bucket": ["server/backup/src", "server/kv/src/backup", "server/kv/src/snapshot"],
}


def fingerprint(target, root=FUZZ.parent):
    """A hash of the code that a target reaches."""
    digest = hashlib.sha256()
    for module in sorted(REACH[target]):
        files = [*root.glob(f"{module}.rs"), *root.glob(f"{module}/**/*.rs")]
        if not files:
            sys.exit(f"{target} reaches {module}, which is gone: mend REACH in {__file__}")
        for file in sorted(files):
            if "tests" not in file.relative_to(root).with_suffix("").parts:
                lines = (line.strip() for line in file.read_bytes().splitlines())
                digest.update(b"\n".join(line for line in lines if line and not line.startswith(b"//")))
    return digest.hexdigest()[:12]


def load():
    with LEDGER.open(newline="") as file:
        return list(csv.DictReader(file, delimiter="\t"))


def save(rows):
    new = LEDGER.with_suffix(".new")
    with new.open("w", newline="") as file:
        writer = csv.DictWriter(file, COLUMNS, restval="-", delimiter="\t", lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    new.replace(LEDGER)


def standing(rows, target):
    """The seconds that a target has had on the present code, and the finding that ended its last run, or "-"."""
    code = fingerprint(target)
    own = [row for row in rows if row["target"] == target]
    return sum(int(row["cpu_seconds"]) for row in own if row["code"] == code), own[-1]["finding"] if own else "-"


def finding_in(log: str, exit_code: int) -> str:
    """What ended a run, with the place and message of its panic. The ledger outlasts the machine that has the input."""
    kinds = re.findall(r"Test unit written to .*/(crash|timeout|oom|leak)-", log)
    kind = kinds[-1] if kinds else f"exit {exit_code}"
    panic = re.search(r"panicked at (\S+):\n(.*)", log)
    if not panic:
        return kind
    place = re.sub(r".*/registry/src/[^/]+/", "", panic[1].removeprefix(f"{FUZZ.parent}/"))
    return f"{kind} at {place}: {' '.join(panic[2].split())[:MESSAGE_CHARACTERS]}"


class Run:
    """One process of libFuzzer."""

    def __init__(self, program, target, seconds):
        self.seconds = seconds
        self.row = {"date": datetime.date.today(), "target": target, "code": fingerprint(target), "cpu_seconds": 0, "finding": "-"}
        corpus, found = FUZZ / "corpus" / target, FUZZ / "artifacts" / target
        for directory in corpus, found:
            directory.mkdir(parents=True, exist_ok=True)
        self.log = found.with_suffix(".log")
        # Earlier findings are inputs again, so a run cannot end well while one of them is open.
        inputs = [path for path in (corpus, found, FUZZ / "seeds" / target, FUZZ / "regressions" / target) if path.is_dir()]
        limits = ["-max_len=8192", "-timeout=60", "-rss_limit_mb=3000", "-print_final_stats=1"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([program, *inputs, *limits, f"-artifact_prefix={found}/"], stderr=log, process_group=0)

    def look(self):
        """Brings the row up to date, and ends the run when it has had its time. Returns whether it goes on."""
        if self.process.poll() is not None:
            self.read_log()
            self.row["finding"] = finding_in(self.log.read_text(errors="replace"), self.process.returncode)
            print(f"{self.row['target']}: {self.row['finding']}, see {self.log}", flush=True)
            return False
        user, system = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        self.row["cpu_seconds"] = (int(user) + int(system)) // os.sysconf("SC_CLK_TCK")
        # The time counts only if the run gets through the inputs that it begins with.
        if self.read_log() and self.row["cpu_seconds"] >= self.seconds:
            self.stop()
            return False
        return True

    def read_log(self):
        """Takes libFuzzer's last figures. Returns whether it has begun to draw new inputs."""
        text = self.log.read_text(errors="replace")
        for column, pattern in [
            ("inputs", r"(?m)(?:^#|number_of_executed_units: +)(\d+)"),
            ("edges", r" cov: (\d+)"),
            ("peak_mib", r"(?: rss: |peak_rss_mb: +)(\d+)"),
        ]:
            self.row[column] = max(map(int, re.findall(pattern, text)), default="-")
        return "INITED" in text

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(SAVE_SECONDS)
        except subprocess.TimeoutExpired:  # libFuzzer's handler of the signal can wait for a lock of the interrupted code
            self.process.kill()
            self.process.wait()
        self.read_log()


def build(targets):
    """The program of each target."""
    environment = {**os.environ, "RUSTC_BOOTSTRAP": "1"}  # a stable compiler then takes cargo-fuzz's flags
    out = FUZZ / "target"
    for target in targets:
        command = ["cargo", "fuzz", "build", "--sanitizer", "none", "--fuzz-dir", FUZZ, "--target-dir", out, target]
        if any(module.startswith("server/") for module in REACH[target]):
            command += ["--features", "server"]
        if subprocess.run(command, env=environment, cwd=FUZZ.parent).returncode != 0:
            sys.exit(f"{target} was not built; if cargo-fuzz is missing: cargo install --locked cargo-fuzz")
    return {target: next(out.glob(f"*/release/{target}")) for target in targets}


def fuzz(rows, lacking, jobs):
    """Gives each target the seconds that it lacks."""
    programs, waiting, running = build(lacking), list(lacking), []
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                target = waiting.pop(0)
                print(f"{target}: fuzzing for {max(lacking[target], 0)} more seconds", flush=True)
                running.append(Run(programs[target], target, lacking[target]))
                rows.append(running[-1].row)
            time.sleep(SAVE_SECONDS)
            running = [run for run in running if run.look()]
            save(rows)
    except KeyboardInterrupt:
        for run in running:
            if run.look():
                run.stop()
        save(rows)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: all of {', '.join(REACH)}")
    parser.add_argument("--seconds", type=int, help="fuzz each target for this processor time, whatever the ledger has (default: until it has had ten minutes)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="targets at a time (default: one for each core)")
    parser.add_argument("--status", action="store_true", help="only show how far each target is")
    arguments = parser.parse_args()
    if missing := {file.stem for file in FUZZ.glob("fuzz_targets/*.rs")} ^ set(REACH):
        sys.exit(f"REACH in {__file__} and fuzz_targets differ in {', '.join(missing)}")
    if unknown := set(arguments.targets) - set(REACH):
        parser.error(f"no target is called {', '.join(unknown)}; there are {', '.join(REACH)}")
    if arguments.jobs < 1:
        parser.error("--jobs has to be at least 1")
    if arguments.seconds is not None and arguments.seconds < 1:
        parser.error("--seconds has to be at least 1")
    rows, targets = load(), arguments.targets or list(REACH)
    goals = dict.fromkeys(targets, arguments.seconds or RELEASE_SECONDS)
    if arguments.seconds and not arguments.status:
        goals = {target: standing(rows, target)[0] + arguments.seconds for target in targets}

    def lacking():
        had = {target: standing(rows, target) for target in targets}
        return {target: goals[target] - seconds for target, (seconds, finding) in had.items() if seconds < goals[target] or finding != "-"}

    if not arguments.status:
        fuzz(rows, lacking(), arguments.jobs)
    for target in targets:
        seconds, finding = standing(rows, target)
        print(f"{target:16} {seconds:5} of {goals[target]} s on the present code" + (f"; open finding: {finding}" if finding != "-" else ""))
    return 1 if lacking() and not arguments.status else 0


if __name__ == "__main__":
    sys.exit(main())
