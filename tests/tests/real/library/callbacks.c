/* Leaves each kind of callback by longjmp, as Ruby does for an exception. Afterwards the connection must still
 * answer for the cluster. Usage: callbacks POINTER_FILE, whose database must be empty. */
#include <assert.h>
#include <setjmp.h>
#define SQLITE_CORE
#include <sqlite3ext.h>

static jmp_buf target;

static int leave() { longjmp(target, 1); }

static void run(sqlite3 *db, const char *sql) { assert(sqlite3_exec(db, sql, 0, 0, 0) == SQLITE_OK); }

static void fails(sqlite3 *db, const char *sql) { assert(sqlite3_exec(db, sql, 0, 0, 0) == SQLITE_ERROR); }

static sqlite3_stmt *prepare(sqlite3 *db, const char *sql) {
    sqlite3_stmt *stmt;
    assert(sqlite3_prepare_v2(db, sql, -1, &stmt, 0) == SQLITE_OK);
    return stmt;
}

static int only_value(sqlite3_stmt *stmt) {
    assert(sqlite3_step(stmt) == SQLITE_ROW);
    int value = sqlite3_column_int(stmt, 0);
    assert(sqlite3_step(stmt) == SQLITE_DONE);
    return value;
}

/* Runs its argument, and returns the result code. */
static void nested(sqlite3_context *context, int count, sqlite3_value **values) {
    const char *sql = (const char *)sqlite3_value_text(values[0]);
    sqlite3_result_int(context, sqlite3_exec(sqlite3_context_db_handle(context), sql, 0, 0, 0));
}

static void origin(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_result_int(context, sqlite3_value_frombind(*values));
}

static void pointer(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_result_pointer(context, &target, "target", 0);
}

static int extension(sqlite3 *db, char **message, const sqlite3_api_routines *routines) {
    routines->create_function(db, "upper", 1, SQLITE_UTF8, 0, nested, 0, 0);
    return sqlite3_exec(db, "PRAGMA foreign_keys = ON", 0, 0, message);
}

enum { BUSY, PROGRESS, FUNCTION, AUTHORIZER, TRACE, ROW, DESTRUCTOR, KINDS };

static void provoke(sqlite3 *db, int kind, sqlite3_stmt *volatile *stmt) {
    const char *sql = "DELETE FROM t WHERE id IS NOT ?";
    switch (kind) {
    case BUSY: sqlite3_busy_handler(db, (void *)leave, 0); break;
    case PROGRESS:
        sqlite3_progress_handler(db, 1000, (void *)leave, 0);
        sql = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
        break;
    case FUNCTION: sql = "DELETE FROM t WHERE leave()"; break;
    case AUTHORIZER: sqlite3_set_authorizer(db, (void *)leave, 0); break;
    case TRACE: sqlite3_trace_v2(db, SQLITE_TRACE_STMT, (void *)leave, 0); break;
    case ROW: sqlite3_exec(db, "SELECT 1", (void *)leave, 0, 0); break;
    }
    sqlite3_stmt *prepared = prepare(db, sql);
    if (kind != DESTRUCTOR) sqlite3_step(*stmt = prepared);
    else sqlite3_bind_text(prepared, 1, "x", 1, (void *)leave), sqlite3_finalize(prepared);
    assert(!"the callback was not called");
}

int main(int count, char **arguments) {
    sqlite3 *db, *other;
    assert(count == 2 && sqlite3_open(arguments[1], &other) == SQLITE_OK);
    run(other, "CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    /* EXPLAIN does not change whether a statement counts as read-only. */
    assert(!sqlite3_stmt_readonly(prepare(other, "EXPLAIN DELETE FROM t")));
    assert(sqlite3_stmt_readonly(prepare(other, "EXPLAIN QUERY PLAN SELECT * FROM t")));
    for (volatile int kind = 0; kind < KINDS; kind++) {
        sqlite3_open(arguments[1], &db);
        sqlite3_create_function(db, "leave", 0, SQLITE_UTF8, 0, (void *)leave, 0, 0);
        sqlite3_stmt *insert = prepare(db, "INSERT INTO t(v) VALUES(?) RETURNING id"), *volatile left = 0;
        if (kind == BUSY) run(other, "BEGIN IMMEDIATE");
        if (!setjmp(target)) provoke(db, kind, &left);
        if (kind == BUSY) run(other, "COMMIT");
        sqlite3_busy_timeout(db, 60000);
        sqlite3_progress_handler(db, 0, 0, 0);
        sqlite3_set_authorizer(db, 0, 0);
        sqlite3_trace_v2(db, 0, 0, 0);
        assert(!left || sqlite3_step(left) == SQLITE_MISUSE);
        sqlite3_bind_int(insert, 1, 222);
        assert(only_value(insert) == kind + 1);
        assert(only_value(prepare(other, "SELECT count(*) FROM t WHERE v = 222")) == kind + 1);
    }
    /* SQL in a function cannot escape from the statement that has called it. */
    sqlite3_create_function(other, "nested", 1, SQLITE_UTF8, 0, nested, 0, 0);
    run(other, "BEGIN");
    fails(other, "SELECT nested('ROLLBACK')");
    fails(other, "SELECT nested('DROP TABLE t')");
    fails(other, "INSERT INTO t(v) VALUES(nested('DELETE FROM t'))");
    assert(only_value(prepare(other, "SELECT nested('DELETE FROM t')")) == SQLITE_OK);
    run(other, "COMMIT");
    /* An automatic extension reaches both kinds of connection. */
    sqlite3_auto_extension((void *)extension);
    for (int is_remote = 0; is_remote < 2; is_remote++) {
        assert(sqlite3_open(is_remote ? arguments[1] : ":memory:", &db) == SQLITE_OK);
        assert(only_value(prepare(db, "PRAGMA foreign_keys")) == 1);
        assert(only_value(prepare(db, "SELECT upper('nonsense')")) == SQLITE_ERROR);
    }
    assert(sqlite3_cancel_auto_extension((void *)extension) == 1);
    assert(sqlite3_bind_pointer(prepare(other, "SELECT ?"), 1, &db, "db", 0) == SQLITE_ERROR);
    /* What does not travel between the program and the server. */
    sqlite3_create_function(other, "origin", 1, SQLITE_UTF8, 0, origin, 0, 0);
    sqlite3_create_function(other, "pointer", 0, SQLITE_UTF8, 0, pointer, 0, 0);
    sqlite3_create_function(other, "hex", 1, SQLITE_UTF8, 0, 0, 0, 0);
    fails(other, "SELECT origin(?)"), fails(other, "SELECT pointer()"), fails(other, "SELECT hex(1)");
    /* A hook that a write would bypass makes it fail. */
    sqlite3_update_hook(other, (void *)leave, 0);
    assert(sqlite3_exec(other, "DELETE FROM t", 0, 0, 0) == SQLITE_ERROR);
    sqlite3_update_hook(other, 0, 0);
    assert(sqlite3_exec(other, "BEGIN; DELETE FROM t", 0, 0, 0) == SQLITE_OK);
    sqlite3_commit_hook(other, (void *)leave, 0);
    assert(sqlite3_exec(other, "COMMIT", 0, 0, 0) == SQLITE_ERROR && !sqlite3_get_autocommit(other));
    return 0;
}
