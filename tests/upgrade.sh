#!/usr/bin/env bash
# Builds a binary of the previous cluster version, and upgrades a cluster from it under load. Requires
# root, and once there are two releases, the Git history.
#
# QUORATE_BIN names the new binary; the default is a build of the current source. QUORATE_PREVIOUS_BIN
# names an existing binary of the previous version.
set -euo pipefail
QUORATE_BIN=${QUORATE_BIN:+$(realpath "$QUORATE_BIN")}
QUORATE_PREVIOUS_BIN=${QUORATE_PREVIOUS_BIN:+$(realpath "$QUORATE_PREVIOUS_BIN")}
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/previous

# Writes the source of the previous version to $work/source.
export_previous_source() {
    local releases
    mapfile -t releases < <(printf '%s\n' tests/fixtures/*/ | sort --version-sort)
    rm -rf "$work/source" && mkdir -p "$work/source"
    if [ ${#releases[@]} -gt 1 ]; then
        git archive "$(cat "${releases[-2]}commit")" | tar -xm -C "$work/source"
        return
    fi
    # There is no earlier release, so the current source stands in for one, without its newest gate.
    # The other release number also keeps Cargo from taking its crates for the current ones.
    tar -c --exclude=target --exclude=.git --exclude=node_modules . | tar -x -C "$work/source"
    cd "$work/source"
    sed -Ei 's/(const NEWEST: Self) = (Self::\w+);/\1 = Self(\2.0 - 1);/' core/raft/src/version.rs
    sed -Ei '/^(version|quorate-.*path)/ s/(version = "=?)[^"]+/\10.0.0/' Cargo.toml
    cargo update --quiet --workspace --offline
}

if [ -z "$QUORATE_BIN" ]; then
    cargo build --locked --bin quorate
    QUORATE_BIN=$target/debug/quorate
fi
if [ -z "$QUORATE_PREVIOUS_BIN" ]; then
    (export_previous_source)
    # The intermediate files go to the usual directory, which already has the dependencies.
    CARGO_BUILD_BUILD_DIR=$target cargo build --locked --bin quorate \
        --manifest-path "$work/source/Cargo.toml" --target-dir "$work"
    QUORATE_PREVIOUS_BIN=$work/debug/quorate
fi
echo "From $("$QUORATE_PREVIOUS_BIN" --version) to $("$QUORATE_BIN" --version)"
export QUORATE_BIN QUORATE_PREVIOUS_BIN
cargo test --workspace --locked --features quorate-tests/system --test real -- \
    --ignored --nocapture upgrade::rolling::
