"""Runs transfers between three accounts, without retries, until standard input closes.

transfers.py BEGIN WRITER TARGET [TOKEN]

TARGET is a pointer file of the client library, or a URL for the `libsql` package. Prints the generated ids, the errors
and the times of the commits as JSON.
"""

import json
import random
import select
import sys
import time

begin, writer, target, *token = sys.argv[1:]
if token:
    import libsql

    db = libsql.connect(target, auth_token=token[0], isolation_level=None)
else:
    import sqlite3

    db = sqlite3.connect(target, isolation_level=None)


def balance(account):
    return db.execute("SELECT balance FROM accounts WHERE id = ?", (account,)).fetchall()[0][0]


def transfer(source, to):
    db.execute(begin)
    balances = balance(source), balance(to)
    db.execute("UPDATE accounts SET balance = ? WHERE id = ?", (balances[0] - 1, source))
    entry = db.execute("INSERT INTO t VALUES (NULL, ?, ?)", (int(writer), source * 10 + to)).lastrowid
    db.execute("UPDATE accounts SET balance = ? WHERE id = ?", (balances[1] + 1, to))
    db.execute("COMMIT")
    return entry


ids, times, errors = [], [], []
while not errors and not select.select([sys.stdin], [], [], 0)[0]:
    try:
        ids.append(transfer(*random.sample([1, 2, 3], 2)))
        times.append(time.time())
    except Exception as error:
        errors.append(f"{time.time()}: {error!r}")
        print(begin, target, errors, file=sys.stderr)
print(json.dumps({"ids": ids, "times": times, "errors": errors}))
