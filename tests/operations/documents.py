#!/usr/bin/env python3
"""Checks the manual's links and source paths, the links to it from other files, and the generated pages."""

import os
import re
import sys
from pathlib import Path

from support import REPOSITORY, anchor, main

sys.path.append(str(REPOSITORY / "tests/generate"))

from markdown_page import COMMAND
from write_reference import render

GENERATED = {"target", "node_modules", "corpus", "artifacts", "multiraft-data"}
SOURCES = {".rs", ".py", ".js", ".proto", ".toml", ".txt", ".yml", ".yaml", ".service"}


def files():
    for directory, folders, names in os.walk(REPOSITORY):
        folders[:] = [name for name in folders if name not in GENERATED and not name.startswith(".")]
        yield from (Path(directory, name) for name in names)


def prose(page):
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def resolves(base, link):
    path, _, fragment = link.partition("#")
    target = base / path
    if not fragment or not target.is_file():
        return target.exists() and not fragment
    return fragment in map(anchor, re.findall(r"^#+ (.*)", prose(target), re.MULTILINE))


def references(file):
    """Each reference in a file, with the directory that it is relative to."""
    if file.suffix == ".md":
        text = prose(file)
        for link in re.findall(r'(?:\]\(|src=")([^)"\s]+)', text):
            if "://" not in link:
                yield file.parent, file.name + link if link.startswith("#") else link
        for path in re.findall(r"`((?:docs|engine|fuzz|logdb|proto|server|tests|transport)/[a-z0-9_./{},-]*)[`:]", text):
            head, names, tail = re.fullmatch(r"([^{]*)(?:{(.*)})?(.*)", path).groups("")
            yield from ((REPOSITORY, head + name + tail) for name in names.split(","))
    elif file.suffix in SOURCES:
        for link in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text(encoding="utf-8")):
            yield REPOSITORY, link


def test():
    found = [(file, base, link) for file in files() for base, link in references(file)]
    assert {".md", ".yml"} <= {file.suffix for file, _, _ in found}, "the search found no links"
    problems = [f"{file.relative_to(REPOSITORY)}: {link} does not exist" for file, base, link in found if not resolves(base, link)]
    for page, text in render().items():
        if not page.exists() or page.read_text(encoding="utf-8") != text:
            problems.append(f"{page.relative_to(REPOSITORY)} is stale: run `{COMMAND}`")
    if problems:
        sys.exit("\n".join(problems))
    print(f"{len(found)} references resolve")


if __name__ == "__main__":
    main(test)
