#!/usr/bin/env bash
# Installs the programs that the system tests need, unless they are installed. Requires root.
set -euo pipefail
cd "$(dirname "$0")/.."

missing=()
for pair in ip:iproute2 npm:npm sqlite3:sqlite3 sqldiff:sqlite3-tools chromium:chromium \
    age:age zstd:zstd bindfs:bindfs java:default-jre-headless xz:xz-utils; do
    command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
done
# For the production page.
for pair in systemctl:systemd pgrep:procps openssl:openssl curl:curl; do
    command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
done
python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
# For the client library, and for PostgreSQL's drivers.
for name in valgrind libsqlite3-dev rake ruby-railties ruby-activerecord ruby-sqlite3 \
    php-cli php-sqlite3 php-laravel-framework php-doctrine-dbal \
    default-jdk-headless libxerial-sqlite-jdbc-java libhikaricp-java unixodbc libsqliteodbc \
    libpostgresql-jdbc-java odbc-postgresql \
    golang-go golang-github-jackc-pgx-v4-dev golang-github-lib-pq-dev; do
    [ "$(dpkg-query -Wf '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || missing+=("$name")
done
daemons=()
for name in nginx haproxy; do
    [ -x "/usr/sbin/$name" ] || daemons+=("$name")
done
# Only the server's package has pgbench.
compgen -G '/usr/lib/postgresql/*/bin/pgbench' >/dev/null || daemons+=(postgresql)
if [ $((${#missing[@]} + ${#daemons[@]})) -gt 0 ]; then
    apt-get update -qq
    (
        # The tests start their own servers, so the packages must not start theirs.
        if [ ! -e /usr/sbin/policy-rc.d ]; then
            trap 'rm /usr/sbin/policy-rc.d' EXIT
            printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d
        fi
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            "${missing[@]}" "${daemons[@]}"
    )
    for name in "${daemons[@]}"; do
        update-rc.d "$name" disable
    done
fi
tests/install-cloud-tools.sh
