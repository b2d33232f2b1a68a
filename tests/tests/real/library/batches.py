"""The `batch-inserts` setting: a program sees SQLite's results, or its transaction fails."""

import sqlite3
import unittest

from interface import connect

SCHEMA = """DROP VIEW IF EXISTS v; DROP TABLE IF EXISTS t;
    CREATE TABLE t(id INTEGER PRIMARY KEY, n UNIQUE);
    CREATE VIEW v AS SELECT n FROM t;
    CREATE TRIGGER through INSTEAD OF INSERT ON v BEGIN INSERT INTO t(n) VALUES(new.n); END"""
INSERT = "INSERT INTO t(n) VALUES(?)"


def rows(start, end):
    return [(n,) for n in range(start, end)]


class Batches(unittest.TestCase):
    def setUp(self):
        self.db = connect()
        self.addCleanup(self.db.close)
        self.db.executescript(SCHEMA + "; BEGIN")

    def count(self):
        return self.db.execute("SELECT count(*) FROM t").fetchone()[0]

    def test_results_are_those_of_a_file(self):
        def observe(db):
            yield db.executemany(INSERT, rows(0, 9000)).rowcount
            yield db.total_changes - before[db]
            yield db.executemany(INSERT, rows(9000, 9003)).rowcount
            yield db.execute(INSERT, ["last"]).lastrowid
            yield db.executemany("INSERT INTO t(n) VALUES(?1), (?1 + 0.5)", rows(-9, 0)).rowcount
            yield db.execute("SELECT changes(), last_insert_rowid(), count(*) FROM t").fetchall()
            yield db.executemany("INSERT INTO v VALUES(?)", rows(-20, -10)).rowcount
            yield db.executemany("INSERT OR IGNORE INTO t(n) VALUES(?)", rows(-30, 5)).rowcount
            db.execute("SAVEPOINT s")
            db.executemany(INSERT, rows(-50, -40))
            db.execute("ROLLBACK TO s")
            db.executemany(INSERT, rows(-60, -45))
            db.commit()
            db.execute("BEGIN")
            db.executemany(INSERT, rows(-70, -60))
            db.rollback()
            yield db.execute("SELECT * FROM t").fetchall()

        plain = connect(":memory:")
        plain.executescript(SCHEMA + "; BEGIN")
        before = {db: db.total_changes for db in (plain, self.db)}
        self.assertEqual(list(observe(self.db)), list(observe(plain)))

    def test_error_arrives_later_and_fails_the_whole_transaction(self):
        self.db.executemany(INSERT, [*rows(0, 10), (3,), *rows(10, 20)])
        self.assertRaisesRegex(sqlite3.IntegrityError, "UNIQUE.*batched", self.count)
        self.assertRaises(sqlite3.Error, self.db.commit)
        self.db.rollback()
        self.assertEqual(self.count(), 0)

    def test_commit_reports_an_error_in_the_last_batch(self):
        self.db.executemany(INSERT, [*rows(0, 10), (3,)])
        self.assertRaises(sqlite3.IntegrityError, self.db.commit)
        self.db.rollback()
        self.assertEqual(self.count(), 0)

    def test_row_that_a_trigger_skips_is_not_reported_as_stored(self):
        self.db.execute(
            "CREATE TRIGGER skip BEFORE INSERT ON t WHEN new.n = 5 BEGIN SELECT RAISE(IGNORE); END"
        )
        self.db.executemany(INSERT, rows(0, 10))
        self.assertRaisesRegex(sqlite3.Error, "turn batch-inserts off", self.db.commit)

    def test_insert_outside_a_transaction_is_not_deferred(self):
        self.db.executemany(INSERT, rows(0, 10))
        self.db.commit()
        self.assertRaises(sqlite3.IntegrityError, self.db.execute, INSERT, [3])
        self.db.execute(INSERT, [10])
        self.assertEqual(connect().execute("SELECT count(*) FROM t").fetchone(), (11,))


if __name__ == "__main__":
    unittest.main()
