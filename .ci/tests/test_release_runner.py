"""The runner of .ci/release, with shell commands as steps in a scratch repository."""

import contextlib
import fcntl
import io
import os
import runpy
import subprocess
import sys
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest import mock

CI = Path(__file__).resolve().parents[1]
sys.path.append(str(CI))

from ledger import Ledger
from release_runner import Step

main = runpy.run_path(str(CI / "release"))["main"]

COMMIT = "git add -A && git -c user.name=test -c user.email=test@localhost -c maintenance.auto=false commit -qm next"
FILES = "mkdir -p .ci engine/src && touch .ci/run manual && echo code >engine/src/lib.rs && echo ledger.new >.gitignore"


def step(name, script="true", reach="engine", minutes=0, **options):
    """The plan replaces the path in `reach` by its files."""
    return Step(name, ["sh", "-c", f"echo {name} >>../ran; {script}"], reach, minutes, **options)


class Runner(unittest.TestCase):
    def setUp(self):
        env = {"PATH": os.environ["PATH"], "SEEDS": "0..1", "RTT_US": "0"}
        self.enterContext(mock.patch.dict(os.environ, env, clear=True))
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root, self.home = self.folder / "checkout", self.folder / "cache"
        self.root.mkdir()
        self.shell(f"git init -q && {FILES} && {COMMIT}")
        self.steps = [
            step("build", 'touch "$RELEASE_OUT/program"', product="program", with_comments=True),
            step("soak", '[ -f "$RELEASE_PROGRAM" ]', needs="build"),
            step("pages/1", reach="manual"),
        ]

    def shell(self, script):
        subprocess.run(["sh", "-c", script], cwd=self.root, check=True)

    def move_to_another_machine(self):
        self.shell(f"{COMMIT} && git clone -q . ../clone")
        self.root, self.home = self.folder / "clone", self.folder / "other-cache"

    def plan(self, tree):
        return [replace(it, reach=tree.modules(it.reach)) for it in self.steps]

    def release(self, *arguments):
        """Returns the exit code and the steps that ran, and keeps the output."""
        (self.folder / "ran").write_text("")
        with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(out):
            code = main(self.root, self.home, self.plan, ["--jobs=2", *arguments])
        self.output = out.getvalue()
        return code, " ".join((self.folder / "ran").read_text().split())

    def failed(self):
        """Returns the reason for each step that does not count."""
        self.release()
        rows = [[cell.strip() for cell in line.split("|")] for line in self.output.splitlines() if "| FAILED" in line]
        return {row[1]: row[2].removeprefix("FAILED: ") for row in rows}

    def test_a_fresh_clone_passes_until_the_engine_changes(self):
        self.assertEqual(self.release("--run"), (0, "build soak pages/1"))
        self.move_to_another_machine()
        self.assertEqual(self.release(), (0, ""))
        self.assertIn("\nPASSED", self.output)
        self.shell("echo fix >>engine/src/lib.rs")
        self.assertEqual(self.release(), (1, ""))
        self.assertIn("\nFAILED", self.output)
        self.assertEqual(self.release("--run"), (2, ""))
        self.shell(COMMIT)
        self.assertEqual(self.release("build"), (0, "build"))
        self.assertEqual(set(Ledger(self.root).read()), {"build", "pages/1"})
        self.assertEqual(self.release("--run"), (0, "soak"))

    def test_a_change_outdates_only_the_steps_that_reach_it(self):
        self.release("--run")
        self.shell(COMMIT)
        for script, names in (
            ("touch other engine/src/tests.rs", ""),
            ("echo figure >manual", "pages/1"),
            ("chmod +x manual", "pages/1"),
            ("echo '  /// Help.' >>engine/src/lib.rs", "build"),
            ("touch engine/src/new.rs", "build soak"),
            ("mv engine/src/lib.rs engine/src/main.rs", "build soak"),
        ):
            self.shell(f"git reset -q --hard && git clean -qf && {script}")
            self.assertEqual(self.failed(), dict.fromkeys(names.split(), "code changed"), script)
        self.steps[2] = step("pages/1", ": another command", reach="manual")
        self.assertIn("pages/1", self.failed())

    def test_chosen_steps_do_not_pass_the_release(self):
        self.steps.append(step("pages/10"))
        self.assertEqual(self.release("pages/1"), (0, "pages/1"))
        self.assertNotIn("PASSED", self.output)
        self.assertEqual(self.release("--status", "pages"), (1, ""))
        self.assertEqual(self.release("--again", "pages"), (0, "pages/1 pages/10"))
        self.assertEqual(self.failed(), {"build": "not run", "soak": "not run"})
        self.assertEqual(self.release("page"), (2, ""))

    def test_another_machine_builds_only_for_a_step_that_needs_the_program(self):
        self.release("build")
        self.move_to_another_machine()
        self.assertEqual(self.release("pages"), (0, "pages/1"))
        self.assertEqual(self.release("--run"), (0, "build soak"))

    def test_a_failure_stops_only_the_steps_that_need_it(self):
        self.steps[0] = step("build", 'touch "$RELEASE_OUT/program"; exit 3', product="program")
        self.assertEqual(self.release("--run"), (1, "build pages/1"))
        self.assertEqual(self.failed(), {"build": "exit 3", "soak": "not run"})

    def test_a_pass_does_not_hide_a_failure_on_the_same_code(self):
        self.steps = [step("it", '[ -e ../lucky ] || { touch ../lucky; echo seed 7 >"$RELEASE_OUT/note"; exit 1; }')]
        self.assertEqual(self.release("--run"), (1, "it"))
        self.assertEqual(self.release("--run"), (0, "it"))
        self.assertIn("after a failure: exit 1 seed 7", self.output)

    def test_an_interrupted_step_fails_even_if_it_exits_with_0(self):
        # The runner starts the second step only when it holds the first.
        waits = "trap 'touch ../stopped; exit 0' INT; touch ../ready; while [ -e ../ready ]; do sleep 0.01; done"
        interrupts = "until [ -e ../ready ]; do sleep 0.01; done; kill $PPID"
        self.steps = [step("it", waits, is_alone=False), step("operator", interrupts, is_alone=False)]
        self.assertEqual(self.release("--run")[0], 2)
        self.assertTrue((self.folder / "stopped").exists())
        self.assertEqual(self.failed()["it"], "unfinished")

    def test_a_step_has_no_result_if_its_files_change_meanwhile(self):
        for script, outcome in (
            (f"echo figure >manual && {COMMIT}", "passed"),
            ("touch -d 2001-01-01 engine/src/lib.rs", "unfinished"),
            ("touch engine/src/new.rs", "unfinished"),
        ):
            self.steps = [step("it", script)]
            self.release("--run")
            self.assertEqual(Ledger(self.root).read()["it"].outcome, outcome, script)

    def test_a_step_that_would_end_too_late_is_left_out(self):
        self.steps = [step("long", minutes=200), step("short", minutes=1)]
        self.assertEqual(self.release("--run", "--minutes=170"), (1, "short"))

    def test_a_damaged_ledger_and_a_missing_path_are_refused(self):
        for script, words in (r"printf 'step\n=======\n' >.ci/ledger.tsv", "ledger.tsv:2"), ("rm manual", "manual"):
            self.shell(script)
            self.assertEqual(self.release(), (2, ""))
            self.assertIn(words, self.output)

    def test_a_variable_cannot_ease_a_step(self):
        self.steps = [step("it", '[ -z "$SEEDS$RTT_US" ]')]
        self.assertEqual(self.release("--run"), (0, "it"))

    def test_a_second_run_gets_only_the_other_steps(self):
        (self.home / "soak").mkdir(parents=True)
        with (self.home / "soak/lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertEqual(self.release("--run"), (2, ""))
            self.assertEqual(self.release("pages"), (0, "pages/1"))

    def test_single_threaded_steps_share_the_machine(self):
        meet = "touch ../{}; timeout 60 sh -c 'until [ -e ../{} ]; do sleep 0.01; done'"
        self.steps = [step(own, meet.format(own, other), is_alone=False) for own, other in ("ab", "ba")]
        self.steps.append(step("alone", "[ $(grep -c passed .ci/ledger.tsv) = 2 ]"))
        self.assertEqual(self.release("--run")[0], 0)
