"""A cluster on which one remedy is tried: its faults, the advice that it prints, and its final check."""

import json
import re
import shlex
import shutil
import signal
from pathlib import Path

from json_calls import Endpoint, b64
from support import PROGRAM, Node, attempt, fetch, run, until

TENANTS = ("orders", "billing")
# The ids of one cluster's nodes follow each other, and select their ports.
IDS_PER_CLUSTER = 12


class Cluster:
    """Three nodes, by default with a directory. `one`, `two` and `three` are the first ones."""

    def __init__(self, name, slot, has_directory=True, has_bucket=False, flags=()):
        self.folder, self.has_directory, self.flags = Path(name), has_directory, list(flags)
        self.folder.mkdir()
        self.bucket = (self.folder / "bucket").resolve()
        if has_bucket:
            run(PROGRAM, "backup", "keygen", self.folder / "key")
            self.flags += [f"--backup-url={self.bucket.as_uri()}", f"--backup-key-file={self.folder}/key", "--backup-interval=200ms"]
        self.first_id, self.nodes, self.mounts = slot * IDS_PER_CLUSTER + 1, [], []

    def found(self):
        self.one, self.two, self.three = (self.new_node().start() for _ in range(3))
        if self.has_directory:
            self.ask("cluster", "init")
        self.ask("group", "create", *TENANTS)
        self.write("founded")
        if self.has_directory:
            self.await_moves()

    def await_moves(self):
        until("the cluster is at rest", lambda: "at rest" in self.ask("cluster", "plan"))

    def new_node(self, *flags):
        node = Node(self.first_id + len(self.nodes), *self.flags, *flags, folder=self.folder)
        self.nodes.append(node)
        return node

    def add_node(self):
        """Starts a further node, which enrols if there is a directory."""
        if not self.has_directory:
            return self.new_node().start()
        node = self.new_node(f"--join=127.0.0.1:{self.running()[0].port + 1}").start()
        until("the new node is enrolled", lambda: f'"nodeId":{node.id},' in self.ask("node", "list", "--json"))
        return node

    def running(self):
        return [node for node in self.nodes if node.process.poll() is None]

    def end(self):
        for node in self.running():
            node.kill()
        for mount in self.mounts:
            run("umount", mount)

    def ask(self, *verb):
        return run(PROGRAM, *verb, "--endpoint", ",".join(node.api for node in self.running()), "--timeout=30s")

    def client(self, tenant="orders"):
        return Endpoint(self.running()[0].port, multiraft_group=tenant)

    def write(self, key):
        for tenant in TENANTS:
            self.client(tenant).put(key, "value")

    def fill(self, keys, value="value"):
        """Writes the keys in transactions. Returns False at the first refusal for lack of space."""
        keys, client = list(keys), self.client()
        for at in range(0, len(keys), 16):
            puts = {"success": [{"requestPut": {"key": b64(key), "value": b64(value)}} for key in keys[at : at + 16]]}

            def outcome(puts=puts):
                status, body = client.attempt("kv/txn", puts)
                return (status == 200 and "written") or ("space exceeded" in body["message"] and "refused")

            if until("a transaction ends", outcome) == "refused":
                return False
        return True

    def copy_volume(self, node, name):
        node.process.send_signal(signal.SIGSTOP)
        shutil.copytree(node.data, f"{node.data}.{name}")
        node.process.send_signal(signal.SIGCONT)

    def swap_volume(self, node, name):
        """Stops the node, and gives it that copy. Its present volume becomes the copy `latest`."""
        node.kill()
        node.data.rename(f"{node.data}.swapped")
        Path(f"{node.data}.{name}").rename(node.data)
        Path(f"{node.data}.swapped").rename(f"{node.data}.latest")

    def problems(self):
        """All problems in the console of the first running node. `top` prints the same."""
        console = Endpoint(self.running()[0].port, content_type="application/json")
        for method, request in [("Overview", {}), *(("Group", {"group": tenant}) for tenant in TENANTS)]:
            with console.open("POST", f"/console/multiraft.console.v1.Console/{method}", json.dumps(request)) as response:
                body = response.read()
                assert response.status == 200, body
                yield from json.loads(body).get("problems", [])

    def advice(self, words, subject=""):
        """Waits for a remedy with these words, of a problem whose title has `subject`. Returns its command."""

        def find():
            problems = [problem for problem in self.problems() if subject in problem["title"]]
            remedies = [remedy for problem in problems for remedy in problem.get("remedies", [])]
            found = [remedy for remedy in remedies if words in remedy["text"]]
            assert found, remedies
            return found

        return until(f"the remedy {words!r}", find)[0].get("command", "")

    def follow(self, words, subject="", **blanks):
        """Runs the command of a remedy as it is printed, and confirms its plan. `blanks` replace its words in capitals."""
        program, *arguments = shlex.split(self.advice(words, subject))
        assert program == "multiraft", program
        for blank, value in blanks.items():
            arguments = [re.sub(rf"\b{blank.upper().replace('_', '-')}\b", str(value), word) for word in arguments]

        def run_and_confirm():
            done = attempt(PROGRAM, *arguments, "--timeout=30s")
            if code := re.search(r"--confirm (\S+)", done.stdout + done.stderr):
                done = attempt(PROGRAM, *arguments, "--timeout=30s", "--confirm", code[1])
            assert done.returncode == 0, done
            return True

        until(f"{arguments} succeeds", run_and_confirm)

    def readiness(self, node):
        return Endpoint(node.port + 2).page("/readyz")[1]

    def check(self):
        """The cluster must report health, and that report must be true: it survives the stop of a node that had no fault."""

        def is_well():
            problems = list(self.problems())
            assert not problems, problems
            return all(fetch(f"http://{node.metrics}/readyz") for node in self.running()) and self.ask("cluster", "status", "--check")

        until("the cluster is well", is_well)
        self.running()[0].kill()
        self.write("checked")
        assert all(self.client(tenant).get("founded") for tenant in TENANTS)
