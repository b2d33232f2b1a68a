#!/usr/bin/env bash
# Runs Laravel's migrations and some queries on a file and on ./app.quorate, and compares the results.
set -euo pipefail
cp -r "$(dirname "$0")" shop
mkdir -p shop/bootstrap/cache

# Usage: exercise DATABASE [LAUNCHER...]
exercise() {
    export DB_DATABASE=$PWD/$1
    for command in 'migrate -q --step' fill report 'migrate:rollback -q' report 'migrate -q' report \
        'migrate:refresh -q' migrate:status fill 'schema:dump --path=schema.sql'; do
        read -ra words <<<"$command"
        "${@:2}" php shop/artisan "${words[@]}"
    done
    cat schema.sql
}

touch app.sqlite
exercise app.sqlite >file.txt
exercise app.quorate quorate run -- >cluster.txt
diff -u file.txt cluster.txt

# migrate:fresh empties the pointer file. That must neither start a local database nor lose the data.
cp app.quorate saved.quorate
if quorate run -- php shop/artisan migrate:fresh; then exit 1; fi
test ! -s app.quorate
# A program that copies its file back is told once that the data has not changed.
cp saved.quorate app.quorate
if quorate run -- php shop/artisan report; then exit 1; fi
quorate run -- php shop/artisan report | grep -Fx 'orders: 3'
