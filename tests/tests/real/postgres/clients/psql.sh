#!/usr/bin/env bash
# psql runs SQLite's SQL, loads and writes files, and is told what it cannot do.
set -euo pipefail

sql() { psql --no-psqlrc --no-align --tuples-only --set ON_ERROR_STOP=1 --set VERBOSITY=verbose "$@"; }
is() { diff <(sql --command "$1") <(printf '%s\n' "$2"); }
fails() {
    local output
    if output=$(sql --command "$1" 2>&1) || [[ $output != *"$2"* ]]; then
        echo "$1: $output" >&2 && return 1
    fi
}

sql --quiet --command 'DROP TABLE IF EXISTS p; CREATE TABLE p (id INTEGER PRIMARY KEY, s TEXT, r REAL, b BLOB)'
is "INSERT INTO p (s, r, b) VALUES ('é', 2.5, x'00ff') RETURNING *" $'1|é|2.5|\\x00ff\nINSERT 0 1'
is "SELECT count(*), avg(r), sqlite_version() > '3' FROM p" '1|2.5|t'
fails "DELETE FROM p; INSERT INTO p (id) VALUES ('x')" 42804
is 'SELECT count(*) FROM p' 1
for foreign in '\dt' '\d p' 'SELECT now()' 'SELECT id::text FROM p' 'LISTEN a' 'CREATE TABLE s (id SERIAL)'; do
    fails "$foreign" "SQLite's SQL"
done

printf '\xef\xbb\xbf"id",s,r,b\r\n2,"a,""b""\nc",1e3,\\x41\r\n3,"",,\r\n4,,0.5,' >in.csv
is '\copy p FROM in.csv CSV HEADER' 'COPY 3'
is '\copy (SELECT * FROM p WHERE id > 1) TO STDOUT CSV' $'2,"a,""b""\nc",1000.0,\\x41\n3,"",,\n4,,0.5,'
for format in text csv binary; do
    before=$(sql --command 'SELECT quote(s), quote(r), quote(b) FROM p')
    sql --quiet --command "\\copy p TO out (FORMAT $format)" --command 'DELETE FROM p' \
        --command "\\copy p FROM out (FORMAT $format)"
    is 'SELECT quote(s), quote(r), quote(b) FROM p' "$before"
done

# The bad row comes after several requests.
{ seq 10 200000 | sed 's/$/,some text,1.5,/' && echo 'x,,,'; } >bad.csv
fails '\copy p FROM bad.csv CSV' 'row 199992, column "id"'
fails '\copy p (s) FROM in.csv CSV' 'does not have 1 fields'
printf '9,\xe9,,\n' >latin.csv
fails '\copy p FROM latin.csv CSV' UTF-8
is 'SELECT count(*) FROM p' 4

# psql sends each line by itself.
printf '%s\n' 'CREATE TRIGGER g AFTER INSERT ON p BEGIN' 'SELECT 1;' 'DELETE FROM p;' 'END;' >trigger.sql
if PGAPPNAME=program psql --file trigger.sql 2>&1 | grep -v ERROR; then exit 1; fi
sql --file trigger.sql
is 'SELECT count(*) FROM p' 4
is 'INSERT INTO p DEFAULT VALUES; SELECT count(*) FROM p' $'INSERT 0 1\n0'
