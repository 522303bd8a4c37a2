# shellcheck shell=bash disable=SC2034 # The scripts that source this file use its variables.
# The tools, the cache and the builds that .ci/run, .ci/release and .ci/deep share.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/multiraft
latest_release=c2f6763
# These tests have builds of ten minutes. .ci/run skips them, and .ci/deep runs them.
on_request=(a_release_build_does_the_same a_kubernetes_api_server_finds_an_etcd)
# The settings for repeated debug builds. An optimised build must not get them.
incremental=(CARGO_INCREMENTAL=1 CARGO_PROFILE_DEV_CODEGEN_UNITS=256)

# `tool_table` may name a file with further tools.
install_tools() {
    mkdir -p "$cache"
    PATH=$(flock "$cache/install.lock" .ci/install ${tool_table:+"$tool_table"} 9>&-)
    # Debian's Go is old, and fetches the version that go.mod asks for.
    [ "$(command -v go)" != /usr/bin/go ] || export GOTOOLCHAIN=auto
}

# Copies the checkout to a folder, without the files that git ignores. Cargo compares file times, which mean nothing
# between two checkouts. In the copy, a file's time is that of the last change of its content.
mirror_checkout() {
    # rsync reads each name as a pattern. A wildcard stands for the special characters.
    git ls-files -z --others --ignored --exclude-standard --directory | sed -z 's|[][*\\]|?|g; s|^|/|' |
        rsync --recursive --links --perms --checksum --delete-excluded --from0 --exclude-from=- ./ "$1"
}

# Tools and builds stay in the cache. The run continues in a copy of the checkout there, because the compiler reuses its
# earlier work only for sources at the same path. Descriptor 9 holds the lock of that copy.
prepare_machine() {
    install_tools
    export CARGO_TARGET_DIR=$cache/target
    # .ci/release starts .ci/run in the copy, and has the lock already.
    [ ! . -ef "$cache/source" ] || return 0
    exec 9>"$cache/run.lock"
    flock --nonblock 9 || { echo "Waiting for another run in $cache." && flock 9; }
    mirror_checkout "$cache/source"
    cd "$cache/source" || exit
}

# The fuzz targets are a workspace of their own, whose lock file must follow this one's.
check_fuzz_targets() {
    cargo metadata --locked --format-version 1 --manifest-path fuzz/Cargo.toml >/dev/null
}
