"""pandas reads columns with their types."""

import warnings

import pandas
import psycopg

# It prefers SQLAlchemy, which would speak PostgreSQL's dialect.
warnings.filterwarnings("ignore", "pandas only supports")

with psycopg.connect() as connection:
    connection.execute("DROP TABLE IF EXISTS sales")
    connection.execute("CREATE TABLE sales (shop TEXT, at TIMESTAMP, count INTEGER, price REAL)")
    rows = [("ab"[it % 2], f"2026-03-0{it + 1} 12:00:00", it, it + 0.5) for it in range(4)]
    connection.cursor().executemany("INSERT INTO sales VALUES (%s, %s, %s, %s)", rows)

    frame = pandas.read_sql("SELECT * FROM sales WHERE count >= %s", connection, params=[1])
    assert [it.kind for it in frame.dtypes] == ["O", "M", "i", "f"], frame.dtypes
    assert frame["at"].max() == pandas.Timestamp("2026-03-04 12:00")

    sums = pandas.read_sql("SELECT shop, sum(count) n, avg(price) p FROM sales GROUP BY 1", connection)
    assert sums.to_dict("list") == {"shop": ["a", "b"], "n": [2, 4], "p": [1.5, 2.5]}, sums
    assert [len(it) for it in pandas.read_sql("SELECT * FROM sales", connection, chunksize=3)] == [3, 1]
