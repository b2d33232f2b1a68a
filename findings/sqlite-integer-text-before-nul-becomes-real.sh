#!/usr/bin/env bash
# SQLite 3.55.0 (apsw 3.55.0.0): arithmetic takes digits that are followed by a NUL for a REAL, and so rounds
# large integers. Before a letter they stay an INTEGER, as both do in 3.46.1. Replicas with these
# two versions therefore compute different values from the same statement.
#
# Output seen:
#   3.46.1 9007199254740993 9007199254740993
#   3.55.0 9007199254740992.0 9007199254740993
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
check() {
    python3 -m pip install --quiet --only-binary :all: --target "$work/$1" "apsw==$1.0"
    PYTHONPATH=$work/$1 python3 -c '
import apsw
[row] = apsw.Connection("").execute("SELECT ? + 0, ? + 0", ["9007199254740993" + end for end in "\0x"])
print(apsw.sqlite_lib_version(), *row)' | grep -Fx "$*"
}
check 3.46.1 9007199254740993 9007199254740993
check 3.55.0 9007199254740992.0 9007199254740993
