"""Shared by the tests here. Each takes the program's path and a base port, and may use 199 ports from there on."""

import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
DEPLOY = REPOSITORY / "server/deploy"
if len(sys.argv) < 3:
    sys.exit(f"usage: {sys.argv[0]} PROGRAM BASE-PORT")
PROGRAM, BASE_PORT = Path(sys.argv[1]).resolve(), int(sys.argv[2])
PATIENCE_SECONDS = 120
SKIPPED = 77
# A node allocates three segments when it starts.
SMALL_SEGMENTS = {"MULTIRAFT_SEGMENT_SIZE": "1MiB"}
# The pages whose commands are run, in that order.
RUNBOOKS = ("install", "monitoring", "backup", "recovery", "upgrade")

cleanup = contextlib.ExitStack()
random.seed(1)


def skip(reason):
    sys.exit(f"the test cannot run here: {reason}")


def need(*programs):
    """Fails the test if a program is missing."""
    if missing := [program for program in programs if not shutil.which(program)]:
        skip(f"it needs {', '.join(missing)}")


def attempt(*command, timeout=PATIENCE_SECONDS, input="", **options):
    words = list(map(str, command))
    return subprocess.run(words, capture_output=True, text=True, timeout=timeout, input=input, **options)


def run(*command, **options):
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{done.args} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def spawn(name, *command):
    """Starts a process that ends with the test. Its output goes to NAME.log."""
    environment = SMALL_SEGMENTS | os.environ
    with open(f"{name}.log", "a") as log:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def until(what, condition):
    """Returns the condition's first true result. A failed command or connection counts as false."""
    began, last = time.monotonic(), None
    while (waited := time.monotonic() - began) < PATIENCE_SECONDS:
        try:
            if last := condition():
                return last
        except (AssertionError, OSError) as error:
            last = error
        time.sleep(min(0.1 + waited / 4, 0.5))  # most conditions start a process
    raise AssertionError(f"never true: {what}: {last}")


def fetch(url, body=None):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, body, PATIENCE_SECONDS) as answer:
        return answer.read().decode()


def metric(address, series):
    found = re.search(rf"^multiraft_{re.escape(series)} (\S+)$", fetch(f"http://{address}/metrics"), re.M)
    return float(found[1]) if found else 0


def anchor(heading):
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def manual():
    """The sections of the runbooks, by their anchors. A section ends at the next heading of level one or two."""
    pages = "".join((REPOSITORY / f"docs/operations/{page}.md").read_text(encoding="utf-8") for page in RUNBOOKS)
    parts = re.split(r"^##? (.*)\n", pages, flags=re.M)
    return {anchor(title): text for title, text in zip(parts[1::2], parts[2::2])}


def shell_blocks(text):
    return re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)


def blocks(section):
    return shell_blocks(manual()[section])


class Process:
    """A server of a test, over all its starts."""

    def spawn(self, name, *command):
        """The log has this start alone."""
        self.log = Path(f"{name}.log")
        if self.log.exists():
            self.log.rename(f"{name}.before-{time.monotonic_ns()}.log")
        self.process = spawn(name, *command)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(PATIENCE_SECONDS) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()

    def says(self, text):
        until(f"{self.log} has {text!r}", lambda: self.process.poll() is not None or text in self.log.read_text())
        assert text in self.log.read_text(), f"{self.log} has ended without {text!r}"


class Node(Process):
    """A node on loopback ports."""

    def __init__(self, number, *flags, folder="."):
        self.id, self.data = number, Path(folder, f"node-{number}")
        self.port = BASE_PORT + 3 * number
        self.api, self.metrics = f"127.0.0.1:{self.port}", f"127.0.0.1:{self.port + 2}"
        self.arguments = ["serve", "--node", number, "--data-dir", self.data, "--api-port", self.port]
        self.arguments += ["--raft-port", self.port + 1, "--metrics-port", self.port + 2, *flags]

    def try_start(self, program=PROGRAM):
        self.spawn(self.data, program, *self.arguments)
        until(f"node {self.id} starts", lambda: self.process.poll() is not None or self.ask("node", "status"))
        return self.process.poll() is None

    def start(self, program=PROGRAM):
        assert self.try_start(program), f"node {self.id} has ended"
        return self

    def ask(self, *verb):
        return run(PROGRAM, *verb, "--endpoint", self.api, "--timeout", "60s")

    def status(self, *groups):
        return json.loads(self.ask("group", "status", *groups, "--json"))


def main(test):
    """Runs a test in a temporary directory. A failure shows the ends of all logs."""
    with cleanup:
        os.chdir(cleanup.enter_context(tempfile.TemporaryDirectory()))
        try:
            test()
        except Exception:
            for log in sorted(Path().glob("*.log")):
                print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n", file=sys.stderr)
            raise
