#!/usr/bin/env python3
"""Three nodes ship to SeaweedFS, through an outage and in several parts. An etcd then starts from the bucket alone."""

import base64
import json
import os
import random
import re
import signal
from pathlib import Path

from bucket import CONFIG, backup, configure, found, shipped_moment
from json_calls import Endpoint, b64
from support import BASE_PORT, PROGRAM, attempt, main, metric, need, run, spawn, until

PORTS = {part: BASE_PORT + 100 + 2 * at for at, part in enumerate(("master", "volume", "filer", "s3"))}
S3, ACCESS_KEY, SECRET_KEY, REGION = f"http://127.0.0.1:{PORTS['s3']}", "dummy", "dummy-secret", "us-east-1"
# Random bytes do not shrink, and a part has 5 MiB.
LARGE_VALUES, LARGE_BYTES = 6, 1 << 20


def use_only_this_server():
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(AWS_ENDPOINT=S3, AWS_ALLOW_HTTP="true", AWS_REGION=REGION, AWS_EC2_METADATA_DISABLED="true")
    os.environ.update(AWS_ACCESS_KEY_ID=ACCESS_KEY, AWS_SECRET_ACCESS_KEY=SECRET_KEY)


def s3(method, path, *flags, url=S3):
    signature = ["--aws-sigv4", f"aws:amz:{REGION}:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
    signature += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    return run("curl", "-sS", "--fail-with-body", "-X", method, *signature, *flags, f"{url}/backups{path}")


def start_seaweedfs(address="127.0.0.1"):
    """Only the S3 server listens at this address."""
    url = f"http://{address}:{PORTS['s3']}"
    Path("weed").mkdir()
    identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}], "actions": ["Admin"]}
    Path("s3.json").write_text(json.dumps({"identities": [identity]}))
    flags = "-dir=weed -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=64".split()
    flags += "-volume.max=32 -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock".split()
    for part, port in PORTS.items():
        flags += [f"-{part}.port={port}", f"-{part}.port.grpc={port + 1}"]
    server = spawn("weed", "weed", "-logtostderr", "server", f"-s3.ip.bind={address}", *flags)
    until("the bucket exists", lambda: s3("PUT", "", url=url) == "")
    until("the bucket takes objects", lambda: s3("PUT", "/neighbour", "--data", "kept", url=url) == "")
    return server


def keys(endpoint):
    """The values are read one by one, because the gateway of etcd 3.4 passes at most 4 MiB."""
    listed = until("a list", lambda: endpoint.call("kv/range", key="AA==", range_end="AA==", keys_only=True))["kvs"]
    return [until("a get", lambda pair=pair: endpoint.call("kv/range", key=pair["key"]))["kvs"][0] for pair in listed]


def fails(cause, *verb, **variables):
    done = attempt(PROGRAM, "backup", *verb, CONFIG, env=os.environ | variables)
    assert done.returncode == 1 and cause in done.stdout + done.stderr, done


def outage(server, nodes, orders):
    """The server hangs. A write that waited for it would never end."""
    server.send_signal(signal.SIGSTOP)
    written = orders.put("during", "the outage")["header"]["revision"]
    expected = keys(orders)
    until("top shows the outage", lambda: "late with its backup" in nodes[0].ask("top"))
    assert max(metric(node.metrics, "backup_lag_seconds") for node in nodes) >= 10
    newest = int(orders.put("during", "its end")["header"]["revision"])
    server.send_signal(signal.SIGCONT)
    until("the nodes catch up", lambda: backup("list", "orders")[0]["ranges"][-1]["lastRevision"] == newest)
    until("top is content", lambda: "late with its backup" not in nodes[0].ask("top"))
    nodes[0].ask("group", "restore", "orders", "--revision", written, "--as", "copy", CONFIG)
    assert keys(Endpoint(nodes[0].port, multiraft_group="copy")) == expected


def multipart(node, orders):
    """Returns the name of a base in several parts, whose ETag ends with their number."""
    for number in range(LARGE_VALUES):
        pair = {"key": b64(f"large/{number}"), "value": base64.b64encode(random.randbytes(LARGE_BYTES)).decode()}
        until("a large put", lambda pair=pair: orders.call("kv/put", **pair))
    node.ask("backup", "now", "orders", "--base")
    group = backup("list", "orders")[0]["groupId"]
    name = max(re.findall(rf"<Key>([^<]*/groups/0*{group}/\d+/base/[^<]*)", s3("GET", "")))
    head = s3("HEAD", f"/{name}", "--head")
    assert re.search(r'(?i)etag: "\w+-[2-9]"', head), head
    return name


def start_etcd(snapshot):
    client, peer = (f"http://127.0.0.1:{BASE_PORT + at}" for at in (120, 121))
    member = ["--data-dir=etcd", f"--initial-cluster=default={peer}", f"--initial-advertise-peer-urls={peer}"]
    run("etcdctl", "snapshot", "restore", snapshot, *member)
    spawn("etcd", "etcd", *member, f"--listen-peer-urls={peer}", f"--listen-client-urls={client}", f"--advertise-client-urls={client}")
    return Endpoint(BASE_PORT + 120)


def test():
    need("weed", "curl", "etcd", "etcdctl")
    use_only_this_server()
    server = start_seaweedfs()
    configure("s3://backups/some/prefix")
    nodes = found(CONFIG, "--backup-interval=1s")
    nodes[0].ask("group", "create", "orders")
    orders = Endpoint(nodes[0].port, multiraft_group="orders")
    orders.put("deleted", "soon")
    lease = until("a lease", lambda: orders.call("lease/grant", TTL=3600))["ID"]
    until("a put", lambda: orders.call("kv/put", key=b64("leased"), lease=lease))
    until("the first backup", lambda: nodes[0].ask("backup", "now"))
    outage(server, nodes, orders)
    base = multipart(nodes[0], orders)

    # The point is a deletion, so no live key has its revision.
    revision = until("a deletion", lambda: orders.call("kv/deleterange", key=b64("deleted")))["header"]["revision"]
    expected, moment = keys(orders), shipped_moment(nodes[0], "orders")
    orders.put("too", "late")
    nodes[0].ask("backup", "now")
    for node in nodes:
        node.kill()
    assert {"orders", "copy"} <= {group["name"] for group in backup("verify", "--all")}
    backup("export", "orders", "orders.db", "--at", moment)
    etcd = start_etcd("orders.db")
    assert keys(etcd) == expected
    assert etcd.call("kv/range", key="AA==")["header"]["revision"] == revision
    etcd.call("lease/revoke", ID=lease)
    assert keys(etcd) == [pair for pair in expected if "lease" not in pair]

    fails("403", "list", AWS_SECRET_ACCESS_KEY="wrong")
    s3("GET", f"/{base}", "--range", f"0-{LARGE_BYTES}", "--output", "cut")
    s3("PUT", f"/{base}", "--upload-file", "cut")
    fails("is damaged", "verify")
    assert s3("GET", "/neighbour") == "kept"


if __name__ == "__main__":
    main(test)
