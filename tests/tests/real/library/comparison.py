"""Runs each scenario on a file and on a cluster, and compares everything that it yields."""

import itertools
import os
import re
import sqlite3
import sys
import time

SCENARIOS = []
SERIES = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) "


def attempt(call, *arguments):
    try:
        result = call(*arguments)
        return result.fetchall() if isinstance(result, sqlite3.Cursor) else result
    except sqlite3.Error as error:
        return error.sqlite_errorname, str(error)


def each(db, *statements):
    return [(sql, attempt(db.execute, sql), db.total_changes, db.in_transaction) for sql in statements]


@SCENARIOS.append
def replace_keeps_the_children(db):
    yield from each(db, "CREATE TABLE t(id INTEGER PRIMARY KEY)", "CREATE TABLE c(t REFERENCES t ON DELETE CASCADE)",
                    "INSERT INTO t VALUES(1)", "INSERT INTO c VALUES(1)", "REPLACE INTO t VALUES(1)", "SELECT * FROM c")


@SCENARIOS.append
def functions_replace_the_servers(db):
    db.create_function("lower", 1, str.lower)
    db.create_function("regexp", 2, lambda pattern, text: pattern.lower() in text.lower())
    db.create_function("md5", -1, lambda *values: repr(values), deterministic=True)
    yield from each(db, "SELECT lower('É'), 'ABC' REGEXP 'b', md5(1), md5(1.0), md5('1'), md5(x'31', NULL), md5()")


@SCENARIOS.append
def function_with_a_state_is_called_once_for_each_row(db):
    numbers = itertools.count()
    db.create_function("next", -1, lambda *_: next(numbers))
    yield from each(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, a NOT NULL UNIQUE DEFAULT (next()), b)", "BEGIN",
                    SERIES.format(60) + "INSERT INTO t(b) SELECT nullif(i % 5, 0) FROM n",
                    "UPDATE OR ROLLBACK t SET a = next(b)",
                    "INSERT INTO t(b) VALUES(last_insert_rowid()), (changes()) RETURNING *",
                    "COMMIT", "SELECT * FROM t", "SELECT next() FROM t WHERE next(a) LIMIT 1")
    yield next(numbers)


@SCENARIOS.append
def only_a_call_that_sqlite_makes_can_fail(db):
    db.create_function("inverse", 1, lambda value: 1 / value)
    db.create_function("is_zero", 1, lambda value: value == 0)
    yield from each(db, "CREATE TABLE t(a)", SERIES.format(50) + "INSERT INTO t SELECT i % 9 FROM n",
                    "SELECT iif(is_zero(a), 0, inverse(inverse(a))) FROM t", "UPDATE t SET a = inverse(a)",
                    "SELECT sum(a), changes() FROM t", "SELECT is_zero(random()), is_zero(julianday())")


@SCENARIOS.append
def side_effect_waits_for_the_function_that_decides_on_it(db):
    seen = []
    db.create_function("odd", 1, lambda value: value % 2 or None, deterministic=True)
    db.create_function("note", 1, seen.append)
    db.create_function("noted", 0, seen.__len__)
    db.executescript("CREATE TABLE t(a); CREATE TRIGGER gone AFTER DELETE ON t BEGIN SELECT note(old.a); END")
    for sql in [SERIES.format(40) + "INSERT INTO t SELECT i FROM n", "SELECT coalesce(odd(a), note(a)) FROM t",
                "SELECT note(ifnull(odd(a) + 1, 'even')) FROM t", "SELECT note(a) + 1, noted() FROM t",
                "DELETE FROM t WHERE odd(a) IS NULL"]:
        yield each(db, sql), seen[:]
        seen.clear()


@SCENARIOS.append
def function_with_effects_is_called_only_for_the_rows_that_are_read(db):
    sent = []
    db.create_function("send", 1, lambda id: sent.append(id) or "sent")
    db.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY); CREATE TABLE log(id);"
                     + SERIES.format(100) + "INSERT INTO t SELECT i FROM n")
    yield each(db, "SELECT id FROM t WHERE send(id) = 'sent' LIMIT 10"), sent[:]
    cursor = db.execute("SELECT id, iif(id % 3, NULL, send(-id)) FROM t")
    for _ in range(10):
        row = cursor.fetchone()
        db.execute("INSERT INTO log VALUES(?)", row[:1])
        yield row, sent[10:]
    cursor.close()
    yield sent[10:], each(db, "SELECT * FROM log")


@SCENARIOS.append
def function_may_use_the_tables_that_its_statement_does_not(db):
    db.create_function("audit", 1, lambda a: db.execute("INSERT INTO log VALUES(?)", [a]).lastrowid)
    db.create_function("logged", 0, lambda: db.execute("SELECT count(*) FROM log").fetchone()[0])
    yield from each(db, "CREATE TABLE t(a)", "CREATE TABLE log(a)", "INSERT INTO t VALUES(5), (6)",
                    "SELECT audit(a), logged() FROM t", "UPDATE t SET a = logged() RETURNING a", "SELECT * FROM log")


@SCENARIOS.append
def result_of_a_function_bounds_a_recursion(db):
    for deterministic in True, False:
        db.create_function("same", 1, lambda value: value, deterministic=deterministic)
        yield from each(db, """WITH RECURSIVE n(i, stop) AS (SELECT same(1), same(5)
            UNION ALL SELECT i + 1, stop FROM n WHERE stop IS NULL OR i < stop) SELECT sum(i) FROM n""")


@SCENARIOS.append
def star_does_not_replace_a_function_whose_results_differ(db):
    db.create_function("regexp", 2, lambda pattern, text: bool(re.search(pattern, text)), deterministic=True)
    db.create_function("md5", 1, len, deterministic=True)
    yield from each(db, "CREATE TABLE t(name)", "INSERT INTO t VALUES('Zoe'), ('Zoë'), ('Émile')",
                    r"DELETE FROM t WHERE NOT name REGEXP '^\w+$'", "SELECT name, md5(name) FROM t")


@SCENARIOS.append
def local_time_is_the_programs(db):
    db.execute("CREATE TABLE t(at DEFAULT (datetime(1600000000, 'unixepoch', 'localtime')))")
    for zone in "JST-9", "CET-1CEST,M3.5.0,M10.5.0/3":
        os.environ["TZ"] = zone
        time.tzset()
        yield from each(db, "INSERT INTO t DEFAULT VALUES RETURNING at", "SELECT date('now', 'localtime') > '2000'",
                        SERIES.format(2000) + "SELECT datetime(i * 3e4, 'unixepoch', 'localtime'), "
                        "datetime('2021-03-27', i || ' minutes', 'utc') FROM n")


@SCENARIOS.append
def aggregates_and_functions_that_run_sql(db):
    class Collect(list):
        step, finalize = list.append, list.__repr__

    db.create_aggregate("collect", 1, Collect)
    db.create_function("below", 1, lambda a: db.execute("SELECT collect(a) FROM t WHERE a < ?", [a]).fetchone()[0])
    yield from each(db, "CREATE TABLE t(a)", SERIES.format(9) + "INSERT INTO t SELECT i FROM n",
                    "SELECT collect(a) FROM t GROUP BY a % 3",
                    "SELECT collect(DISTINCT a / 4) FROM t GROUP BY a % 3", "SELECT below(a) FROM t")


@SCENARIOS.append
def copies_have_every_object_and_rowid(db):
    db.executescript("""
        CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE, b AS (a + 1) STORED);
        CREATE TABLE r(rowid); CREATE TABLE w(k PRIMARY KEY) WITHOUT ROWID; CREATE VIEW v AS SELECT 1;
        CREATE TRIGGER log AFTER INSERT ON t BEGIN INSERT INTO r VALUES(new.a); END;
        CREATE VIRTUAL TABLE f USING fts5(x, content=''); CREATE INDEX i ON t(b);
        INSERT INTO t(a) VALUES(1), (2.5), (x''); INSERT INTO w VALUES('k'); INSERT INTO f VALUES('word');
        DELETE FROM r WHERE oid = 1; DELETE FROM t WHERE id = 3; PRAGMA user_version = 4""")
    db.execute("VACUUM INTO ? || '.db'", ["vacuumed"])
    backup, image, vacuumed = map(sqlite3.connect, [":memory:", ":memory:", "vacuumed.db"])
    db.backup(backup, pages=2)
    image.deserialize(db.serialize())
    for copy in backup, image, vacuumed:
        yield from each(copy, "SELECT name, sql FROM sqlite_master ORDER BY 1", "SELECT * FROM t, w, sqlite_sequence",
                        "SELECT rowid FROM f('word')", "PRAGMA integrity_check", "PRAGMA user_version")
    yield from each(backup, "SELECT oid, * FROM r")
    yield attempt(db.execute, "VACUUM INTO 'vacuumed.db'")
    os.remove("vacuumed.db")


@SCENARIOS.append
def blob_handle_expires_with_its_row(db):
    db.executescript("CREATE TABLE t(a, b); INSERT INTO t VALUES(zeroblob(4), 1), ('text', 2)")
    for row in 1, 2:
        with db.blobopen("t", "a", row) as blob:
            blob[1:3] = b"\0x"
            yield blob.read(), each(db, "SELECT * FROM t", "UPDATE t SET b = b + 1"), attempt(blob.__getitem__, 0)
    yield attempt(db.blobopen, "t", "b", 1), attempt(db.blobopen, "t", "a", 9)


@SCENARIOS.append
def blob_handle_does_not_reach_an_equal_row_with_the_same_rowid(db):
    db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES(zeroblob(2))")
    with db.blobopen("t", "a", 1) as blob:
        yield each(db, "DELETE FROM t", "INSERT INTO t VALUES(zeroblob(2))"), attempt(blob.write, b"x")
    yield from each(db, "SELECT rowid, * FROM t")


@SCENARIOS.append
def blob_handle_bypasses_triggers_constraints_and_counters(db):
    db.executescript("""CREATE TABLE t(a CHECK (a != x'0102'), i UNIQUE); CREATE TABLE audit(a); CREATE VIEW v AS SELECT 1 a;
        CREATE TRIGGER changed AFTER UPDATE ON t BEGIN INSERT INTO audit VALUES(1); END;
        INSERT INTO t VALUES(zeroblob(2), x'00')""")
    with db.blobopen("t", "a", 1) as blob, db.blobopen("t", "a", 1, readonly=True) as reader:
        for byte in b"\3", b"\2":
            blob[0:2] = b"\1" + byte
            yield reader[:], each(db, "SELECT * FROM t"), attempt(reader.write, b"x")
    yield from each(db, "SELECT * FROM t", "SELECT count(*) FROM audit", "UPDATE t SET a = x'0102'")
    yield [attempt(db.blobopen, *name, 1) for name in [("t", "i"), ("t", "x"), ("x", "a"), ("v", "a")]]


@SCENARIOS.append
def backup_in_steps_ends_with_the_newest_state(db):
    db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES(zeroblob(50000))")
    [(_, _, path)] = db.execute("PRAGMA database_list")
    writes, copy = ["INSERT INTO t VALUES(1)"], sqlite3.connect(":memory:")
    other = sqlite3.connect(path, isolation_level=None)
    db.backup(copy, pages=3, progress=lambda *_: writes and other.execute(writes.pop()))
    yield from each(copy, "SELECT count(*) FROM t")


@SCENARIOS.append
def authorizer_and_trace_see_each_statement(db):
    db.execute("CREATE TABLE t(a)")
    traced = []
    db.set_trace_callback(traced.append)
    db.set_authorizer(lambda action, first, second, *_: second in ("secret", "hex") or first == "COMMIT")
    db.execute("INSERT INTO t VALUES(?)", ["it's"])
    yield from each(db, "SELECT * FROM t", "SELECT hex(a) FROM t", "BEGIN", "COMMIT", "ROLLBACK",
                    "SELECT sql FROM sqlite_master WHERE name = 't'", "ALTER TABLE t ADD secret")
    yield traced[:]
    yield from each(db, "SELECT * FROM t")


@SCENARIOS.append
def settings_read_back(db):
    for name, value in {"cache_size": -99, "synchronous": "NORMAL", "temp_store": "MEMORY", "busy_timeout": 7,
                        "mmap_size": 4096}.items():
        yield from each(db, f"PRAGMA main.{name} = {value}", f"PRAGMA {name}")
    yield os.path.exists(db.execute("PRAGMA database_list").fetchone()[2])
    yield os.path.exists(db.execute("SELECT file FROM pragma_database_list WHERE name = 'main'").fetchone()[0])


@SCENARIOS.append
def column_is_changed_through_the_schema_table(db):
    db.executescript("CREATE TABLE t(a, b bytea NOT NULL); BEGIN; PRAGMA writable_schema = ON")
    [(version,)] = db.execute("PRAGMA schema_version")
    db.execute("UPDATE sqlite_master SET sql = replace(sql, ?, 'TEXT') WHERE name = ?", ["bytea NOT NULL", "t"])
    db.execute(f"PRAGMA schema_version = {version + 1}")
    yield from each(db, "PRAGMA writable_schema = OFF", "COMMIT", "INSERT INTO t VALUES(1, NULL), (2, 2)",
                    "SELECT t.*, sql FROM t, sqlite_master WHERE name = 't'")


@SCENARIOS.append
def lowered_limits(db):
    db.executescript("""CREATE TABLE t(a); PRAGMA recursive_triggers = ON;
        CREATE TRIGGER again AFTER INSERT ON t WHEN new.a BEGIN INSERT INTO t VALUES(new.a - 1); END""")
    for name, *statements in [
        ("EXPR_DEPTH", "SELECT 1+1+1", "SELECT 1+1+1+1"),
        ("COMPOUND_SELECT", "SELECT 1" + " UNION SELECT 1" * 2, "SELECT 1" + " UNION SELECT 1" * 3),
        ("FUNCTION_ARG", "SELECT max(1, 2, 3)", "SELECT max(1, 2, 3, 4)"),
        ("LIKE_PATTERN_LENGTH", "SELECT 1 LIKE 123", "SELECT 1 LIKE 1234"),
        ("COLUMN", "SELECT 1, 2, 3", "SELECT 1, 2, 3, 4"),
        ("TRIGGER_DEPTH", "INSERT INTO t VALUES(2)", "INSERT INTO t VALUES(3)"),
    ]:
        limit = getattr(sqlite3, f"SQLITE_LIMIT_{name}")
        before = db.setlimit(limit, 3)
        # The messages differ between versions.
        yield name, [attempt(db.execute, sql)[:1] for sql in statements], db.setlimit(limit, before)
    db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 1000)
    yield from each(db, "SELECT length(hex(zeroblob(400)))", "SELECT length(hex(zeroblob(600)))")


def run(scenario, name):
    db = sqlite3.connect(name, isolation_level=None, timeout=60)
    listing = "SELECT type, name FROM sqlite_master WHERE name NOT LIKE 'sqlite%' ORDER BY rootpage"
    for kind, found in db.execute(listing).fetchall():
        db.execute(f"DROP {kind} IF EXISTS {found}")
    return list(scenario(sqlite3.connect(name, isolation_level=None, timeout=60)))


differences = [
    f"{scenario.__name__}\n  file:    {expected!r:.600}\n  cluster: {found!r:.600}"
    for scenario in SCENARIOS
    for expected, found in zip(run(scenario, "plain.db"), run(scenario, "app.quorate"), strict=True)
    if repr(expected) != repr(found)
]
sys.exit("\n".join(differences) or 0)
