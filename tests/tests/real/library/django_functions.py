"""Gives each function that `prefer-server = *` covers many arguments, in Django and on a server."""

import itertools
import sqlite3
import sys

from django.conf import settings

settings.configure(USE_TZ=True)
from django.db.backends.sqlite3._functions import register  # noqa: E402

TEXTS = [None, "", "a", "Zoë 😀", "ab\0c", " 12 ", 7, 1.5, b"ab"]
NUMBERS = [None, 0, 1, 3, 9, -2, 2.0, "3"]
TIMES = [None, "", "x", 5, "00:00:00", "23:59:59.999999", "1:2", "01:02:03.5", "01:02:03,25", "24:00:00", "010203",
         "01:02:03+02:00", "12", "01:02:03.1234567"]
CASES = {
    "bitxor": [[*NUMBERS, -(1 << 63)]] * 2,
    "django_time_diff": [TIMES] * 2,
    "repeat": [TEXTS, NUMBERS],
    **dict.fromkeys(["lpad", "rpad"], [TEXTS, NUMBERS, TEXTS]),
    **dict.fromkeys(["reverse", "md5", "sha1", "sha224", "sha256", "sha384", "sha512"], [TEXTS]),
}
file, cluster = sqlite3.connect(":memory:"), sqlite3.connect("app.quorate", isolation_level=None)
register(file), register(cluster)
cluster.execute("CREATE TABLE t(a)")


def result(db, name, arguments):
    try:
        return repr(db.execute(f"SELECT {name}({','.join('?' * len(arguments))})", arguments).fetchone())
    except (sqlite3.Error, MemoryError):
        return None


def is_covered(name, width):
    """Only a server's function can be in an index."""
    try:
        return cluster.execute(f"CREATE INDEX i_{name} ON t({name}({','.join('a' * width)}))") is not None
    except sqlite3.Error:
        return False


functions = file.execute("SELECT name, narg FROM pragma_function_list WHERE NOT builtin AND narg >= 0").fetchall()
covered = [name for name, width in functions if width and is_covered(name, width)]
problems = [f"{name} is not compared" for name in covered if name not in CASES]
for name in filter(CASES.__contains__, covered):
    results = [(it, result(file, name, it), result(cluster, name, it)) for it in itertools.product(*CASES[name])]
    problems += [f"{name}{arguments}: {own} in Django, {found} on the server"
                 for arguments, own, found in results if found not in (own, None)][:8]
    assert sum(own == found != "(None,)" and own is not None for _, own, found in results) >= 4, name
assert "md5" in covered and "regexp" not in covered
sys.exit("\n".join(problems) or 0)
