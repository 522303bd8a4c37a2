"""The files that the real steps of .ci/release reach. No test here reads the ledger."""

import os
import re
import sys
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / ".ci"))

from ledger import LEDGER
from reach import Tree
from release_plan import RAFT_HOUR, plan

TREE = Tree(ROOT)
STEPS = {step.name: step for step in plan(TREE)}
INCLUDED = re.compile(r'(?<!doc = )(?:include_(?:str|bytes)!\(|#\[path = )"([^"]+)"')


def reaching(file):
    return {name for name, step in STEPS.items() if file in step.reach}


class Plan(unittest.TestCase):
    def test_each_step_reaches_the_lock_file_the_runner_and_its_script(self):
        for name, step in STEPS.items():
            self.assertLessEqual({"Cargo.lock", ".ci/release_runner.py", step.command[0]}, step.reach, name)
            self.assertTrue(os.access(ROOT / step.command[0], os.X_OK), name)

    def test_nearly_each_step_reaches_the_engine(self):
        others = set(STEPS) - reaching("engine/src/raft/replicate.rs")
        self.assertEqual(others, {"simulate/planner/0", "simulate/planner/2500", "fuzz/gateway_json"})

    def test_no_simulator_or_fuzzer_reaches_the_request_path(self):
        kinds = {name.partition("/")[0] for name in reaching("server/service/src/api/etcd/kv.rs")}
        self.assertEqual(kinds, set("build kubernetes campaign soak bench minimum-rust packages tests".split()))

    def test_no_step_outdates_itself_by_its_results(self):
        self.assertEqual(reaching(LEDGER), set())
        for page in "docs/benchmarks/engine.md", "docs/fuzzing.md", "README.md", "CHANGELOG.md":
            self.assertEqual(reaching(page), {"packages", "tests/tiers"}, page)

    def test_a_script_reaches_its_imports_and_a_crate_its_protocols(self):
        self.assertIn("soak", reaching("tests/operations/support.py"))
        self.assertNotIn("soak", reaching("tests/operations/patroni.py"))
        self.assertIn("fuzz/kv_ops", reaching("proto/proto/mvccpb/kv.proto"))

    def test_each_injected_bug_belongs_to_a_step(self):
        self.assertLessEqual(TREE.paths("tests/planted"), STEPS["planted/core"].reach | STEPS["planted/others"].reach)

    def test_a_step_reaches_the_files_that_its_rust_code_includes(self):
        running = {name for name in STEPS if not name.startswith(("minimum-rust", "tests/"))}
        pairs = [
            (file, os.path.normpath(Path(file).parent / path))
            for file in TREE.files
            if file.endswith(".rs") and reaching(file) & running
            for path in INCLUDED.findall(TREE.text(file))
        ]
        self.assertIn(("tests/judges/wire/src/lib.rs", "transport/src/codec.rs"), pairs)
        for file, included in pairs:
            due = {"build"} if "/console/page/" in included else reaching(file) & running
            self.assertLessEqual(due, reaching(included), included)

    def test_the_narrow_fuzz_targets_reach_the_modules_that_they_import(self):
        for name, source in (
            ("fuzz/config_file", "server/service/src"),
            ("fuzz/gateway_json", "server/service/src"),
            ("fuzz/wire_frame", "transport/src"),
        ):
            reach = STEPS[name].reach
            # These two files only name the types of the other modules.
            files = (reach & TREE.paths(source)) - {f"{source}/lib.rs", f"{source}/error.rs"}
            modules = {module for file in files for module in re.findall(r"use crate::([a-z_]+)", TREE.text(file))}
            self.assertTrue(modules, name)
            self.assertLessEqual(TREE.modules(*(f"{source}/{module}" for module in modules)), reach, name)

    def test_the_parts_of_the_raft_core_make_one_hour(self):
        self.assertEqual(sum(minutes for minutes, _ in RAFT_HOUR.values()), 60)
