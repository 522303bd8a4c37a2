"""The steps of .ci/release, each with its command and the files that it reaches.

A step's hash has its command and its list of files instead of this file, so a change here outdates only that step.
"""

from dataclasses import replace
from pathlib import Path

from ledger import Refusal
from reach import Files, Tree
from release_runner import Step

SCRIPTS = ".ci/release-steps"
# Each step reaches these files, and its own script.
COMMON = ("Cargo.toml", "Cargo.lock", ".cargo", ".ci/ledger.py", ".ci/reach.py", ".ci/release_runner.py")
PREVIOUS_RELEASE = "9491041"
FUZZ_SECONDS = 600
# The parts of the Raft core's hour: the minutes of each, and its program in `multiraft-judges`.
RAFT_HOUR = {
    "search": (30, "fuzz --seed 1 --jobs 2 --seconds {seconds}"),
    "enrolled": (15, "simulate --enrolment on --seeds 1000000 --jobs 2 --minutes {minutes}"),
    "unenrolled": (15, "simulate --enrolment off --seeds 1000000 --jobs 2 --minutes {minutes}"),
}


def raft_command(part: str) -> str:
    minutes, command = RAFT_HOUR[part]
    return command.format(minutes=minutes, seconds=60 * minutes)


def injected_bugs(tree: Tree, *prefixes: str) -> Files:
    """The patches that change a file whose path begins with one of `prefixes`."""
    patches = tree.paths("tests/planted") - {"tests/planted/common.patch"}
    headers = tuple(f"+++ b/{prefix}" for prefix in prefixes)
    return Files(patch for patch in patches if any(line.startswith(headers) for line in tree.text(patch).splitlines()))


class Steps:
    """The steps by their subjects, and the sets of files that several of them reach."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.common = tree.paths(*COMMON, f"{SCRIPTS}/common.sh")
        self.tools = tree.paths(f"{SCRIPTS}/tools.sh", ".ci/install", ".ci/steps.sh")
        self.program = tree.crates("server") | tree.paths(f"{SCRIPTS}/build")
        # A step that runs nodes opens no console.
        self.nodes = (self.program | self.tools) - tree.paths("server/service/src/api/console/page")
        # `multiraft-judges-wire` compiles these modules of the transport.
        wire = tree.modules(*(f"transport/src/{it}" for it in ("codec", "config/snapshots", "queue/lane", "snapshot")))
        other_judges = (f"tests/judges/src/{it}" for it in ("bin", "corruptions", "crash_states"))
        self.judges = (tree.crates("tests/judges") | wire) - tree.paths(*other_judges)
        self.fuzzer = self.judges | tree.paths("tests/judges/src/bin/fuzz")
        self.simulation = self.judges - tree.paths("tests/judges/src/fuzz", "tests/judges/scenarios/src/search")
        self.control_plane = tree.crates("server/cluster", "engine/node") | tree.paths("server/cluster/tests/simulation")
        self.resources = tree.crates("server/cluster") | tree.paths("server/cluster/tests/resources")
        self.harness = tree.paths("tests/Cargo.toml", "tests/src/lib.rs")

    def step(self, name: str, minutes: int, line: str, reach: Files, needs: str | None = None) -> Step:
        command = f"{SCRIPTS}/{line}".split()
        return Step(name, command, reach | self.common | self.tree.paths(command[0]), minutes, needs)

    def raft(self) -> list[Step]:
        simulator = self.simulation | self.tree.paths("tests/judges/src/bin/simulate")
        steps = []
        for part, (minutes, command) in RAFT_HOUR.items():
            reach = self.fuzzer if command.startswith("fuzz") else simulator
            steps.append(self.step(f"raft/{part}", minutes + 3, f"raft {raft_command(part)}", reach))
        return steps

    def simulators(self) -> list[Step]:
        """A simulator has one thread, so its seeds are divided between two steps."""
        planner = self.tree.crates("server/planner") | self.tree.paths("server/planner/tests")
        steps = []
        for name, minutes, seeds, test, reach in (
            ("control-plane", 35, 5000, "cluster simulation the_control_plane_survives", self.control_plane),
            ("resources", 10, 1000, "cluster resources a_cluster_survives_its_limits", self.resources),
            ("planner", 3, 5000, "planner planner every_history_keeps_the_rules", planner),
        ):
            for first in 0, seeds // 2:
                line = f"simulate {test} {first}..{first + seeds // 2}"
                steps.append(replace(self.step(f"simulate/{name}/{first}", minutes, line, reach), is_alone=False))
        return steps

    def fuzz_targets(self) -> dict[str, Files]:
        """The code that each target runs. The last four build the server."""
        crates, modules = self.tree.crates, self.tree.modules
        wire = crates("engine") | modules(*(f"transport/src/{it}" for it in ("lib", "codec", "frame", "error")))
        log = crates("logdb") | modules("tests/judges/src/log_model", "tests/src/fuzz/records")
        # These modules are the lowest layers of the service.
        config = modules("server/service/Cargo.toml", "server/service/src/config", "server/src/compat.rs")
        gateway = config | modules("server/service/src/methods", "server/service/src/transcode")
        return {
            "raft_search": crates("tests/judges/scenarios") | modules("tests/judges/src/fuzz.rs"),
            "raft_step": self.simulation | modules("tests/judges/src/fuzz.rs"),
            "raft_input": self.simulation | modules("tests/judges/src/fuzz.rs", "tests/judges/src/fuzz/raft_input"),
            "handshake": crates("transport") | modules("tests/src/fuzz/handshake"),
            "wire_frame": wire | modules("tests/src/fuzz/bytes"),
            "message_decode": wire | modules("tests/src/fuzz/bytes"),
            "logdb_ops": log,
            "logdb_recover": log,
            "snapshot_chunks": self.simulation | modules("tests/src/fuzz/snapshots"),
            "kv_ops": crates("server/kv", "logdb") | modules("tests/src/fuzz/kv"),
            "config_file": config | crates("server/backup", "logdb") | modules("tests/src/fuzz/config"),
            "gateway_json": gateway | crates("proto") | modules("tests/src/fuzz/gateway"),
            "backup_bucket": crates("server/backup") | modules("tests/src/fuzz/backup"),
        }

    def fuzz(self) -> list[Step]:
        tree, targets = self.tree, self.fuzz_targets()
        if differing := {Path(file).stem for file in tree.paths("fuzz/fuzz_targets")} ^ set(targets):
            raise Refusal(f".ci/release_plan.py and fuzz/fuzz_targets differ in {', '.join(differing)}")
        harness = self.harness | tree.paths("fuzz/run.py", "fuzz/Cargo.toml", "fuzz/Cargo.lock", "tests/src/fuzz.rs")
        steps = []
        for target, code in targets.items():
            own = (f"fuzz/fuzz_targets/{target}.rs", f"fuzz/seeds/{target}/", f"fuzz/regressions/{target}/")
            reach = code | harness | {file for file in tree.files if file.startswith(own)}
            minutes = 40 if any(file.startswith("server/") for file in code) else 20
            step = self.step(f"fuzz/{target}", minutes, f"fuzz {target} {FUZZ_SECONDS}", reach)
            steps.append(replace(step, is_alone=False))
        return steps

    def planted(self) -> list[Step]:
        tree = self.tree
        tool = self.harness | tree.paths("tests/src/bin/planted", "tests/planted/common.patch", "tests/cargo-apart")
        core = injected_bugs(tree, "engine/src/raft/")
        others = injected_bugs(tree, "") - core
        names = ",".join(sorted(Path(patch).stem for patch in others))
        tests = self.judges | self.control_plane | self.resources
        tests |= tree.paths("tests/judges/src/bin/simulate", "tests/judges/src/bin/raftscript", "tests/scenarios")
        tests |= tree.paths(*(f"tests/src/{it}" for it in ("bin/histories", "fuzz.rs", "fuzz/bytes", "fuzz/records")))
        return [
            self.step("planted/core", 50, "planted --fuzz --seconds 180 --liveness-seconds 5", tool | core | self.fuzzer),
            self.step("planted/others", 70, f"planted --tries 1 --only {names}", tool | others | tests),
        ]

    def build(self) -> Step:
        step = self.step("build", 20, "build", self.program | self.tree.scripts("tests/operations/installed.py"))
        return replace(step, product="multiraft", with_comments=True)

    def clusters(self) -> list[Step]:
        tree = self.tree
        kubernetes = tree.scripts("tests/kubernetes") - self.api_server_judge()
        kubernetes |= tree.paths("server/deploy", "docs/operations", "docs/drop-in.md")
        kubernetes |= tree.paths("tests/etcd_clients", "tests/operations/build-previous")
        campaign = self.harness | tree.modules("tests/src/bin/cluster", "tests/src/cluster", "tests/porcupine")
        campaign |= tree.paths("tests/judges/src/linearize", "server/deploy/monitoring/alerts.yml")
        soak = tree.scripts("tests/benchmarks/soak.py") | tree.paths("tests/benchmarks/cloud")
        return [
            self.step("kubernetes", 45, f"kubernetes {PREVIOUS_RELEASE}", self.nodes | kubernetes, needs="build"),
            self.step("campaign", 50, "campaign", self.nodes | campaign, needs="build"),
            self.step("soak", 63, "soak", self.nodes | soak, needs="build"),
        ]

    def api_server_judge(self) -> Files:
        """The Go program that shares its folder with the test of the chart."""
        files = (file for file in self.tree.paths("tests/kubernetes") if Path(file).parent.name == "kubernetes")
        return Files(file for file in files if file.endswith((".go", "/go.mod", "/go.sum")))

    def benchmarks(self) -> list[Step]:
        """No benchmark reaches the manual, so its figures can be copied there."""
        tree = self.tree
        service = self.nodes | tree.scripts("tests/benchmarks/compare.py") | tree.paths("tests/etcd_clients/go.mod")
        engine = self.nodes - tree.paths("server/service", "server/backup", "server/cluster", "server/planner")
        pages = tree.scripts("tests/benchmarks/update.py")
        return [
            self.step("bench/service", 10, "bench service", service, needs="build"),
            self.step("bench/engine", 10, "bench engine", engine | pages, needs="build"),
            self.step("bench/fsync", 2, "bench fsync", engine, needs="build"),
        ]

    def last(self) -> list[Step]:
        """Most fixes outdate these steps. The last two also reach the manual."""
        tree = self.tree
        on_request = self.nodes | self.simulation | self.api_server_judge() | tree.paths("tests/cargo-apart")
        on_request |= tree.paths(*(f"server/tests/{it}" for it in ("main", "kubernetes", "support")))
        on_request |= tree.paths(*(f"tests/judges/{it}" for it in ("tests/main", "tests/simulation", "src/bin/simulate")))
        rust = Files(file for file in tree.files - tree.paths("fuzz") if file.endswith((".rs", ".proto", "Cargo.toml")))
        packaged = tree.paths("LICENSE", "docs", "server/deploy", "engine/node/examples")
        packaged |= {file for file in tree.files if file.endswith(".md")} | self.build().reach | self.tools
        return [
            self.step("tests/on-request", 30, "on-request", on_request),
            # Both profiles are built, because a compiler can crash at one level of optimisation alone.
            self.step("minimum-rust/program", 20, "minimum-rust --release", rust & self.program),
            self.step("minimum-rust/tests", 20, "minimum-rust --workspace --all-targets", rust),
            replace(self.step("packages", 2, "packages", packaged, needs="build"), with_comments=True),
            Step("tests/tiers", [".ci/run", "--all"], tree.files, 50, with_comments=True),
        ]


def plan(tree: Tree) -> list[Step]:
    """The steps of the engine come first, because a fix there outdates nearly all others."""
    steps = Steps(tree)
    return [
        *steps.raft(),
        *steps.simulators(),
        *steps.fuzz(),
        *steps.planted(),
        steps.build(),
        *steps.clusters(),
        *steps.benchmarks(),
        *steps.last(),
    ]
