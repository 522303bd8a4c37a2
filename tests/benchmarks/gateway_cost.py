#!/usr/bin/env python3
"""Measures the CPU of a put through the JSON gateway, beside etcd's.

usage: gateway_cost.py PROGRAM BASE-PORT ETCD

Each program runs three members with the same flags. The rounds alternate between them.
"""

import http.client
import json
import os
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "operations"))

from json_calls import Endpoint, b64
from support import BASE_PORT, PROGRAM, main, spawn

ETCD = Path(sys.argv[3]).resolve()
ROUNDS, VALUE_BYTES = 5, 256
# Connections, and the puts of each in one round.
LOADS = (1, 1000), (24, 250)


class Cluster:
    def __init__(self, name, base, *program):
        self.ports = [base + 2 * at for at in range(3)]
        peers = ",".join(f"m{port}=http://127.0.0.1:{port + 1}" for port in self.ports)
        self.members = []
        for port in self.ports:
            client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"
            flags = [f"--name=m{port}", f"--initial-cluster={peers}", f"--listen-peer-urls={peer}"]
            flags += [f"--initial-advertise-peer-urls={peer}", f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
            self.members.append(spawn(name, *program, *flags))
        for port in self.ports:
            Endpoint(port).put("ready", "1")

    def cpu_seconds(self):
        fields = (Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split() for member in self.members)
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def put(self, client, count):
        link = http.client.HTTPConnection("127.0.0.1", self.ports[client % 3])
        for at in range(count):
            link.request("POST", "/v3/kv/put", json.dumps({"key": b64(f"{client}/{at}"), "value": b64("v" * VALUE_BYTES)}))
            response = link.getresponse()
            assert response.status == 200 and "revision" in json.load(response)["header"]
        link.close()

    def microseconds(self, clients, count):
        before = self.cpu_seconds()
        with ThreadPoolExecutor(clients) as pool:
            list(pool.map(self.put, range(clients), [count] * clients))
        return (self.cpu_seconds() - before) * 1e6 / (clients * count)


def measure():
    clusters = Cluster("multiraft", BASE_PORT + 10, PROGRAM, "etcd"), Cluster("etcd", BASE_PORT + 20, ETCD)
    for clients, count in LOADS:
        rounds = [[cluster.microseconds(clients, count) for cluster in clusters] for _ in range(ROUNDS)]
        ours, theirs = (statistics.median(column) for column in zip(*rounds))
        ratios = sorted(ours / theirs for ours, theirs in rounds)
        print(f"{clients} connections: {ours:.0f} against {theirs:.0f} microseconds of CPU for a put; ", end="")
        print(f"ratio {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


main(measure)
