"""What the library does beyond running statements, through Python's `sqlite3` module."""

import contextlib
import os
import resource
import signal
import socket
import sqlite3
import threading
import time
import unittest
from pathlib import Path

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "


def connect(name="app.quorate", **options):
    return sqlite3.connect(name, **{"isolation_level": None, "timeout": 60, **options})


def in_child(work):
    """Starts `work` in a forked process. Returns a function that waits for its success."""
    child = os.fork()
    if child == 0:
        try:
            signal.alarm(120)
            work()
            os._exit(0)
        except BaseException as error:
            print(repr(error), flush=True)
            os._exit(1)
    return lambda: os.waitpid(child, 0)[1] == 0


class Interface(unittest.TestCase):
    def setUp(self):
        self.db = connect(check_same_thread=False)
        self.addCleanup(self.db.close)
        self.db.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t(n); INSERT INTO t VALUES(0)")

    def value(self):
        return self.db.execute("SELECT n FROM t").fetchone()[0]

    def fails(self, code, text, call, *arguments):
        with self.assertRaisesRegex(sqlite3.Error, text) as raised:
            call(*arguments)
        self.assertEqual(raised.exception.sqlite_errorname, code)

    def test_version_is_the_engines(self):
        self.assertEqual(self.db.execute("SELECT sqlite_version()").fetchone(), (sqlite3.sqlite_version,))

    def test_broken_socket_raises_no_signal(self):
        def sockets():
            return {int(it.name) for it in Path("/proc/self/fd").iterdir() if it.is_socket()}

        def work():
            # Python ignores this signal, but a C program dies of it.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            inherited = sockets()
            db = connect()
            db.execute("SELECT n FROM t").fetchall()
            for descriptor in sockets() - inherited:
                with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as it:
                    if it.family != socket.AF_UNIX:
                        it.shutdown(socket.SHUT_WR)
            self.assertEqual(db.execute("SELECT n FROM t").fetchall(), [(0,)])

        self.assertTrue(in_child(work)())

    def test_threads_and_forked_children_have_their_own_transactions(self):
        def increment(db):
            for _ in range(10):
                db.execute("BEGIN IMMEDIATE")
                db.execute("UPDATE t SET n = ? + 1", db.execute("SELECT n FROM t").fetchone())
                db.execute("COMMIT")

        increment(self.db)
        threads = [threading.Thread(target=increment, args=[connect(check_same_thread=False)])
                   for _ in range(3)]
        children = [in_child(lambda: increment(self.db)) for _ in range(3)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        self.assertTrue(all([succeeds() for succeeds in children]))
        self.assertEqual(self.value(), 70)

    def test_child_inherits_no_lock_of_another_thread(self):
        def allocate():
            while not done.is_set():
                connect(":memory:").execute(ENDLESS + "SELECT max(hex(zeroblob(2000 + i % 9))) FROM "
                                            "(SELECT i FROM n LIMIT 9999)")

        done = threading.Event()
        self.addCleanup(done.set)
        threading.Thread(target=allocate).start()
        for _ in range(100):
            self.assertTrue(in_child(connect)())

    def test_child_neither_commits_nor_rolls_back_its_parents_transaction(self):
        self.db.executescript("BEGIN; UPDATE t SET n = 1")
        self.assertTrue(in_child(lambda: self.fails("SQLITE_ABORT_ROLLBACK", "parent", self.db.commit))())
        self.assertTrue(in_child(self.db.close)())
        self.db.commit()
        self.assertEqual(self.value(), 1)

    def test_large_result_is_streamed_between_other_statements(self):
        peak_kib = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        before, count = peak_kib(), 0
        for count, blob in self.db.execute(ENDLESS + "SELECT i, zeroblob(100000) FROM n LIMIT 1000"):
            self.assertEqual(len(blob), 100_000)
            if count % 100 == 0:
                self.db.execute("UPDATE t SET n = n + 1")
        self.assertEqual((count, self.value()), (1000, 10))
        self.assertLess(peak_kib() - before, 50_000)

    def test_text_that_is_not_utf8_keeps_its_bytes(self):
        self.db.text_factory = bytearray
        for data in b"\xff\0a", b"a\xff" * 2_500_000:
            [(text,)] = self.db.execute("SELECT CAST(? AS TEXT)", [data])
            self.assertTrue(isinstance(text, bytearray) and text == data)

    def test_busy_timeout_ends_the_wait_and_spares_the_holder(self):
        impatient, by_pragma = connect(timeout=0), connect()
        by_pragma.execute("PRAGMA busy_timeout = 20")
        self.assertEqual(by_pragma.execute("PRAGMA busy_timeout").fetchall(), [(20,)])
        self.db.execute("BEGIN IMMEDIATE")
        for db, sql in [(impatient, "DELETE FROM t"), (by_pragma, "BEGIN IMMEDIATE"),
                        (impatient, "BEGIN; DELETE FROM t")]:
            self.db.execute("UPDATE t SET n = n + 1")
            self.fails("SQLITE_BUSY", "^database is locked$", db.executescript, sql)
        self.db.commit()
        self.assertEqual(self.value(), 3)

    def test_interrupt_stops_a_query_but_does_not_call_a_write_undone(self):
        query, write = ENDLESS + "SELECT max(i) FROM n", "DELETE FROM t"
        self.db.execute(write)
        holder = connect()
        holder.execute("BEGIN IMMEDIATE")
        self.db.set_progress_handler(lambda: 1, 1000)
        self.fails("SQLITE_IOERR", "outcome unknown", self.db.execute, write)
        holder.close()
        self.db.set_progress_handler(self.db.interrupt, 1000)
        self.fails("SQLITE_INTERRUPT", "^interrupted$", self.db.execute, query)
        self.db.set_progress_handler(None, 0)
        self.assertEqual(self.db.execute("SELECT 1").fetchall(), [(1,)])

    def test_statement_follows_a_migration_by_another_process(self):
        self.db.execute("SELECT * FROM t").fetchall()
        self.assertTrue(in_child(lambda: connect().execute("ALTER TABLE t ADD m DEFAULT 5"))())
        for db in self.db, connect():
            rows = db.execute("SELECT * FROM t")
            self.assertEqual((rows.description[1][0], rows.fetchall()), ("m", [(0, 5)]))

    def test_slow_function_ends_beside_a_busy_writer(self):
        def write(other=connect(check_same_thread=False)):
            while not done.is_set():
                other.execute("UPDATE t SET n = n + 1")

        done, calls = threading.Event(), []
        writer = threading.Thread(target=write)
        writer.start()
        self.addCleanup(lambda: (done.set(), writer.join()))
        for deterministic in True, False:
            self.db.create_function("slow", 1, lambda n: (calls.append(n), time.sleep(0.03), n)[2],
                                    deterministic=deterministic)
            for sql in "UPDATE t SET n = slow(n) RETURNING n", "SELECT slow(n) FROM t":
                calls.clear()
                [(n,)] = self.db.execute(sql)
                self.assertEqual(calls[deterministic and -1:], [n])

    def test_url_names_the_database(self):
        url = Path("app.quorate").read_text().split()[2] + "&token-file=token"
        for name in url, os.path.abspath(url):
            self.assertEqual(connect(name).execute("SELECT n FROM t").fetchall(), [(0,)])
        self.fails("SQLITE_READONLY", "readonly", connect(url + "&mode=ro").execute, "DELETE FROM t")

    def test_read_only_connection_cannot_write(self):
        db = connect("file:app.quorate?mode=ro", uri=True)
        for sql in "DELETE FROM t", "BEGIN; SELECT * FROM t; DELETE FROM t":
            self.fails("SQLITE_READONLY", "readonly", db.executescript, sql)

    def test_emptied_or_missing_pointer_file_is_not_a_new_database(self):
        file = Path("second.quorate")
        file.write_text(Path("app.quorate").read_text() + "# Another pointer.\n")
        db = connect(file)
        file.write_text("")
        self.fails("SQLITE_CANTOPEN", "is empty", db.execute, "CREATE TABLE fresh(a)")
        self.fails("SQLITE_CANTOPEN", "is empty", connect, file)
        file.unlink()
        self.fails("SQLITE_CANTOPEN", "No such file", connect, file)
        self.assertFalse(file.exists())

    def test_what_cannot_be_forwarded_fails_but_works_on_a_file(self):
        plain = connect("plain.db")
        plain.executescript("CREATE TABLE t(n); INSERT INTO t VALUES(x'00')")
        for text, call in [
            ("collation mine", lambda db: (db.create_collation("mine", min), db.execute("SELECT 1 < 2 COLLATE mine"))),
            ("backup API", lambda db: connect(":memory:").backup(db)),
            ("data_version", lambda db: db.execute("PRAGMA data_version")),
            ("SQLITE_IGNORE", lambda db: (db.set_authorizer(lambda *_: 2), db.execute("SELECT 1"))),
        ]:
            call(plain)
            self.assertRaisesRegex(sqlite3.Error, text, call, self.db)


if __name__ == "__main__":
    unittest.main()
