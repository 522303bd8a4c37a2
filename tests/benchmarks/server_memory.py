"""Measures a server's anonymous memory and its file cache, in the same way for multiraft and etcd.

PSS and RSS compare neither: they count a cached page of a data file only while the server maps it.
"""

import os
import re
import subprocess
from pathlib import Path

MIB = 1 << 20
# This keeps a command line below the kernel's limit.
FILES_PER_COMMAND = 1000


def anonymous_mib(pid: int) -> float:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return int(re.findall(r"^Pss_Anon:\s*(\d+) kB", rollup, re.M)[0]) / 1024


def cache_mib(*folders: Path) -> float:
    """Returns the resident pages of all files below the folders, whether mapped or not."""
    files = [Path(parent, name) for folder in folders for parent, _, names in os.walk(folder) for name in names]
    # The hard links of a file share its pages, so each inode counts once.
    inodes = {}
    for file in files:
        try:
            status = file.stat()
        except FileNotFoundError:
            continue
        inodes[status.st_dev, status.st_ino] = file
    files = list(inodes.values())
    starts = range(0, len(files), FILES_PER_COMMAND)
    return sum(resident_bytes(files[start : start + FILES_PER_COMMAND]) for start in starts) / MIB


def resident_bytes(files: list[Path]) -> int:
    command = ["fincore", "--bytes", "--noheadings", "--output=RES", "--", *files]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | {"LC_ALL": "C"})
    # A running server may have deleted a file since it was listed.
    errors = done.stderr.splitlines()
    only_deleted = errors and all(line.endswith("No such file or directory") for line in errors)
    assert done.returncode == 0 or only_deleted, f"fincore ended with {done.returncode}:\n{done.stderr}"
    return sum(map(int, done.stdout.split()))
