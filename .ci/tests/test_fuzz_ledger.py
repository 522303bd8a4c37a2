"""What the ledger says of a finding of libFuzzer."""

import runpy
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
finding_in = runpy.run_path(str(ROOT / "fuzz/run.py"))["finding_in"]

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
