"""The runner of .ci/release, with shell commands as steps in a scratch repository."""

import contextlib
import fcntl
import io
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1]))

from release_runner import Release, Step, main

COMMIT = "git -c user.name=test -c user.email=test@localhost commit -q --allow-empty -m"


def step(name: str, script: str = "true", needs: str | None = None, is_alone: bool = True) -> Step:
    return Step(name, ["sh", "-c", f"echo {name} >>../ran; {script}"], needs, is_alone)


class Runner(unittest.TestCase):
    def setUp(self) -> None:
        env = {"PATH": os.environ["PATH"], "SEEDS": "0..1"}
        self.enterContext(mock.patch.dict(os.environ, env, clear=True))
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = self.home / "checkout"
        self.root.mkdir()
        self.first = self.shell(f"git init -q && {COMMIT} first")
        self.steps = [step("build"), step("soak", needs="build"), step("seeds/1"), step("seeds/10")]

    def shell(self, script: str) -> str:
        """Returns the commit afterwards."""
        return subprocess.check_output(["sh", "-c", f"{script} && git rev-parse HEAD"], cwd=self.root, text=True)[:8]

    def release(self, *arguments: str) -> tuple[int, str]:
        """Returns the exit code and the steps that ran, and keeps the table."""
        (self.home / "ran").write_text("")
        release = Release(self.root, self.home, self.steps)
        release.cores = 2
        with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(out):
            code = main(release, list(arguments), "")
        rows = [[cell.strip() for cell in line.split("|")] for line in out.getvalue().splitlines() if "|" in line]
        self.table = {row[1]: row[2:4] for row in rows}
        return code, " ".join((self.home / "ran").read_text().split())

    def test_a_step_that_did_not_run_counts_as_failed(self) -> None:
        self.assertEqual(self.release("--status"), (1, ""))
        self.assertEqual(self.release("seeds/1"), (1, "seeds/1"))
        self.assertEqual(self.table["soak"], ["FAILED: not run", ""])
        self.assertEqual(self.release(), (0, "build soak seeds/10"))
        self.assertEqual(self.release("--again", "seeds"), (0, "seeds/1 seeds/10"))
        self.assertEqual(self.release("seed"), (2, ""))

    def test_a_failure_stops_only_the_steps_that_need_it(self) -> None:
        self.steps[0] = step("build", "exit 3")
        self.assertEqual(self.release(), (1, "build seeds/1 seeds/10"))
        self.assertEqual(self.table["build"], ["FAILED: exit 3", self.first])
        self.assertEqual(self.release(), (1, "build"))

    def test_an_interrupted_step_fails_even_if_it_exits_with_0(self) -> None:
        self.release()
        self.steps[1] = step("soak", "trap 'exit 0' INT; sleep 0.2; kill $PPID; while :; do sleep 0.01; done")
        self.assertEqual(self.release("--again"), (2, "build soak"))
        self.assertEqual(self.table["soak"][0], "FAILED: unfinished")
        self.steps[1] = step("soak")
        self.assertEqual(self.release(), (0, "soak seeds/1 seeds/10"))

    def test_the_table_shows_each_commit_after_a_late_fix(self) -> None:
        self.release()
        fix = self.shell(f"{COMMIT} fix")
        self.assertEqual(self.release("soak"), (0, "build soak"))
        self.assertEqual(self.table["soak"], ["passed", fix])
        self.assertEqual(self.table["seeds/1"], ["passed earlier", self.first])
        self.assertEqual(self.release(), (0, "seeds/1 seeds/10"))

    def test_the_packages_of_an_earlier_commit_do_not_count(self) -> None:
        self.steps[1].expires = True
        self.release()
        self.shell(f"{COMMIT} fix")
        self.assertEqual(self.release("--status"), (1, ""))
        self.assertEqual(self.release("soak"), (0, "build soak"))

    def test_a_result_of_another_branch_does_not_count(self) -> None:
        self.release()
        self.shell(f"{COMMIT} other --amend")
        self.assertEqual(self.release("--status"), (1, ""))

    def test_only_the_ledger_may_change_during_a_step(self) -> None:
        for script, code in ("mkdir fuzz; touch fuzz/ledger.tsv", 0), (f"{COMMIT} next", 1), ("touch new", 1):
            self.steps = [step("it", script)]
            self.release("--again")
            self.assertEqual(self.release("--status"), (code, ""), script)
        self.assertEqual(self.release(), (2, ""))

    def test_a_variable_cannot_shorten_a_step(self) -> None:
        self.steps = [step("it", '[ -z "$SEEDS" ]')]
        self.assertEqual(self.release(), (0, "it"))

    def test_a_second_run_gets_only_the_other_steps(self) -> None:
        (self.home / "locks").mkdir()
        with (self.home / "locks/soak.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertEqual(self.release(), (2, ""))
            self.assertEqual(self.release("seeds"), (1, "seeds/1 seeds/10"))

    def test_a_series_shares_a_row_only_for_equal_results(self) -> None:
        self.steps = [Step(f"seeds/{seed}", ["test", seed, "!=", "3"], series="seeds") for seed in "123456"]
        self.assertEqual(self.release()[0], 1)
        rows = {name: row[0] for name, row in self.table.items() if name.startswith("seeds")}
        self.assertEqual(rows, {"seeds/1 to 2": "passed", "seeds/3": "FAILED: exit 1", "seeds/4 to 6": "passed"})
        del self.steps[2]
        self.assertEqual(self.release("--status")[0], 0)

    def test_single_threaded_steps_share_the_machine(self) -> None:
        meet = "touch ../{}; timeout 60 sh -c 'until [ -e ../{} ]; do sleep 0.01; done'"
        self.steps = [step(own, meet.format(own, other), is_alone=False) for own, other in ("ab", "ba")]
        self.steps.append(step("alone", "[ $(grep -o passed ../results.json | wc -l) = 2 ]"))
        self.assertEqual(self.release()[0], 0)
