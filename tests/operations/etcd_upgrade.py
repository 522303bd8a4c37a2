#!/usr/bin/env python3
"""Members of `multiraft etcd` are upgraded one by one, and one is rolled back. The arguments are those of upgrade.py."""

from etcd_members import Member
from support import PROGRAM, REPOSITORY, main, run, shell_blocks
from upgrade import RELEASE, previous


def certificates(member):
    return {path.read_text() for path in member.data.glob("fixtures/**/*.pem") if path.stem != "key"}


def test(older):
    cluster, written = [Member("multiraft", number) for number in (1, 2, 3)], []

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
    first = cluster[0]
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
    first.process.terminate()
    assert first.ends("stopping") == 0
    assert certificates(first) == {certificate}
    run(PROGRAM, "log", "inspect", first.data)
    run(PROGRAM, "store", "salvage", first.data, 1, "salvaged.db")


older_program = previous()
main(lambda: test(older_program))
