"""Runs random transactions until standard input closes, then replays the committed ones, one after
the other, on Python's unmodified SQLite. Every result, every generated id and the content
of every copy must be equal.

python serial.py TOKEN PROXY NODE...
"""

import collections
import http.client
import json
import random
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

TOKEN, PROXY, *NODES = sys.argv[1:]
SCHEMA = """
CREATE TABLE clock (now INTEGER, name TEXT);
INSERT INTO clock VALUES (0, NULL);
CREATE TABLE history (position INTEGER PRIMARY KEY, name TEXT UNIQUE) WITHOUT ROWID;
CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, token INTEGER, made TEXT,
    balance INTEGER CHECK (balance >= 0), children INTEGER DEFAULT 0);
CREATE TABLE child (id INTEGER PRIMARY KEY, parent INTEGER REFERENCES parent ON DELETE CASCADE,
    word TEXT, UNIQUE (parent, word));
CREATE TABLE tag (id INTEGER PRIMARY KEY, word TEXT UNIQUE, uses INTEGER);
CREATE TABLE total (word TEXT PRIMARY KEY, amount INTEGER) WITHOUT ROWID;
CREATE TABLE audit (parent INTEGER, old INTEGER, new INTEGER);
CREATE VIRTUAL TABLE note USING fts5(body);
CREATE VIRTUAL TABLE search USING fts5(word, content = child, content_rowid = id);
CREATE TRIGGER stamped AFTER UPDATE ON clock BEGIN
    INSERT INTO history VALUES (new.now, new.name);
END;
CREATE TRIGGER opened AFTER INSERT ON parent BEGIN
    INSERT INTO audit VALUES (new.id, NULL, new.balance);
END;
CREATE TRIGGER paid AFTER UPDATE OF balance ON parent BEGIN
    INSERT INTO audit VALUES (new.id, old.balance, new.balance);
END;
CREATE TRIGGER added AFTER INSERT ON child BEGIN
    SELECT RAISE(ABORT, 'too many children') FROM parent WHERE id = new.parent AND children >= 3;
    UPDATE parent SET children = children + 1 WHERE id = new.parent;
    INSERT INTO search (rowid, word) VALUES (new.id, new.word);
END;
CREATE TRIGGER removed AFTER DELETE ON child BEGIN
    UPDATE parent SET children = children - 1 WHERE id = old.parent;
    INSERT INTO search (search, rowid, word) VALUES ('delete', old.id, old.word);
END;
"""
# The cluster gets NULL for :token and :made, and the replay gets the values that the client saw. Both
# generate their own ids.
NEW_PARENT = """INSERT INTO parent (token, made, balance)
    VALUES (coalesce(:token, random()), coalesce(:made, strftime('%H:%M:%f')), 5)
    RETURNING token, made"""
STATEMENTS = {
    NEW_PARENT: 3,
    "INSERT INTO child VALUES (NULL, :parent, :word)": 5,
    "INSERT INTO child SELECT NULL, max(id), :word FROM parent": 1,
    "INSERT INTO note (body) VALUES (:word || ' and more'), ('more')": 2,
    """INSERT INTO tag VALUES (NULL, :word, 1)
        ON CONFLICT (word) DO UPDATE SET uses = uses + 1 RETURNING uses""": 2,
    """INSERT INTO total VALUES (:word, :amount)
        ON CONFLICT DO UPDATE SET amount = amount + excluded.amount""": 2,
    "UPDATE parent SET balance = balance + :amount WHERE id = :parent": 4,
    "UPDATE parent SET balance = balance + :amount WHERE id = :parent RETURNING *": 1,
    "DELETE FROM parent WHERE id = :parent": 1,
    "DELETE FROM child WHERE parent = :parent AND word < :word": 1,
    "DELETE FROM note WHERE note MATCH :word": 1,
    "SELECT * FROM parent WHERE id = :parent": 2,
    "SELECT * FROM child WHERE parent = :parent ORDER BY id": 1,
    "SELECT rowid FROM search WHERE search MATCH :word ORDER BY rowid": 1,
    "SELECT rowid, body FROM note WHERE note MATCH :word ORDER BY rowid": 1,
    "SAVEPOINT s": 3,
}
# This records the order of the commits. Its result does not depend on it, so it never conflicts.
STAMP = ["UPDATE clock SET now = now + 1, name = :name"]
CONTENT = [
    *(f"SELECT * FROM {table} ORDER BY 1" for table in "history parent child tag total".split()),
    "SELECT * FROM sqlite_sequence",
    # No client has seen these rowids, but they too must be in the order of the commits.
    "SELECT rowid, * FROM audit ORDER BY 1",
    "SELECT rowid, body FROM note WHERE note MATCH 'more' ORDER BY 1",
    "SELECT rowid, word FROM search WHERE search MATCH 'w*' ORDER BY 1",
]
CONFLICT, LOST, UNKNOWN = "SQLITE_BUSY_SNAPSHOT", "TRANSACTION_LOST", "OUTCOME_UNKNOWN"
UNCERTAIN = {UNKNOWN, "COMMITTED_BELOW_QUORUM"}
FAULTS = {*UNCERTAIN, LOST, "SQLITE_BUSY", "UNAVAILABLE", "NO_QUORUM", "NO_OWNER", "TIMED_OUT"}

Result = collections.namedtuple("Result", "rows changes error rowid", defaults=([], 0, None, None))
stopped = threading.Event()
# The latest ids of parents, whether or not they were committed.
parents = collections.deque([0], maxlen=24)


class Ended(Exception):
    """A conflict or a fault, by its code."""


class Stream:
    def __init__(self, address):
        self.http, self.baton = http.client.HTTPConnection(address, timeout=90), None

    def send(self, request):
        body = json.dumps({"baton": self.baton, "requests": [request]})
        try:
            self.http.request("POST", "/db/demo/v3/pipeline", body, {"authorization": f"Bearer {TOKEN}"})
            reply = json.load(self.http.getresponse())
        except (OSError, http.client.HTTPException):
            self.http.close()
            raise Ended(UNKNOWN) from None
        self.baton = reply.get("baton")
        result = reply["results"][0] if "results" in reply else {"error": reply}
        error = result.get("error", {})
        code = error.get("extended_code") or error.get("code")
        if code == CONFLICT or code in FAULTS:
            raise Ended(code)
        assert not error or error["code"] == "SQLITE_CONSTRAINT", (request, error)
        return result

    def run(self, sql, args={}):
        types = {int: "integer", str: "text", type(None): "null"}
        named = [
            {"name": name, "value": {"type": types[type(value)], "value": str(value)}}
            for name, value in args.items()
            if f":{name}" in sql
        ]
        result = self.send({"type": "execute", "stmt": {"sql": sql, "named_args": named}})
        if "error" in result:
            return Result(error=result["error"]["message"].removeprefix("SQLite error: "))
        result = result["response"]["result"]
        decode = lambda it: int(it["value"]) if it["type"] == "integer" else it.get("value")
        rows = [tuple(map(decode, row)) for row in result["rows"]]
        rowid = int(result["last_insert_rowid"]) if generates_id(sql, rows) else None
        return Result(rows, result["affected_row_count"], rowid=rowid)


def generates_id(sql, rows):
    is_update = "INTO tag" in sql and rows != [(1,)]
    return sql.startswith("INSERT") and "INTO total" not in sql and not is_update


def transact(stream, name, steps):
    """Runs the statements of a random transaction, and appends each with its result to `steps`."""
    depth = 0
    for sql in random.choices(list(STATEMENTS), STATEMENTS.values(), k=random.randint(1, 6)) + STAMP:
        if depth and sql not in STAMP and random.random() < 0.4:
            sql = random.choice(["ROLLBACK TO s", "RELEASE s"])
        args = {"token": None, "made": None, "name": name, "parent": random.choice(parents)}
        args |= {"word": f"w{random.randrange(60)}", "amount": random.randint(-6, 4)}
        result = stream.run(sql, args)
        depth += (sql == "SAVEPOINT s") - (sql == "RELEASE s")
        if sql == NEW_PARENT:
            ((args["token"], args["made"]),) = result.rows
            parents.append(result.rowid)
        steps.append((sql, args, result))


def work(number, address):
    """Returns the outcome and the steps of each of its transactions, by name."""
    transactions = {}
    while not stopped.is_set():
        stream, name, steps, is_committing = Stream(address), f"{number}.{len(transactions)}", [], False
        try:
            stream.run(random.choice(["BEGIN CONCURRENT"] * 10 + ["BEGIN", "BEGIN IMMEDIATE"]))
            transact(stream, name, steps)
            is_committing = random.random() < 0.9
            assert not stream.run("COMMIT" if is_committing else "ROLLBACK").error
            outcome = "committed" if is_committing else "rolled back"
        except Ended as error:
            (code,) = error.args
            outcome = "conflict" if code == CONFLICT else "unknown" if is_committing and code in UNCERTAIN else "failed"
            try:
                stream.send({"type": "close"})
            except Ended:
                time.sleep(0.1)
        transactions[name] = outcome, steps
    return transactions


def replay(sqlite, sql, args):
    try:
        cursor = sqlite.execute(sql, args)
        rows = cursor.fetchall()
        [(rowid,)] = sqlite.execute("SELECT last_insert_rowid()") if generates_id(sql, rows) else [(None,)]
        return Result(rows, max(cursor.rowcount, 0), rowid=rowid)
    except sqlite3.IntegrityError as error:
        return Result(error=str(error))


def read(address, queries, position):
    """The results of `queries` in one snapshot at `address`, once that includes `position`."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        stream = Stream(address)
        try:
            stream.run("BEGIN EXCLUSIVE" if address == PROXY else "BEGIN READONLY")
            [(now,)], *results = (stream.run(sql).rows for sql in ["SELECT now FROM clock", *queries])
            stream.send({"type": "close"})
            if now >= position:
                return results
        except Ended:
            pass
        time.sleep(0.1)
    raise TimeoutError(f"{address} has not reached position {position}")


Stream(PROXY).send({"type": "sequence", "sql": SCHEMA})
addresses = [PROXY] * 5 + NODES
with ThreadPoolExecutor(len(addresses)) as pool:
    workers = [pool.submit(work, *it) for it in enumerate(addresses)]
    sys.stdin.read()
    stopped.set()
    transactions = {name: it for worker in workers for name, it in worker.result().items()}
outcomes = collections.Counter(outcome for outcome, _ in transactions.values())
print(dict(outcomes), file=sys.stderr)

sqlite = sqlite3.connect(":memory:", isolation_level=None)
sqlite.executescript(f"PRAGMA foreign_keys = ON; {SCHEMA}")
(history,) = read(PROXY, ["SELECT name FROM history ORDER BY position"], 0)
for (name,) in history:
    outcome, steps = transactions.pop(name)
    assert outcome in ("committed", "unknown"), f"{name} was applied, but its outcome is: {outcome}"
    sqlite.execute("BEGIN")
    for index, (sql, args, seen) in enumerate(steps):
        expected = replay(sqlite, sql, args)
        assert seen == expected, f"step {index} of {name} gives {expected} in SQLite: {steps}"
    sqlite.execute("COMMIT")
missing = [name for name, (outcome, _) in transactions.items() if outcome == "committed"]
assert not missing, f"acknowledged, but not applied: {missing}"
for node in NODES:
    for sql, rows in zip(CONTENT, read(node, CONTENT, len(history))):
        expected = sqlite.execute(sql).fetchall()
        assert rows == expected, f"{node}: {sql} differs in {set(rows) ^ set(expected)}"
reused = "SELECT parent FROM audit WHERE old IS NULL GROUP BY 1 HAVING count(*) > 1"
assert not sqlite.execute(reused).fetchall(), "an AUTOINCREMENT id was used twice"
