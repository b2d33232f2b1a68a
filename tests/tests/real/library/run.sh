#!/usr/bin/env bash
# Checks which programs and paths `quorate run` reaches, beside an ./app.quorate for an empty database.
set -euxo pipefail
expect() { [ "$("${@:2}")" = "$1" ]; }
fails() { ! "${@:2}" >output 2>&1 && grep -F "$1" output; }
cat >query.c <<'END'
#include <sqlite3.h>
#include <stdio.h>
static int show(void *data, int count, char **values, char **names) { return puts(*values) < 0; }
int main(int count, char **arguments) {
    sqlite3 *db;
    if (!sqlite3_open(arguments[1], &db) && !sqlite3_exec(db, arguments[2], show, 0, 0)) return 0;
    return puts(sqlite3_errmsg(db)) >= 0;
}
END
version=$(sqlite3 :memory: 'SELECT sqlite_version()')
quorate run -- sqlite3 app.quorate "CREATE TABLE t(a); INSERT INTO t VALUES('remote')"

# A program's own SQLite, which differs from the system's in its version, keeps its other files.
mkdir own
LC_ALL=C sed "s/${version//./\\.}/9${version:1}/g" "$(cc -print-file-name=libsqlite3.so)" >own/libsqlite3.so.0
for tags in disable enable; do
    cc -o query query.c -lsqlite3 "-Wl,-rpath,$PWD/own,--$tags-new-dtags"
    expect remote quorate run -- ./query app.quorate 'SELECT * FROM t'
    expect "9${version:1}" quorate run -- quorate run -- ./query plain.db 'SELECT sqlite_version()'
done

# A module with a bundled SQLite still gets its own functions.
echo 'int sqlite3_step(void) { return 7; } int call(void) { return sqlite3_step(); }' >bundled.c
cc -shared -fPIC -o bundled.so bundled.c
expect 7 quorate run -- python3 -c 'import ctypes, sqlite3; print(ctypes.CDLL("./bundled.so").call())'

# A library with as much static thread-local storage as an allocator has.
echo '__thread char cache[6000]; char *get(void) { return cache; }' >tls.c
cc -shared -fPIC -ftls-model=initial-exec -o tls.so tls.c
quorate run -- env LD_PRELOAD="$PWD/tls.so" true

mkdir static
cc -o static/sqlite3 query.c -l:libsqlite3.a -lm
fails 'has its own SQLite built in' quorate run -- static/sqlite3 app.quorate 'SELECT * FROM t'

# In place of such a shell, frameworks get one that reaches the cluster.
shell() { PATH=$PWD/static:$PATH quorate run -- env sqlite3 "$@"; }
shell app.quorate <<<'CREATE TABLE c(t REFERENCES missing); INSERT INTO c VALUES(1);'
expect $'CREATE TABLE t(a);\nCREATE TABLE c(t REFERENCES missing);' shell app.quorate '.schema --nosys'
expect 'remote||1' shell --noheader app.quorate 'SELECT a, NULL, t FROM t, c'
shell app.quorate ".dump 'c'" | grep -Fx 'INSERT INTO c VALUES(1);'
expect "$version" shell plain.db 'SELECT sqlite_version()'

ln -s app.quorate link.db
expect remote quorate run -- ./query link.db 'SELECT * FROM t'
mapped() { quorate run --map own/fixed.db=app.quorate -- bash -c "$1; ./query ${2:-own/fixed.db} 'SELECT * FROM t'"; }
expect remote mapped 'mv own/fixed.db own/fixed.db.corrupt'
expect remote mapped 'ln -s own directory; ln -s directory/fixed.db alias.db; rm own/fixed.db' alias.db
fails 'file is not a database' ./query own/fixed.db 'SELECT * FROM t'
fails 'the file is empty' mapped ': >own/fixed.db'
expect remote mapped 'echo other >own/fixed.db' file:static/../own/fixed.db?mode=ro
