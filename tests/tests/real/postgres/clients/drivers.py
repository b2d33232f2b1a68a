"""Usage: drivers.py DRIVER [FILE]. See differential.rs for the file."""

import asyncio
import os
import re
import sys
import threading
import uuid
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

COLUMNS = "at, day, key, price, flag, data"
MOMENT = datetime(2026, 12, 31, 23, 30, 0, 500, timezone(timedelta(hours=-2)))
ROW = (MOMENT, date(2026, 2, 28), uuid.UUID(int=7), Decimal("19.99"), True, b"\0\xff")
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
SERIES = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 50000) SELECT CAST(i AS INT) FROM n"


def parse(field):
    read = {"-": lambda _: None, "i": int, "r": float, "b": bytes.fromhex, "s": lambda it: bytes.fromhex(it).decode()}
    return read[field[0]](field[1:])


def show(value):
    match value:
        case None:
            return "-"
        case int():
            return f"i{int(value)}"
        case float():
            return f"r{value}"
        case Decimal():
            return f"i{value}"
        case str():
            return "s" + value.encode().hex()
    return "b" + bytes(value).hex()


def fails(code, work, *arguments):
    try:
        work(*arguments)
    except Exception as error:  # noqa: BLE001
        assert code_of(error) == code, error
    else:
        raise AssertionError(f"no error {code}")


def code_of(error):
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or error.args[0]


def fetch(cursor, sql, *parameters, **options):
    cursor.execute(sql, *parameters, **options)
    return cursor.fetchall() if cursor.description else []


def percent_style(sql):
    return re.sub(r"\$\d+", "%s", sql.replace("%", "%%"))


class Psycopg:
    def __init__(self):
        import psycopg

        self.connection = psycopg.connect(autocommit=True)

    def query(self, sql, parameters):
        return fetch(self.connection.cursor(), percent_style(sql), parameters, binary=len(sql) % 2 == 0)

    def check(self):
        connection, cursor = self.connection, self.connection.cursor()
        cursor.execute(f"INSERT INTO x ({COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s)", ROW)
        for binary in False, True:
            assert fetch(cursor, f"SELECT {COLUMNS} FROM x WHERE at = %s", [MOMENT.astimezone(UTC)], binary=binary) == [ROW]
        assert fetch(cursor, "SELECT CAST(at AS TEXT) FROM x") == [("2027-01-01 01:30:00.000500",)]
        fails("22003", cursor.execute, "UPDATE x SET price = %s", [Decimal("0.12345678901234567890")])
        for mark in "%t", "%b":
            cursor.execute(f"UPDATE x SET s = {mark}, at = {mark}", [Decimal("0.000010"), ROW[1]])
            midnight = datetime(2026, 2, 28, tzinfo=UTC)
            found = fetch(cursor, f"SELECT s, CAST(at AS TEXT) FROM x WHERE day >= {mark}", [midnight])
            assert found == [("0.000010", "2026-02-28 00:00:00")], found
        for prepare in False, True:
            [row] = fetch(cursor, "SELECT max(at), sum(id), id + 1 FROM x", prepare=prepare)
            assert [type(it) for it in row] == [datetime, int, int], row
        cursor.execute("UPDATE x SET s = NULL")

        fails("23505", cursor.executemany, "INSERT INTO x (s) VALUES (%s)", [[str(it % 30)] for it in range(31)])
        with connection.transaction():
            cursor.executemany("INSERT INTO x (s) VALUES (%s)", [[str(it)] for it in range(100)])
            fails("23505", connection.transaction()(cursor.execute), "INSERT INTO x (s) VALUES ('1')")
        assert fetch(cursor, "SELECT count(s) FROM x") == [(100,)]

        cursor.execute("DELETE FROM x")
        rows = [("a\tb\n\\N", *ROW), ("", *[None] * len(ROW))]
        for form in "text", "binary":
            types = ["text", "timestamptz", "date", "uuid", "numeric", "bool", "bytea"]
            with cursor.copy(f"COPY x (s, {COLUMNS}) FROM STDIN (FORMAT {form})") as copy:
                copy.set_types(types)
                for row in rows:
                    copy.write_row(row)
            with cursor.copy(f"COPY x (s, {COLUMNS}) TO STDOUT (FORMAT {form})") as copy:
                copy.set_types(types)
                assert list(copy.rows()) == rows
            assert cursor.execute("DELETE FROM x").rowcount == 2

        # A request that comes before the statement has begun has no effect.
        done = threading.Event()

        def cancel():
            while not done.wait(0.1):
                connection.cancel_safe()

        thread = threading.Thread(target=cancel)
        thread.start()
        try:
            fails("57014", cursor.execute, ENDLESS)
        finally:
            done.set()
            thread.join()
        assert sum(it for (it,) in fetch(cursor, SERIES)) == 50000 * 50001 // 2


class Psycopg2:
    def __init__(self):
        import psycopg2

        self.connection = psycopg2.connect("")
        self.connection.autocommit = True

    def query(self, sql, parameters):
        return fetch(self.connection.cursor(), percent_style(sql), parameters)

    def check(self):
        from psycopg2.extras import execute_values, register_uuid

        register_uuid()
        self.connection.autocommit = False
        with self.connection, self.connection.cursor() as cursor:
            cursor.execute(f"INSERT INTO x ({COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s)", ROW)
            execute_values(cursor, "INSERT INTO x (s) VALUES %s", [[f"\\'{it}"] for it in range(300)])
            [row] = fetch(cursor, f"SELECT {COLUMNS} FROM x WHERE at = %s", [MOMENT])
            assert (*row[:-1], bytes(row[-1])) == ROW, row
        self.connection.set_session(readonly=True)
        cursor = self.connection.cursor()
        assert fetch(cursor, "SELECT count(*), min(s) FROM x") == [(301, "\\'0")]
        fails("25006", cursor.execute, "DELETE FROM x")


class Asyncpg:
    def __init__(self):
        import asyncpg

        self.run = asyncio.new_event_loop().run_until_complete
        self.connection = self.run(asyncpg.connect())

    def query(self, sql, parameters):
        # It sends no types, and converts each value to the announced one. It would truncate a float.
        statement = self.run(self.connection.prepare(sql))
        reals = ["float8", "numeric"]
        takes = {int: ["int8", *reals], float: reals, str: ["text"], bytes: ["bytea"]}
        for value, announced in zip(parameters, statement.get_parameters(), strict=True):
            if value is not None and announced.name not in takes[type(value)]:
                raise TypeError("unsent")
        return self.run(statement.fetch(*parameters))

    def check(self):
        connection, run = self.connection, self.run
        run(connection.execute(f"INSERT INTO x ({COLUMNS}) VALUES ($6, $5, $4, $3, $2, $1)", *reversed(ROW)))
        assert tuple(run(connection.fetchrow(f"SELECT {COLUMNS} FROM x WHERE at = $1", MOMENT))) == ROW
        fails("23505", run, connection.executemany("INSERT INTO x (s) VALUES ($1)", [[str(it % 30)] for it in range(31)]))
        assert run(connection.fetchval("SELECT count(*) FROM x")) == 1
        run(self.check_pool())

    async def check_pool(self):
        import asyncpg

        async with asyncpg.create_pool(min_size=1, max_size=1) as pool:
            async with pool.acquire() as connection, connection.transaction(readonly=True):
                assert [row[0] async for row in connection.cursor(SERIES, prefetch=999)] == list(range(1, 50001))
            async with pool.acquire() as connection:
                await connection.copy_records_to_table("x", records=[("c", MOMENT)], columns=["s", "at"])
                assert await connection.fetchval("SELECT count(*) FROM x WHERE at = $1", MOMENT) == 2
                assert len(await connection.fetchrow("SELECT * FROM x")) == 8
                await connection.execute("ALTER TABLE x ADD COLUMN more")
                assert len(await connection.fetchrow("SELECT * FROM x")) == 9


class Odbc:
    def __init__(self):
        # By default, the driver rolls a transaction back to before the statement that has failed.
        self.connection = self.connect("Protocol=7.4-0", autocommit=True)

    def connect(self, options, autocommit):
        import pyodbc

        text = "Driver=PostgreSQL Unicode;Server={PGHOST};Port={PGPORT};Database={PGDATABASE};Uid={PGUSER};Pwd={PGPASSWORD}"
        return pyodbc.connect(f"{text.format(**os.environ)};BoolsAsChar=0;{options}", autocommit=autocommit)

    def query(self, sql, parameters):
        return fetch(self.connection.cursor(), re.sub(r"\$\d+", "?", sql), parameters)

    def check(self):
        connection = self.connect("", autocommit=False)
        cursor = connection.cursor()
        row = ("a", datetime(2026, 12, 31, 23, 30), *ROW[1:2], *ROW[3:])
        cursor.execute("INSERT INTO x (s, at, day, price, flag, data) VALUES (?, ?, ?, ?, ?, ?)", row)
        fails("23505", cursor.execute, "INSERT INTO x (s) VALUES ('a')")
        connection.commit()
        cursor.execute("DELETE FROM x")
        connection.rollback()
        assert [tuple(it) for it in fetch(cursor, "SELECT s, at, day, price, flag, data FROM x")] == [row]


def answer(driver, line):
    sql, *parameters = line.rstrip("\n").split("\t")
    try:
        rows = driver.query(sql, [parse(it) for it in parameters])
    except Exception as error:  # noqa: BLE001
        return ["error", str(code_of(error)), repr(error)]
    return ["ok", *(show(value) for row in rows for value in row)]


def main(name, file=None):
    driver = {"psycopg": Psycopg, "psycopg2": Psycopg2, "asyncpg": Asyncpg, "odbc": Odbc}[name]()
    if file is None:
        return driver.check()
    with open(file) as lines:
        for line in lines:
            print(*answer(driver, line), sep="\t")


main(*sys.argv[1:])
