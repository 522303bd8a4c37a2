#!/usr/bin/env python3
"""Usage: write_reference.py PROGRAM BASE-PORT. Generates the manual's pages of settings, commands, metrics and alerts."""

import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

import alerts_page
import commands_page
import metrics_page
import settings_page
from support import REPOSITORY, main

PAGES = {"settings": settings_page, "commands": commands_page, "metrics": metrics_page, "alerts": alerts_page}


def render() -> dict[Path, str]:
    """The text of each page. Call it within `support.main`, which ends the nodes that it starts."""
    # The caller's settings would appear in the help, and would configure the nodes.
    for name in [name for name in os.environ if name.startswith("MULTIRAFT_")]:
        del os.environ[name]
    return {REPOSITORY / f"docs/{name}.md": page.render() for name, page in PAGES.items()}


def write() -> None:
    for path, text in render().items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(write)
