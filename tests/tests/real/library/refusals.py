"""What the library cannot do exactly fails with advice, and changes nothing."""

import contextlib
import sqlite3
import unittest
from pathlib import Path

from interface import connect


class Total:
    def __init__(self):
        self.total = 0

    def step(self, value):
        self.total += value

    def finalize(self):
        return self.total


class Refusals(unittest.TestCase):
    def setUp(self):
        self.db = connect()
        self.addCleanup(self.db.close)
        self.db.executescript("""DROP TABLE IF EXISTS jobs;
            CREATE TABLE jobs(id INTEGER PRIMARY KEY, done DEFAULT 0, code NUMERIC DEFAULT 'abc');
            INSERT INTO jobs(id) VALUES (1), (2), (3), (4), (5)""")
        self.rows = self.db.execute("SELECT * FROM jobs").fetchall()

    def refuses(self, text, call, *arguments):
        with self.assertRaisesRegex(sqlite3.Error, text):
            list(call(*arguments) or [])
        self.assertEqual(connect().execute("SELECT * FROM jobs").fetchall(), self.rows)

    def test_function_that_writes_what_its_query_reads(self):
        def claim(id):
            with contextlib.suppress(sqlite3.Error):
                self.db.execute("UPDATE jobs SET done = 1 WHERE id = ?", [id])
            return id

        for deterministic in True, False:
            self.db.create_function("claim", 1, claim, deterministic=deterministic)
            self.refuses("writes what it reads", self.db.execute, "SELECT claim(id) FROM jobs WHERE done = 0 LIMIT 1")

    def test_function_that_reads_what_its_statement_writes(self):
        self.db.create_function("finished", 0, lambda: self.db.execute("SELECT sum(done) FROM jobs").fetchone()[0])
        self.refuses("reads what it writes", self.db.execute, "UPDATE jobs SET done = finished() + 1")

    def test_function_that_asks_for_a_counter_of_its_statement(self):
        self.db.create_function("total", 0, lambda: self.db.total_changes)
        self.refuses("counters", self.db.execute, "UPDATE jobs SET done = total()")

    def test_counter_after_a_function_has_run_sql(self):
        self.db.execute("CREATE TABLE IF NOT EXISTS other(a)")
        self.db.create_function("previous", 0, lambda: self.db.execute("SELECT * FROM other").lastrowid)
        self.refuses("counters", self.db.execute, "INSERT INTO jobs(done) SELECT previous() FROM jobs")
        self.assertEqual(self.db.execute("INSERT INTO jobs(done) VALUES (previous()) ").lastrowid, 6)
        self.assertEqual(self.db.execute("SELECT done FROM jobs WHERE id = 6").fetchall(), [(5,)])

    def test_write_between_the_calls_of_a_function(self):
        self.db.create_function("same", 1, lambda it: it)
        cursor = self.db.execute("SELECT same(id) FROM jobs")
        self.db.execute("UPDATE jobs SET done = 0")
        self.refuses("Fetch all of its rows", cursor.fetchall)

    def test_two_aggregates_that_may_have_effects(self):
        Path("declared.quorate").write_text(Path("app.quorate").read_text() + "deterministic = tot*\n")
        declared, sql = connect("declared.quorate"), "SELECT total(id), total(done) FROM jobs"
        for db in self.db, declared:
            db.create_aggregate("total", 1, Total)
        self.refuses("deterministic = NAME", self.db.execute, sql)
        self.assertEqual(declared.execute(sql).fetchall(), [(15, 0)])

    def test_too_many_calls_with_effects(self):
        self.db.create_function("same", 1, lambda it: it)
        sql = "UPDATE jobs SET done = (SELECT sum(same(value)) FROM generate_series(1, 1001))"
        self.refuses("deterministic = same", self.db.execute, sql)

    def test_blob_handle_for_text_that_would_be_converted(self):
        self.refuses("numeric column", self.db.blobopen, "jobs", "code", 1)
        self.assertEqual(self.db.blobopen("jobs", "code", 1, readonly=True).read(), b"abc")

    def test_schema_edit_that_would_convert_values(self):
        self.db.execute("PRAGMA writable_schema = ON")
        edit = "UPDATE sqlite_master SET sql = replace(sql, 'done', 'done TEXT') WHERE name = 'jobs'"
        self.refuses("convert existing values", self.db.execute, edit)
        self.assertFalse(self.db.in_transaction)

    def test_trigger_while_statements_are_traced(self):
        self.db.execute("CREATE TRIGGER gone AFTER DELETE ON jobs BEGIN SELECT 1; END")
        self.db.set_trace_callback(len)
        self.refuses("traced", self.db.execute, "DELETE FROM jobs")

    def test_settings_that_would_not_hold(self):
        self.db.create_function("same", 1, lambda it: it)
        for text, sql in [("EXCLUSIVE", "PRAGMA locking_mode = EXCLUSIVE"), ("use PRAGMA", "SELECT * FROM pragma_cache_size"),
                          ("data_version", "SELECT * FROM pragma_data_version"), ("defined functions", "PRAGMA function_list")]:
            self.refuses(text, self.db.execute, sql)
        self.refuses("unix-excl", lambda: connect("file:app.quorate?vfs=unix-excl", uri=True))

    def test_query_beside_one_that_has_lost_its_snapshot(self):
        for _ in range(20):
            self.db.execute("SELECT id FROM jobs").fetchall()
        cursor = self.db.execute("SELECT id FROM jobs")
        connect().executescript("UPDATE jobs SET done = 1; UPDATE jobs SET done = 0")
        self.refuses("still open", self.db.execute, "SELECT sum(done) FROM jobs")
        cursor.close()
        # That query now holds its snapshot.
        cursor = self.db.execute("SELECT id FROM jobs")
        connect().execute("UPDATE jobs SET done = 1")
        self.assertEqual(self.db.execute("SELECT sum(done) FROM jobs").fetchall(), [(0,)])


if __name__ == "__main__":
    unittest.main()
