#!/usr/bin/env python3
"""Runs the runbooks in docs/operations as they are written, on three machines with the package and its unit. Each fault is caused first."""

import json
import os
import re
import time
from pathlib import Path

from machines import with_machines
from support import attempt, blocks, manual, metric, need, run, until

SETTINGS = "/etc/multiraft/multiraft.toml"
written = {}


def shell(commands, runner=run):
    return runner("bash", "-euo", "pipefail", "-c", "source prelude\n" + commands)


def run_block(commands):
    """A block has the lowercase variables that earlier blocks of its section have set."""
    return shell(f"source variables\n{commands}declare -p | sed -n '/^declare -- [a-z]/p' >variables")


def fails(commands):
    return shell(commands, attempt).returncode != 0


def write(host):
    key, value = f"key-{len(written)}", f"through-{host}"
    until(f"{host} takes a write", lambda: shell(f"multiraft kv put --group orders --endpoint {host}:8080 {key} {value}"))
    written[key] = value


def check_data():
    for host in ("one", "two", "three"):
        write(host)
        found = until(f"{host} answers", lambda: shell(f"multiraft kv get --group orders --endpoint {host}:8080"))
        assert dict(line.split("\t") for line in found.splitlines()) == written, (host, found)


def voters():
    status = json.loads(shell("multiraft group status orders --endpoint one:8080 --json").splitlines()[0])
    return sorted(member["nodeId"] for member in status["groups"][0]["members"] if member["role"] == "MEMBER")


def admitted(host, client):
    return not fails(f"multiraft kv get --group orders --endpoint {host}:8080 --cert {client}.pem --key {client}.key")


def install(step, one, two, three):
    step(), step(), step()
    assert [node["record"]["zone"] for node in json.loads(shell("multiraft node list --json"))["nodes"]] == ["a", "b", "c"]
    assert "service Node" in one.run("cat /usr/share/multiraft/proto/atomix/multiraft/v1/node.proto")
    assert one.run("systemd-analyze verify --man=no multiraft.service 2>&1") == ""
    one.run("systemd-analyze security --threshold 20 multiraft")
    status = one.run(f"cat /proc/{one.service('MainPID')}/status")
    assert "Seccomp:\t2" in status and "Uid:\t0" not in status, status
    assert "<title>" in shell("curl -fsS --cacert certs/ca.pem --cert-type P12 --cert certs/browser.p12: https://one:8080/")


def sizing(step, one, two, three):
    printed = step()
    for name, value in re.findall(r"`([a-z-]+)` \(([\d,]+(?: .iB)?)\)", manual()["sizing"]):
        assert re.search(rf'^{name} = "?{re.sub("[, ]", "", value)}\b', printed, re.M), f"{name} has another default"


def monitoring(step, one, two, three):
    until("the group is counted", lambda: metric("one:8081", "groups"))
    assert "multiraft_groups 2" in step(), "orders and the directory"
    assert metric("one:8081", "log_appends_per_fsync_sum") and metric("one:8081", "log_appends_per_fsync_count")


def backup_and_restore(step, one, two, three):
    step()
    assert str(len(written)) in step().splitlines()
    shell("multiraft kv del --group orders --prefix key; multiraft kv put --group orders rubbish 1")
    step()
    assert "compacted" in shell("multiraft kv get --group orders --rev 1000", attempt).stderr, "the revision was not bumped"


def a_node_is_lost(step, one, two, three):
    # The watchdog is fed, and replaces a process that hangs. Its period is shortened for that.
    assert three.service("WatchdogUSec") == "1min"
    drop_in = "/run/systemd/system/multiraft.service.d"
    three.run(f"mkdir {drop_in} && cat >{drop_in}/short.conf", input="[Service]\nWatchdogSec=2\nWatchdogSignal=KILL\n")
    three.run("systemctl daemon-reload && systemctl restart multiraft")
    signs = {}

    def is_fed():
        pid = three.service("MainPID")
        signs.setdefault(pid, {"0"}).add(three.service("WatchdogTimestampMonotonic"))
        return pid != "0" and len(signs[pid]) > 3 and pid

    pid = until("one process gives three signs of life", is_fed)
    three.run(f"kill -STOP {pid}")
    until("the node is restarted", lambda: three.service("MainPID") not in (pid, "0"))
    three.run(f"systemctl stop multiraft && rm -r {drop_in} && systemctl daemon-reload")
    write("one")
    until("the stopped node counts as a problem", lambda: fails("is_healthy one"))
    assert "watchdog" in step().lower()
    check_data()

    three.replace()
    write("one")
    step()
    assert voters() == [1, 2, 4]


def a_disk_is_full(step, one, two, three):
    pid = two.service("MainPID")
    assert not two.succeeds("cat /dev/zero >/var/lib/multiraft/rubbish")
    until("the disk is full", lambda: metric("two:8081", "disk_full"))
    assert not fails("curl -f two:8081/readyz") and not fails("curl -f two:8081/healthz"), "it still forwards"
    write("one")
    step()
    check_data()
    two.run("rm /var/lib/multiraft/rubbish")

    assert not two.succeeds(f"echo 'mistake = 1' >>{SETTINGS} && systemctl reload multiraft")
    for machine in (one, two, three):
        machine.run(f"sed -i /mistake/d {SETTINGS} && echo 'group-quota = \"64KiB\"' >>{SETTINGS} && systemctl reload multiraft")
    large = "head -c 500000 /dev/zero | multiraft kv put --group orders large"
    until("the quota is reached", lambda: "RESOURCE_EXHAUSTED" in shell(large, attempt).stderr)
    until("top shows the quota", lambda: "its quota" in shell("multiraft top --json --endpoint one:8080"))
    shell("await_health one")
    step()
    until("the quota is raised", lambda: shell(large))
    shell("multiraft kv del --group orders large")
    assert fails("multiraft kv get --group orders --rev 2") and two.service("MainPID") == pid


def shorten_certificates():
    """Signs those of node 2 again, for a few seconds. Returns whether the node took them in that time."""
    end = int(time.time()) + 4
    Path("ca.cnf").write_text("[it]\ndatabase=index\nserial=serial\ncopy_extensions=copy\npolicy=names\n[names]\ncommonName=supplied\n")
    for name, ca in [("certs/node-2", "certs/ca"), ("certs/node-2-peer", "certs/peer-ca")]:
        Path("index").write_text("")
        shell(f"""openssl x509 -x509toreq -copy_extensions copy -in {name}.pem -key {name}.key -out request
            openssl ca -batch -notext -config ca.cnf -name it -md sha384 -create_serial -outdir . -in request -out {name}.pem \
                -cert {ca}.pem -keyfile {ca}.key -enddate {time.strftime("%y%m%d%H%M%SZ", time.gmtime(end))}""")
    shell("send two node-2{,-peer}.pem")
    until("they have expired", lambda: time.time() > end)
    return all(metric("two:8081", f"{port}_certificate_expiry_seconds") <= end for port in ("api", "peer"))


def a_certificate_has_expired(step, *machines):
    until("node 2 has certificates that end soon", shorten_certificates)
    until("clients refuse it", lambda: "expired" in shell("multiraft node status --endpoint two:8080", attempt).stderr.lower())
    # The peers' connections were made with the earlier certificate, which is still valid.
    shell("for host in one three; do ssh $host systemctl restart multiraft; done")
    pids = [machine.service("MainPID") for machine in machines]
    write("one")
    assert not metric("one:8081", 'transport_connected{peer="2"}')
    step()
    check_data()

    shell("for name in shop bank; do multiraft certs client --name $name --host orders.localhost; done")
    assert admitted("one", "certs/client-shop")
    step()
    for machine in machines:
        until("the revoked client is refused", lambda: not admitted(machine.name, "certs/client-shop"))
    for _ in ("trust both", "replace"):
        step()
        check_data()
        assert admitted("one", "certs-old/client-bank") and not admitted("one", "certs-old/client-shop")
    step()
    for machine in machines:
        until("the old authority is refused", lambda: not admitted(machine.name, "certs-old/client-bank"))
    assert pids == [machine.service("MainPID") for machine in machines]


def a_group_has_no_quorum(step, one, two, three):
    shell("multiraft kv get --group orders --endpoint one:8080")  # the survivor has all writes now
    two.replace(), three.replace()
    until("the group has no leader", lambda: metric("one:8081", "groups_without_leader"))
    os.environ["group_code"], os.environ["directory_code"] = re.findall(r"--confirm (\w+)", step())
    step()
    assert voters() == [1, 5, 6]


def upgrade(step, *machines):
    """The new package has the same program. upgrade.py starts from the previous release."""
    shell("server/deploy/debian/build target/release/multiraft multiraft.deb 2")
    one = machines[0]
    pids = [machine.service("MainPID") for machine in machines]
    # Only the first machine looks like one with another peer protocol.
    one.run("rm /usr/share/multiraft/peer-protocol")
    assert "stop all its nodes" in shell("install_package one", attempt).stderr
    assert re.fullmatch(r"install ok installed \S+-1", one.run("dpkg-query --show --showformat '${Status} ${Version}' multiraft"))
    shell("install_package two")
    assert pids == [machine.service("MainPID") for machine in machines]
    step(), step()
    assert "one version" in step()
    for machine in machines:
        assert machine.run("dpkg-query --show multiraft").endswith("-2\n")
        assert machine.run(f"readlink /proc/{machine.service('MainPID')}/exe") == "/usr/bin/multiraft\n"


def test(*machines):
    os.environ["DPKG_DEB_COMPRESSOR_TYPE"] = "none"
    Path("prelude").write_text(blocks("install")[1])  # the variables and functions of all later commands
    sections = {section: text for section, text in manual().items() if blocks(section)}
    assert len(sections) == 9, f"a section has lost its commands, or is new: {list(sections)}"
    for section, text in sections.items():
        assert ":8080/#/" in text, f"{section} has no link to the console"
        left, began = blocks(section), time.monotonic()
        assert section == "install" or not re.search(r"(node-{?|(certify|set_up|retire|--lost|--survivors) )\d", "".join(left)), (
            f"{section} assumes a node's id, which another section may have changed"
        )
        Path("variables").write_text("")
        globals()[section.replace("-", "_")](lambda: run_block(left.pop(0)), *machines)
        assert not left, f"these commands were not run: {left}"
        check_data()
        print(f"{section}: {time.monotonic() - began:.1f} s", flush=True)
    machines[0].run("dpkg --purge multiraft && ! pgrep --exact multiraft && test -f /var/lib/multiraft/data/log/IDENTITY")


if __name__ == "__main__":
    need("dpkg-shlibdeps", "curl", "jq", "openssl")
    with_machines(test, "one", "two", "three")
