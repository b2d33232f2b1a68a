#!/usr/bin/env bash
# Builds the release of the previous cluster version, and upgrades a cluster from it under load.
# Requires root and the Git history. QUORATE_PREVIOUS_BIN names an existing binary of that release.
#
#   tests/upgrade.sh NEW_BINARY
set -euo pipefail
QUORATE_BIN=$(realpath "${1:?usage: tests/upgrade.sh NEW_BINARY}")
cd "$(dirname "$0")/.."

versions=(tests/fixtures/*/)
previous=$((${#versions[@]} - 1))
if [ "$previous" -eq 0 ]; then
    echo "This is the first release, so there is none to upgrade from."
    exit
fi
if [ -z "${QUORATE_PREVIOUS_BIN:-}" ]; then
    commit=$(cat "tests/fixtures/$previous/commit")
    work=$(realpath -m "${CARGO_TARGET_DIR:-target}/previous")
    rm -rf "$work/source" && mkdir -p "$work/source"
    git archive "$commit" | tar -xm -C "$work/source"
    cargo build --locked --manifest-path "$work/source/Cargo.toml" --target-dir "$work" \
        --workspace --test loopback
    QUORATE_PREVIOUS_BIN=$work/debug/quorate
fi
echo "From $("$QUORATE_PREVIOUS_BIN" --version) to $("$QUORATE_BIN" --version)"
export QUORATE_BIN QUORATE_PREVIOUS_BIN
cargo test --workspace --locked --features quorate-tests/system --test real -- \
    --ignored --nocapture upgrade::rolling::
