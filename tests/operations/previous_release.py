"""The release from which the tests upgrade. Its peer protocol and its log format are older than those of this checkout."""

import sys
from pathlib import Path

from support import HERE, REPOSITORY, SKIPPED, attempt, run, skip

COMMIT = "c2f6763"


def program():
    """Builds the release's program once. The test's third argument names the cache."""
    cache = sys.argv[3] if len(sys.argv) > 3 else REPOSITORY / "target/tmp/operations"
    built = attempt(HERE / "build-previous", cache, COMMIT, timeout=3600)
    if built.returncode == SKIPPED:
        skip(f"this checkout lacks commit {COMMIT}: fetch the history, or set MULTIRAFT_PREVIOUS_{COMMIT} to its program")
    assert built.returncode == 0, built.stderr
    return built.stdout.strip()


def unpack_deploy():
    """Returns a copy of the release's server/deploy, below the working directory."""
    run("git", "-C", REPOSITORY, "archive", "--prefix=previous/", "-o", Path("previous.tar").resolve(), COMMIT, "server/deploy")
    run("tar", "-xf", "previous.tar")
    return Path("previous/server/deploy").resolve()
