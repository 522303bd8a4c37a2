# shellcheck shell=bash
# The start of a step that needs the tools of .ci/run.
source "$(dirname "$0")/common.sh"
source .ci/steps.sh
trap 'rm -rf "$scratch" "$logs"' EXIT

PATH=$(flock "$cache/install.lock" .ci/install)
choose_go
