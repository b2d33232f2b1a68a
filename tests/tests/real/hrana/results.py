"""Reads results of more than 4 MiB with Hrana 1 and with a Hrana 3 cursor.

python results.py URL TOKEN
"""

import sys

import libsql
import libsql_client

url, token = sys.argv[1:]
sql = "SELECT id, hex(zeroblob(25000)) FROM notes WHERE id <= 100"
expected = [(id, "0" * 50_000) for id in range(1, 101)]

assert libsql.connect(url, auth_token=token).execute(sql).fetchall() == expected
with libsql_client.create_client_sync(url, auth_token=token) as client:
    assert [row.astuple() for row in client.execute(sql).rows] == expected
print("all done")
