"""Checks that a failed commit() keeps failing until rollback(), in `libsql` and `turso-serverless`.

python failed_commit.py TOKEN ADDRESS...

The database must have `concurrentTransactions` on.
"""

import sys

import libsql
import turso_serverless

token, *addresses = sys.argv[1:]


def assert_fails(call, expected):
    try:
        call()
    except Exception as error:
        assert expected in str(error), error
    else:
        raise AssertionError(f"no error, but expected: {expected}")


for address in addresses:
    for driver in (libsql, turso_serverless):
        url = f"http://{address}/db/demo"
        other = driver.connect(url, auth_token=token, isolation_level=None)
        for sql in (
            "DROP TABLE IF EXISTS c",
            "DROP TABLE IF EXISTS p",
            "CREATE TABLE p (id INTEGER PRIMARY KEY)",
            "CREATE TABLE c (p REFERENCES p DEFERRABLE INITIALLY DEFERRED)",
            "INSERT INTO p VALUES (1), (9)",
        ):
            other.execute(sql)
        ids = lambda: [id for (id,) in other.execute("SELECT id FROM p").fetchall()]

        connection = driver.connect(url, auth_token=token)
        connection.execute("DELETE FROM p WHERE id = 9")
        other.execute("DELETE FROM p WHERE id = 9")
        for _ in range(3):
            assert_fails(connection.commit, "database is locked")
            assert connection.in_transaction
        assert_fails(lambda: connection.execute("INSERT INTO p VALUES (2)"), "database is locked")
        connection.rollback()
        assert not connection.in_transaction and ids() == [1], ids()

        # As in SQLite, the commit succeeds once the violation has been fixed.
        connection.execute("BEGIN EXCLUSIVE")
        connection.execute("INSERT INTO c VALUES (3)")
        for _ in range(2):
            assert_fails(connection.commit, "FOREIGN KEY")
        connection.execute("INSERT INTO p VALUES (3)")
        connection.commit()
        assert other.execute("SELECT p FROM c").fetchall() == [(3,)] and ids() == [1, 3], ids()
print("all done")
