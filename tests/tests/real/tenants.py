"""Checks the separation of tenants on a running cluster, through every interface.

Usage: tenants.py SCENARIO QUORATE DATA_DIR NODE_URL PROXY_URL CLIENT_URL

The cluster has an admin `root` and the database `demo` with the table `t`.
"""

import base64
import collections
import http.client
import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import jwt
import websocket
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

scenario, binary, data, node, proxy, client_url = sys.argv[1:]
ROLES = [None, "monitor", "reader", "writer", "admin"]
# The two names have the same length, so that the responses for them can be equal.
OTHER, MISSING = "other_tenant", "missing_name"
ENDLESS = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT max(x) FROM c"
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def run(*args, token=None, stdin=""):
    environment = os.environ | ({"QUORATE_TOKEN": token} if token else {})
    done = subprocess.run([binary, *args], input=stdin, env=environment, capture_output=True, text=True)
    return done.returncode, done.stdout + (done.stderr if done.returncode else "")


def quorate(*args, stdin=""):
    code, output = run(*args, "--data", data, stdin=stdin)
    assert code == 0, (args, output)
    return output.strip()


def add_user(name, role, *flags):
    quorate("user", "add", name, "--role", role, *flags)
    return quorate("user", "token", "add", name)


def add_key(name):
    key = Ed25519PrivateKey.generate()
    with tempfile.NamedTemporaryFile() as file:
        encoding, form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        file.write(key.public_key().public_bytes(encoding, form))
        file.flush()
        quorate("key", "add", name, file.name)
    return key


def sign(key, **claims):
    return jwt.encode({"exp": time.time() + 3600} | claims, key, "EdDSA")


def send(method, url, credentials, body=None):
    """Returns the status and the text of the response, or of its first event."""
    headers = {"content-type": "application/json", "x-quorate-confirm": "drops-data"}
    if credentials:
        headers["authorization"] = credentials if " " in credentials else f"Bearer {credentials}"
    if not isinstance(body, bytes | None):
        body = json.dumps(body).encode()
    try:
        response = opener.open(urllib.request.Request(url, body, headers, method=method), timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        if response.headers.get_content_type() == "text/event-stream":
            return response.status, next(line for line in response if line.startswith(b"data")).decode()
        return response.status, response.read().decode("latin-1")


def pipeline(url, token, sql, baton=None):
    body = {"baton": baton, "requests": [{"type": "sequence", "sql": sql}]}
    return send("POST", f"{url}/v2/pipeline", token, body)


def over_websocket(url, token, sql):
    """Returns the error of the `hello`, or the response to the statement."""
    socket = websocket.create_connection(url.replace("http", "ws", 1), http_no_proxy=["*"], timeout=120)
    socket.send(json.dumps({"type": "hello", "jwt": token}))
    if "hello_ok" in (text := socket.recv()):
        for request in [{"type": "open_stream"}, {"type": "sequence", "sql": sql}]:
            socket.send(json.dumps({"type": "request", "request_id": 1, "request": request | {"stream_id": 1}}))
            text = socket.recv()
    socket.close()
    return text


def eventually(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return value


def tenants(key):
    """Credentials for `demo` alone, each with its role."""
    quorate("user", "add", "basic", "--role", "writer", "--db", "demo", "--password-stdin", stdin="a password\n")
    return [
        (add_user("viewer", "reader", "--db", "demo"), "reader"),
        (add_user("prefix", "writer", "--db", "de*"), "writer"),
        (add_user("owner", "admin", "--db", "demo"), "admin"),
        (quorate("user", "token", "add", "root", "--db", "demo", "--role", "writer"), "writer"),
        (sign(key, id="demo", a="ro"), "reader"),
        (sign(key, p={"rw": {"ns": ["demo"]}}), "writer"),
        ("Basic " + base64.b64encode(b"basic:a password").decode(), "writer"),
    ]


def invalid_tokens(key):
    header, _, signature = sign(key, id="demo").split(".")
    return [
        None,
        "quorate_unknown",
        sign(key, id="demo", exp=time.time() - 1),
        sign(key, a="rw"),
        jwt.encode({"id": "demo"}, key, "EdDSA"),
        sign(Ed25519PrivateKey.generate(), id="demo"),
        ".".join([header, sign(key, id=OTHER).split(".")[1], signature]),
        jwt.encode({"id": "demo", "exp": time.time() + 3600}, None, "none"),
    ]


def routes():
    """Tries every operation of the OpenAPI description with every kind of credentials."""
    quorate("db", "create", OTHER)
    for database in ["demo", OTHER]:
        quorate("db", "config", database, "--change-feed", "on", "--yes")
    key = add_key("app")
    scoped, invalid = tenants(key), invalid_tokens(key)
    whole = [(add_user(role, role), role) for role in ["monitor", "reader", "writer"]]
    description = yaml.safe_load(send("GET", f"{node}/openapi.yaml", None)[1])
    sqlite_file = send("GET", f"{node}/db/demo/backup", scoped[2][0])[1].encode("latin-1")
    operations = [(path, *item) for path, items in description["paths"].items() for item in items.items()]
    for path, method, operation in operations:
        print(method, path, flush=True)
        content = operation.get("requestBody", {}).get("content", {})
        body = content["application/json"]["example"] if "application/json" in content else None
        has_parameter = any(it.get("in") == "query" and it["name"] == "db" for it in operation.get("parameters", []))

        def attempt(credentials, database, is_allowed=False):
            names = collections.defaultdict(lambda: "x", db=database, file="style.css")
            url = node + path.format_map(names) + (f"?db={database}" if has_parameter else "")
            is_upload = is_allowed and "application/vnd.sqlite3" in content
            status, text = send(method.upper(), url, credentials, sqlite_file if is_upload else body)
            return status, text.replace(database, "NAME") if "{db}" in path else text

        needed = ROLES.index(None if operation["x-role"] == "none" else operation["x-role"])
        for credentials in invalid:
            assert attempt(credentials, OTHER)[0] == attempt(credentials, MISSING)[0] or credentials
            assert needed == 0 or attempt(credentials, "demo")[0] in (401, 429), credentials
        for credentials, role in whole:
            assert attempt(credentials, OTHER)[0] == (200 if ROLES.index(role) >= needed else 403), role
        for credentials, role in scoped:
            if operation.get("x-scope") == "own" and role == "admin":
                # The examples name no database of this client. `scaling.rs` tries its own.
                hidden = attempt(credentials, OTHER)
                assert hidden == attempt(credentials, MISSING) and OTHER not in hidden[1], hidden
                assert hidden[0] == (403 if "{db}" in path else 404 if "{id}" in path else 200), hidden
                continue
            is_allowed = needed == 0 or ROLES.index(role) >= needed and "x-scope" in operation
            status, text = attempt(credentials, "demo", is_allowed)
            assert status == (200 if is_allowed else 403) and OTHER not in text, (credentials, status, text)
            hidden = attempt(credentials, OTHER)
            assert hidden == attempt(credentials, MISSING) or operation.get("x-scope") == "visible", hidden
            assert OTHER not in hidden[1] and (hidden[0] == 404 or operation.get("x-scope") != "database")


def interfaces():
    """Tries Hrana, WebSocket, the proxy and the native port."""
    quorate("db", "create", OTHER)
    key = add_key("app")
    write = "DELETE FROM t"
    for database in ["demo", OTHER]:
        quorate("db", "config", database, "--change-feed", "on", "--yes")
    for token, role in tenants(key)[:-1]:
        for url in [node, proxy]:
            attempts = [
                lambda db, sql: pipeline(f"{url}/db/{db}", token, sql)[1],
                lambda db, sql: over_websocket(f"{url}/db/{db}", token, sql),
                lambda db, sql: send("POST", f"{url}/db/{db}/execute", token, {"sql": sql})[1],
                lambda db, sql: run("shell", "--url", f"{client_url}/{db}", token=token, stdin=sql + ";")[1],
            ]
            for attempt in attempts:
                own = attempt("demo", write)
                assert ("writer role" in own) == (role == "reader") and "exist" not in own, own
                hidden, missing = (attempt(db, "SELECT 1").replace(db, "NAME") for db in [OTHER, MISSING])
                assert hidden == missing and "'NAME'" in hidden and OTHER not in missing, (hidden, missing)
            own, hidden, missing = (send("GET", f"{url}/db/{db}/changes", token) for db in ["demo", OTHER, MISSING])
            assert own[0] == 200 and hidden == (404, missing[1].replace(MISSING, OTHER)), (own, hidden, missing)
            listed = send("POST", f"{url}/db/demo/query", token, {"sql": "PRAGMA database_list"})[1]
            assert "main" in listed and data not in listed, listed
            # The only database that a token sees is its default.
            assert '"ok"' in pipeline(url, token, "SELECT * FROM t")[1]
            for path in ["layout", "events"]:
                assert json.loads(send("GET", f"{url}/{path}", token)[1].removeprefix("data:"))["databases"] == ["demo"]
        assert OTHER not in run("shell", "--url", f"{client_url}/{MISSING}", token=token, stdin="SELECT 1;")[1]
    monitor, read = add_user("prometheus", "monitor"), "SELECT 'the ' || 'rows'"
    for url in [node, proxy]:
        for sql in [read, f"BEGIN; {read}"]:
            for text in [
                pipeline(f"{url}/db/demo", monitor, sql)[1],
                over_websocket(f"{url}/db/demo", monitor, sql),
                send("POST", f"{url}/db/demo/query", monitor, {"sql": read})[1],
                send("GET", f"{url}/db/demo/changes", monitor)[1],
                run("shell", "--url", f"{client_url}/demo", token=monitor, stdin=sql + ";")[1],
            ]:
                assert "permission denied" in text and "monitor" in text and "the rows" not in text, text
    for token in invalid_tokens(key):
        assert pipeline(f"{node}/db/demo", token, write)[0] in (401, 429)
        assert "hello_error" in over_websocket(f"{node}/db/demo", token, write)
    for token in invalid_tokens(key)[2:5]:
        assert pipeline(f"{proxy}/db/demo", token, write)[0] == 401


def revocation():
    """Rotates a key, and revokes the signed tokens of a database in both ways."""
    quorate("db", "create", OTHER)

    def opens(token, database="demo"):
        return send("POST", f"{node}/db/{database}/query", token, {"sql": "SELECT 1"})[0] == 200

    def issue(key):
        return sign(key, p={"ro": {"ns": ["demo", OTHER]}}, iat=int(time.time()))

    old, new = add_key("old"), add_key("new")
    before, after, undated = issue(old), issue(new), sign(new, id="demo")
    assert opens(before) and opens(after) and opens(undated)
    dropped = next(it["key"] for it in json.loads(quorate("key", "list", "--json")) if it["name"] == "old")
    quorate("key", "drop", "old")
    assert "has been dropped" in run("key", "add", "old", "/dev/stdin", "--data", data, stdin=dropped)[1]
    assert not opens(before) and opens(after) and "old " not in quorate("key", "list")
    ahead = sign(new, id="demo", iat=int(time.time()) + 2)
    assert opens(ahead) and not opens(sign(new, id="demo", iat=int(time.time()) + 50))
    quorate("db", "revoke-tokens", "demo")
    assert not opens(ahead)
    former = add_user("former", "writer", "--db", "demo")
    assert opens(former)
    fresh = issue(new)
    assert not opens(after) and not opens(undated) and opens(after, OTHER) and opens(fresh)
    quorate("db", "drop", "demo", "--yes")
    quorate("db", "create", "demo")
    assert not opens(former) and not opens(fresh) and opens(fresh, OTHER) and opens(issue(new))


def restored():
    """Restores `demo` into a cluster with the same keys. The last two arguments are its directory and the store."""
    other, store = sys.argv[-2:]
    for directory in [data, other]:
        assert run("user", "add", "root", "--role", "admin", "--data", directory)[0] == 0
    kept, dropped = add_key("kept"), add_key("dropped")
    for key in json.loads(quorate("key", "list", "--json")):
        assert run("key", "add", key["name"], "/dev/stdin", "--data", other, stdin=key["key"])[0] == 0
    revoked = sign(kept, id="demo", iat=int(time.time()))
    quorate("key", "drop", "dropped")
    quorate("db", "revoke-tokens", "demo")
    quorate("user", "add", "last", "--role", "reader")
    eventually(lambda: "users:      2" in run("restore-cluster", "--dry-run", "--from", store, "--data", other)[1])
    code, output = run("restore", "demo", "--from", store, "--data", other)
    assert code == 0, output
    tokens = [revoked, *(sign(key, id="demo", iat=int(time.time())) for key in [dropped, kept])]
    statuses = [send("POST", f"{node}/db/demo/query", token, {"sql": "SELECT 1"})[0] for token in tokens]
    assert statuses == [401, 401, 200], statuses


def activity():
    """Lists endless statements and an idle transaction, cancels them, and revokes their user."""
    token = add_user("app", "writer", "--db", "demo")
    insert = f"INSERT INTO t (id) {ENDLESS}"

    def listed():
        return json.loads(quorate("ps", "--json"))["activity"]

    def start(url, sql, state):
        reply = pool.submit(pipeline, f"{url}/db/demo", token, sql)
        (entry,) = eventually(lambda: [it for it in listed() if it["state"] == state])
        assert (entry["user"], entry["database"]) == ("app", "demo"), entry
        return reply, entry

    pool = ThreadPoolExecutor()
    for url in [node, proxy]:
        for sql, error in [(ENDLESS, "SQLITE_INTERRUPT"), (insert, "SQLITE_INTERRUPT"), (f"BEGIN; {insert}", "LOST")]:
            reply, entry = start(url, sql, "running")
            assert entry["transaction"] == sql.startswith("BEGIN"), entry
            assert entry["transaction"] or (entry["sql"], entry["holds_lock"]) == (sql, sql == insert), entry
            quorate("cancel", entry["id"])
            assert error in reply.result()[1] and "cancelled" in reply.result()[1], reply.result()
            assert listed() == [] and run("cancel", entry["id"], "--data", data)[0] == 1
    baton = json.loads(pipeline(f"{node}/db/demo", token, "BEGIN IMMEDIATE; INSERT INTO t (id) VALUES (1)")[1])["baton"]
    print(table := quorate("ps"))
    assert all(part in table for part in ["idle in transaction", "write", "127.0.0.1", "INSERT INTO t"])
    quorate("cancel", listed()[0]["id"])
    assert "cancelled" in pipeline(f"{node}/db/demo", token, "COMMIT", baton)[1]

    replies = [pool.submit(pipeline, f"{node}/db/demo", token, sql) for sql in [insert, *[ENDLESS] * 2]]
    eventually(lambda: [it["state"] for it in listed()] == ["running"] * 3)
    quorate("user", "drop", "app")
    assert all("revoked" in reply.result()[1] for reply in replies), [reply.result() for reply in replies]
    assert {it["state"] for it in listed()} <= {"stopping"}
    eventually(lambda: listed() == [])
    eventually(lambda: run("sql", "demo", "INSERT INTO t (id) VALUES (7)", "--data", data)[0] == 0)
    assert "rows 1" in quorate("sql", "demo", "SELECT 'rows ' || count(*) FROM t")


def ownership():
    """Uses another's session, and goes on with a download after its user has been dropped."""
    ada, bob = add_user("ada", "admin", "--db", "demo"), add_user("bob", "writer", "--db", "demo")
    once = json.loads(send("POST", f"{node}/db/demo/session", ada, {})[1]) | {"sequence": 1}

    def insert(token, row):
        return send("POST", f"{node}/db/demo/execute", token, {"sql": f"INSERT INTO t (id) VALUES ({row})", "once": once})

    assert (refused := insert(bob, 1))[0] == 403 and "another user" in refused[1], refused
    assert insert(ada, 2)[0] == insert(quorate("user", "token", "add", "ada"), 2)[0] == 200
    assert "rows 2" in quorate("sql", "demo", "SELECT 'rows ' || group_concat(id) FROM t")

    quorate("sql", "demo", "CREATE TABLE large AS SELECT zeroblob(20000000)")
    request = urllib.request.Request(f"{node}/db/demo/backup", headers={"authorization": f"Bearer {ada}"})
    download = opener.open(request, timeout=120)
    download.read(1000)
    quorate("user", "drop", "ada")
    try:
        assert False, f"{len(download.read())} more bytes arrived"
    except (http.client.IncompleteRead, ConnectionResetError):
        pass


def crowd():
    """Commits through a proxy that has seen more tokens since the `BEGIN` than it keeps."""
    quorate("db", "create", OTHER)
    key, token = add_key("app"), add_user("app", "writer", "--db", "demo")
    begun = json.loads(pipeline(f"{proxy}/db/demo", token, "BEGIN IMMEDIATE; INSERT INTO t (id) VALUES (1)")[1])

    def visit(number):
        return send("POST", f"{proxy}/db/{OTHER}/query", sign(key, id=OTHER, sub=str(number)), {"sql": "SELECT 1"})[0]

    assert set(ThreadPoolExecutor(4).map(visit, range(270))) == {200}
    assert '"error"' not in (text := pipeline(f"{proxy}/db/demo", token, "COMMIT", begun["baton"])[1]), text
    assert "rows 1" in quorate("sql", "demo", "SELECT 'rows ' || count(*) FROM t")


def resources():
    """One user runs more long queries than a node admits, and takes all the memory and spools it can."""
    noisy, quiet = add_user("noisy", "reader"), add_user("quiet", "writer")

    def query(token, sql):
        return send("POST", f"{node}/db/demo/query", token, {"sql": sql})

    def metric(name):
        lines = send("GET", f"{node}/metrics", quiet)[1].splitlines()
        return int(next(line.split()[1] for line in lines if line.startswith(f"quorate_{name} ")))

    # The budget is 200 MB, of which a user gets three quarters.
    status, text = query(noisy, "SELECT length(randomblob(170000000))")
    assert status == 400 and "raise --sql-memory" in text, text
    assert "SQLITE_NOMEM" in pipeline(f"{node}/db/demo", noisy, "SELECT length(randomblob(170000000))")[1]
    assert query(noisy, "SELECT length(randomblob(60000000))")[0] == 200
    assert metric("sql_memory_bytes") < 20_000_000

    # The node keeps 80 MB of unread results, of which a user gets three quarters.
    def unread(token, size):
        body = json.dumps({"sql": f"SELECT zeroblob({size})"}).encode()
        headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
        try:
            return opener.open(urllib.request.Request(f"{node}/db/demo/query", body, headers), timeout=120)
        except urllib.error.HTTPError as error:
            assert "share" in error.read().decode()

    held = []
    eventually(lambda: held.append(unread(noisy, 19_000_000)) or held[-1] is None)
    assert unread(quiet, 15_000_000) is not None
    held.clear()

    pool = ThreadPoolExecutor(250)
    replies = [pool.submit(query, noisy, ENDLESS) for _ in range(250)]
    eventually(lambda: sum(reply.done() for reply in replies) == 250 - 192)
    assert {reply.result()[0] for reply in replies if reply.done()} == {429} and metric("long_queries") == 192
    # `randomblob` keeps a query from running on the thread of its connection.
    for token in [quiet, noisy]:
        assert query(token, "SELECT length(randomblob(2000000))")[0] == 200
    assert query(quiet, ENDLESS.replace("FROM c)", "FROM c WHERE x < 500000)"))[0] == 200
    assert send("POST", f"{node}/db/demo/execute", quiet, {"sql": "INSERT INTO t (id) VALUES (1)"})[0] == 200
    quorate("user", "drop", "noisy")
    assert all(reply.result()[0] != 200 for reply in replies)
    eventually(lambda: metric("long_queries") == 0)


def limits():
    """Exceeds a quota with and without a transaction, and a timeout by reading and writing."""
    token = add_user("app", "writer")
    quorate("db", "create", "small", "--max-size", "1", "--statement-timeout", "2")
    fill = "INSERT INTO t VALUES (zeroblob(700000))"

    def attempt(sql, url=node):
        return pipeline(f"{url}/db/small", token, sql)[1]

    assert '"error"' not in attempt(f"CREATE TABLE t (data); {fill}")
    for url, sql in [(node, fill), (proxy, fill), (node, f"BEGIN CONCURRENT; {fill}; COMMIT")]:
        assert "SQLITE_FULL" in (text := attempt(sql, url)) and "quota of 1 MB" in text, text
    assert '"error"' not in attempt(f"DELETE FROM t; {fill}")
    quorate("db", "config", "small", "--max-size", "0", "--yes")
    assert '"error"' not in attempt(fill)
    for sql in [ENDLESS, f"INSERT INTO t {ENDLESS}", f"BEGIN READONLY; {ENDLESS}"]:
        assert "timed out" in (text := attempt(sql)), text
    assert json.loads(quorate("db", "config", "small"))["statementTimeout"] == 2


globals()[scenario]()
print("all done")
