#!/usr/bin/env python3
"""Runs a seeded sample of the mutants of the Raft core against the fuzzer alone.

One build has all mutants. In a copy of the sources, each affected function starts with a branch to its mutated body, and
MULTIRAFT_MUTANT chooses the branch. The script needs cargo-mutants, and works under `mutants-raft` in Cargo's target directory.
"""

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "mutants-raft"
COPY = WORK / "source"
CORE = "engine/src/raft"
EXCLUDED = {"scenarios", "invariants", "prefetching", "tests"}
# The time beyond --seconds in which the fuzzer must end. It shrinks a finding in that time.
GRACE_SECONDS = 60
MEMORY_KIB = 4 << 20
BASELINE_SECONDS = 10
FAILURE = re.compile(r" failed at seed \d+ after ([\d.]+) s: (.*)")

SWITCH = """
/// The mutant of this process.
mod mutant {
    use std::sync::LazyLock;

    #[inline(always)]
    pub fn is(id: u64) -> bool {
        static CHOSEN: LazyLock<Option<u64>> =
            LazyLock::new(|| u64::from_str_radix(&std::env::var("MULTIRAFT_MUTANT").ok()?, 16).ok());
        *CHOSEN == Some(id)
    }
}
"""


@dataclass(frozen=True)
class Function:
    """The body of a function. The offsets count the characters of its file, and exclude the braces."""

    file: str
    start: int
    end: int
    returns_iterator: bool


@dataclass(frozen=True)
class Mutant:
    # The id ignores line and column, so that a sample and a list of survivors outlast edits elsewhere.
    id: str
    line: int
    change: str
    function: Function
    body: str


@dataclass(frozen=True)
class Region:
    """Lines of the copy, and the mutants that a compiler error in them drops."""

    file: str
    lines: range
    mutants: list[Mutant]


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def offset(text: str, position: dict[str, int]) -> int:
    before = text.split("\n")[: position["line"] - 1]
    return sum(len(line) + 1 for line in before) + position["column"] - 1


def function_of(file: str, text: str, listed: dict[str, Any]) -> Function:
    start, end = (offset(text, listed["span"][side]) for side in ("start", "end"))
    # rustfmt ends a line with the brace that opens the body.
    signature = re.compile(r"^[^/\n]*\bfn \w.*?\{$", re.MULTILINE | re.DOTALL).search(
        text, text.rfind("\n", 0, start) + 1, end
    )
    if signature is None:
        sys.exit(f"{file}: the body of {listed['function_name']} was not found; run cargo fmt")
    return Function(file, signature.end(), end - 1, "-> impl Iterator" in signature[0])


def all_mutants() -> list[Mutant]:
    """Lists the mutants in functions. A constant cannot be switched at run time."""
    command = ["cargo", "mutants", "--package=multiraft-engine", "--list", "--json", f"--file={CORE}/**"]
    listing = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    seen: Counter[str] = Counter()
    mutants = []
    for listed in json.loads(listing):
        file = listed["file"]
        if listed["function"] is None or EXCLUDED.intersection(Path(file).with_suffix("").parts):
            continue
        text = (ROOT / file).read_text(encoding="utf-8")
        function = function_of(file, text, listed["function"])
        start, end = (offset(text, listed["span"][side]) for side in ("start", "end"))
        rest = text[end : function.end]
        if not listed["replacement"] and listed["genre"] != "UnaryOperator":
            rest = rest.removeprefix(",")  # of a deleted field or match arm
        body = text[function.start : start] + listed["replacement"] + rest
        change = listed["name"].split(": ", 1)[1]
        key = f"{file} {change}"
        seen[key] += 1
        mutants.append(
            Mutant(digest(f"{key} {seen[key]}")[:10], listed["span"]["start"]["line"], change, function, body)
        )
    return mutants


def rewrite(file: str, mutants: list[Mutant]) -> tuple[str, list[Region]]:
    """Returns a file with its mutants. The region of a mutant precedes that of its function."""
    original = (ROOT / file).read_text(encoding="utf-8")
    by_function = defaultdict(list)
    for mutant in mutants:
        by_function[mutant.function].append(mutant)
    text, copied, regions = "", 0, []

    def line() -> int:
        return text.count("\n") + 1

    for function in sorted(by_function, key=lambda function: function.start):
        if function.start < copied:
            sys.exit(f"{file}: nested functions are not supported")
        # Each closure has its own type, so two bodies return the same type only in a box.
        value = "Box::new({%s}) as Box<dyn Iterator<Item = _>>" if function.returns_iterator else "{%s}"
        text += original[copied : function.start]
        function_line = line()
        for mutant in by_function[function]:
            text += "\n"
            first = line()
            text += f"if crate::mutant::is(0x{mutant.id}) {{ return {value % mutant.body}; }}"
            regions.append(Region(file, range(first, line() + 1), [mutant]))
        text += "\n" + value % original[function.start : function.end]
        regions.append(Region(file, range(function_line, line() + 1), by_function[function]))
        copied = function.end
    return text + original[copied:], regions


def source_files() -> set[str]:
    members = tomllib.loads((ROOT / "Cargo.toml").read_text(encoding="utf-8"))["workspace"]["members"]
    command = [
        "git",
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
        "Cargo.toml",
        "Cargo.lock",
        *members,
    ]
    names = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.split("\0")
    return {name for name in names if (ROOT / name).is_file()}


def write_copy(mutants: list[Mutant]) -> list[Region]:
    """Updates the copy of the sources. Unchanged files are not written, so that Cargo does not build them again."""
    changed = {"engine/src/lib.rs": (ROOT / "engine/src/lib.rs").read_text(encoding="utf-8") + SWITCH}
    regions = []
    for file in {mutant.function.file for mutant in mutants}:
        changed[file], of_file = rewrite(file, [mutant for mutant in mutants if mutant.function.file == file])
        regions += of_file
    files = source_files()
    for path in list(COPY.rglob("*")):
        if path.is_file() and str(path.relative_to(COPY)) not in files:
            path.unlink()
    for file in files:
        content = changed[file].encode() if file in changed else (ROOT / file).read_bytes()
        path = COPY / file
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    return regions


def cargo(command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs Cargo in the copy. The JSON messages keep the warnings about mutated code off the terminal."""
    options = ["--quiet", "--message-format=json", f"--target-dir={WORK}"]
    return subprocess.run(
        ["cargo", command, *options, *arguments], cwd=COPY, check=False, capture_output=True, text=True
    )


def errors_in(result: subprocess.CompletedProcess[str]) -> list[dict[str, Any]]:
    messages = (json.loads(line).get("message") for line in result.stdout.splitlines())
    return [message for message in messages if message and message["level"] == "error"]


def describe(result: subprocess.CompletedProcess[str]) -> str:
    return "".join(error["rendered"] for error in errors_in(result)) + result.stderr


def blamed(error: dict[str, Any], regions: list[Region]) -> list[Mutant]:
    for span in sorted(error["spans"], key=lambda span: not span["is_primary"]):
        place = span
        while place["expansion"]:  # up to the call of the macro
            place = place["expansion"]["span"]
        for region in regions:
            if region.file == place["file_name"] and place["line_start"] in region.lines:
                return region.mutants
    return []


def unviable(mutants: list[Mutant]) -> set[Mutant]:
    """Checks the engine with these mutants, and returns those with an error. One error may hide others."""
    regions = write_copy(mutants)
    result = cargo("check", "--package=multiraft-engine", "--features=scenarios")
    dropped = {mutant for error in errors_in(result) for mutant in blamed(error, regions)}
    if result.returncode != 0 and not dropped:
        sys.exit(f"the engine does not compile, and no mutant is the cause:\n{describe(result)}")
    print(f"checked {len(mutants)} mutants: {len(dropped)} do not compile", file=sys.stderr)
    return dropped


def first_viable(ranked: list[Mutant], count: int) -> list[Mutant]:
    """Returns the first mutants that compile, and leaves exactly these in the copy."""
    # The spare mutants save the rounds that would replace a few at a time.
    for size in (count + count // 2, count):
        while dropped := unviable(ranked[:size]):
            ranked = [mutant for mutant in ranked if mutant not in dropped]
    return ranked[:count]


def fuzz(arguments: argparse.Namespace, mutant: str, seconds: int) -> tuple[str, str]:
    """Returns the outcome of one search, and the broken rule."""
    program = WORK / ("debug" if arguments.profile == "dev" else arguments.profile) / "fuzz"
    flags = [f"--seconds={seconds}", f"--seed={arguments.seed * 1_000_000_000}"]
    flags += [f"--{name}={value}" for name in ("jobs", "target") if (value := getattr(arguments, name))]
    # An endless loop must fill neither the memory nor the disk.
    limited = ["sh", "-c", f'ulimit -d {MEMORY_KIB} && ulimit -c 0 && exec "$@"', "sh"]
    with tempfile.TemporaryDirectory(dir=WORK) as out:
        try:
            result = subprocess.run(
                [*limited, str(program), *flags, f"--out={out}"],
                env={**os.environ, "MULTIRAFT_MUTANT": mutant},
                timeout=seconds + GRACE_SECONDS,
                check=False,
                capture_output=True,
            )
            status, errors = result.returncode, result.stderr.decode(errors="replace")
        except subprocess.TimeoutExpired as timeout:
            status, errors = None, (timeout.stderr or b"").decode(errors="replace")
    if failure := FAILURE.search(errors):
        return "caught", f"{failure[2].split(': ')[0][:60]} ({failure[1]} s)"
    if status is None:
        return "timeout", ""
    if status == 0:
        return "survived", ""
    if status < 0:  # the memory limit, or a stack overflow
        return "aborted", f"signal {-status}"
    sys.exit(f"the fuzzer ended with status {status} and no finding:\n{errors}")


def label(mutant: Mutant) -> str:
    return f"{mutant.id} {mutant.function.file}:{mutant.line}: {mutant.change}"


def measure(arguments: argparse.Namespace, mutants: list[Mutant]) -> None:
    print("building the fuzzer", file=sys.stderr)
    built = cargo("build", f"--profile={arguments.profile}", "--package=multiraft-judges", "--bin=fuzz")
    if built.returncode != 0:
        sys.exit(f"the build failed:\n{describe(built)}")
    outcome, rule = fuzz(arguments, "none", min(arguments.seconds, BASELINE_SECONDS))
    if outcome != "survived":
        sys.exit(f"the fuzzer fails without a mutant: {outcome} {rule}")
    ids = defaultdict(list)
    for mutant in mutants:
        outcome, rule = fuzz(arguments, mutant.id, arguments.seconds)
        ids[outcome].append(mutant.id)
        print(f"{outcome:8} {label(mutant)}{rule and ' -- '}{rule}", flush=True)
    for outcome in ("caught", "timeout", "aborted", "survived"):
        print(f"{outcome}: {len(ids[outcome])} of {len(mutants)} ({len(ids[outcome]) / len(mutants):.0%})")
    if ids["survived"]:
        print(f"repeat the survivors with --only {','.join(ids['survived'])}")


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seed", type=positive, default=1, help="chooses the sample and the fuzzer's seed (default: 1)"
    )
    parser.add_argument("--count", type=positive, default=100, help="the viable mutants in the sample (default: 100)")
    parser.add_argument("--seconds", type=positive, default=60, help="the duration of each search (default: 60)")
    parser.add_argument("--jobs", type=positive, help="the fuzzer's threads (default: the number of cores)")
    parser.add_argument("--target", help="one target of the fuzzer instead of its default")
    parser.add_argument("--profile", default="release", help="Cargo's profile (default: release)")
    parser.add_argument("--only", metavar="ID,...", help="these mutants instead of a sample")
    parser.add_argument("--check", action="store_true", help="list the viable sample, and do not build the fuzzer")
    arguments = parser.parse_args()

    ranked = sorted(all_mutants(), key=lambda mutant: digest(f"{arguments.seed} {mutant.id}"))
    print(f"{CORE} has {len(ranked)} mutants", file=sys.stderr)
    count = arguments.count
    if arguments.only is not None:
        wanted = set(arguments.only.split(","))
        ranked, count = [mutant for mutant in ranked if mutant.id in wanted], len(wanted)
        if unknown := wanted - {mutant.id for mutant in ranked}:
            sys.exit(f"no such mutants: {sorted(unknown)}")
    mutants = sorted(first_viable(ranked, count), key=lambda mutant: (mutant.function.file, mutant.line))
    if not mutants:
        sys.exit("no mutant compiles")
    if arguments.check:
        print(*map(label, mutants), sep="\n")
    else:
        measure(arguments, mutants)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(str(error))
