# shellcheck shell=bash
# The functions of the runbooks in docs/operations. They expect certs/ and multiraft.deb in the working directory.

send() {    # HOST FILE...
    tar -c -C certs --transform 's/^node-[0-9]*/node/' "${@:2}" | ssh "$1" tar -x -C /etc/multiraft/certs
    ssh "$1" 'chown root:multiraft /etc/multiraft/certs/* && chmod 640 /etc/multiraft/certs/*'
}
certify() {    # ID HOST
    multiraft certs node --node "$1" --host "$2" && send "$2" node-"$1"{,-peer}.{pem,key}
}
install_package() {    # HOST
    ssh "$1" 'cat >multiraft.deb && dpkg -i --force-confold multiraft.deb' <multiraft.deb
}
set_up() {    # ID HOST ZONE [HOST-TO-JOIN]
    install_package "$2"
    certify "$1" "$2"
    send "$2" {ca,peer-ca}.{pem,crl}
    printf '%s\n' "node = $1" {api,raft}"-advertise = '$2'" "zone = '$3'" ${4:+"join = ['$4:5000']"} |
        ssh "$2" 'cat >>/etc/multiraft/multiraft.toml && systemctl enable --now multiraft'
    [ -z "${4-}" ] || until [ "$(id_of "$2")" = "$1" ]; do sleep 1; done    # awaits the enrolment
    ssh "$2" fallocate -l 512MiB /var/lib/multiraft/ballast    # a reserve for a full disk
}
id_of() {    # HOST
    multiraft node list --json | jq -e "[.nodes[].record | select(.apiAddress == \"$1:8080\").nodeId] | max"
}
new_id() { multiraft node list --json | jq '[.nodes[].record.nodeId] | max + 1'; }
await_moves() {
    until multiraft cluster plan --json | jq -en 'input | .moves + .steps + .blocked | length == 0'; do sleep 1; done
}
is_healthy() {    # HOST: this node sees no problem, apart from the quotas and alarms of tenants
    local problems
    problems=$(multiraft top --json --endpoint "$1:8080" | jq -cen 'input | .problems // []') || return
    [ "$problems" != '[]' ] || return 0
    jq -e 'all(.groupId > 0 and (.title | test("(its quota|has an alarm)$")))' <<<"$problems" || return
    # `top` shows only a group's worst state, so a quota hides a lagging member. This limit is that of `top`.
    multiraft group status --json --endpoint "$1:8080" | jq -es '
        def count: . // 0 | tonumber;
        length > 0 and all(.[].groups[]? | (.followers[]?.lag | count), (.commitIndex | count) - (.appliedIndex | count); . < 1000)'
}
await_health() {    # HOST
    until is_healthy "$1"; do sleep 1; done
}
