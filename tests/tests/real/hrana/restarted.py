"""Checks that one `libsql` connection keeps working across a restart of its node.

The script reads, prints a line, and waits for a line on standard input while the test restarts the node.

python restarted.py URL TOKEN
"""

import sys

import libsql

url, token = sys.argv[1:]
connection = libsql.connect(url, auth_token=token)


def read():
    assert connection.execute("SELECT a FROM t").fetchall() == [(7,)]


read()
print("has read", flush=True)
sys.stdin.readline()
for _ in range(3):
    read()
connection.execute("INSERT INTO t VALUES (8)")
connection.commit()
assert connection.execute("SELECT count(*) FROM t").fetchone() == (2,)
print("all done")
