#!/usr/bin/env python3
"""Gives each target of libFuzzer its processor time. Needs Linux and cargo-fuzz."""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

FUZZ = Path(__file__).resolve().parent
SAVE_SECONDS = 10
MESSAGE_CHARACTERS = 200
SAVED_INPUT = re.compile(r"Test unit written to .*/(crash|timeout|oom|leak)-")
PANIC = re.compile(r"panicked at (\S+):\n(.*)")
# The Cargo features of each target.
FEATURES = {it["name"]: it.get("required-features", []) for it in tomllib.loads((FUZZ / "Cargo.toml").read_text())["bin"]}


def finding_in(log: str, exit_code: int) -> str:
    """What ended a run, with the place and message of its panic."""
    kinds = SAVED_INPUT.findall(log)
    kind = kinds[-1] if kinds else f"exit {exit_code}"
    panic = PANIC.search(log)
    if not panic:
        return kind
    place = re.sub(r".*/registry/src/[^/]+/", "", panic[1].removeprefix(f"{FUZZ.parent}/"))
    return f"{kind} at {place}: {' '.join(panic[2].split())[:MESSAGE_CHARACTERS]}"


class Run:
    """One process of libFuzzer."""

    def __init__(self, program, target, seconds, seed=0):
        self.seconds = seconds
        self.row = {"target": target, "cpu_seconds": 0, "finding": "-"}
        corpus, found = FUZZ / "corpus" / target, FUZZ / "artifacts" / target
        for directory in corpus, found:
            directory.mkdir(parents=True, exist_ok=True)
        self.log = found.with_suffix(".log")
        # Earlier findings are inputs again, so a run cannot end well while one of them is open.
        inputs = [path for path in (corpus, found, FUZZ / "seeds" / target, FUZZ / "regressions" / target) if path.is_dir()]
        limits = ["-max_len=8192", "-timeout=60", "-rss_limit_mb=3000", "-print_final_stats=1", f"-seed={seed}"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([program, *inputs, *limits, f"-artifact_prefix={found}/"], stderr=log, process_group=0)

    def look(self):
        """Brings the row up to date, and ends the run when it has had its time. Returns whether it goes on."""
        if self.process.poll() is not None:
            self.read_log()
            self.report_finding()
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
        # The last input may have failed while the process was being stopped.
        text = self.log.read_text(errors="replace")
        if SAVED_INPUT.search(text) or PANIC.search(text):
            self.report_finding()

    def report_finding(self) -> None:
        self.row["finding"] = finding_in(self.log.read_text(errors="replace"), self.process.returncode)
        print(f"{self.row['target']}: {self.row['finding']}, see {self.log}", flush=True)


def build(targets):
    """The program of each target."""
    environment = {**os.environ, "RUSTC_BOOTSTRAP": "1"}  # a stable compiler then takes cargo-fuzz's flags
    out = FUZZ / "target"
    for target in targets:
        command = ["cargo", "fuzz", "build", "--sanitizer", "none", "--fuzz-dir", FUZZ, "--target-dir", out, target]
        if FEATURES[target]:
            command += ["--features", ",".join(FEATURES[target])]
        if subprocess.run(command, env=environment, cwd=FUZZ.parent).returncode != 0:
            sys.exit(f"{target} was not built; if cargo-fuzz is missing: cargo install --locked cargo-fuzz")
    return {target: next(out.glob(f"*/release/{target}")) for target in targets}


def fuzz(targets, seconds, jobs, seed):
    """Gives each target this processor time. Returns whether all have had it without a finding."""
    programs, waiting, running, rows = build(targets), list(targets), [], []
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                target = waiting.pop(0)
                print(f"{target}: fuzzing for {seconds} seconds", flush=True)
                running.append(Run(programs[target], target, seconds, seed))
                rows.append(running[-1].row)
            time.sleep(SAVE_SECONDS)
            running = [run for run in running if run.look()]
    except KeyboardInterrupt:
        for run in running:
            if run.look():
                run.stop()
        return False
    for row in rows:
        figures = "{cpu_seconds} s of CPU, {inputs} inputs, {edges} edges, {peak_mib} MiB".format(**row)
        print(f"{row['target']}: {figures if row['finding'] == '-' else row['finding']}")
    return all(row["finding"] == "-" for row in rows)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: all of {', '.join(FEATURES)}")
    parser.add_argument("--seconds", type=int, default=600, help="the processor time of each target (default: 600)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="targets at a time (default: one for each core)")
    parser.add_argument("--seed", type=int, default=0, help="libFuzzer's seed (default: 0, for a random one)")
    arguments = parser.parse_args()
    if unknown := set(arguments.targets) - set(FEATURES):
        parser.error(f"no target is called {', '.join(unknown)}; there are {', '.join(FEATURES)}")
    if arguments.jobs < 1:
        parser.error("--jobs has to be at least 1")
    if arguments.seconds < 1:
        parser.error("--seconds has to be at least 1")
    if not 0 <= arguments.seed < 2**32:
        parser.error("--seed has to fit in 32 bits")
    return 0 if fuzz(arguments.targets or list(FEATURES), arguments.seconds, arguments.jobs, arguments.seed) else 1


if __name__ == "__main__":
    sys.exit(main())
