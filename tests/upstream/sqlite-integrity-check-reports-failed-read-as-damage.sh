#!/usr/bin/env bash
# SQLite 3.54.1 (conda-forge): if one read fails during `PRAGMA integrity_check`, the statement
# succeeds and describes the intact file as damaged. For an overflow page, the row does not even
# contain the error code. A second check says `ok`. Needs micromamba and a C compiler.
#
# Output seen:
#   page 2: result 100: *** in database main *** Tree 2 page 2: unable to get the page. error code=266
#   again: result 100: ok
#   page 3: result 100: *** in database main *** Tree 2 page 2 cell 0: failed to get page 3
#   again: result 100: ok
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge libsqlite=3.54.1 >/dev/null
cat >"$work/main.c" <<'C'
#include <sqlite3.h>
#include <stdio.h>

enum { PAGE_BYTES = 4096 };
static const sqlite3_io_methods *original;
static sqlite3_int64 failing_offset;

/* Fails one read of one page. */
static int read_page(sqlite3_file *file, void *buffer, int size, sqlite3_int64 offset) {
    if (offset != failing_offset) return original->xRead(file, buffer, size, offset);
    failing_offset = -1;
    return SQLITE_IOERR_READ;
}

static void check(sqlite3 *db) {
    sqlite3_stmt *statement;
    sqlite3_prepare_v2(db, "PRAGMA integrity_check(1)", -1, &statement, NULL);
    int result = sqlite3_step(statement);
    printf("result %d: %s\n", result, sqlite3_column_text(statement, 0));
    sqlite3_finalize(statement);
}

int main(void) {
    sqlite3 *db;
    sqlite3_open("intact.db", &db);
    sqlite3_exec(db, "CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(6000))", NULL, NULL, NULL);
    sqlite3_close(db);
    for (int page = 2; page <= 3; page++) {
        sqlite3_file *file;
        sqlite3_open("intact.db", &db);
        sqlite3_file_control(db, "main", SQLITE_FCNTL_FILE_POINTER, &file);
        original = file->pMethods;
        sqlite3_io_methods methods = *original;
        methods.xRead = read_page;
        file->pMethods = &methods;
        failing_offset = (page - 1) * PAGE_BYTES;
        printf("page %d: ", page);
        check(db);
        printf("again: ");
        check(db);
        sqlite3_close(db);
    }
}
C
cd "$work"
cc main.c -Ienv/include -Lenv/lib -Wl,-rpath,"$work/env/lib" -lsqlite3 -o main
./main | sed -z 's/\*\*\*\n/*** /g' | tee output
diff - output <<'EXPECTED'
page 2: result 100: *** in database main *** Tree 2 page 2: unable to get the page. error code=266
again: result 100: ok
page 3: result 100: *** in database main *** Tree 2 page 2 cell 0: failed to get page 3
again: result 100: ok
EXPECTED
