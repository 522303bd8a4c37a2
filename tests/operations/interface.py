#!/usr/bin/env python3
"""Each command, flag, variable, RPC, message field and HTTP route that a release has recorded is still there.

`interface.py PROGRAM BASE-PORT` checks. With MULTIRAFT_RELEASE=NAME it records tests/releases/NAME/interface.txt from that program.
A line of such a file is `SUBJECT: FACT FACT ...`. The settings of configuration files are checked by server/tests/golden.rs.
"""

import http.client
import os
import re
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

from etcd import decode, encode
from json_calls import Endpoint
from support import PATIENCE_SECONDS, PROGRAM, REPOSITORY, Node, attempt, main, need, spawn, until

# A program cannot list its routes. A release has those of these that it answers.
ROUTES = [
    *(f"metrics GET /{page}" for page in "metrics healthz readyz livez health".split()),
    *(f"api GET /{page}" for page in ["", *"version health livez readyz healthz metrics".split()]),
    *(f"api POST /console/multiraft.console.v1.Console/{call}" for call in "Overview Group Upkeep".split()),
    *(f"api POST /console/multiraft.admin.v1.Admin/{call}" for call in "PromoteMember RemoveMember Export".split()),
    *(f"api POST /console/etcdserverpb.{call}" for call in ["KV/Range", "Auth/Authenticate"]),
    *(f"api GET /{page}" for page in "livez/serializable_read readyz/linearizable_read".split()),
    "api POST /console/tenants",
    "api POST /v3beta/kv/range",
]
GATEWAY = """kv/range kv/rangestream kv/put kv/deleterange kv/txn kv/compaction watch lease/grant lease/revoke
    kv/lease/revoke lease/keepalive lease/timetolive kv/lease/timetolive lease/leases kv/lease/leases lock/lock lock/unlock
    election/campaign election/proclaim election/leader election/observe election/resign auth/enable auth/disable auth/status
    auth/authenticate auth/user/add auth/user/get auth/user/list auth/user/delete auth/user/changepw auth/user/grant
    auth/user/revoke auth/role/add auth/role/get auth/role/list auth/role/delete auth/role/grant auth/role/revoke
    cluster/member/list cluster/member/add cluster/member/remove cluster/member/update cluster/member/promote
    maintenance/alarm maintenance/status maintenance/defragment maintenance/hash maintenance/hashkv maintenance/downgrade
    maintenance/snapshot maintenance/transfer-leadership""".split()
REFLECTION = "grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
UNIMPLEMENTED = 12


def flag_facts(block):
    """`--flag` is a switch and `--flag=` takes a value."""
    head = re.match(r"(?:(-\w), )?(--[\w-]+)( [<\[])?", block)
    flag, mark = head[2], "=" if head[3] else ""
    names = [name for name in head.groups()[:2] if name]
    names += re.findall(r"--[\w-]+", "".join(re.findall(r"\[alias(?:es)?: (.*?)\]", " ".join(block.split()))))
    choices = re.findall(r"^ +- ([\w-]+)(?::|$)", block, re.M)
    for listed in re.findall(r"\[possible\s+values:(.*?)\]", block, re.S):
        choices += re.findall(r"[\w-]+", listed)
    variables = re.findall(r"\[env:\s+(\w+)", block)
    return {name + mark for name in names} | {f"{flag}={x}" for x in choices} | {f"{flag}:{x}" for x in variables}


def commands(words, found):
    """Adds a command and the subcommands that its help lists."""
    done = attempt(PROGRAM, *words, "--help")
    if done.returncode != 0:
        return
    sections = dict(re.findall(r"^(\w[\w ]*):\n((?:(?:  .*)?\n)*)", done.stdout, re.M))
    facts = found[" ".join(["command", *words])] = {"exists"}
    if words == ["etcd"]:  # its help has several flags in a line
        facts.update(sections["Translated"].split())
        return
    flags = "".join(text for title, text in sections.items() if title not in ("Commands", "Arguments") and "xample" not in title)
    for block in re.split(r"^ {2,6}(?=-)", flags, flags=re.M)[1:]:
        facts |= flag_facts(block)
    arguments = re.findall(r"^  [<\[]", sections.get("Arguments", ""), re.M)
    facts |= {f"argument-{number + 1}" for number in range(len(arguments))}
    for name in re.findall(r"^  (\S+)", sections.get("Commands", ""), re.M):
        if name != "help":
            commands([*words, name], found)


def curl(node, method, message, *options):
    """The command line of a gRPC call."""
    body = encode(message)
    Path("request").write_bytes(len(body).to_bytes(5, "big") + body)
    command = ["curl", "-sN", "--noproxy", "*", "--http2-prior-knowledge", "--max-time", str(PATIENCE_SECONDS), *options]
    return [*command, "-H", "content-type: application/grpc", "--data-binary", "@request", f"http://{node.api}/{method}"]


def reflect(node, *request):
    return decode(subprocess.run(curl(node, REFLECTION, request), capture_output=True, check=True).stdout[5:])


def is_served(node, method):
    """Sends an empty request. The first headers tell, so a stream need not end. A call that waits is served too."""
    options = ["-D", "-", "-o", os.devnull, "-H", "grpc-timeout: 1S"]
    with subprocess.Popen(curl(node, method, [], *options), stdout=subprocess.PIPE, text=True) as call:
        head = "".join(iter(lambda: call.stdout.readline().strip(), ""))
        call.kill()
    assert head.startswith("HTTP/2"), f"{method}: no response"
    return "application/grpc" in head and f"grpc-status: {UNIMPLEMENTED}" not in head


def name_of(descriptor, field=1):
    return descriptor[field][0].decode().lstrip(".")


def add_types(scope, messages, enums, found):
    """The numbers are those of google/protobuf/descriptor.proto."""
    for enum in map(decode, enums):
        values = map(decode, enum[2])
        found[f"enum {scope}.{name_of(enum)}"] = {f"{value.get(2, [0])[0]}={name_of(value)}" for value in values}
    for message in map(decode, messages):
        name = f"{scope}.{name_of(message)}"
        facts = found[f"message {name}"] = {"exists"}
        for field in map(decode, message.get(2, [])):
            kind = name_of(field, 6) if 6 in field else field[5][0]
            facts.add(f"{field[3][0]}={name_of(field)}:{kind}{'[]' if field[4] == [3] else ''}")
        add_types(name, message.get(3, []), message.get(4, []), found)


def services(node, found):
    listed = [name_of(decode(service)) for service in decode(reflect(node, (7, "*"))[6][0])[1]]
    asking, seen = [(4, service) for service in listed], set()
    while asking:
        file = decode(decode(reflect(node, asking.pop())[4][0])[1][0])
        if name_of(file) in seen or name_of(file).startswith("google/"):
            continue
        seen.add(name_of(file))
        asking += [(3, name) for name in file.get(3, []) if name.decode() not in seen]
        add_types(name_of(file, 2), file.get(4, []), file.get(5, []), found)
        for service in map(decode, file.get(6, [])):
            for method in map(decode, service[2]):
                path = f"{name_of(file, 2)}.{name_of(service)}/{name_of(method)}"
                streams = "".join(str(method.get(field, [0])[0]) for field in (5, 6))
                facts = found[f"rpc {path}"] = {f"takes={name_of(method, 2)}", f"gives={name_of(method, 3)}", f"streams={streams}"}
                if is_served(node, path):
                    facts.add("served")


def routes(node, found):
    for path in GATEWAY:
        # Only an endpoint that exists objects to the method.
        if Endpoint(node.port).page(f"/v3/{path}")[0] == 501:
            found[f"route api POST /v3/{path}"] = {"served"}
    for route in ROUTES:
        port, method, path = route.split()
        url, body = f"http://{getattr(node, port)}{path}", b"{}" if method == "POST" else None
        request = urllib.request.Request(url, body, {"content-type": "application/json"})
        try:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_SECONDS).close()
        except urllib.error.HTTPError as refusal:
            # A call without arguments is refused by its handler, which gives a reason.
            if method == "GET" or not refusal.read():
                continue
        except (OSError, http.client.HTTPException):
            continue
        found[f"route {route}"] = {"served"}


def interface():
    found = {}
    commands([], found)
    node = Node(1, "--segment-size", "64KiB")
    node.process = spawn(node.data, PROGRAM, *node.arguments)
    member = [(1, 1), (2, "127.0.0.1"), (3, node.port + 1), (4, 1)]
    bootstrap = curl(node, "atomix.multiraft.v1.Node/Bootstrap", [(1, [(1, 1), (2, member)])])
    until("the node starts", lambda: attempt(*bootstrap).returncode == 0)
    read = curl(node, "etcdserverpb.KV/Range", [(1, "k")])
    until("the group serves", lambda: subprocess.run(read, capture_output=True, check=False).stdout)
    routes(node, found)
    services(node, found)
    return found


def record(release):
    file = REPOSITORY / "tests/releases" / release / "interface.txt"
    assert not file.exists(), f"{file} exists, and never changes"
    file.parent.mkdir(exist_ok=True)
    file.write_text("".join(f"{subject}: {' '.join(sorted(facts))}\n" for subject, facts in sorted(interface().items())))


def test():
    promised = set()
    for file in REPOSITORY.glob("tests/releases/*/interface.txt"):
        for subject, facts in (line.split(": ") for line in file.read_text().splitlines()):
            promised |= {(file.parent.name, subject, fact) for fact in facts.split()}
    assert len(promised) > 1000, "the recorded interfaces are missing"
    found = interface()
    broken = sorted(f"{release}: {subject}: {fact}" for release, subject, fact in promised if fact not in found.get(subject, ()))
    assert not broken, "gone since a release:\n" + "\n".join(broken)
    print(f"{len(promised)} facts hold")


if __name__ == "__main__":
    need("curl")
    main(lambda: record(release) if (release := os.environ.get("MULTIRAFT_RELEASE")) else test())
