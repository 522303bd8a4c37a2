#!/usr/bin/env python3
"""Members of `multiraft etcd` are upgraded one by one under load. One is rolled back, and one of each version is replaced.

The arguments are those of upgrade.py.
"""

from etcd_members import Member
from support import PROGRAM, REPOSITORY, Node, main, run, shell_blocks
from upgrade import previous
from upgrade_load import RELEASE, Writer
from upgrade_members import check, replace_etcd_member


class EtcdNode(Member):
    """A member that also takes the commands of a node."""

    ask, status = Node.ask, Node.status

    def __init__(self, number):
        super().__init__("multiraft", number)
        self.id, self.api = number, f"127.0.0.1:{self.port}"


def certificates(member):
    return {path.read_text() for path in member.data.glob("fixtures/**/*.pem") if path.stem != "key"}


def test(older):
    cluster, written = [EtcdNode(number) for number in (1, 2, 3)], []

    def switch(member, program):
        member.program = program
        member.start(cluster)
        written.append(f"key{len(written)}")
        member.client.put(written[-1], "v")
        assert all(one.client.get(key) == "v" for one in cluster for key in written)

    for member in cluster:
        member.program, member.peers, member.flags = older, [member.url(1, "https")], ["--peer-auto-tls"]
    for member in cluster:
        member.start(cluster)
    for member in cluster:
        member.client.put("first", "v")
    first, second, third = cluster
    writers = [Writer(member, "1") for member in cluster]
    (certificate,) = certificates(first)
    first.kill()
    switch(first, PROGRAM)
    first.kill()
    if RELEASE == "a51012b":
        first.program = older
        first.start(cluster)
        assert first.ends("data directory of an etcd") == 1
        section = (REPOSITORY / "docs/operations/upgrade.md").read_text().split("## From release 0.1.2")[1]
        run("sh", "-ec", shell_blocks(section.replace("\n  ", "\n"))[0], cwd=first.data)  # the block is in a list item
    elif RELEASE == "e2537ba":
        (first.data / "member/snap/db").unlink()
    switch(first, older)
    for member in cluster:
        member.kill()
        switch(member, PROGRAM)
        assert sorted(path.name for path in member.data.iterdir()) == ["fixtures", "member"]
        if member is second:
            replace_etcd_member(cluster, third, second)
            replace_etcd_member(cluster, first, third)
    check(cluster, writers)
    first.process.terminate()
    assert first.ends("stopping") == 0
    assert certificates(first) == {certificate}
    run(PROGRAM, "log", "inspect", first.data)
    run(PROGRAM, "store", "salvage", first.data, 1, "salvaged.db")


older_program = previous()
main(lambda: test(older_program))
