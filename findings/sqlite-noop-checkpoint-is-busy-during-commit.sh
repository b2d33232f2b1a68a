#!/usr/bin/env bash
# SQLite 3.55.0 (apsw 3.55.0.0): a NOOP checkpoint, which only reports the size of the WAL and takes
# no checkpoint lock, occasionally reports SQLITE_BUSY while another connection commits, even with
# a busy timeout and with no other checkpoint running. An ordinary read on the same connection
# succeeds. A program that polls the size of the WAL must expect this. Needs two cores.
#
# Output seen: (1, -1, -1)
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install -q --no-compile apsw==3.55.0.0
"$work/bin/python" - "$work" <<'PYTHON'
import multiprocessing
import pathlib
import sys
import time
import apsw

def write(path, ready):
    writer = apsw.Connection(path)
    writer.set_busy_timeout(60_000)
    for pragma in "page_size=512", "journal_mode=wal", "synchronous=off", "wal_autocheckpoint=0":
        writer.execute("PRAGMA " + pragma).fetchall()
    writer.execute("CREATE TABLE t AS SELECT 0 AS n")
    ready.set()
    for _ in range(200_000):
        writer.execute("UPDATE t SET n = n + 1")

def poll(path):
    context = multiprocessing.get_context("fork")
    ready = context.Event()
    writer = context.Process(target=write, args=(path, ready))
    writer.start()
    assert ready.wait(60)
    observer, busy = apsw.Connection(path), None
    observer.set_busy_timeout(60_000)
    while writer.is_alive():
        observer.execute("SELECT n FROM t").fetchall()
        for row in observer.execute("PRAGMA wal_checkpoint(NOOP);" * 100):
            busy = row if row[0] else busy
    observer.close()
    pathlib.Path(path).unlink()
    return busy

deadline, busy = time.monotonic() + 300, None
while not busy and time.monotonic() < deadline:
    busy = poll(sys.argv[1] + "/test.db")
print(busy)
assert busy == (1, -1, -1)
PYTHON
