#!/usr/bin/env bash
# SQLite 3.54.1 (conda-forge): when a statement loads the schema, an I/O error in reading
# `sqlite_stat1` rolls back the open transaction, but is not reported. The statement then succeeds in
# autocommit mode, so its change is committed without a COMMIT. The same error in a page of an
# ordinary table fails the statement. Needs micromamba and a C compiler.
#
# Output seen:
#   sqlite_stat1: DELETE returns 0, autocommit 1, rows left 0
#   t: DELETE returns 10, autocommit 1, rows left 1
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge libsqlite=3.54.1 >/dev/null
cat >"$work/main.c" <<'C'
#include <sqlite3.h>
#include <stdio.h>

static const sqlite3_io_methods *original;
static sqlite3_int64 failing_offset;

/* Fails one read of one page. */
static int read_page(sqlite3_file *file, void *buffer, int size, sqlite3_int64 offset) {
    if (offset != failing_offset) return original->xRead(file, buffer, size, offset);
    failing_offset = -1;
    return SQLITE_IOERR_READ;
}

static int query(sqlite3 *db, const char *sql) {
    sqlite3_stmt *statement;
    sqlite3_prepare_v2(db, sql, -1, &statement, NULL);
    int value = sqlite3_step(statement) == SQLITE_ROW ? sqlite3_column_int(statement, 0) : -1;
    sqlite3_finalize(statement);
    return value;
}

/* The argument names the table whose page cannot be read. */
int main(int count, char **arguments) {
    sqlite3 *plain, *failing;
    sqlite3_file *file;
    const char *table = arguments[count - 1];
    sqlite3_open(table, &plain);
    sqlite3_exec(plain, "CREATE TABLE t(a); INSERT INTO t VALUES (1); ANALYZE", NULL, NULL, NULL);
    char *root = sqlite3_mprintf("SELECT rootpage FROM sqlite_schema WHERE name = %Q", table);
    failing_offset = (query(plain, root) - 1) * query(plain, "PRAGMA page_size");

    sqlite3_open(table, &failing);
    sqlite3_file_control(failing, "main", SQLITE_FCNTL_FILE_POINTER, &file);
    original = file->pMethods;
    sqlite3_io_methods methods = *original;
    methods.xRead = read_page;
    file->pMethods = &methods;

    sqlite3_exec(failing, "BEGIN", NULL, NULL, NULL);
    int result = sqlite3_exec(failing, "DELETE FROM t", NULL, NULL, NULL);
    printf("%s: DELETE returns %d, autocommit %d, rows left %d\n", table, result,
           sqlite3_get_autocommit(failing), query(plain, "SELECT count(*) FROM t"));
}
C
cd "$work"
cc main.c -Ienv/include -Lenv/lib -Wl,-rpath,"$work/env/lib" -lsqlite3 -o main
{ ./main sqlite_stat1; ./main t; } | tee output
diff - output <<'EXPECTED'
sqlite_stat1: DELETE returns 0, autocommit 1, rows left 0
t: DELETE returns 10, autocommit 1, rows left 1
EXPECTED
