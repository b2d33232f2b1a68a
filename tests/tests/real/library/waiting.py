"""Waiting for the write lock, under the default limits."""

import os
import signal
import sqlite3
import time

from interface import connect, in_child

IDLE_LOCK_TIMEOUT = 5
db = connect()
db.execute("CREATE TABLE t(n)")


def is_locked_out():
    try:
        connect(timeout=1).execute("INSERT INTO t VALUES('worker')")
    except sqlite3.OperationalError as error:
        return error.sqlite_errorname == "SQLITE_BUSY"


def poll():
    end = time.monotonic() + IDLE_LOCK_TIMEOUT + 2
    while time.monotonic() < end:
        assert is_locked_out()


# A running holder outlasts the limit. The worker has yet to open its session.
db.execute("BEGIN IMMEDIATE").execute("INSERT INTO t VALUES('running')")
assert in_child(poll)()
db.execute("COMMIT")

# A stopped one loses the lock before the minute that a running one has.
if (child := os.fork()) == 0:
    held = connect().execute("BEGIN IMMEDIATE").execute("INSERT INTO t VALUES('stopped')")
    os.kill(os.getpid(), signal.SIGSTOP)
try:
    os.waitpid(child, os.WUNTRACED)
    connect(timeout=45).execute("INSERT INTO t VALUES('next')")
finally:
    os.kill(child, signal.SIGKILL)
assert db.execute("SELECT * FROM t").fetchall() == [("running",), ("next",)]

# A killed one loses it as soon as its connection closes, long before the idle limit.
if (child := os.fork()) == 0:
    held = connect().execute("BEGIN IMMEDIATE").execute("INSERT INTO t VALUES('killed')")
    os.kill(os.getpid(), signal.SIGKILL)
os.waitpid(child, 0)
connect(timeout=IDLE_LOCK_TIMEOUT / 2).execute("INSERT INTO t VALUES('last')")
assert db.execute("SELECT * FROM t").fetchall() == [("running",), ("next",), ("last",)]
