"""Times one job of `bench wide` with Python's `sqlite3` or with psycopg.

The job arrives as a line of JSON on standard input. Prints the seconds and the checksum of the results.
"""

import base64
import importlib
import json
import sqlite3
import sys
import time
import zlib
from typing import Any


def connect(target: str) -> Any:
    """Returns a connection in autocommit mode, to PostgreSQL if `target` is a connection string."""
    if "host=" in target:
        return importlib.import_module("psycopg").connect(target, autocommit=True)
    connection = sqlite3.connect(target, isolation_level=None, timeout=60)
    connection.execute("PRAGMA synchronous = FULL")
    return connection


def decode(arg: Any) -> Any:
    """Decodes a parameter in the format of the HTTP API."""
    return base64.b64decode(arg["base64"] + "==") if isinstance(arg, dict) else arg


def checksum(rows: list[tuple[Any, ...]]) -> int:
    """The same as `checksum` in `statements.rs`."""
    crc = 0
    for row in rows:
        cells = (cell if isinstance(cell, bytes) else str(cell).encode() for cell in row)
        crc = zlib.crc32(b",".join(cells) + b"\n", crc)
    return crc


def main() -> None:
    job = json.loads(sys.stdin.readline())
    cursor = connect(job["target"]).cursor()
    marker = "?" if isinstance(cursor, sqlite3.Cursor) else "%s"
    statements = [(it["sql"].replace("?", marker), [decode(arg) for arg in it["args"]]) for it in job["timed"]]
    for sql in ["BEGIN", *job["reset"], "COMMIT"]:
        cursor.execute(sql)
    print("ready", flush=True)
    # The benchmark closes the input once the copies have caught up.
    sys.stdin.read()

    rows: list[tuple[Any, ...]] = []
    began = time.perf_counter()
    if job["mode"] != "Autocommit":
        cursor.execute("BEGIN")
    if job["is_uniform"]:
        cursor.executemany(statements[0][0], (args for _, args in statements))
    else:
        for sql, args in statements:
            # Given an empty list, psycopg would take each `%` for a parameter.
            cursor.execute(sql, *([args] if args else []))
            if cursor.description:
                rows += cursor.fetchall()
    if job["mode"] != "Autocommit":
        cursor.execute("COMMIT")
    seconds = time.perf_counter() - began
    print(seconds, checksum(rows + cursor.execute(job["check"]).fetchall()))


main()
