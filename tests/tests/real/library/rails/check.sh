#!/usr/bin/env bash
# Runs Rails' migrations and some queries on a file and on ./app.quorate, and compares the results.
set -euo pipefail
cp -r "$(dirname "$0")" blog
cd blog
export VERBOSE=false

# On a file, rebuilding `posts` deletes the comments, so the rows are added afterwards.
export DATABASE_URL=sqlite3:../app.sqlite3
rake db:migrate db:rollback fill report cascade >file.txt
mv db/structure.sql file.sql

export DATABASE_URL=sqlite3:../app.quorate
quorate run -- rake db:migrate VERSION=1 fill >cluster.txt
quorate run -- rake db:migrate db:rollback report cascade >>cluster.txt

diff -u file.txt cluster.txt
diff -u file.sql db/structure.sql
grep -Fx 'comments: {"first":2,"second":1}' cluster.txt
