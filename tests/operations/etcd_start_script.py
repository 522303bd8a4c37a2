#!/usr/bin/env python3
"""A start script replaces a member that lacks the file member/snap/db. The member survives that, and the file is no backup."""

import shutil

from etcd_members import Member, form
from support import main, until


def test():
    cluster = one, _, three = [Member("multiraft", number) for number in (1, 2, 3)]
    form(cluster)
    one.client.put("k", "v")
    database = three.data / "member/snap/db"
    three.kill()
    shutil.copy(database, "copy.db")

    database.unlink()
    database.mkdir()  # as release 0.2.0 leaves it
    until("the removal", lambda: one.client.call("cluster/member/remove", ID=3))
    until("the addition", lambda: one.client.call("cluster/member/add", peerURLs=three.peers))
    three.start(cluster, "--initial-cluster-state=existing")
    three.client.put("later", "v")
    assert three.client.page("/readyz/non_learner")[0] == 200, "the script would stop the next member now"
    assert three.client.get("k") == "v" and database.is_file()
    three.restart(cluster)

    imported, restored = Member("multiraft", 4), Member("multiraft", 5)
    imported.start([imported], "--import=copy.db")
    (restored.data / "member/snap").mkdir(parents=True)
    shutil.copy("copy.db", restored.data / "member/snap/db")
    restored.start([restored])
    assert [member.ends("no backup") for member in (imported, restored)] == [1, 1]
    assert not (imported.data / "member/snap/db").exists()


main(test)
