"""What fuzz/run.py says of a finding, and the libraries of its targets."""

import contextlib
import io
import runpy
import tempfile
import tomllib
import unittest
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
TOOL = runpy.run_path(str(ROOT / "fuzz/run.py"))
finding_in, Run = TOOL["finding_in"], TOOL["Run"]

SAVED = "artifact_prefix='found/'; Test unit written to found/{}-da39a3ee\n"


def crash(place, message):
    return f"\nthread '<unnamed>' (96) panicked at {place}:\n{message}\nstack backtrace:\n" + SAVED.format("crash")


class Findings(unittest.TestCase):
    def test_a_panic_is_named_by_its_place_in_the_checkout(self):
        log = crash(f"{ROOT}/tests/src/fuzz/kv.rs:34:67", "half of\ta state")
        self.assertEqual(finding_in(log, 77), "crash at tests/src/fuzz/kv.rs:34:67: half of a state")

    def test_a_panic_of_a_library_is_named_by_its_crate(self):
        log = crash("/home/a/.cargo/registry/src/index-1949/bytes-1.0.0/src/lib.rs:1:2", "x" * 1000)
        self.assertEqual(finding_in(log, 77), "crash at bytes-1.0.0/src/lib.rs:1:2: " + "x" * 200)

    def test_an_end_without_a_panic_is_named_by_its_kind(self):
        self.assertEqual(finding_in(SAVED.format("timeout"), 70), "timeout")
        self.assertEqual(finding_in("", -9), "exit -9")

    def test_a_failure_during_the_stop_is_a_finding(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(Run.__init__.__globals__, FUZZ=folder))
        self.enterContext(mock.patch("subprocess.Popen"))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        for log, finding in (crash("a.rs:1:2", "lost"), "crash at a.rs:1:2: lost"), (SAVED.format("slow-unit"), "-"):
            run = Run("program", "target", 1)
            run.log.write_text(log)
            run.stop()
            self.assertEqual(run.row["finding"], finding)


class Libraries(unittest.TestCase):
    def test_the_targets_have_the_versions_of_the_release(self):
        released, fuzzed = (
            {(it["name"], it["version"]) for it in tomllib.loads((ROOT / file).read_text())["package"]}
            for file in ("Cargo.lock", "fuzz/Cargo.lock")
        )
        others = [package for package in fuzzed - released if package[0] in dict(released)]
        self.assertEqual(others, [], "copy Cargo.lock to fuzz, and run `cargo fetch` there")
