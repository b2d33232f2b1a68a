#!/usr/bin/env bash
# Conflicts have the code for a retry, and pgbench's retries lose and repeat nothing.
set -euo pipefail

psql --quiet --command 'DROP TABLE IF EXISTS counter; CREATE TABLE counter (n INTEGER); INSERT INTO counter VALUES (0)'
printf '%s\n' 'BEGIN CONCURRENT;' 'SELECT n FROM counter \gset' 'UPDATE counter SET n = :n + 1;' 'COMMIT;' >conflicts.sql
printf '%s\n' '\startpipeline' 'UPDATE counter SET n = n + 2;' 'UPDATE counter SET n = n - 1;' '\endpipeline' >pipeline.sql
run() { pgbench --no-vacuum --client 4 --transactions 25 --max-tries 1000 --protocol "$1" --file "$2"; }
for protocol in simple extended prepared; do
    run $protocol conflicts.sql
done
run prepared pipeline.sql
test "$(psql --no-align --tuples-only --command 'SELECT n FROM counter')" = 400
