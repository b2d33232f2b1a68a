#!/usr/bin/env bash
# Builds an optimized `quorate` and, on Linux, its client library, and installs them.
#
# Usage: packaging/install.sh [PREFIX]
#
# The binary goes to PREFIX/bin, and the library to PREFIX/lib/quorate, where `quorate run` looks for
# it. The default is the prefix of `cargo install`, usually ~/.cargo.
set -euo pipefail
if [[ $# -gt 1 || ${1:-} = -* ]]; then
    sed -n '2,/^set/ s/^# \{0,1\}//p' "$0" >&2
    exit 2
fi

# Fail now, and not after the build, if the prefix cannot be used.
prefix=${1:-${CARGO_HOME:-$HOME/.cargo}}
if ! mkdir -p "$prefix"/{bin,lib/quorate} || [[ ! -w $prefix/bin || ! -w $prefix/lib/quorate ]]; then
    echo "install.sh: you cannot write to $prefix; nothing was installed. Name another prefix." >&2
    exit 1
fi
prefix=$(cd "$prefix" && pwd)

cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
# Cargo chooses the features of dependencies for all packages of one command together. A second command
# for the library would choose others, and so compile most of the node again.
packages=(--package quorate)
if [ "$(uname)" = Linux ]; then
    packages+=(--package quorate-libsqlite3 --package quorate-loader --package quorate-local)
fi
cargo build --locked --release --target-dir "$target" "${packages[@]}"

install "$target/release/quorate" "$prefix/bin"
echo "Installed $prefix/bin/quorate."
if [ "$(uname)" = Linux ]; then
    install -m 644 "$target/release/libquorate_sqlite3.so" "$prefix/lib/quorate/libsqlite3.so.0"
    install -m 644 "$target/release/libquorate_"{loader,local}.so "$prefix/lib/quorate"
    mkdir -p "$prefix/lib/quorate/bin"
    ln -sf ../../../bin/quorate "$prefix/lib/quorate/bin/sqlite3"
    echo "Installed the client library in $prefix/lib/quorate."
fi
