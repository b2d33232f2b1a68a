"""Inserts rows through the Service until the file `stop` exists, and never repeats a request.

Usage: load.py DATABASE...

Fails if a request has failed, or if a database lacks a row that was acknowledged.
"""

import http.client
import json
import ssl
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HEADERS = {
    "authorization": "Bearer " + Path("admin.token").read_text().strip(),
    "content-type": "application/json",
}


def connect():
    return http.client.HTTPSConnection("db", 2480, timeout=60, context=ssl.create_default_context(cafile="ca.crt"))


def send(connection, database, operation, sql, *args):
    connection.request("POST", f"/db/{database}/{operation}", json.dumps({"sql": sql, "args": args}), HEADERS)
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, (time.strftime("%T"), database, response.status, body)
    return json.loads(body)["results"][0]


def write(database, keeps_connection):
    writer, connection, count = str(uuid.uuid4()), connect(), 0
    send(connection, database, "execute", "CREATE TABLE IF NOT EXISTS load (writer)")
    while not Path("stop").exists():
        send(connection, database, "execute", "INSERT INTO load VALUES (?)", writer)
        count += 1
        if not keeps_connection:
            connection.close()
        time.sleep(0.05)
    stored = send(connection, database, "query", "SELECT count(*) FROM load WHERE writer = ?", writer)
    assert stored["rows"] == [[count]], (database, stored, count)
    return count


with ThreadPoolExecutor(2 * len(sys.argv)) as pool:
    writers = [pool.submit(write, database, keeps) for database in sys.argv[1:] for keeps in (False, True)]
print(sum(writer.result() for writer in writers), "writes, of which none has failed")
