# shellcheck shell=bash
# The steps of .ci/run, and their report.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/multiraft
# These tests have builds of ten minutes. .ci/run skips them, and .ci/release runs them.
on_request=(a_release_build_does_the_same a_kubernetes_api_server_finds_an_etcd)
# The third tier, which only `.ci/run --all` runs. docs/testing.md says which tests belong here.
third_tier=(
    # Upgrades from the releases before the last
    a_rolling_upgrade_and_a_roll_back
    a_rolling_upgrade_from_a51012b
    a_rolling_upgrade_from_e2537ba
    a_rolling_upgrade_from_9491041
    etcd_members_of_a51012b
    etcd_members_of_e2537ba
    etcd_members_of_9491041
    tenants_come_and_go_during_a_rolling_upgrade
    # Longer runs of judges that the other tiers run too
    every_rule_holds_under_every_fault
    random_histories_of_the_log_hold
    a_lost_cluster_comes_back_on_a_bad_day
    # Further set-ups of clients that the other tiers run too
    etcds_clients_find_an_etcd_through_a_node_without_the_group
    kubernetes_clusters_keep_their_data_in_groups
    a_browser_finds_zones_moves_and_what_stops_the_planner
    unread_watches_of_large_values
    # The runbooks with the Debian package
    a_cluster_of_packaged_machines_is_mended_by_the_manual
)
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
    step_in_background chrt --idle 0 "$@"
}

choose_go() {
    # Debian's Go is old, and fetches the version that go.mod asks for.
    [ "$(command -v go)" != /usr/bin/go ] || export GOTOOLCHAIN=auto
}

# A test that hangs fails its own program, and the others still run.
limit_test_programs() {
    local host
    host=$(rustc --print host-tuple | tr 'a-z-' 'A-Z_')
    export "CARGO_TARGET_${host}_RUNNER=timeout --foreground --verbose 30m"
}

# Copies the checkout into the cache, without the files that git ignores. Cargo compares file times, which mean nothing
# between two checkouts. In the copy, a file's time is that of the last change of its content.
mirror_checkout() {
    # rsync reads each name as a pattern. A wildcard stands for the special characters.
    git ls-files -z --others --ignored --exclude-standard --directory | sed -z 's|[][*\\]|?|g; s|^|/|' |
        rsync --recursive --links --perms --checksum --delete-excluded --from0 --exclude-from=- ./ "$cache/source"
}

# Tools and builds stay in the cache. The run continues in a copy of the checkout there, because the compiler reuses its
# earlier work only for sources at the same path.
prepare_machine() {
    mkdir -p "$cache"
    exec 9>"$cache/run.lock"
    flock 9
    PATH=$(.ci/install 9>&-)
    choose_go
    export CARGO_TARGET_DIR=$cache/target CARGO_INCREMENTAL=1 CARGO_PROFILE_DEV_CODEGEN_UNITS=256
    limit_test_programs
    mirror_checkout
    cd "$cache/source" || exit
}

# The fuzz targets are a workspace of their own, whose lock file must follow this one's.
check_fuzz_targets() {
    cargo metadata --locked --format-version 1 --manifest-path fuzz/Cargo.toml >/dev/null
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

# Builds these releases, and installs the Python packages. The tests would do so themselves, and starve the tests beside them.
prepare_second_tier() {
    local release program operations=$CARGO_TARGET_DIR/tmp/operations
    tests/operations/install-packages "$operations" || return
    for release; do
        program=$(tests/operations/build-previous "$cache" "$release") && ln -sf "$program" "$operations" || return
    done
}

test_short_campaign() {
    cargo test --workspace --locked --tests -- --ignored "$short_campaign"
}

test_ignored() {
    local skipped=("${on_request[@]}" "$short_campaign")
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
    sed -n '/^failures:/,/^test result/p' "$logs/output"
    cat "$logs/summary"
    ! grep -q ^FAILED "$logs/summary"
}
