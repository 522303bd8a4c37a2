# shellcheck shell=bash
# The steps of .ci/run, and their report.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/multiraft
# These tests have builds of ten minutes. .ci/run skips them, and .ci/release runs them.
on_request=(a_release_build_does_the_same a_kubernetes_api_server_finds_an_etcd)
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

# A step in the background, on the processor time that the others leave.
step_when_idle() {
    step chrt --idle 0 "$@" >"$(mktemp "$logs/idle.XXX")" 2>&1 &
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

# Third-party tools and libraries stay in the cache. This project's crates are built anew, because Cargo compares file
# times, which mean nothing between two checkouts.
prepare_machine() {
    mkdir -p "$cache"
    exec 9>"$cache/run.lock"
    flock 9
    PATH=$(.ci/install 9>&-)
    choose_go
    export CARGO_TARGET_DIR=$cache/target
    limit_test_programs
    cargo clean --workspace --locked
    CARGO_TARGET_DIR=$cache/clippy cargo clean --workspace --locked
    CARGO_TARGET_DIR=$cache/target/tmp/rust_client cargo clean --workspace --locked --manifest-path tests/rust_client/Cargo.toml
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

test_second_tier() {
    cargo test --workspace --locked --no-fail-fast --tests -- --ignored "${on_request[@]/#/--skip=}"
}

# The end of a long log repeats why tests have failed. The status is that of the whole run.
report() {
    wait
    cat "$logs"/idle.*
    sed -n '/^failures:/,/^test result/p' "$logs/output"
    cat "$logs/summary"
    ! grep -q ^FAILED "$logs/summary"
}
