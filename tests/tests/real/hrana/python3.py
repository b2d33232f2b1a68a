"""Tests `libsql` (Python bindings to the Rust driver, Hrana 3) against two nodes of one cluster.

python python3.py OWNER OTHER TOKEN
"""

import sys

import libsql

owner, other, token = sys.argv[1:]


def assert_fails(work, *parts):
    try:
        work()
    except ValueError as error:
        assert all(part in str(error) for part in parts), error
    else:
        raise AssertionError(f"expected an error containing {parts}")


def count(connection):
    return connection.execute("SELECT count(*) FROM rs").fetchone()[0]


def connect(url, **options):
    return libsql.connect(url, auth_token=token, **options)


def check_statements(url):
    # Autocommit mode.
    autocommit = connect(url, isolation_level=None)
    autocommit.execute("CREATE TABLE rs (id INTEGER PRIMARY KEY, name TEXT UNIQUE, real REAL, bytes BLOB)")
    # The driver converts larger integers to floats.
    big, blob = 2**31 - 1, bytes(range(256))
    autocommit.execute("INSERT INTO rs VALUES (?, ?, ?, ?)", (big, "é\n\"\\", -0.1, blob))
    row = autocommit.execute("SELECT * FROM rs WHERE id = ?", (big,)).fetchone()
    assert row == (big, "é\n\"\\", -0.1, blob), row
    assert [column[0] for column in autocommit.execute("SELECT id, name AS n FROM rs").description] == ["id", "n"]
    assert_fails(lambda: autocommit.execute("INSERT INTO rs (name) SELECT name FROM rs"), "UNIQUE constraint failed: rs.name")
    assert_fails(lambda: autocommit.execute("SELECT * FROM nosuch"), "no such table: nosuch")
    assert_fails(lambda: autocommit.execute("SELECT ?"), "no value was given")
    autocommit.executescript("DELETE FROM rs; INSERT INTO rs (id) VALUES (1); INSERT INTO rs (id) VALUES (2);")
    assert count(autocommit) == 2

    # DB-API mode: a write begins a transaction implicitly, and commit() or rollback() ends it.
    transactional = connect(url)
    transactional.execute("INSERT INTO rs (id) VALUES (3)")
    assert transactional.in_transaction
    assert count(transactional) == 3
    assert count(autocommit) == 2, "uncommitted rows must not be visible"
    transactional.execute("ALTER TABLE rs ADD COLUMN more TEXT DEFAULT 'm'")
    assert transactional.execute("SELECT more FROM rs").fetchone() == ("m",)
    transactional.commit()
    assert not transactional.in_transaction
    assert count(autocommit) == 3
    transactional.execute("DELETE FROM rs")
    assert_fails(lambda: transactional.execute("INSERT INTO rs (id) SELECT 'x'"), "datatype mismatch")
    transactional.rollback()
    assert count(autocommit) == 3
    transactional.executemany("INSERT INTO rs (name) VALUES (?)", [("a",), ("b",)])
    transactional.commit()
    assert count(autocommit) == 5
    # Statements that SQLAlchemy's `begin_nested` and migration tools send inside a transaction.
    transactional.execute("INSERT INTO rs (id) VALUES (77)")
    assert transactional.execute("SELECT last_insert_rowid()").fetchone() == (77,)
    transactional.execute("SAVEPOINT nested")
    transactional.execute("DELETE FROM rs")
    transactional.execute("ROLLBACK TO SAVEPOINT nested")
    transactional.execute("RELEASE nested")
    assert transactional.execute("PRAGMA foreign_keys").fetchone() == (1,)
    transactional.commit()
    assert count(autocommit) == 6
    autocommit.execute("DROP TABLE rs")


def check_invalid_token(url):
    wrong = libsql.connect(url, auth_token="quorate_wrong")
    assert_fails(lambda: wrong.execute("SELECT 1"), "AUTH_")


for url in (owner, other):
    check_statements(url)
    check_invalid_token(url)
print("all done")
