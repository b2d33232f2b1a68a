#!/usr/bin/env bash
# Builds the previous release from its commit, and upgrades a cluster from it and back, under load.
# Requires root and the Git history.
#
# QUORATE_BIN names the new binary; the default is a build of the current source. QUORATE_PREVIOUS_BIN
# names an existing binary of the previous release.
set -euo pipefail
QUORATE_BIN=${QUORATE_BIN:+$(realpath "$QUORATE_BIN")}
QUORATE_PREVIOUS_BIN=${QUORATE_PREVIOUS_BIN:+$(realpath "$QUORATE_PREVIOUS_BIN")}
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/previous

# Writes the source of the release before the newest cluster version to $work/source.
export_previous_source() {
    local version
    version=$(basename "$(dirname "$(readlink sim/checks/previous-schemas/node.json)")")
    rm -rf "$work/source" && mkdir -p "$work/source"
    git archive "$(cat "tests/fixtures/$version/commit")" | tar -xm -C "$work/source"
}

if [ -z "$QUORATE_BIN" ]; then
    cargo build --locked --bin quorate
    QUORATE_BIN=$target/debug/quorate
fi
if [ -z "$QUORATE_PREVIOUS_BIN" ]; then
    export_previous_source
    # The intermediate files go to the usual directory, which already has the dependencies.
    CARGO_BUILD_BUILD_DIR=$target cargo build --locked --bin quorate \
        --manifest-path "$work/source/Cargo.toml" --target-dir "$work"
    QUORATE_PREVIOUS_BIN=$work/debug/quorate
fi
echo "From $("$QUORATE_PREVIOUS_BIN" --version) to $("$QUORATE_BIN" --version)"
export QUORATE_BIN QUORATE_PREVIOUS_BIN
cargo test --workspace --locked --features quorate-tests/system --test real -- \
    --ignored --nocapture upgrade::rolling::
