"""The files that a step of the release check reaches, and their hash."""

import hashlib
import json
import os
import re
import subprocess
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from ledger import LEDGER, Refusal

# Paths relative to the root of the checkout.
Files = frozenset[str]

COMMENT_LINE = re.compile(rb"^[ \t]*//.*\n", re.M)
UNIT_TESTS = re.compile(r"/src/(.*/)?tests(/|\.rs$)")
IMPORT = re.compile(r"^ *(?:from|import) (\w+)", re.M)
# Scripts import from these folders, and from their own.
PYTHON_PATH = ("tests/operations", "tests/benchmarks", "tests/generate")


def closure(roots: Iterable[str], neighbours: Callable[[str], Iterable[str]]) -> Files:
    found, waiting = set(), list(roots)
    while waiting:
        if (item := waiting.pop()) not in found:
            found.add(item)
            waiting += neighbours(item)
    return frozenset(found)


class Tree:
    """The files of a checkout at one moment, with those that are not committed. The ledger is not among them."""

    def __init__(self, root: Path) -> None:
        self.root = root
        listed = self.git("ls-files", "--cached", "--others", "--exclude-standard")
        self.files = frozenset(name for name in listed if (root / name).is_file() or (root / name).is_symlink())
        self.digests: dict[tuple[str, bool], str] = {}
        self.dependencies: dict[str, list[str]] = {}

    def git(self, *arguments: str) -> Files:
        names = subprocess.check_output(["git", *arguments, "-z"], cwd=self.root, text=True)
        return frozenset(names.split("\0")) - {"", LEDGER}

    def uncommitted(self) -> Files:
        changed = self.git("diff", "--name-only", "--no-renames", "HEAD")
        return changed | self.git("ls-files", "--others", "--exclude-standard")

    def text(self, file: str) -> str:
        return (self.root / file).read_text(encoding="utf-8")

    def paths(self, *paths: str) -> Files:
        """Each path is a file, a folder, or a Rust module without its extension."""
        files: set[str] = set()
        for path in paths:
            folder = f"{path}/"
            found = {file for file in self.files if file.startswith(folder)} | ({path, f"{path}.rs"} & self.files)
            if not found:
                raise Refusal(f"a step reaches {path}, which does not exist: correct .ci/release_plan.py")
            files |= found
        return frozenset(files)

    def modules(self, *paths: str) -> Files:
        """Rust sources, without the files of unit tests."""
        return frozenset(file for file in self.paths(*paths) if not UNIT_TESTS.search(file))

    def crates(self, *folders: str) -> Files:
        """The sources of these crates, and of the workspace's crates on which they depend."""
        files = Files()
        for folder in closure(folders, self.dependencies_of):
            files |= self.modules(f"{folder}/Cargo.toml", f"{folder}/src") | ({f"{folder}/build.rs"} & self.files)
            if (self.root / folder / "proto").is_dir():
                files |= self.paths(f"{folder}/proto")
        return files

    def dependencies_of(self, folder: str) -> list[str]:
        if folder not in self.dependencies:
            shared = tomllib.loads(self.text("Cargo.toml"))["workspace"]["dependencies"]
            manifest = tomllib.loads(self.text(f"{folder}/Cargo.toml"))
            self.dependencies[folder] = []
            for name, entry in (manifest.get("dependencies", {}) | manifest.get("build-dependencies", {})).items():
                base, source = (".", shared[name]) if "workspace" in entry else (folder, entry)
                if "path" in source:
                    self.dependencies[folder].append(os.path.normpath(f"{base}/{source['path']}"))
        return self.dependencies[folder]

    def scripts(self, *paths: str) -> Files:
        """These files, and the project's Python modules that they import."""
        return closure(self.paths(*paths), self.imports_of)

    def imports_of(self, file: str) -> Iterator[str]:
        for module in IMPORT.findall(self.text(file)):
            yield from {f"{folder}/{module}.py" for folder in (os.path.dirname(file), *PYTHON_PATH)} & self.files

    def digest(self, file: str, *, with_comments: bool) -> str:
        if (file, with_comments) not in self.digests:
            path = self.root / file
            content = os.fsencode(path.readlink()) if path.is_symlink() else path.read_bytes()
            if path.suffix == ".rs" and not with_comments:
                content = COMMENT_LINE.sub(b"", content)
            is_executable = bool(path.lstat().st_mode & 0o100)
            self.digests[file, with_comments] = f"{is_executable} {hashlib.sha256(content).hexdigest()}"
        return self.digests[file, with_comments]

    def code(self, command: list[str], files: Files, *, with_comments: bool) -> str:
        """The hash of a command, and of the names and contents of these files."""
        digests = {file: self.digest(file, with_comments=with_comments) for file in sorted(files)}
        return hashlib.sha256(json.dumps([command, digests]).encode()).hexdigest()[:16]

    def change_times(self, files: Files) -> dict[str, int]:
        return {file: (self.root / file).lstat().st_mtime_ns for file in files}
