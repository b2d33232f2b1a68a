"""sqlite-vec's side of `bench vectors`.

Arguments: the virtual environment that has it, its file, a function below and its arguments.
"""

import array
import json
import random
import sqlite3
import sys
import time
from pathlib import Path


def create(plain, rows, dimensions):
    """Stores the same vectors in an ordinary file and in a vec0 table for each metric."""
    random.seed(1)
    db.execute("ATTACH ? AS plain", [plain])
    db.execute(f"CREATE TABLE plain.docs(id INTEGER PRIMARY KEY, e F32_BLOB({dimensions}))")
    for _ in range(int(rows)):
        vector = array.array("f", [random.random() - 0.5 for _ in range(int(dimensions))])
        db.execute("INSERT INTO docs(e) VALUES(?)", [vector.tobytes()])
    for metric in ["cosine", "l2"]:
        column = f"e float[{dimensions}] distance_metric={metric}"
        db.execute(f"CREATE VIRTUAL TABLE {metric} USING vec0({column})")
        db.execute(f"INSERT INTO {metric}(rowid, e) SELECT * FROM docs")
    db.commit()


def search(metric, rowid):
    """Prints the milliseconds and the result of a search on a warm connection."""
    vector = db.execute(f"SELECT e FROM {metric} WHERE rowid = ?", [int(rowid)]).fetchone()
    for _ in range(3):
        started = time.perf_counter()
        found = sorted(db.execute(f"SELECT rowid FROM {metric} WHERE e MATCH ? AND k = 10", vector))
    print(json.dumps([(time.perf_counter() - started) * 1000, found]))


db = sqlite3.connect(sys.argv[2])
db.enable_load_extension(True)
db.load_extension(str(next(Path(sys.argv[1]).glob("lib/*/site-packages/sqlite_vec/vec0.so"))))
{"create": create, "search": search}[sys.argv[3]](*sys.argv[4:])
