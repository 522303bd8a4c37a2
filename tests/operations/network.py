"""A private network of hosts. The test runs in namespaces of its own, so its mounts, links and processes end with it."""

import itertools
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from support import PROGRAM, REPOSITORY, attempt, main, need, run, skip

UNSHARE = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
INSIDE = "OPERATIONS_TEST_DIRECTORY"
OWN_ADDRESS = "10.9.0.1"
host_numbers = itertools.count(2)


def is_inside():
    return INSIDE in os.environ


def isolated(test):
    """Starts this program again in new namespaces, and runs the test there in a directory that looks like a checkout."""
    if is_inside():
        return main(lambda: (prepare(), test()))
    need("unshare", "nsenter", "ip")
    probe = attempt(*UNSHARE, "sh", "-c", "ip link add type bridge && ip link add type veth")
    if probe.returncode:
        skip(f"it needs root and namespaces: {probe.stderr.strip()}")
    with tempfile.TemporaryDirectory() as directory:
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= {INSIDE: directory, "TMPDIR": directory}
        inner = ["sh", "-c", 'mount -t tmpfs none "$TMPDIR" && exec "$@"', "sh", sys.executable, *sys.argv]
        sys.exit(subprocess.run(UNSHARE + inner, env=environment).returncode)


def prepare():
    hosts = Path(os.environ[INSIDE], "hosts")
    hosts.write_text("127.0.0.1 localhost\n")
    run("mount", "--bind", hosts, "/etc/hosts")
    run("mount", "-t", "tmpfs", "none", "/run")
    run("ip", "-batch", "-", input=f"link set lo up\nlink add lan up type bridge\naddr add {OWN_ADDRESS}/24 dev lan\n")
    # A bridge would change its address with each new port.
    run("ip", "link", "set", "lan", "address", "02:00:00:00:00:01")
    Path("server").symlink_to(REPOSITORY / "server")
    Path("target/release").mkdir(parents=True)
    run("install", "--strip", PROGRAM, "target/release/multiraft")
    os.environ["PATH"] = f"{Path('target/release').resolve()}:{os.environ['PATH']}"


def add_host(name):
    """Returns the words that run a command in the new host's network."""
    number = next(host_numbers)
    run("ip", "netns", "add", name)
    run("ip", "link", "add", f"port{number}", "up", "master", "lan", "type", "veth", "peer", "name", "eth0", "netns", name)
    run("ip", "-n", name, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddr add 10.9.0.{number}/24 dev eth0\n")
    with open(Path(os.environ[INSIDE], "hosts"), "a") as hosts:
        print(f"10.9.0.{number} {name}", file=hosts)
    return ["nsenter", f"--net=/run/netns/{name}"]
