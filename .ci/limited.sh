# shellcheck shell=bash disable=SC2034 # The scripts that source this file use its variables.
# Steps with a time limit, for .ci/release and .ci/deep.

# The time in which an interrupted step can remove its mounts and machines.
grace_seconds=60
# The process group of the running step.
group=

refuse() {
    echo "$0: $*" >&2
    exit 2
}

# Ends a step.
fail() {
    echo "$*" >&2
    exit 1
}

# Usage: is_among WORD WORD...
is_among() {
    local word
    for word in "${@:2}"; do
        [ "$word" != "$1" ] || return 0
    done
    return 1
}

# Prints the comment at the head of the script.
print_help() {
    sed -n '2,/^[^#]/s/^# \?//p' "$0"
}

duration() {
    printf '%d:%02d' $(($1 / 60)) $(($1 % 60))
}

# These variables would shorten a test, or change the program under test.
clear_overrides() {
    unset "${!MULTIRAFT_@}" "${!PROPTEST_@}" "${!SHUTTLE_@}" "${!STORE_TEST_@}" SEEDS REQUIRE_COVERAGE
    unset "${!CARGO_PROFILE_@}" CARGO_INCREMENTAL CARGO_ENCODED_RUSTFLAGS RUSTFLAGS SOURCE_COMMIT
    unset RTT_US LATENCY_US IOPS MIB_PER_S PEER_PORTS VOLUMES KUBE_DIR
}

# Prints the live processes of the running step: its process group, each process with its mark, and their descendants.
# The mark in the environment finds a daemon, which has left both the group and its parent.
step_processes() {
    local marked
    marked=$(grep -lszxF "CI_STEP=$$.$group" /proc/[0-9]*/environ | cut -d/ -f3) || true
    ps -e -o pid=,ppid=,pgid=,state= | awk -v group="$group" -v marked="${marked//$'\n'/ }" '
        BEGIN { split(marked, list); for (i in list) found[list[i]] }
        $4 != "Z" { parent[$1] = $2; if ($3 == group) found[$1] }
        END {
            do {
                added = 0
                for (pid in parent) if (!(pid in found) && parent[pid] in found) { found[pid]; added = 1 }
            } while (added)
            for (pid in found) if (pid in parent) print pid
        }'
}

# Usage: await_exit PID SECONDS
await_exit() {
    local end=$((SECONDS + $2))
    while kill -0 "$1" 2>/dev/null; do
        ((SECONDS <= end)) || return 1
        sleep 0.2
    done
}

# Lets the step clean up, and then kills what is left of it.
stop_step() {
    local signal processes
    [ -n "$group" ] || return 0
    # A script that was started with `&` ignores SIGINT, and so do its steps.
    for signal in INT TERM; do
        kill -s "$signal" -- "-$group" 2>/dev/null || break
        if await_exit "-$group" "$grace_seconds"; then break; fi
    done
    # A process may fork between the list and the signal.
    for _ in {1..10}; do
        mapfile -t processes < <(step_processes)
        ((${#processes[@]})) || break
        kill -s KILL "${processes[@]}" 2>/dev/null || true
        sleep 0.1
    done
    group=
}

# Usage: run_limited SECONDS LOG COMMAND...
# Sets `outcome` to ok, FAILED or TIMEOUT, and `elapsed` to the seconds. The command gets an empty folder in `scratch`.
# A call inside a condition would switch off `set -e` in the command.
run_limited() {
    local began=$SECONDS
    scratch=$(mktemp -d)
    trap 'trap "" INT TERM HUP; stop_step; rm -rf "$scratch"; refuse interrupted' INT TERM HUP
    set -m
    (
        set +m
        export CI_STEP=$$.$BASHPID
        "${@:3}"
    ) </dev/null >"$2" 2>&1 9>&- &
    group=$!
    set +m
    if ! await_exit "$group" "$1"; then
        outcome=TIMEOUT
    elif wait "$group"; then
        outcome=ok
    else
        outcome=FAILED
    fi
    stop_step 2>/dev/null
    rm -rf --one-file-system "$scratch" || true
    elapsed=$((SECONDS - began))
}

# Prints the end of a log, and each earlier command that replays a failure.
show_failure() {
    echo "== The end of $1"
    head -n -30 "$1" | grep -a -m 5 -E 'replay(:| with)' || true
    tail -n 30 "$1"
}
