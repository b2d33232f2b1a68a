"""Copies the database's file, as programs do. `mapped.db` must be mapped to `app.quorate`."""

import os
import shutil
import sqlite3
import unittest

from interface import connect


class Copies(unittest.TestCase):
    def setUp(self):
        connect().executescript("DROP TABLE IF EXISTS t; CREATE TABLE t(a); INSERT INTO t VALUES (1), (2), (3)")

    def count(self, name="app.quorate"):
        return connect(name).execute("SELECT count(*) FROM t").fetchone()[0]

    def test_copy_does_not_lead_to_the_original(self):
        os.makedirs("backups", exist_ok=True)
        for original in "app.quorate", "mapped.db":
            for copy in shutil.copy, shutil.copy2:
                for name in "copy.quorate", "backups/app.quorate", "copy.db":
                    copy(original, name)
                    with self.assertRaises(sqlite3.Error):
                        connect(name).execute("DELETE FROM t")
        self.assertEqual(self.count(), 3)

    def test_copying_back_is_an_error(self):
        for name in "app.quorate", "mapped.db":
            for copy in shutil.copy, shutil.copy2, shutil.move:
                for is_reopened in True, False:
                    db = connect(name)
                    shutil.copy2(name, "saved.bak")
                    db.execute("DELETE FROM t")
                    copy("saved.bak", name)
                    with self.assertRaisesRegex(sqlite3.Error, "has not changed"):
                        (connect(name) if is_reopened else db).execute("SELECT count(*) FROM t")
                    self.assertEqual(self.count(name), 0)

    def test_copying_back_fails_a_write_that_was_prepared_earlier(self):
        db = connect()
        shutil.copy("app.quorate", "saved.bak")
        db.execute("INSERT INTO t VALUES (4)")
        db.execute("SELECT count(*) FROM t").fetchall()
        shutil.copy("saved.bak", "app.quorate")
        self.assertRaisesRegex(sqlite3.Error, "has not changed", db.execute, "INSERT INTO t VALUES (4)")
        self.assertEqual(self.count(), 4)

    def test_no_statement_opens_a_local_file_under_such_a_name(self):
        os.remove("mapped.db")
        for name in "mapped.db", "missing.quorate":
            for sql in "ATTACH ? AS other", "VACUUM INTO ?":
                self.assertRaisesRegex(sqlite3.Error, "unable to open", connect(":memory:").execute, sql, [name])
                self.assertFalse(os.path.exists(name))
        self.assertRaises(sqlite3.Error, connect, "quorate:missing")
        self.assertEqual(self.count("mapped.db"), 3)

    def test_real_database_over_a_mapped_path_is_an_error(self):
        connect().execute("VACUUM INTO 'real.db'")
        shutil.move("real.db", "mapped.db")
        self.assertRaisesRegex(sqlite3.Error, "quorate restore", self.count, "mapped.db")
        os.remove("mapped.db")
        self.assertEqual(self.count("mapped.db"), 3)

    def test_links_changes_of_attributes_and_read_only_deployments_work(self):
        os.symlink("app.quorate", "link.db")
        os.link("app.quorate", "hard.quorate")
        os.utime("app.quorate")
        os.chmod("app.quorate", 0o600)
        shutil.copy("app.quorate", "deployed.quorate")
        os.chmod("deployed.quorate", 0o444)
        for name in "app.quorate", "link.db", "hard.quorate", "deployed.quorate":
            self.assertEqual(self.count(name), 3)
        os.remove("hard.quorate")


if __name__ == "__main__":
    unittest.main()
