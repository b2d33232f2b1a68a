"""Does the same as balanced.mjs, with `libsql`.

python balanced.py URL TOKEN WRITER
"""

import itertools
import select
import sys

import libsql

url, token, writer = sys.argv[1], sys.argv[2], int(sys.argv[3])


def count(connection):
    return connection.execute("SELECT count(*) FROM t WHERE writer = ?", (writer,)).fetchone()[0]


connection = libsql.connect(url, auth_token=token)
for number in itertools.count():
    connection.execute("BEGIN IMMEDIATE")
    assert count(connection) == number
    connection.execute("INSERT INTO t VALUES (NULL, ?, ?)", (writer, number))
    connection.commit()
    assert count(libsql.connect(url, auth_token=token)) == number + 1
    if select.select([sys.stdin], [], [], 0)[0]:
        if not sys.stdin.readline():
            break
        print(number + 1, flush=True)
