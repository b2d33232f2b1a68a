#!/usr/bin/env bash
# Installs the prerequisites of the system tests and runs them. See docs/internals/testing.md.
#
#   tests/system.sh [ARGUMENT...]          all tests; the arguments filter them as for `cargo test`
#   tests/system.sh --quick [ARGUMENT...]  those that .ci/run runs
#   tests/system.sh --slow                 the others: the trace viewer's, and those in slow-tests.txt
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

# Selecting the whole workspace reuses the build of `cargo test`.
cargo build --workspace --locked --lib --bins
binaries=$(realpath "${CARGO_TARGET_DIR:-target}/debug")
export QUORATE_BIN=${QUORATE_BIN:-$binaries/quorate}
export QUORATE_SIM_BIN=${QUORATE_SIM_BIN:-$binaries/quorate-sim}
# These tests mostly wait, so run more of them at once than there are cores.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-6}
mapfile -t slow < <(grep '^[a-z]' tests/slow-tests.txt)

# The binary has no tests. Without it Cargo would see `mime` only as the dependency of a macro, and would
# build it again with other options, and then all that uses that macro, including the engine.
run() {
    cargo test --workspace --locked --no-fail-fast --features quorate-tests/system --bin quorate "$@" |
        tee -a "$output"
}
run_quick() {
    cargo test --workspace --locked --lib -- --ignored --skip explore "$@"
    run --test real --test simulator --test storage -- "${slow[@]/#/--skip=}" "$@"
}
run_slow() {
    local listed name
    listed=$(cargo test --workspace --locked --features quorate-tests/system --test real -- --list)
    for name in "${slow[@]}"; do
        grep -qF "$name" <<<"$listed" || { echo "slow-tests.txt: no test matches $name" >&2 && exit 1; }
    done
    # These programs use enough CPU to cause elections in other tests' clusters, so run fewer at once.
    RUST_TEST_THREADS=2 run --test real -- "${slow[@]}"
    run --test view
}

case ${1:-} in
    --quick) run_quick "${@:2}" ;;
    --slow) run_slow ;;
    '')
        run_quick
        run_slow
        ;;
    *)
        cargo test --workspace --locked --lib -- --ignored --skip explore "$@"
        run --test real --test simulator --test storage --test view -- "$@"
        ;;
esac
