"""Reads and writes while a query of the same connection is open, on a file in WAL mode and on a cluster.

The argument is the database's setting for concurrent transactions: `on` or `off`.
"""

import contextlib
import itertools
import sqlite3
import subprocess
import sys

UPDATE = "UPDATE t SET n = n + 1"
WRITES = [
    [UPDATE],
    ["WITH one(n) AS (SELECT 1) UPDATE t SET n = n + (SELECT n FROM one)"],
    ["INSERT OR FAIL INTO t SELECT max(id) + 1, 0 FROM t UNION ALL SELECT 1, 0"],
    ["BEGIN", "SELECT 1", UPDATE, UPDATE, "COMMIT"],
    ["BEGIN IMMEDIATE", UPDATE, "COMMIT"],
    ["BEGIN", UPDATE, "ROLLBACK"],
    ["BEGIN EXCLUSIVE", "ROLLBACK"],
]
# Each leaves a cursor. Only the first two hold a snapshot.
QUERIES = {
    "open": lambda db: db.execute("SELECT n FROM t"),
    "open after its transaction": lambda db: [db.execute(sql) for sql in ["BEGIN", "SELECT n FROM t", "COMMIT"]],
    "read to its end": lambda db: (cursor := db.execute("SELECT n FROM t"), cursor.fetchall()),
    "without a table": lambda db: db.execute("VALUES (1), (2)"),
    "of a WITH clause": lambda db: db.execute("WITH n(i) AS (VALUES (1), (2)) SELECT i FROM n"),
}


def connect(name):
    return sqlite3.connect(name, isolation_level=None, timeout=60)


def attempt(db, statements):
    try:
        for sql in statements:
            db.execute(sql).fetchall()
    except sqlite3.Error as error:
        db.rollback()
        return error.sqlite_errorname


def run(name, writes):
    other = connect(name)
    other.executescript("""PRAGMA journal_mode = WAL; DROP TABLE IF EXISTS t;
        CREATE TABLE t(id INTEGER PRIMARY KEY, n); INSERT INTO t VALUES (1, 0), (2, 0)""")
    db = connect(name)
    # The first write of a process opens its session, which changes no data.
    cursor = db.execute("SELECT n FROM t")
    child = f"import sqlite3; sqlite3.connect({name!r}, isolation_level=None).execute('DELETE FROM t WHERE 0')"
    subprocess.run([sys.executable, "-c", child], check=True)
    yield "after a write without changes", attempt(db, [UPDATE])
    cursor.close()

    # A program may ignore the error and commit. That must not renew the snapshot either.
    cursor = db.execute("SELECT n FROM t")
    other.execute(UPDATE)
    for begin in ["BEGIN", "SAVEPOINT s", "BEGIN"]:
        db.execute(begin)
        with contextlib.suppress(sqlite3.OperationalError):
            db.execute(UPDATE)
        attempt(db, ["COMMIT"])
    cursor.close()
    yield "after commits", db.execute("SELECT * FROM t").fetchall()

    # The other queries of a loop see the state of its cursor, also in a transaction that outlasts that.
    total = 0
    # Python reads one row ahead, so the cursor is open until its last.
    for (id,) in db.execute("SELECT id FROM t UNION ALL SELECT 0"):
        other.execute("UPDATE t SET n = n + iif(id = 1, -50, 50)")
        total += db.execute("SELECT total(n) FROM t WHERE id = ?", [id]).fetchone()[0]
    yield "sum", total
    for kind, query in QUERIES.items():
        cursors, seen = query(db), []
        for sql in ["SELECT 1", "BEGIN", None, "COMMIT"]:
            other.execute(UPDATE)
            cursors = (db.execute(sql), cursors) if sql else None
            if db.in_transaction and kind not in list(QUERIES)[:2]:
                break
            seen.append(db.execute("SELECT * FROM t").fetchall())
        db.rollback()
        yield kind, seen

    for (kind, query), write, own_writes in itertools.product(QUERIES.items(), writes, [0, 2]):
        cursors = query(db)
        results = [attempt(db, write) for _ in range(own_writes)]
        other.execute(UPDATE)
        # A read does not renew the snapshot, and neither does a write that has failed.
        results += [attempt(db, it) for it in [["SELECT 1 FROM t"], ["BEGIN", "COMMIT"], write, write]]
        del cursors
        yield kind, write, results, attempt(db, write), db.execute("SELECT * FROM t").fetchall()


# A concurrent transaction is checked at its commit, so one that rolls back has no conflict.
writes = [it for it in WRITES if sys.argv[1] == "off" or it[-1] != "ROLLBACK" or it[0] == "BEGIN EXCLUSIVE"]
for expected, found in zip(run("plain.db", writes), run("app.quorate", writes), strict=True):
    assert expected == found, f"\n  file:    {expected}\n  cluster: {found}"
