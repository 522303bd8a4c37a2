# shellcheck shell=bash disable=SC2154 # .ci/machine.sh has the other variables.
# The steps of .ci/run, and their report.

# The third tier, which only `.ci/run --all` runs. docs/testing.md says which tests belong here.
third_tier=(
    # The upgrade from the latest release, which has to be built first
    a_cluster_of_the_latest_release_is_upgraded
    # Longer runs of judges that the other tiers run too
    every_rule_holds_under_every_fault
    random_histories_of_the_log_hold
    a_lost_cluster_comes_back_on_a_bad_day
    # Further set-ups of clients that the other tiers run too
    etcds_clients_find_an_etcd_through_a_node_without_the_group
    kubernetes_clusters_keep_their_data_in_groups
    a_browser_finds_zones_moves_and_what_stops_the_planner
    unread_watches_of_large_values
    # Other programs that use etcd's API. The other tiers test that API with etcd's own clients.
    a_kubernetes_api_server_works_while_its_group_moves
    an_api_server_accepts_the_chart
    patroni_bootstraps
    etcd3gw_and_tooz
    # The runbooks with the Debian package
    a_cluster_of_packaged_machines_is_mended_by_the_manual
    a_cluster_is_well_after_each_remedy
    # Other platforms
    a_backup_outlasts_the_unusual_responses_of_s3_servers
)
# This test of the third tier runs alone. Its emulator is one thread, and would get a small part of a core beside whole clusters.
emulated=a_node_follows_the_memory_limits_of_cgroup_v2
# This test mostly waits. In its turn it would run alone at the end, so it starts beside the first ignored tests.
short_campaign=a_sick_node_hurts_no_tenant
logs=$(mktemp -d)
# A failed build ends the run while the lints are still at work.
trap 'wait; rm -rf "$logs"' EXIT

# Runs a command, and records its outcome. `set -e` has no effect inside it.
step() {
    local began=$SECONDS outcome=ok
    echo "== $*"
    "$@" 9>&- | tee -a "$logs/output" || outcome=FAILED
    printf '%-6s from %4d s to %4d s  %s\n' "$outcome" "$began" "$SECONDS" "$*" >>"$logs/summary"
}

step_in_background() {
    step "$@" >"$(mktemp "$logs/background.XXX")" 2>&1 &
}

# A step on the processor time that the others leave.
step_when_idle() {
    {
        chrt --idle --pid 0 "$BASHPID" || true
        step "$@"
    } >"$(mktemp "$logs/background.XXX")" 2>&1 &
}

# A test that hangs fails its own program, and the others still run. The third tier (`--all`) makes some programs run much longer.
limit_test_programs() {
    local host minutes=30
    [ "${1:-}" != --all ] || minutes=75
    host=$(rustc --print host-tuple | tr 'a-z-' 'A-Z_')
    export "CARGO_TARGET_${host}_RUNNER=timeout --foreground --verbose ${minutes}m"
}

check_dependencies() {
    local checks=(licenses sources bans)
    if timeout 60 cargo deny fetch db; then
        checks+=(advisories)
    else
        echo "NOT CHECKED: advisories, whose database cannot be fetched. The version floors of deny.toml are checked." >>"$logs/summary"
    fi
    cargo deny --workspace --locked --log-level error check "${checks[@]}"
}

# Clippy has a target directory of its own, so that it does not lock that of the tests. It reuses their macros and build scripts.
clippy() {
    tests/operations/cargo-apart "$CARGO_TARGET_DIR/debug" "$cache/clippy" clippy --workspace --all-targets --locked -- -D warnings
}

# Downloads what the second tier needs, while the compiler works.
fetch_second_tier() {
    tests/operations/install-packages "$CARGO_TARGET_DIR/tmp/operations" &&
        go list -C tests/etcd/clients -deps . >/dev/null &&
        cargo fetch --locked --quiet --manifest-path tests/etcd/rust_client/Cargo.toml
}

# The test of the upgrade would build this release itself, and starve the tests beside it.
build_latest_release() {
    local program operations=$CARGO_TARGET_DIR/tmp/operations
    mkdir -p "$operations"
    program=$(tests/operations/build-previous "$cache" "$latest_release") && ln -sf "$program" "$operations"
}

# Usage: test_apart NAME
test_apart() {
    cargo test --workspace --locked --tests -- --ignored "$1"
}

test_ignored() {
    local skipped=("${on_request[@]}" "$short_campaign" "$emulated")
    if [ "${1:-}" != --all ]; then
        skipped+=("${third_tier[@]}")
        echo "NOT CHECKED: the third tier, which \`.ci/run --all\` and the release check run." >>"$logs/summary"
    fi
    cargo test --workspace --locked --no-fail-fast --tests -- --ignored "${skipped[@]/#/--skip=}"
}

# The end of a long log repeats why tests have failed. The status is that of the whole run.
report() {
    wait
    cat "$logs"/background.*
    sed -n '/^failures:/,/^test result/p' "$logs/output" | tee "$logs/failures"
    # The nodes' logs follow a test's panic, and can push it out of sight.
    grep -a -A 8 ' panicked at ' "$logs/failures" || true
    cat "$logs/summary"
    ! grep -q ^FAILED "$logs/summary"
}
