"""Checks that `libsql` gets an error for a SAVEPOINT whose stream it closes at once.

python savepoint.py TOKEN ADDRESS...
"""

import sys

import libsql

token, *addresses = sys.argv[1:]
for address in addresses:
    connection = libsql.connect(f"http://{address}/db/demo", auth_token=token, isolation_level=None)
    try:
        connection.execute("SAVEPOINT s")
    except ValueError as error:
        assert "send BEGIN first" in str(error), error
    else:
        raise AssertionError("the savepoint was accepted, but it protects nothing")
print("all done")
