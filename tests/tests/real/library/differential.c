/* Makes random calls on an SQLite file and on a cluster, and fails if anything observable differs.
 * Usage: differential FILE POINTER_FILE SEED CALLS. Both databases must be empty. */
#include <sqlite3.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define COUNT(array) (sizeof array / sizeof *array)
enum { SLOTS = 4, BLOBS = 2, TRANSCRIPT_BYTES = 1 << 16 };

typedef struct {
    const char *path;
    sqlite3 *db, *other;
    int effects;
    sqlite3_stmt *slots[SLOTS];
    unsigned long long random;
    char seen[TRANSCRIPT_BYTES];
} Side;

static const char *SCHEMA =
    "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT UNIQUE, b CHECK (b IS NOT 7));"
    "CREATE TABLE c(t INT NOT NULL REFERENCES t DEFERRABLE INITIALLY DEFERRED);"
    "CREATE TABLE log(id); CREATE TRIGGER gone AFTER DELETE ON t BEGIN"
    "  INSERT INTO log VALUES(old.id); DELETE FROM c WHERE t = old.id; END;"
    "CREATE TABLE b(id INTEGER PRIMARY KEY AUTOINCREMENT, data BLOB CHECK (data != x'6161'),"
    "  words TEXT NOT NULL COLLATE NOCASE DEFAULT 'some words', tag UNIQUE, n DEFAULT 0);"
    "CREATE TRIGGER changed AFTER UPDATE ON b BEGIN INSERT INTO log VALUES(-new.id); END;"
    "INSERT INTO b(data, tag) VALUES(zeroblob(2), x'01'), (zeroblob(9), x'02'), (NULL, 3), (x'', 4);"
    "PRAGMA journal_mode = WAL";

/* Queries sort, because SQLite leaves open whether a scan sees the writes between its steps. */
static const char *STATEMENTS[] = {
    "SELECT * FROM t ORDER BY +id LIMIT 5",
    "SELECT a AS \"\xe9\x83\xa8\", b FROM t WHERE id > ? ORDER BY -id LIMIT 3; -- rest",
    "SELECT ?, :x, ?4, :x, @y, $z, '?;'",
    "SELECT typeof(?1), ?1, length(?2); SELECT 2",
    "SELECT count(*), max(id), last_insert_rowid(), changes() FROM log",
    "WITH n(i) AS (VALUES (1), (?), (x'')) SELECT i FROM n",
    "SELECT abs(-9223372036854775807 - 1)",
    "INSERT INTO t(a, b) VALUES(?, ?)",
    "INSERT INTO t VALUES(?, ?, 1.5)",
    "INSERT OR REPLACE INTO t(a, b) VALUES('same', :b)",
    "INSERT OR ROLLBACK INTO t(a) VALUES('same')",
    "INSERT OR FAIL INTO t(b) VALUES(1), (7)",
    "INSERT INTO t(b) VALUES(?), ('12abc') RETURNING id, b",
    "INSERT INTO c VALUES(?)",
    "UPDATE t SET b = ? WHERE id % 3 = 0",
    "DELETE FROM t WHERE id % 2 = 0",
    "DELETE FROM c",
    "SELECT same(?1), upper(?1), same(same(b)) FROM t ORDER BY +id LIMIT 3",
    "SELECT json_array(same(json('[1]'))), tally(id) FROM t GROUP BY id % 2 ORDER BY 2",
    "INSERT OR ROLLBACK INTO c VALUES(same(?))",
    "UPDATE t SET b = same(length(?) + id % 16) WHERE id % 3 = 1",
    "UPDATE t SET b = effect(id) % 9 WHERE id % 5 = 0 AND same(id) AND id > (SELECT max(id) - 20 FROM t)",
    "INSERT OR FAIL INTO t(b) VALUES(effect(1)), (effect(7)), (effect(2))",
    "SELECT last_insert_rowid(), total_changes() AS total",
    "BEGIN", "BEGIN IMMEDIATE", "COMMIT", "END;", "ROLLBACK",
    "SAVEPOINT s", "RELEASE s", "ROLLBACK TO s",
    "SELECT missing FROM t", "SELECT * FROM missing", "SELECT missing()", "SELEC 1", "SELECT (",
    "", " ; /* nothing */", ";; VALUES(1);;",
};

/* These stay open while others run. Each call of `effect` is part of the transcript. */
static const char *CURSORS[] = {
    "SELECT id, n FROM b ORDER BY +id",
    "SELECT id, effect(id), same(id) FROM b",
    "SELECT id FROM b WHERE effect(id) % 2 LIMIT 1",
    "SELECT iif(same(id) % 2, effect(-id), id) FROM b WHERE id > effect(0) % 2",
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT effect(i) + 1 FROM n) SELECT i FROM n",
    "PRAGMA table_info(b)",
    "VALUES (1), (2), (3)",
};
static const char *BESIDE_CURSORS[] = {
    "SELECT count(*) FROM log", "SELECT max(n), effect(count(*)) FROM b", "SELECT effect(1)",
    "INSERT INTO log VALUES(0)", "INSERT INTO log VALUES(effect(5))",
    "BEGIN; SELECT count(*) FROM log; COMMIT",
};
static const char *BESIDE_BLOBS[] = {
    "SELECT hex(data), hex(words) FROM b", "SELECT count(*) FROM log", "INSERT INTO log VALUES(0)",
    "UPDATE b SET n = n + 1, data = zeroblob(length(data)) WHERE id = 2", "BEGIN", "COMMIT", "SAVEPOINT s",
};

static unsigned below(Side *side, unsigned limit) {
    side->random = side->random * 6364136223846793005ULL + 1442695040888963407ULL;
    return (side->random >> 33) % limit;
}

static void note(Side *side, const char *format, ...) {
    size_t used = strlen(side->seen);
    va_list arguments;
    va_start(arguments, format);
    sqlite3_vsnprintf(TRANSCRIPT_BYTES - used, side->seen + used, format, arguments);
    va_end(arguments);
}

static void note_bytes(Side *side, const unsigned char *bytes, int length) {
    note(side, bytes ? " x" : " null");
    for (int at = 0; bytes && at < length; at++) note(side, "%02x", bytes[at]);
}

static void note_result(Side *side, const char *call, int code) {
    note(side, " %s=%d", call, code);
    if (code == SQLITE_OK || code == SQLITE_ROW || code == SQLITE_DONE) return;
    int extended = sqlite3_extended_errcode(side->db);
    /* A server adds to this message when the constraint was checked. */
    int length = strncmp(sqlite3_errmsg(side->db), "FOREIGN KEY", 11) ? 999 : 29;
    if (extended == SQLITE_BUSY_SNAPSHOT) length = strlen("database is locked");
    note(side, " (%d %.*s)", extended, length, sqlite3_errmsg(side->db));
}

/* Returns its argument, and fails for 11. */
static void same(sqlite3_context *context, int count, sqlite3_value **values) {
    if (sqlite3_value_type(*values) != SQLITE_INTEGER || sqlite3_value_int64(*values) != 11)
        return sqlite3_result_value(context, *values);
    sqlite3_result_error(context, "eleven", -1);
    sqlite3_result_error_code(context, SQLITE_RANGE);
}

/* Returns its argument, and more of it with each call. */
static void effect(sqlite3_context *context, int count, sqlite3_value **values) {
    Side *side = sqlite3_user_data(context);
    note(side, " effect(%s)", sqlite3_value_text(*values));
    sqlite3_result_int64(context, sqlite3_value_int64(*values) + (++side->effects % 5 == 0));
}

static void tally(sqlite3_context *context, int count, sqlite3_value **values) {
    *(int *)sqlite3_aggregate_context(context, sizeof(int)) += sqlite3_value_int(*values) % 100;
}

static void end_tally(sqlite3_context *context) {
    sqlite3_result_int(context, *(int *)sqlite3_aggregate_context(context, sizeof(int)));
}

/* Changes options. That expires the statements of a file, so none may be running. */
static void configure(Side *side) {
    int is_on;
    for (int slot = 0; slot < SLOTS; slot++) sqlite3_reset(side->slots[slot]);
    /* SQLite leaves open whether a pragma acts when it is prepared or when it is stepped, so do both at once. */
    sqlite3_exec(side->db, below(side, 2) ? "PRAGMA empty_result_callbacks = 0" : "PRAGMA empty_result_callbacks = 1", 0, 0, 0);
    sqlite3_db_config(side->db, SQLITE_DBCONFIG_ENABLE_TRIGGER, below(side, 4) > 0, &is_on);
    sqlite3_db_config(side->db, SQLITE_DBCONFIG_DQS_DML, (int)below(side, 3) - 1, &is_on);
    note(side, " dqs=%d %d", is_on, sqlite3_exec(side->db, "SELECT \"quoted\"", 0, 0, 0));
}

static void connect(Side *side) {
    note_result(side, "open", sqlite3_open(side->path, &side->db));
    const int pure = SQLITE_DETERMINISTIC;
    sqlite3_create_function(side->db, "same", 1, SQLITE_UTF8 | SQLITE_SUBTYPE | pure, 0, same, 0, 0);
    sqlite3_create_function(side->db, "effect", 1, SQLITE_UTF8, side, effect, 0, 0);
    sqlite3_create_function(side->db, "tally", 1, SQLITE_UTF8 | pure, 0, 0, tally, end_tally);
    if (below(side, 2)) sqlite3_create_function16(side->db, u"upper", -1, SQLITE_UTF16 | pure, 0, same, 0, 0);
    sqlite3_exec(side->db, "PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF", 0, 0, 0);
}

static void disconnect(Side *side) {
    int code = below(side, 2) ? sqlite3_close_v2(side->db) : sqlite3_close(side->db);
    note(side, " close=%d", code);
    for (int slot = 0; slot < SLOTS; slot++) sqlite3_finalize(side->slots[slot]);
    memset(side->slots, 0, sizeof side->slots);
    if (code != SQLITE_OK) note(side, " close=%d", sqlite3_close(side->db));
}

static void prepare(Side *side, sqlite3_stmt **slot) {
    const char *sql = STATEMENTS[below(side, COUNT(STATEMENTS))], *tail;
    int length = strlen(sql), code, used;
    note_result(side, "finalize", sqlite3_finalize(*slot));
    /* Without a terminator, so that valgrind sees any read beyond the length. */
    char *copy = memcpy(malloc(length), sql, length);
    if (below(side, 3)) {
        code = sqlite3_prepare_v3(side->db, copy, length, below(side, 2), slot, &tail);
        used = tail - copy;
    } else {
        unsigned short wide[200] = {0};
        for (int at = 0; at < length; at++) wide[at] = (unsigned char)sql[at];
        code = sqlite3_prepare16_v2(side->db, wide, -1, slot, (const void **)&tail);
        used = tail - (char *)wide;
    }
    free(copy);
    note_result(side, sql, code);
    note(side, " null=%d used=%d", !*slot, code == SQLITE_OK ? used : 0);
}

static int bind(Side *side, sqlite3_stmt *stmt, int at) {
    static const char *TEXTS[] = {"", "3", "it's, (a)", "same", "2.5e1x", "\xc3\xa9", "\xff!"};
    switch (below(side, 9)) {
    case 0: return sqlite3_bind_null(stmt, at);
    case 1: return sqlite3_bind_double(stmt, at, below(side, 40) / 4.0 - 2);
    case 2: return sqlite3_bind_text(stmt, at, strdup(TEXTS[below(side, COUNT(TEXTS))]), -1, free);
    case 3: return sqlite3_bind_text16(stmt, at, u"\u00e9\0b", 2 * below(side, 4), SQLITE_STATIC);
    case 4: return sqlite3_bind_blob(stmt, at, "1\0\xff", below(side, 4), SQLITE_TRANSIENT);
    case 5: return sqlite3_bind_zeroblob(stmt, at, below(side, 3));
    case 6: return sqlite3_bind_int64(stmt, at, -(1LL << below(side, 63)));
    default: return sqlite3_bind_int(stmt, at, below(side, 12));
    }
}

static void read_column(Side *side, sqlite3_stmt *stmt, int at) {
    const void *bytes;
    note(side, " type=%d", sqlite3_column_type(stmt, at));
    switch (below(side, 5)) {
    case 0: return note(side, " %lld %d", sqlite3_column_int64(stmt, at), sqlite3_column_int(stmt, at));
    case 1: return note(side, " %!.17g", sqlite3_column_double(stmt, at));
    case 2: bytes = sqlite3_column_text(stmt, at); break;
    case 3: bytes = sqlite3_column_blob(stmt, at); break;
    default:
        bytes = sqlite3_column_text16(stmt, at);
        return note_bytes(side, bytes, sqlite3_column_bytes16(stmt, at));
    }
    note_bytes(side, bytes, sqlite3_column_bytes(stmt, at));
}

static void step(Side *side, sqlite3_stmt *stmt) {
    int code;
    /* A file commits a write at its last step, and a cluster at its first. */
    do {
        note_result(side, sqlite3_sql(stmt), code = sqlite3_step(stmt));
        for (int at = -1; at <= sqlite3_data_count(stmt); at++) read_column(side, stmt, at);
    } while (code == SQLITE_ROW && !sqlite3_stmt_readonly(stmt));
    /* SQLite leaves a COMMIT that a foreign key has failed running until it is reset. */
    if ((code & 0xff) == SQLITE_CONSTRAINT && sqlite3_stmt_readonly(stmt)) sqlite3_reset(stmt);
}

static void inspect(Side *side, sqlite3_stmt *stmt) {
    note(side, " %Q %z busy=%d readonly=%d :x=%d", sqlite3_sql(stmt), sqlite3_expanded_sql(stmt),
         sqlite3_stmt_busy(stmt), sqlite3_stmt_readonly(stmt), sqlite3_bind_parameter_index(stmt, ":x"));
    for (int at = 0; at <= sqlite3_bind_parameter_count(stmt); at++)
        note(side, " %Q", sqlite3_bind_parameter_name(stmt, at));
    for (int at = -1; at <= sqlite3_column_count(stmt); at++) {
        note(side, " %Q %Q", sqlite3_column_name(stmt, at), sqlite3_column_decltype(stmt, at));
        note(side, " %Q.%Q", sqlite3_column_table_name(stmt, at), sqlite3_column_origin_name(stmt, at));
        note_bytes(side, sqlite3_column_name16(stmt, at), 4);
    }
    for (stmt = 0; (stmt = sqlite3_next_stmt(side->db, stmt));) note(side, " %.9s", sqlite3_sql(stmt));
}

static int on_row(void *side, int width, char **values, char **names) {
    for (int at = 0; at < width; at++) note(side, " %s=%Q", names[at], values ? values[at] : "none");
    return below(side, 8) == 0;
}

static void execute(Side *side) {
    const char *first = STATEMENTS[below(side, COUNT(STATEMENTS))];
    char *script = sqlite3_mprintf("%s\n;%s", first, STATEMENTS[below(side, COUNT(STATEMENTS))]), *error;
    note_result(side, script, sqlite3_exec(side->db, script, below(side, 4) ? on_row : 0, side, &error));
    note(side, " %.29z", error);
    sqlite3_free(script);
}

static int on_every_row(void *side, int width, char **values, char **names) {
    return on_row(side, width, values, names), 0;
}

static void run(Side *side, const char *sql) {
    note_result(side, sql, sqlite3_exec(side->db, sql, on_every_row, side, 0));
}

static void end_all(Side *side) {
    for (int slot = 0; slot < SLOTS; slot++) sqlite3_reset(side->slots[slot]);
    sqlite3_exec(side->db, "ROLLBACK", 0, 0, 0);
}

/* Steps cursors between other statements, and between the writes of another connection. */
static void use_cursors(Side *side) {
    sqlite3_stmt *cursors[2];
    end_all(side);
    for (int at = 0; at < 2; at++)
        sqlite3_prepare_v2(side->db, CURSORS[below(side, COUNT(CURSORS))], -1, &cursors[at], 0);
    for (int turn = 0; turn < 12; turn++) switch (below(side, 6)) {
    case 0: note(side, " other=%d", sqlite3_exec(side->other, "UPDATE b SET n = n + 1", 0, 0, 0)); break;
    case 1: case 2: run(side, BESIDE_CURSORS[below(side, COUNT(BESIDE_CURSORS))]); break;
    default: step(side, cursors[below(side, 2)]);
    }
    for (int at = 0; at < 2; at++) sqlite3_finalize(cursors[at]);
}

static void reopen(Side *side, sqlite3_blob *blob, int row) {
    int code = sqlite3_blob_reopen(blob, row);
    /* For an expired handle, SQLite keeps the message of an earlier call. */
    if (code == SQLITE_ABORT) note(side, " expired");
    else note_result(side, "reopen", code);
}

static void use_blobs(Side *side) {
    static const char *COLUMNS[] = {"data", "data", "data", "words", "tag", "n", "missing"};
    sqlite3_blob *blobs[BLOBS] = {0};
    if (below(side, 2)) end_all(side);
    for (int turn = 0; turn < 14; turn++) {
        sqlite3_blob **blob = &blobs[below(side, BLOBS)];
        unsigned char bytes[4] = "aab\xff";
        int choice = below(side, 10), row = 1 + below(side, 2) + 3 * (below(side, 9) == 0) - (below(side, 19) == 0);
        int length = below(side, 5), offset = below(side, 2) ? 0 : below(side, 8);
        if (!*blob) {
            const char *column = COLUMNS[below(side, COUNT(COLUMNS))];
            note_result(side, column, sqlite3_blob_open(side->db, "main", "b", column, row, below(side, 3), blob));
        } else if (choice < 3) note_result(side, "write", sqlite3_blob_write(*blob, bytes, length < 4 ? length : 2, offset));
        else if (choice < 5) note_result(side, "read", sqlite3_blob_read(*blob, bytes, length % 4, offset)), note_bytes(side, bytes, 4);
        else if (choice < 6) reopen(side, *blob, row);
        else if (choice < 7) note(side, " close=%d", sqlite3_blob_close(*blob)), *blob = 0;
        else run(side, BESIDE_BLOBS[below(side, COUNT(BESIDE_BLOBS))]);
        note(side, " bytes=%d autocommit=%d", sqlite3_blob_bytes(*blob), sqlite3_get_autocommit(side->db));
    }
    for (int at = 0; at < BLOBS; at++) note(side, " close=%d", sqlite3_blob_close(blobs[at]));
}

static void describe_column(Side *side) {
    static const char *TABLES[] = {"t", "B", "c", "missing"}, *COLUMNS[] = {"id", "t", "WORDS", "oid", "a", 0};
    const char *table = TABLES[below(side, COUNT(TABLES))], *column = COLUMNS[below(side, COUNT(COLUMNS))];
    const char *type, *collation, *schema = below(side, 2) ? "main" : 0;
    int flags[3];
    note_result(side, table, sqlite3_table_column_metadata(side->db, schema, table, column, &type, &collation,
                                                           flags, flags + 1, flags + 2));
    note(side, " %Q %Q %Q %d %d %d", column, type, collation, flags[0], flags[1], flags[2]);
}

static void call(Side *side) {
    sqlite3_stmt **slot = &side->slots[below(side, SLOTS)];
    unsigned choice = below(side, 105);
    if (choice < 15 || !*slot) prepare(side, slot);
    else if (choice < 35)
        for (int at = below(side, 3); at < 6; at++) note_result(side, "bind", bind(side, *slot, at));
    else if (choice < 70) step(side, *slot);
    else if (choice < 78) note_result(side, "reset", sqlite3_reset(*slot));
    else if (choice < 86) inspect(side, *slot);
    else if (choice < 94) execute(side);
    else if (choice < 95) configure(side);
    else if (choice < 96) sqlite3_reset(*slot), sqlite3_clear_bindings(*slot);
    else if (choice < 98) sqlite3_extended_result_codes(side->db, below(side, 2));
    else if (choice < 99) sqlite3_set_last_insert_rowid(side->db, below(side, 99));
    else if (choice < 100) disconnect(side), connect(side);
    else if (choice < 102) use_cursors(side);
    else if (choice < 104) use_blobs(side);
    else describe_column(side);
    sqlite3 *db = side->db;
    note(side, " autocommit=%d changes=%d total=%d rowid=%lld", sqlite3_get_autocommit(db),
         sqlite3_changes(db), sqlite3_total_changes(db), sqlite3_last_insert_rowid(db));
}

int main(int count, char **arguments) {
    static Side sides[2];
    if (count != 5) return 2;
    for (Side *side = sides; side < sides + 2; side++) {
        *side = (Side){.path = arguments[1 + (side - sides)], .random = atoll(arguments[3])};
        connect(side);
        sqlite3_open(side->path, &side->other);
        if (sqlite3_exec(side->db, SCHEMA, 0, 0, 0)) return puts(sqlite3_errmsg(side->db)), 1;
    }
    for (int number = 0; number < atoi(arguments[4]); number++) {
        for (Side *side = sides; side < sides + 2; side++) side->seen[0] = 0, call(side);
        if (strcmp(sides[0].seen, sides[1].seen) == 0) continue;
        printf("call %d differs\nfile:   %s\ncluster:%s\n", number, sides[0].seen, sides[1].seen);
        return 1;
    }
    for (Side *side = sides; side < sides + 2; side++) disconnect(side), sqlite3_close(side->other);
    /* The registry would keep a forgotten handle reachable, so valgrind would not report it. */
    printf("SQLite holds %lld bytes\n", sqlite3_memory_used());
    return 0;
}
