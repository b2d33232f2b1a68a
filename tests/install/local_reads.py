"""Fails unless the installed client library reads without a request to the node."""

import re
import sqlite3
from pathlib import Path
from urllib.request import Request, urlopen


def requests_served():
    token = Path("/var/lib/quorate/admin.token").read_text().strip()
    request = Request("http://127.0.0.1:2480/metrics", headers={"Authorization": f"Bearer {token}"})
    return int(re.search(rb"\nquorate_client_requests_total (\d+)", urlopen(request).read())[1])


database = sqlite3.connect("/demo.quorate")
for _ in range(20):
    before = requests_served()
    assert database.execute("SELECT value FROM t").fetchall() == [("stored",)]
assert requests_served() == before, "the last read was not local"
