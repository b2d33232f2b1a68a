#!/usr/bin/env bash
# SQLite 3.55.0 (apsw 3.55.0.0): PRAGMA integrity_check reports a sound FTS5 table as corrupt on a
# connection that searched it before another connection wrote to it. The check uses the index
# structure that the connection has cached. A new connection, or another search, clears the error.
#
# Output seen:
#   earlier connection: fts5: checksum mismatch for table "f"
#   new connection: ok
#   earlier connection, after a search: ok
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install -q --no-compile apsw==3.55.0.0
"$work/bin/python" - "$work/test.db" <<'PYTHON'
import sys
import apsw

def check(connection):
    return connection.execute("PRAGMA integrity_check").fetchall()[0][0]

def search(connection):
    connection.execute("SELECT * FROM f WHERE f MATCH 'one'").fetchall()

writer, reader = apsw.Connection(sys.argv[1]), apsw.Connection(sys.argv[1])
writer.execute("CREATE VIRTUAL TABLE f USING fts5(b); INSERT INTO f VALUES ('one')")
search(reader)
writer.execute("INSERT INTO f VALUES ('two')")
results = [check(reader), check(apsw.Connection(sys.argv[1]))]
search(reader)
results.append(check(reader))
print("earlier connection: %s\nnew connection: %s\nearlier connection, after a search: %s" % tuple(results))
assert results == ['fts5: checksum mismatch for table "f"', "ok", "ok"]
PYTHON
