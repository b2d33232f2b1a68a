#!/usr/bin/env bash
# SQLite 3.55.0 (apsw 3.55.0.0): an FTS4 table declared with `content=` and no columns reads its
# column names from the content table whenever a connection first uses it. Once the content table
# is gone, DROP TABLE succeeds on a connection that used the FTS4 table earlier and fails on a new
# one. A DROP that one server executed can therefore fail when another replays it.
#
# Output seen:
#   new connection: no such table: main.s
#   earlier connection: dropped
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install -q --no-compile apsw==3.55.0.0
"$work/bin/python" - "$work/test.db" <<'PYTHON'
import sys
import apsw

def drop(connection):
    try:
        connection.execute("DROP TABLE ft")
        return "dropped"
    except apsw.SQLError as error:
        return str(error)

earlier = apsw.Connection(sys.argv[1])
earlier.execute("CREATE TABLE s(x); CREATE VIRTUAL TABLE ft USING fts4(content=s); DROP TABLE s")
earlier.execute("INSERT INTO ft(docid, x) VALUES (1, 'a')")
results = drop(apsw.Connection(sys.argv[1])), drop(earlier)
print("new connection: %s\nearlier connection: %s" % results)
assert results == ("no such table: main.s", "dropped")
PYTHON
