"""Tests `libsql-client` (Hrana 1) against two nodes of one cluster.

python python1.py OWNER OTHER TOKEN
"""

import asyncio
import sys

import libsql_client

owner, other, token = sys.argv[1:]


async def assert_fails(work, code, part):
    try:
        await work
    except libsql_client.LibsqlError as error:
        assert error.code == code and part in str(error), f"{error.code}: {error}"
    else:
        raise AssertionError(f"expected error {code}")


async def check_statements(url):
    # The driver drops the last path segment unless the URL ends with a slash.
    async with libsql_client.create_client(url + "/", auth_token=token) as client:
        await client.execute(
            "CREATE TABLE py (id INTEGER PRIMARY KEY, name TEXT UNIQUE, real REAL, bytes BLOB)"
        )
        big, blob = 9223372036854775807, bytes(range(256))
        inserted = await client.execute(
            "INSERT INTO py VALUES (?, ?, ?, ?)", [big, "é\n\"\\\U0001f600", -0.1, blob]
        )
        assert inserted.rows_affected == 1 and inserted.last_insert_rowid == big
        read = await client.execute("SELECT * FROM py WHERE id = :id", {"id": big})
        assert read.columns == ("id", "name", "real", "bytes"), read.columns
        assert read.rows[0].astuple() == (big, "é\n\"\\\U0001f600", -0.1, blob), read.rows
        await assert_fails(
            client.execute("INSERT INTO py (name) SELECT name FROM py"),
            "SQLITE_CONSTRAINT",
            "py.name",
        )
        await assert_fails(client.execute("SELECT * FROM nosuch"), "SQLITE_UNKNOWN", "no such table")

        results = await client.batch(
            [
                "DELETE FROM py",
                libsql_client.Statement("INSERT INTO py (id, name) VALUES (?, ?)", [1, "a"]),
                "SELECT name FROM py",
            ]
        )
        assert results[2].rows[0][0] == "a" and results[1].rows_affected == 1
        await assert_fails(
            client.batch(["INSERT INTO py (id) VALUES (2)", "INSERT INTO py (id) VALUES (1)"]),
            "SQLITE_CONSTRAINT",
            "py.id",
        )
        count = await client.execute("SELECT count(*) FROM py")
        assert count.rows[0][0] == 1, count.rows
        await client.execute("DROP TABLE py")


async def check_invalid_token(url):
    async with libsql_client.create_client(url + "/", auth_token="quorate_wrong") as client:
        try:
            await client.execute("SELECT 1")
        except libsql_client.LibsqlError as error:
            assert error.code in ("AUTH_REQUIRED", "AUTH_FORBIDDEN"), error.code
        else:
            raise AssertionError("an invalid token was accepted")


async def main():
    for url in (owner, other):
        await check_statements(url)
        await check_invalid_token(url)


asyncio.run(main())
print("all done")
