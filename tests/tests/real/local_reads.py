"""An application with local reads. Evaluates each line of its input, and prints the result."""

import os
import signal
import sqlite3
import sys
import threading
import traceback
from contextlib import closing


def sql(text):
    """Returns the first value. Like a web framework, it opens a connection for each request."""
    with closing(sqlite3.connect(sys.argv[1], isolation_level=None, timeout=60)) as db:
        db.execute("PRAGMA foreign_keys = ON")
        db.execute("PRAGMA legacy_alter_table = OFF")
        db.create_function("twice", 1, lambda n: 2 * n, deterministic=True)
        rows = db.execute(text).fetchall()
        return rows[0][0] if rows else None


def fork(work):
    if pid := os.fork():
        return pid
    try:
        work()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def join(pid):
    assert os.waitpid(pid, 0)[1] == 0


def become(user, group):
    """Continues in a worker with these ids."""
    sql("SELECT 1")
    if pid := os.fork():
        os._exit(os.waitpid(pid, 0)[1] != 0)
    os.setgroups([])
    os.setgid(group)
    os.setuid(user)


def get_or_create(key):
    try:
        sql(f"INSERT INTO t (id) VALUES ({key})")
    except sqlite3.IntegrityError:
        pass
    return sql(f"SELECT id FROM t WHERE id = {key}")


def churn(rounds):
    """Rewrites all rows, while threads and processes check that they see whole commits in order."""

    def check():
        last = 0
        while last < rounds:
            seen = sql("SELECT iif(min(n) = max(n) AND count(*) = 20, min(n), -1) FROM wide")
            assert seen >= last, (seen, last)
            last = seen

    def fail(error):
        traceback.print_exception(error.exc_value)
        os._exit(1)

    stopped = fork(check)
    threading.excepthook = fail
    for _ in range(2):
        threading.Thread(target=check).start()
    try:
        for n in range(1, rounds + 1):
            sql(f"UPDATE wide SET n = {n}, padding = randomblob({8000 + n % 3 * 20000})")
            # It sleeps through commits and checkpoints, at whatever point it had reached.
            os.kill(stopped, signal.SIGSTOP if n % 30 > 5 else signal.SIGCONT)
    finally:
        os.kill(stopped, signal.SIGCONT)
    join(stopped)


for line in sys.stdin:
    print(eval(line), flush=True)
