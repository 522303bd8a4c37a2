"""The writes during a rolling upgrade, and the check that none is lost. The arguments are those of upgrade.py."""

import itertools
import sys
import threading

from etcd import call
from support import cleanup, until

GROUPS = ["orders", "bills"]
RELEASE = sys.argv[4] if len(sys.argv) > 4 else "ad395cf"
# The puts take most of the processor time. The release whose store is migrated gets the higher rate.
WRITE_PAUSE_SECONDS = 0.02 if RELEASE == "09a7341" else 0.1

# The writers wait while this is held.
pause = threading.Lock()


class Writer(threading.Thread):
    """Puts new keys into one group through one node."""

    def __init__(self, node, group):
        super().__init__(daemon=True)
        self.node, self.group, self.acknowledged, self.ended = node, group, [], threading.Event()
        cleanup.callback(self.ended.set)
        self.start()

    def run(self):
        for number in itertools.count():
            if self.ended.wait(WRITE_PAUSE_SECONDS):
                return
            with pause:
                key, value = f"{self.node.id}/{number}", f"{self.group} {number}"
            try:
                call(self.node, self.group, "KV/Put", (1, key), (2, value))
            except OSError:
                continue
            self.acknowledged.append(f"{key}\t{value}")


def progress(writers):
    for writer, before in [(writer, len(writer.acknowledged)) for writer in writers]:
        until(f"node {writer.node.id} takes writes", lambda writer=writer, before=before: len(writer.acknowledged) >= before + 5)


def check_data(nodes, writers):
    for node, group in itertools.product(nodes, {writer.group for writer in writers}):
        promised = {line for writer in writers if writer.group == group for line in list(writer.acknowledged)}
        found = until("the node answers", lambda node=node, group=group: node.ask("kv", "get", "--group", group))
        lost = promised - set(found.splitlines())
        assert not lost, f"node {node.id} has lost {sorted(lost)}"
