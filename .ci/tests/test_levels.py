"""The logic of .ci/release and .ci/deep, with trivial steps in place of the real ones."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parents[1]
# Three processes that resist: one ignores signals, one is a daemon, and one has its own session and no environment.
STUBBORN = """
stubborn() {
    bash -c 'trap "" INT TERM; echo $$ >>"$PIDS"; exec sleep 600' &
    setsid --fork bash -c 'echo $$ >>"$PIDS"; exec sleep 600'
    bash -c 'trap "" INT TERM; env -i setsid sleep 600 & echo $! >>"$PIDS"; wait' &
    until [ "$(wc -l <"$PIDS")" = 3 ]; do sleep 0.05; done
}
"""
# The limits of the tables count from the moment when the step has made the file `ready`, and are then over at once.
EXPIRE = """
eval "real_$(declare -f await_exit)"
await_exit() {
    [[ $1 != -* ]] || { real_await_exit "$@"; return; }
    while kill -0 "$1" 2>/dev/null; do
        if rm "$PIDS.ready" 2>/dev/null; then SECONDS=$((SECONDS + $2)); return 1; fi
        sleep 0.05
    done
}
hang() { touch "$PIDS.ready"; sleep 600; }
"""


class Script(unittest.TestCase):
    name = ""
    setup = ""

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.checkout, self.pids = self.folder / "checkout", self.folder / "pids"
        shutil.copytree(CI, self.checkout / ".ci", ignore=shutil.ignore_patterns("linters", "tests"))
        (self.checkout / ".ci/install").write_text('#!/bin/sh\necho "$PATH"\n')
        self.pids.touch()
        commit = "git init -q; git add .; git -c user.name=a -c user.email=a@b -c commit.gpgsign=false commit -qm a"
        subprocess.run(["sh", "-ec", commit], cwd=self.checkout, check=True)

    def start(self, steps: str, *arguments: str) -> subprocess.Popen[str]:
        script = f'source .ci/{self.name}; grace_seconds=0\n{STUBBORN}{self.setup}\n{steps}\nmain "$@"'
        env = os.environ | {"XDG_CACHE_HOME": str(self.folder), "PIDS": str(self.pids), "SEEDS": "0..1"}
        # A test that runs in the background has inherited an ignored SIGINT.
        command = ["env", "--default-signal=INT", "bash", "-c", script, self.name, *arguments]
        return subprocess.Popen(
            command, cwd=self.checkout, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )

    def output(self, code: int, steps: str, *arguments: str) -> str:
        with self.start(steps, *arguments) as process:
            text = process.communicate()[0]
        self.assertEqual(process.returncode, code, text)
        return text

    def assert_processes_ended(self) -> None:
        pids = self.pids.read_text().split()
        self.assertEqual(len(pids), 3)
        states = subprocess.run(["ps", "-o", "state=", *pids], capture_output=True, text=True, check=False).stdout
        self.assertLessEqual(set(states.split()), {"Z"})


class Release(Script):
    name = "release"
    setup = """
steps=$'first 10 A\\nbuild 10 B\\npackages 10 C'
step_first() { [ -z "${SEEDS-}" ]; }
step_build() { install /dev/null "$program"; }
step_packages() { echo "NOT CHECKED: something"; }
"""

    def test_a_whole_run_of_a_commit_passes(self) -> None:
        text = self.output(0, "")
        self.assertRegex(text, r"\nfirst +ok +\d+:\d\d +10:00\nbuild +ok .*\npackages +ok .*\nTotal")
        self.assertRegex(text, r"\nNOT CHECKED: something\nPASSED: all 3 steps on commit \w{7}\n$")

    def test_a_step_ends_at_its_first_failed_command_and_the_others_still_run(self) -> None:
        text = self.output(1, "step_first() { echo reason; false; true; }")
        self.assertRegex(text, r"(?s)\nreason\n.*\nfirst +FAILED .*\npackages +ok .*\nFAILED: first on commit")

    def test_some_steps_or_uncommitted_files_never_pass(self) -> None:
        self.assertRegex(self.output(0, "", "first", "first"), r"\nPARTIAL: no failure in 1 of 3 steps .*\n$")
        (self.checkout / "new").touch()
        text = self.output(1, "")
        self.assertRegex(text, r"\nFAILED: .* with uncommitted changes\n$")
        self.assertNotIn("PASSED", text)

    def test_a_step_gets_the_program_of_its_commit(self) -> None:
        self.assertIn("FAILED: build packages on", self.output(1, "step_build() { false; }", "packages"))
        self.assertIn("2 of 3 steps", self.output(0, "", "packages"))
        self.assertIn("1 of 3 steps", self.output(0, "", "packages"))

    def test_the_tiers_run_in_the_copy_although_it_is_locked(self) -> None:
        self.output(0, 'step_first() { [ "$PWD" = "$cache/source" ]; prepare_machine; }', "first")

    def test_a_command_has_only_its_seconds(self) -> None:
        self.assertEqual(self.output(0, 'main() { run_limited 1 /dev/null sleep 600; echo "$outcome"; }'), "TIMEOUT\n")

    def test_the_limit_lets_a_step_clean_up_and_ends_all_its_processes(self) -> None:
        step = """step_first() { stubborn; bash -c 'trap "echo cleaned" EXIT; touch "$PIDS.ready"; sleep 600'; }"""
        text = self.output(1, f"grace_seconds=1{EXPIRE}{step}")
        self.assertRegex(text, r"(?s)\ncleaned\n.*\nfirst +TIMEOUT .*\nbuild +ok ")
        self.assert_processes_ended()

    def test_a_step_that_passes_leaves_no_process(self) -> None:
        self.output(0, "step_first() { stubborn; }", "first")
        self.assert_processes_ended()

    def test_an_interruption_ends_the_step_and_the_run(self) -> None:
        for number in signal.SIGINT, signal.SIGTERM:
            self.pids.write_text("")
            with self.start("step_first() { stubborn; sleep 600; }") as process:
                while len(self.pids.read_text().split()) < 3 and process.poll() is None:
                    time.sleep(0.05)
                process.send_signal(number)
                self.assertRegex(process.communicate()[0], "interrupted\n$")
            self.assertEqual(process.returncode, 2)
            self.assert_processes_ended()

    def test_a_wrong_argument_is_refused(self) -> None:
        for argument in "nothing", "--run", "", "first build":
            self.assertIn("the steps are: first build packages", self.output(2, "", argument))

    def test_a_sweep_fails_with_its_seeds_or_without_a_test(self) -> None:
        for cargo, code in [
            ("", 0),
            ('[ "$SEEDS" != 10..20 ]', 1),
            ("echo 'test result: ok. 0 passed'; exit", 1),
        ]:
            (self.folder / "cargo").write_text(f"#!/bin/sh -e\n{cargo}\necho 'test result: ok. 1 passed'\n")
            (self.folder / "cargo").chmod(0o755)
            self.output(code, "step_first() { PATH=$XDG_CACHE_HOME:$PATH; sweep space debug 10 10; }", "first")


class Deep(Script):
    name = "deep"
    setup = """
parts=$'one 1 20 2 A\\ntwo 1 20 3 B\\nlong 60 90 1 C\\nminimum-rust 1 20 1 D'
round_one() { :; }; round_two() { :; }; round_long() { :; }; round_minimum-rust() { :; }
"""

    def rounds(self, text: str) -> list[str]:
        return [f"{part} {seed}" for part, seed in re.findall(r"(?m)^[\d:]+ (\S+), seed (\d+):", text)]

    def test_the_parts_that_fit_take_turns(self) -> None:
        text = self.output(0, "", "--minutes", "30", "--seed=7")
        self.assertEqual(self.rounds(text), ["two 7", "one 7", "two 8", "one 8", "two 9"])
        self.assertRegex(text, r"\none +ok +2 .*\ntwo +ok +3 .*\nlong +no result +0 .*\nNo failure in 5 rounds")

    def test_each_run_has_a_new_seed(self) -> None:
        runs = {self.rounds(self.output(0, "", "--minutes=5", "minimum-rust"))[0] for _ in range(3)}
        self.assertGreater(len(runs), 1)

    def test_a_failure_ends_its_part_and_can_be_replayed(self) -> None:
        part = "round_two() { ((seed != 8)); true; }"
        text = self.output(1, part, "--minutes", "30", "--seed", "7")
        self.assertEqual(self.rounds(text), ["two 7", "one 7", "two 8", "one 8"])
        replay = text.splitlines()[-1].removeprefix("replay: .ci/deep ").split()
        self.assertEqual(self.rounds(self.output(1, part, *replay)), ["two 8"])

    def test_the_end_of_the_time_is_no_failure_but_hides_none(self) -> None:
        arguments = "--minutes", "10", "--seed", "7", "two"
        self.assertIn("No failure in 1 rounds", self.output(0, EXPIRE + "round_two() { ((seed == 7)) || hang; }", *arguments))
        self.assertIn("No round has finished", self.output(1, EXPIRE + "round_two() { hang; }", *arguments))
        self.assertIn("replay: ", self.output(1, EXPIRE + "round_two() { echo seed 3 failed: a; hang; }", *arguments))

    def test_a_round_beyond_its_limit_fails(self) -> None:
        self.assertRegex(self.output(1, EXPIRE + "round_two() { hang; }", "--minutes", "30", "two"), r"\ntwo +TIMEOUT ")

    def test_a_wrong_argument_is_refused(self) -> None:
        for arguments, message in [
            ("", "--minutes is required"),
            ("--minutes", "--minutes needs a whole number"),
            ("--minutes 0", "--minutes needs a whole number"),
            ("--minutes 1.5", "not '1.5'"),
            ("--minutes 99999999999999999999", "--minutes needs a whole number"),
            ("--minutes 5 --seed 4000001", "--seed needs a whole number from 1 to 4000000"),
            ("--minutes 5 --fast", "no flag is called '--fast'"),
            ("--minutes 5 three", "the parts are: one two long"),
            ("--minutes 5 long", "a round of long needs --minutes 60"),
        ]:
            self.assertIn(message, self.output(2, "", *arguments.split()))


class Tables(unittest.TestCase):
    def test_each_row_has_a_function_and_its_limit_in_the_manual(self) -> None:
        for script, prefix, column in ("release", "step", 1), ("deep", "round", 2):
            listed = subprocess.run([CI / script, "--list"], capture_output=True, text=True, check=True).stdout
            limits = {row[0]: row[column] for row in map(str.split, listed.splitlines()[1:])}
            self.assertCountEqual(limits, re.findall(rf"(?m)^{prefix}_(\S+)\(\)", (CI / script).read_text()))
            page = (CI.parent / f"docs/testing/{script}.md").read_text()
            for name, limit in limits.items():
                self.assertRegex(page, rf"\n\| `{name}` \|.* {limit} \|")

    def test_the_upgrades_start_from_the_latest_release(self) -> None:
        (latest,) = re.findall(r"(?m)^latest_release=(\w+)$", (CI / "machine.sh").read_text())
        module = (CI.parent / "tests/operations/previous_release.py").read_text()
        self.assertEqual(re.findall(r'(?m)^COMMIT = "(\w+)"$', module), [latest])
