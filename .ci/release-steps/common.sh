# shellcheck shell=bash disable=SC2034 # The steps use these variables.
# The start of each step of .ci/release. A step has a file of its own, so that a change to it outdates no other result.
# A direct call records no result: RELEASE_OUT=DIRECTORY [RELEASE_PROGRAM=FILE] .ci/release-steps/NAME ARGUMENT...
set -euo pipefail
out=$(realpath -e "${RELEASE_OUT:?must name the directory for the files of this step}")
program=${RELEASE_PROGRAM:+$(realpath -e "$RELEASE_PROGRAM")}
cd "$(dirname "$0")/../.."

cache=${XDG_CACHE_HOME:-$HOME/.cache}/multiraft
mkdir -p "$cache"
PATH=$PATH:$HOME/.cargo/bin
# Cargo compares file times, so the build directory must belong to this checkout.
export CARGO_TARGET_DIR=$PWD/target
# tests/benchmarks/cloud/run delays the peers of this base port.
port=27000
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

fail() {
    echo "$0: $*" >&2
    exit 1
}

manifest() {
    sed -n "/^\[workspace.package\]/,/^$/s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml
}

# Usage: noting PATTERN COMMAND...
# The last match in the command's output becomes the note in the ledger. The output stays in $scratch/output.
noting() {
    local status=0
    # tee outlives an interruption, so that the command can clean up.
    "${@:2}" 2>&1 | tee --ignore-interrupts "$scratch/output" || status=$?
    sed -nE "s/^($1).*/\1/p" "$scratch/output" | tail -n 1 | cut -c -300 >"$out/note"
    return $status
}

# Runs a command of `cargo test`, which also succeeds if its filter matches nothing.
one_test() {
    noting 'seed [0-9]+ failed.*' "$@"
    grep -q '^test result: ok\. 1 passed' "$scratch/output" || fail "no test has run: $*"
}

# The first debug build takes the third-party libraries that .ci/run has built.
debug_cargo() {
    tests/operations/cargo-apart "$cache/target/debug" "$CARGO_TARGET_DIR" "$@"
}

runs_a_cluster() {
    tests/operations/installed.py "$1" $port "$(manifest version)"
}
