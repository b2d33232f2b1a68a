#!/usr/bin/env bash
# Installs the prerequisites of the system tests and runs them. Arguments filter by test name.
# See docs/internals/testing.md.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "$(id -u)" -ne 0 ]; then
    echo 'The system tests create network namespaces and mounts. Run them as root:' >&2
    echo '  sudo -E env "PATH=$PATH" tests/system.sh' >&2
    exit 2
fi

tests/install-prerequisites.sh
echo "Installed the prerequisites in $SECONDS s."

TEST_TIMES=$(mktemp)
output=$(mktemp)
export TEST_TIMES
report() {
    printf '\nThe slowest system tests:\n'
    sort -rn "$TEST_TIMES" | awk '!seen[$3]++ && ++count <= 10'
    # The logs of a failed test's nodes push its message far up.
    awk '/panicked at/ { left = 40; print "" } /^(note: run with|---- )/ { left = 0 } left-- > 0' \
        "$output" | cut -c 1-500
    rm "$TEST_TIMES" "$output"
}
trap report EXIT

# These tests mostly wait, so run more of them at once than there are cores.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-6}
# Selecting the whole workspace reuses the build of `cargo test --workspace`.
cargo build --workspace --locked --lib --test loopback --test worlds
binaries=$(realpath "${CARGO_TARGET_DIR:-target}/debug")
export QUORATE_BIN=${QUORATE_BIN:-$binaries/quorate}
export QUORATE_SIM_BIN=${QUORATE_SIM_BIN:-$binaries/quorate-sim}
cargo test --workspace --locked --lib -- --ignored --skip explore "$@"
run() {
    cargo test --workspace --locked --no-fail-fast --features quorate-tests/system "$@" |
        tee -a "$output"
}
if [ $# -gt 0 ]; then
    run --test real --test simulator --test storage --test view -- "$@"
else
    # Kubernetes and moto use enough CPU to cause elections in other tests' clusters.
    run --test real -- discovery::
    run --test real --test simulator --test storage --test view -- --skip discovery::
fi
