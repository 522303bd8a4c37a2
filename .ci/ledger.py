"""The committed results of the release check: at most one row for each step."""

import contextlib
import csv
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

LEDGER = ".ci/ledger.tsv"
PASSED, UNFINISHED = "passed", "unfinished"


class Refusal(Exception):
    """The check cannot begin or go on."""


class Result(NamedTuple):
    step: str
    # The hash of the step's command, and of the files that it reaches.
    code: str
    outcome: str
    date: str
    seconds: str
    # The step's own summary, such as its number of inputs or its finding.
    note: str
    # The last failure on the same code. A repeated step would otherwise hide a rare one.
    failure: str


class Ledger:
    def __init__(self, root: Path) -> None:
        self.file = root / LEDGER

    def read(self) -> dict[str, Result]:
        if not self.file.exists():
            return {}
        with self.file.open(newline="", encoding="utf-8") as file:
            rows = list(csv.reader(file, delimiter="\t"))
        results: dict[str, Result] = {}
        for number, row in enumerate(rows[1:], start=2):
            if len(row) != len(Result._fields) or row[0] in results:
                raise Refusal(f"{LEDGER}:{number}: the row is malformed, or repeats a step")
            results[row[0]] = Result(*row)
        return results

    def record(self, result: Result) -> None:
        with self.editing() as results:
            former = results.get(result.step)
            if former and former.code == result.code and not result.failure:
                result = result._replace(failure=former.failure)
            results[result.step] = result

    def drop_outdated(self, codes: dict[str, str]) -> None:
        """Keeps only the rows of these steps, with these hashes."""
        with self.editing() as results:
            for result in list(results.values()):
                if result.code != codes.get(result.step):
                    del results[result.step]

    @contextlib.contextmanager
    def editing(self) -> Iterator[dict[str, Result]]:
        # The folder has the lock, because the file is replaced.
        folder = os.open(self.file.parent, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            results = self.read()
            yield results
            self.write(sorted(results.values()))
        finally:
            os.close(folder)

    def write(self, results: list[Result]) -> None:
        new = self.file.with_suffix(".new")
        with new.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file, delimiter="\t", lineterminator="\n").writerows([Result._fields, *results])
        new.replace(self.file)
