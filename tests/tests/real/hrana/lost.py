"""Checks that `libsql` (Python bindings to the Rust driver) reports a transaction that timed out.

python lost.py OWNER OTHER TOKEN
"""

import sys
import time

import libsql

owner, other, token = sys.argv[1:]


def lose_transaction(connection, key):
    connection.execute("INSERT INTO lost VALUES (?)", (key,))
    # This write waits until the owner has ended the idle transaction.
    libsql.connect(owner, auth_token=token, isolation_level=None).execute("DELETE FROM lost WHERE k < 0")
    # This fails, but the driver discards the error.
    connection.executescript(f"INSERT INTO lost VALUES ({key + 1})")


def keys(url):
    return [key for (key,) in libsql.connect(url, auth_token=token).execute("SELECT k FROM lost").fetchall()]


libsql.connect(owner, auth_token=token, isolation_level=None).execute("CREATE TABLE lost (k INTEGER PRIMARY KEY)")
for key, url in ((10, owner), (20, other)):
    connection = libsql.connect(url, auth_token=token)
    lose_transaction(connection, key)
    try:
        connection.commit()
    except ValueError as error:
        assert "the transaction is lost" in str(error), error
    else:
        raise AssertionError(f"commit() of a lost transaction did not fail: {keys(url)}")
    assert connection.in_transaction
    connection.rollback()
    lose_transaction(connection, key)
    connection.rollback()
    # The connection is usable again.
    connection.execute("INSERT INTO lost VALUES (?)", (key + 2,))
    connection.commit()
    # The loss is also reported after the idle limit for transactions that block nobody.
    connection.execute("INSERT INTO lost VALUES (?)", (key + 3,))
    time.sleep(11.5)
    try:
        connection.commit()
    except ValueError as error:
        assert "idle limit" in str(error), error
    else:
        raise AssertionError(f"commit() of a lost transaction did not fail: {keys(url)}")
    connection.rollback()
    connection.execute("INSERT INTO lost VALUES (?)", (key + 4,))
    connection.commit()
assert keys(owner) == [12, 14, 22, 24], keys(owner)
print("all done")
