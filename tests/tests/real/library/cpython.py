"""Runs CPython's `test_sqlite3` with a new database of the cluster in place of each `:memory:`.

Usage: cpython.py DATA_DIRECTORY, beside an `app.quorate` that names the database `demo` of that node.
Prints each test that passes on a file and not on the cluster.
"""

import itertools
import sqlite3
import subprocess
import sys
import unittest
from pathlib import Path

MODULES = "backup dbapi dump factory hooks regression transactions types userfunctions"
PASSES_MIN = 407
connect, numbers = sqlite3.connect, itertools.count()


def new_file():
    return f"t{next(numbers)}.db"


def new_database():
    name = f"t{next(numbers)}"
    subprocess.run(["quorate", "db", "create", name, "--data", sys.argv[1]], check=True, capture_output=True)
    Path(f"{name}.quorate").write_text(Path("app.quorate").read_text().replace("/demo", f"/{name}"))
    return f"{name}.quorate"


class Result(unittest.TestResult):
    def __init__(self, create):
        super().__init__()
        self.passed = set()
        sqlite3.connect = lambda database, *rest, **options: connect(
            create() if database == ":memory:" else database, *rest, **options)
        names = [f"test.test_sqlite3.test_{name}" for name in MODULES.split()]
        unittest.defaultTestLoader.loadTestsFromNames(names).run(self)

    def addSuccess(self, test):
        self.passed.add(test.id())


file, cluster = Result(new_file), Result(new_database)
problems = {test.id().split()[0]: trace for test, trace in cluster.errors + cluster.failures}
for name in sorted(file.passed - cluster.passed):
    print(name.removeprefix("test.test_sqlite3."), problems.get(name, "skipped").strip().splitlines()[-1])
count = len(file.passed & cluster.passed)
print(f"{count} of {len(file.passed)} pass")
sys.exit(count < PASSES_MIN)
