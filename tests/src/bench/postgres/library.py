"""The client of `bench library`. Variants take turns, and each ratio compares turns of one round."""

import multiprocessing
import os
import random
import sqlite3
import statistics
import sys
import time
from pathlib import Path

import django
import psycopg
from django.conf import settings
from django.db import models

os.chdir(Path(__file__).parent)
POSTGRES = "PostgreSQL"
FILES = {
    "plain file": "plain.db",
    "local, at a follower": "local.quorate",
    "remote, at the owner": "owner.quorate",
    "remote, at a follower": "follower.quorate",
}


def connect(variant):
    """Returns a cursor in autocommit mode."""
    if variant == POSTGRES:
        return psycopg.connect(host="127.0.0.1", user="postgres", autocommit=True, prepare_threshold=0).cursor()
    return sqlite3.connect(FILES[variant], isolation_level=None, timeout=60).cursor()


def statement(variant, sql, cursor=None):
    """Returns a function that runs a prepared statement for a random account."""
    cursor = cursor or connect(variant)
    if variant == POSTGRES:
        sql = sql.replace("?", "%s")
    return lambda: cursor.execute(sql, (random.randint(1, ACCOUNTS),))


def point_read(variant):
    run = statement(variant, "SELECT abalance FROM pgbench_accounts WHERE aid = ?")
    return lambda: run().fetchall()[0]


def write_steadily(variant, count):
    run = statement(variant, "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = ?")
    run()
    began = time.monotonic()
    while True:
        count.value += 1
        time.sleep(max(0, began + count.value / 200 - time.monotonic()))
        run()


def page(variant):
    accounts = Account.objects.using(variant)

    def render():
        for _ in range(20):
            account = accounts.get(aid=random.randint(1, ACCOUNTS))
        account.abalance += 1
        account.save()

    return render


def transaction(variant):
    cursor = connect(variant)
    read = statement(variant, "SELECT abalance FROM pgbench_accounts WHERE aid = ?", cursor)
    update = statement(variant, "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = ?", cursor)
    insert = statement(variant, "INSERT INTO events (aid) VALUES (?) RETURNING id", cursor)

    def run():
        cursor.execute("BEGIN" if variant == POSTGRES else "BEGIN IMMEDIATE")
        for _ in range(3):
            read().fetchall()[0]
        update()
        insert().fetchall()[0]
        cursor.execute("COMMIT")

    return run


def turn_of_processes(variant, workload):
    """Returns the operations per second of eight processes, each with a connection of its own."""
    context = multiprocessing.get_context("fork")
    ready, total = context.Barrier(8, timeout=120), context.Value("i")

    def work():
        operation = workload(variant)
        for _ in range(5):
            operation()
        ready.wait()
        end, count = time.monotonic() + 1, 0
        while operation() or time.monotonic() < end:
            count += 1
        with total.get_lock():
            total.value += count

    processes = [context.Process(target=work) for _ in range(8)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    return total.value, 0


def turn(variant, operation, has_writer):
    """Returns the operations and the background writes per second."""
    writes = multiprocessing.RawValue("i")
    writer = multiprocessing.get_context("fork").Process(target=write_steadily, args=(variant, writes))
    if has_writer:
        writer.start()
        while writer.is_alive() and not writes.value:
            time.sleep(0.001)
    began, count = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - began) < 0.5:
        operation()
        count += 1
    if has_writer:
        assert writer.is_alive()
        writer.kill()
        writer.join()
    return count / elapsed, writes.value / elapsed


def compare(title, workload, has_writer=False):
    operations = {variant: workload(variant) for variant in [POSTGRES, *FILES]}
    report(title, lambda name: turn(name, operations[name], has_writer), has_writer)


def report(title, take_turn, has_writer=False):
    variants = [POSTGRES, *FILES]
    run_round = lambda: {name: take_turn(name) for name in variants}
    run_round()
    rounds = [run_round() for _ in range(int(sys.argv[1]))]
    print(f"\n{title:<44} per second  ratio (min, max)")
    for name in variants:
        rate, writes = (statistics.median(it[name][at] for it in rounds) for at in (0, 1))
        ratios = [it[name][0] / it[POSTGRES][0] for it in rounds]
        spread = f"{statistics.median(ratios):5.2f} ({min(ratios):.2f}, {max(ratios):.2f})"
        print(f"  {name:<42} {rate:10.0f}  {spread}", f"{writes:.0f} writes/s" * has_writer, flush=True)


plain = sqlite3.connect("plain.db")
plain.executescript(Path("setup.sql").read_text() + "; PRAGMA journal_mode = WAL")
[(ACCOUNTS,)] = plain.execute("SELECT max(aid) FROM pgbench_accounts")
plain.close()
databases = {name: {"ENGINE": "django.db.backends.sqlite3", "NAME": it} for name, it in FILES.items()}
databases[POSTGRES] = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "127.0.0.1",
    "NAME": "postgres",
    "USER": "postgres",
    "OPTIONS": {"server_side_binding": True, "prepare_threshold": 0},
}
settings.configure(DATABASES={"default": {}, **databases})
django.setup()


class Account(models.Model):
    aid = models.IntegerField(primary_key=True)
    abalance = models.IntegerField()

    class Meta:
        app_label, db_table = "bench", "pgbench_accounts"


print(f"Django {django.__version__}, psycopg {psycopg.__version__} ({psycopg.pq.__impl__}), {ACCOUNTS} rows")
# First, because a process must not fork while it has a connection to a plain file.
report("Transactions of 8 processes", lambda name: turn_of_processes(name, transaction))
compare("Point reads", point_read)
compare("Point reads beside 200 writes a second", point_read, has_writer=True)
compare("Django: 20 queries and one write", page)
