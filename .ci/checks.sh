# shellcheck shell=bash disable=SC2034,SC2154 # The script that sources this file shares its variables.
# The checks that .ci/release runs briefly, and .ci/deep at length. Each leaves its findings in `out`.

# tests/benchmarks/cloud/run delays the peers of this base port.
port=27000

manifest() {
    sed -n "/^\[workspace.package\]/,/^$/s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml
}

# Usage: keeping FILE COMMAND...
# Also writes the command's output to a file. tee outlives an interruption, so that the command can clean up.
keeping() {
    "${@:2}" 2>&1 | tee --ignore-interrupts "$1"
}

# Runs a command of `cargo test`, which also succeeds if its filter matches nothing.
one_test() {
    local output=$scratch/test.$BASHPID
    keeping "$output" "$@"
    grep -q '^test result: ok\. 1 passed' "$output" || fail "no test has run: $*"
}

# Usage: search FIRST-SEED SECONDS FLAG...
search() {
    cargo run --release --locked -p multiraft-judges --bin fuzz -- --seed "$1" --seconds "$2" --out "$out" "${@:3}"
}

# Usage: simulate FIRST-SEED MINUTES FLAG...
simulate() {
    cargo run --release --locked -p multiraft-judges --bin simulate -- \
        --seed "$1" --seeds 1000000 --minutes "$2" --out "$out" "${@:3}"
}

# Usage: sweep control-plane|space|planner debug|optimised FIRST-SEED COUNT
# These simulators are tests. The debug build is that of .ci/run.
sweep() {
    local crate executable test cargo
    case $1 in
    control-plane) crate=cluster executable=simulation test=the_control_plane_survives ;;
    space) crate=cluster executable=resources test=a_cluster_survives_its_limits ;;
    planner) crate=planner executable=planner test=every_history_keeps_the_rules ;;
    esac
    case $2 in
    debug) cargo=("${incremental[@]}" cargo test --workspace) ;;
    optimised) cargo=(cargo test --release -p "multiraft-server-$crate") ;;
    esac
    one_test env SEEDS="$3..$(($3 + $4))" "${cargo[@]}" --locked --test "$executable" "$test" -- --nocapture
}

# Usage: campaign RUNNER FLAG...
campaign() {
    keeping "$scratch/campaign" "$1" campaign --out "$out/campaign" ${CGROUP:+--cgroup "$CGROUP"} "${@:2}"
    # The campaign goes on without what the machine lacks.
    if grep -E '^(no .* here|judged without porcupine):' "$scratch/campaign"; then
        fail "the campaign was incomplete"
    fi
}

# Usage: minimum_cargo check|build ARGUMENT...
minimum_cargo() {
    local minimum home
    minimum=$(manifest rust-version)
    rustc --version | grep -F "rustc $minimum." || fail "this needs Rust $minimum: install it, and name it in RUSTUP_TOOLCHAIN"
    cargo "$@" --locked --keep-going --target-dir "$CARGO_TARGET_DIR/minimum-rust"
}
