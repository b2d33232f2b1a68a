#!/usr/bin/env bash
# Builds the client library, and installs it where PREFIX/bin/quorate looks for it.
# Usage: packaging/install-library.sh [PREFIX]    (default: where `cargo install` puts the binary)
set -euo pipefail
to=$(realpath -m "${1:-${CARGO_HOME:-$HOME/.cargo}}")/lib/quorate
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
cargo build --locked --release --target-dir "$target" --package quorate-libsqlite3 --package quorate-local
install -Dm 644 "$target/release/libquorate_sqlite3.so" "$to/libsqlite3.so.0"
install -m 644 "$target/release/libquorate_local.so" "$to"
echo "Installed the client library in $to."
