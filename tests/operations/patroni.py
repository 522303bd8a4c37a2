#!/usr/bin/env python3
"""Patroni runs two PostgreSQL servers from a group. A node dies before the replica joins, and another before the switchover.

Each Patroni has namespaces of its own. PostgreSQL refuses to run as root, and would outlive a Patroni that is killed.
"""

import json
import os
import secrets
import shutil
import sys
from pathlib import Path

from support import BASE_PORT, attempt, cleanup, fetch, main, need, run, skip, spawn, until
from tenant import address, check_placement, enter_environment, kill, start_nodes

UNSHARE = ["unshare", "--map-user=65534", "--map-group=65534", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
SCRIPTS, SCOPE, PASSWORD = Path(sys.prefix, "bin"), "shop", secrets.token_hex()
# The timeouts are long, so that a slow machine causes no failover.
TIMES = {"loop_wait": 1, "retry_timeout": 40, "ttl": 90}


class Server:
    """A Patroni and its PostgreSQL."""

    def __init__(self, name, port, etcd):
        self.name, self.port, self.api = name, port, f"127.0.0.1:{port + 1}"
        self.programs, self.config = Path(shutil.which("postgres")).resolve().parent, Path(f"{name}.yml")
        postgresql = {
            "listen": f"127.0.0.1:{port}",
            "connect_address": f"127.0.0.1:{port}",
            "bin_dir": str(self.programs),
            "data_dir": os.path.abspath(name),
            "pgpass": os.path.abspath(f"{name}.pgpass"),
            "authentication": {role: {"username": role, "password": PASSWORD} for role in ("superuser", "replication")},
            "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")],
            "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            # With "sysv" all shared memory ends with the namespace.
            "parameters": {"unix_socket_directories": "", "fsync": "off", "dynamic_shared_memory_type": "sysv"},
        }
        settings = {
            "scope": SCOPE,
            "name": name,
            "etcd3": etcd,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": TIMES, "initdb": ["no-sync", "no-locale"]},
            "postgresql": postgresql,
            "watchdog": {"mode": "off"},
        }
        self.config.write_text(json.dumps(settings))
        cleanup.callback(until, f"{name} ends", self.is_down)
        spawn(name, *UNSHARE, SCRIPTS / "patroni", self.config)

    def is_down(self):
        return attempt(self.programs / "pg_isready", "--host=127.0.0.1", f"--port={self.port}").returncode == 2

    def sql(self, statement):
        target = f"host=127.0.0.1 port={self.port} user=superuser dbname=postgres"
        options = ["--no-psqlrc", "--tuples-only", "--no-align", "--command", statement]
        return run(self.programs / "psql", *options, target, env=os.environ | {"PGPASSWORD": PASSWORD}).split()

    def await_members(self, **wanted):
        """Waits until this Patroni reads these states of the members from the group."""

        def check():
            members = json.loads(fetch(f"http://{self.api}/cluster"))["members"]
            found = {member["name"]: (member["role"], member["state"], member.get("timeline")) for member in members}
            assert found == wanted, found
            return True

        until(f"{self.name} sees {wanted}", check)

    def await_items(self, *items):
        until(f"{self.name} has {items}", lambda: self.sql("select item from orders order by item") == list(items))


def test():
    nodes = start_nodes()
    # This Patroni is given one node. It finds the others through MemberList, which must name the group's port.
    first = Server("first", BASE_PORT + 30, {"host": address(nodes[0])})
    first.await_members(first=("leader", "running", 1))
    first.sql("create table orders (item text); insert into orders values ('apple')")

    kill(nodes[0], nodes)
    second = Server("second", BASE_PORT + 32, {"hosts": [address(node) for node in nodes]})
    first.await_members(first=("leader", "running", 1), second=("replica", "streaming", 1))
    second.await_items("apple")
    first.sql("insert into orders values ('banana')")

    nodes[0].start()
    survivors = kill(nodes[1], nodes)
    run(SCRIPTS / "patronictl", "--config-file", second.config, "switchover", "--leader=first", "--candidate=second", "--force")
    # Timeline 2 shows that the switchover was the only promotion.
    for server in (first, second):
        server.await_members(first=("replica", "streaming", 2), second=("leader", "running", 2))
    second.sql("insert into orders values ('cherry')")
    for server in (first, second):
        server.await_items("apple", "banana", "cherry")
    check_placement(survivors[0], f"/service/{SCOPE}/leader")


if __name__ == "__main__":
    need("postgres", "unshare")
    if (probe := attempt(*UNSHARE, "true")).returncode:
        skip(f"it needs user namespaces: {probe.stderr.strip()}")
    enter_environment()
    main(test)
