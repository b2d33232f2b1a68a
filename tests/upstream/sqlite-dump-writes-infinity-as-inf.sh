#!/usr/bin/env bash
# SQLite 3.53.4 (conda-forge): `.dump` writes an infinite REAL as the bare word `Inf`, which SQLite
# reads as a column name. Loading the dump reports an error and loses the row. 3.40.1 writes `1e999`.
#
# Output seen:
#   INSERT INTO t VALUES(Inf);
#   rows after reloading: 0
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge sqlite=3.53.4 >/dev/null
sqlite3="$work/env/bin/sqlite3"
"$sqlite3" :memory: 'CREATE TABLE t(a); INSERT INTO t VALUES(9e999)' .dump >"$work/dump.sql"
grep 'VALUES(Inf)' "$work/dump.sql"
"$sqlite3" "$work/copy.db" <"$work/dump.sql" 2>/dev/null || true
rows=$("$sqlite3" "$work/copy.db" 'SELECT count(*) FROM t')
echo "rows after reloading: $rows"
[ "$rows" = 0 ]
