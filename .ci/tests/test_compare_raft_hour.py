"""The verdicts of .ci/compare-raft-hour, with shell scripts as the fuzzer and the simulator."""

import contextlib
import io
import runpy
import sys
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parents[1]
sys.path.append(str(CI))
TOOL = runpy.run_path(str(CI / "compare-raft-hour"))

FINDINGS = """
case "$MULTIRAFT_PLANTED $*" in
shallow*--seconds*) echo "raft_search failed at seed 1 after 0.1 s: Election"; exec sleep 600 ;;
wipe*"--enrolment on"* | deep*"--seeds 5000 "*) echo "seed 7 failed: two leaders"; exit 1 ;;
esac
"""


class Comparison(unittest.TestCase):
    def programs(self, script):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in "fuzz", "simulate":
            (folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / name).chmod(0o755)
        return folder

    def test_only_a_bug_that_the_sweep_alone_finds_is_a_failure(self):
        programs = self.programs(FINDINGS)
        with contextlib.redirect_stdout(io.StringIO()) as out:
            self.assertEqual(TOOL["compare"](programs, ["shallow", "wipe", "harmless"], 1), 0)
            self.assertEqual(TOOL["compare"](programs, ["deep"], 1), 1)
        self.assertIn("neither: 1, only the sweep: 0, raft/enrolled: 1, raft/search: 1", out.getvalue())

    def test_a_finding_of_the_sweep_counts_only_after_the_whole_hour(self):
        # Only the calls after the sweep's get as far as the failing seed.
        script = """
        case "$*" in *"--seeds 83 "*) touch "$0.swept" ;; esac
        if [ -e "$0.swept" ]; then echo "seed 66 failed: no leader"; exit 1; fi
        """
        self.assertEqual(TOOL["finder"](self.programs(script), "late", 1 / 60), "raft/unenrolled")

    def test_a_program_that_always_fails_proves_nothing(self):
        with self.assertRaisesRegex(SystemExit, "without a bug"):
            TOOL["compare"](self.programs("exit 2"), ["shallow"], 1)

    def test_the_end_of_a_share_is_no_finding(self):
        self.assertFalse(TOOL["finds"](self.programs("exec sleep 600"), "fuzz", "deep", 0.01))

    def test_a_rejected_run_is_no_finding(self):
        self.assertFalse(TOOL["finds"](self.programs("echo rejected: no fault; exit 1"), "simulate", "deep"))
