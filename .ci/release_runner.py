"""Runs the steps of .ci/release, and records each result with the hash of the code that the step reaches."""

import contextlib
import fcntl
import os
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ledger import PASSED, UNFINISHED, Ledger, Refusal, Result
from reach import Files, Tree

STOP_SECONDS = 40
# Variables with these prefixes would shorten a test, or change the program under test.
OVERRIDES = ("MULTIRAFT_", "PROPTEST_", "SHUTTLE_", "STORE_TEST_", "SEEDS", "PLANNER_SEEDS")
BUILD_OVERRIDES = ("CARGO_INCREMENTAL", "CARGO_PROFILE_", "CARGO_ENCODED_RUSTFLAGS", "RUSTFLAGS", "SOURCE_COMMIT")
CLOUD_OVERRIDES = ("RTT_US", "LATENCY_US", "IOPS", "MIB_PER_S", "PEER_PORTS", "VOLUMES")


@dataclass
class Step:
    name: str
    command: list[str]
    reach: Files
    # The expected time on two slow cores, with the step's own builds.
    minutes: int
    # The earlier step whose product this one gets as RELEASE_PROGRAM.
    needs: str | None = None
    # A file that the step leaves in RELEASE_OUT for later steps.
    product: str = ""
    # False for a step that uses one core and measures no wall time.
    is_alone: bool = True
    # Comment lines of Rust count only for a step that checks or publishes them.
    with_comments: bool = False


Plan = Callable[[Tree], list[Step]]


class Job:
    """A running step, in a process group of its own."""

    def __init__(self, step: Step, root: Path, out: Path, program: Path | None) -> None:
        self.step, self.began, self.note_file = step, time.monotonic(), out / "note"
        out.mkdir(parents=True, exist_ok=True)
        self.note_file.write_text("")
        print(f"{time.strftime('%X')} {step.name}: {out / 'log'}", flush=True)
        overrides = OVERRIDES + BUILD_OVERRIDES + CLOUD_OVERRIDES
        env = {name: value for name, value in os.environ.items() if not name.startswith(overrides)}
        env |= {"RELEASE_OUT": str(out), "RELEASE_PROGRAM": str(program or "")}
        # The log keeps earlier attempts.
        with (out / "log").open("a") as log:
            print(f"== {step.name}, {time.strftime('%F %X')}", file=log, flush=True)
            self.process = subprocess.Popen(
                step.command, cwd=root, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )

    def note(self) -> str:
        return " ".join(self.note_file.read_text(errors="replace").split())

    def stop(self) -> None:
        """Lets the step save its work, and then kills what is left of it."""
        for number in signal.SIGINT, signal.SIGKILL:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_SECONDS)


class Release:
    """The steps, and their code at the moment when this object was made."""

    def __init__(self, root: Path, home: Path, plan: Plan) -> None:
        self.root, self.home, self.plan = root, home, plan
        self.tree, self.ledger = Tree(root), Ledger(root)
        self.change_times = self.tree.change_times(self.tree.files)
        self.steps = {step.name: step for step in plan(self.tree)}
        self.codes = {
            name: self.tree.code(step.command, step.reach, with_comments=step.with_comments)
            for name, step in self.steps.items()
        }

    def folder(self, name: str) -> Path:
        return self.home / name / self.codes[name]

    def product(self, name: str) -> Path:
        return self.folder(name) / self.steps[name].product

    def has_passed(self, name: str) -> bool:
        result = self.ledger.read().get(name)
        return result is not None and result.code == self.codes[name] and result.outcome == PASSED

    def has_product(self, name: str) -> bool:
        """A result may come from another machine, which has kept the product."""
        return self.has_passed(name) and self.product(name).exists()

    def record(self, step: Step, outcome: str, seconds: float = 0, note: str = "") -> None:
        failure = "" if outcome in (PASSED, UNFINISHED) else f"{outcome} {note}".strip()
        code, date = self.codes[step.name], time.strftime("%F")
        self.ledger.record(Result(step.name, code, outcome, date, str(round(seconds)), note, failure))

    def is_unchanged(self, step: Step) -> bool:
        """The times of the files also reveal an edit that was undone."""
        now = Release(self.root, self.home, self.plan)
        has_same_code = now.codes.get(step.name) == self.codes[step.name]
        return has_same_code and all(now.change_times[file] == self.change_times[file] for file in step.reach)

    def run(self, names: list[str], cores: int, minutes: float) -> None:
        """Runs these steps, and those whose products they lack."""
        # Some steps read the last commit instead of the checkout.
        if changes := self.tree.uncommitted():
            raise Refusal(f"a result belongs to committed code, so commit or remove: {' '.join(sorted(changes))}")
        needed = {self.steps[name].needs for name in names}
        wanted = {*names, *(name for name in needed if name and not self.has_product(name))}
        waiting = [step for name, step in self.steps.items() if name in wanted]
        with contextlib.ExitStack() as held:
            for step in waiting:
                (self.home / step.name).mkdir(parents=True, exist_ok=True)
                lock = held.enter_context((self.home / step.name / "lock").open("w"))
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise Refusal(f"another run has the step {step.name}") from None
            self.ledger.drop_outdated(self.codes)
            self.execute(waiting, cores, time.monotonic() + 60 * minutes)

    def execute(self, waiting: list[Step], cores: int, deadline: float) -> None:
        jobs: list[Job] = []
        try:
            while waiting or jobs:
                while waiting and len(jobs) < cores and not any(conflicts(waiting[0], job.step) for job in jobs):
                    step = waiting.pop(0)
                    if reason := self.obstacle(step, deadline):
                        print(f"{time.strftime('%X')} {step.name}: left out, because {reason}", flush=True)
                        continue
                    self.record(step, UNFINISHED)
                    program = self.product(step.needs) if step.needs else None
                    jobs.append(Job(step, self.root, self.folder(step.name), program))
                time.sleep(0.02)
                for job in [job for job in jobs if job.process.poll() is not None]:
                    self.finish(job)
                    jobs.remove(job)
        finally:
            for job in jobs:
                job.stop()

    def obstacle(self, step: Step, deadline: float) -> str | None:
        if time.monotonic() + 60 * step.minutes > deadline:
            return f"it takes about {step.minutes} minutes"
        if step.needs and not self.has_product(step.needs):
            return f"it needs the step {step.needs}"
        if not self.is_unchanged(step):
            return "its files have changed during this run"
        return None

    def finish(self, job: Job) -> None:
        job.stop()
        if self.is_unchanged(job.step):
            outcome = f"exit {job.process.returncode}" if job.process.returncode else PASSED
            self.record(job.step, outcome, time.monotonic() - job.began, job.note())
        else:
            outcome = "no result, because its files have changed"
        if outcome != PASSED and job.step.product:
            self.product(job.step.name).unlink(missing_ok=True)
        print(f"{time.strftime('%X')} {job.step.name}: {outcome}", flush=True)


def conflicts(step: Step, running: Step) -> bool:
    return step.is_alone or running.is_alone or running.name == step.needs
