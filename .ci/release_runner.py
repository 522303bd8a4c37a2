"""Runs the steps of .ci/release, and keeps the last result of each with its commit."""

import argparse
import contextlib
import fcntl
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

PASSED = "passed"
STOP_SECONDS = 40
# Variables with these prefixes would shorten a test, or change the program under test.
OVERRIDES = ("MULTIRAFT_", "PROPTEST_", "SHUTTLE_", "STORE_TEST_", "SEEDS", "PLANNER_SEEDS")
BUILD_OVERRIDES = ("CARGO_INCREMENTAL", "CARGO_PROFILE_", "RUSTFLAGS", "SOURCE_COMMIT")


class Refusal(Exception):
    """The run cannot begin or go on."""


@dataclass
class Step:
    name: str
    command: list[str]
    # An earlier step, which must have passed on the same commit.
    needs: str | None = None
    # False for a step that uses one core and measures no time.
    is_alone: bool = True
    # Neighbouring steps of one series share a row of the table if their results are equal.
    series: str | None = None
    # The result counts only on its own commit, because the step checks the files that are published.
    expires: bool = False

    def file(self, folder: Path, suffix: str) -> Path:
        return folder / f"{self.name.replace('/', '-')}.{suffix}"


class Result(NamedTuple):
    outcome: str
    commit: str = ""
    seconds: int = 0


class Job:
    """A running step, in a process group of its own."""

    def __init__(self, step: Step, root: Path, out: Path) -> None:
        self.step, self.began = step, time.monotonic()
        path = step.file(out, "log")
        print(f"{time.strftime('%X')} {step.name}: {path}", flush=True)
        env = {name: value for name, value in os.environ.items() if not name.startswith(OVERRIDES + BUILD_OVERRIDES)}
        env["RELEASE_OUT"] = str(out)
        # The log keeps earlier attempts, so a repeated step does not hide a rare failure.
        with path.open("a") as log:
            print(f"== {step.name}, {time.strftime('%F %X')}", file=log, flush=True)
            self.process = subprocess.Popen(
                step.command, cwd=root, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )

    def stop(self) -> None:
        """Lets the step save its work, and then kills what is left of it."""
        for number in signal.SIGINT, signal.SIGKILL:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_SECONDS)


class Release:
    def __init__(self, root: Path, home: Path, steps: list[Step]) -> None:
        self.root, self.home, self.steps = root, home, steps
        self.cores = len(os.sched_getaffinity(0))
        self.commit = self.git("rev-parse", "HEAD")
        self.out, self.file = home / self.commit[:8], home / "results.json"

    def git(self, *arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=self.root, text=True).rstrip()

    def results(self) -> dict[str, Result]:
        rows = json.loads(self.file.read_text()) if self.file.exists() else {}
        return {step.name: Result(*rows.get(step.name, ["not run"])) for step in self.steps}

    def record(self, step: Step, outcome: str, seconds: float = 0) -> None:
        new = self.file.with_suffix(".new")
        with self.file.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            new.write_text(json.dumps(self.results() | {step.name: Result(outcome, self.commit, round(seconds))}))
            new.replace(self.file)

    def has_passed(self, name: str) -> bool:
        return self.results()[name][:2] == (PASSED, self.commit)

    def check_tree(self) -> None:
        if self.git("rev-parse", "HEAD") != self.commit:
            raise Refusal("the checkout has moved to another commit during the run")
        # The fuzzer writes its ledger.
        if changes := self.git("status", "--porcelain", "--", ".", ":!fuzz/ledger.tsv"):
            raise Refusal(f"a result belongs to a commit, so commit or remove these changes:\n{changes}")

    def plan(self, names: list[str], again: bool) -> list[Step]:
        wanted = set()
        for name in names or [step.name for step in self.steps]:
            matches = {step.name for step in self.steps if f"{step.name}/".startswith(f"{name}/")}
            if not matches:
                raise Refusal(f"no step is called {name}")
            wanted |= {match for match in matches if again or not self.has_passed(match)}
        for step in reversed(self.steps):
            if step.name in wanted and step.needs and not self.has_passed(step.needs):
                wanted.add(step.needs)
        return [step for step in self.steps if step.name in wanted]

    def can_start(self, step: Step, jobs: list[Job]) -> bool:
        conflicts = (step.is_alone or job.step.is_alone or job.step.name == step.needs for job in jobs)
        return len(jobs) < self.cores and not any(conflicts)

    def run(self, names: list[str], again: bool) -> None:
        self.check_tree()
        self.out.mkdir(parents=True, exist_ok=True)
        locks, waiting = self.home / "locks", self.plan(names, again)
        locks.mkdir(exist_ok=True)
        with contextlib.ExitStack() as held:
            for step in waiting:
                try:
                    fcntl.flock(held.enter_context(step.file(locks, "lock").open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise Refusal(f"another run has the step {step.name}") from None
            # An interruption must not leave the old pass of a step that was to be repeated.
            for step in waiting:
                self.record(step, "not run")
            self.execute(waiting)

    def execute(self, waiting: list[Step]) -> None:
        jobs: list[Job] = []
        try:
            while waiting or jobs:
                while waiting and self.can_start(waiting[0], jobs):
                    step = waiting.pop(0)
                    if not step.needs or self.has_passed(step.needs):
                        self.record(step, "unfinished")
                        jobs.append(Job(step, self.root, self.out))
                time.sleep(0.05)
                for job in [job for job in jobs if job.process.poll() is not None]:
                    self.check_tree()
                    outcome = f"exit {job.process.returncode}" if job.process.returncode else PASSED
                    self.record(job.step, outcome, time.monotonic() - job.began)
                    print(f"{time.strftime('%X')} {job.step.name}: {outcome}", flush=True)
                    job.stop()
                    jobs.remove(job)
        finally:
            for job in jobs:
                job.stop()

    def summaries(self) -> Iterator[tuple[list[str], Result]]:
        """Yields the steps of each row of the table, and their common result."""
        results = self.results()
        for _, steps in itertools.groupby(self.steps, lambda step: (step.series or step.name, results[step.name][:2])):
            names = [step.name for step in steps]
            yield names, results[names[0]]._replace(seconds=sum(results[name].seconds for name in names))

    def report(self) -> bool:
        """Prints the table. Returns whether each step has passed, on this commit or on an ancestor."""
        history = set(self.git("rev-list", self.commit).split())
        rows, passed = [("Step", "Result", "Commit", "Time")], []
        for names, (outcome, commit, seconds) in self.summaries():
            name = names[0] if len(names) == 1 else f"{names[0]} to {names[-1].rpartition('/')[2]}"
            if outcome != PASSED:
                verdict = f"FAILED: {outcome}"
            elif commit not in history:
                verdict = "FAILED: other branch"
            elif commit != self.commit and any(step.expires for step in self.steps if step.name in names):
                verdict = "FAILED: outdated"
            else:
                verdict = PASSED if commit == self.commit else "passed earlier"
                passed += [commit] * len(names)
            rows.append((name, verdict, commit[:8], f"{seconds // 60}:{seconds % 60:02}" if seconds else ""))
        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows[0], ["-" * width for width in widths], *rows[1:]:
            print("|", " | ".join(cell.ljust(width) for cell, width in zip(row, widths)), "|")
        is_complete = len(passed) == len(self.steps)
        print(f"\n{'PASSED' if is_complete else 'FAILED'}: {len(passed)} of {len(self.steps)} steps have passed,", end=" ")
        print(f"{passed.count(self.commit)} of them on {self.commit[:8]}.\nLogs and packages: {self.home}")
        return is_complete


def main(release: Release, arguments: list[str], description: str) -> int:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", metavar="STEP", help="a step, or its name up to a slash (default: all)")
    parser.add_argument("--again", action="store_true", help="also repeat steps that have passed on this commit")
    parser.add_argument("--status", action="store_true", help="only print the table")
    options = parser.parse_args(arguments)
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup keeps its effect
            signal.signal(number, signal.default_int_handler)
    try:
        if not options.status:
            release.run(options.steps, options.again)
    except (Refusal, KeyboardInterrupt) as error:
        release.report()
        sys.stdout.flush()
        print(f"release: {str(error) or 'interrupted'}", file=sys.stderr)
        return 2
    return 0 if release.report() else 1
