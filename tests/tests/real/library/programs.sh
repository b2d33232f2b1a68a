#!/usr/bin/env bash
# Installs real programs on a file and on an empty database of a cluster, and compares their output.
#
# Usage: programs.sh DATA_DIRECTORY, beside an `app.quorate` that names the database `demo` of that node.
# `programs.sh --install` downloads the programs first.
set -euo pipefail
packages=~/.cache/quorate/programs
if [ "$1" = --install ]; then
    [ -d "$packages/conda" ] || micromamba create -qy -p "$packages/conda" -c conda-forge python=3.14 pip
    "$packages/conda/bin/pip" install -q Django==6.1.4
    [ -d "$packages/node" ] || micromamba create -qy -p "$packages/node" -c conda-forge nodejs=26
    # The recipe of the guide to other programs.
    (
        export PATH=$packages/node/bin:$PATH npm_config_nodedir=$packages/node
        mkdir -p "$packages/npm" && cd "$packages/npm"
        npm install --ignore-scripts better-sqlite3@13 node-gyp
        mkdir -p shared-sqlite
        cp node_modules/better-sqlite3/deps/sqlite3/*.h shared-sqlite
        touch shared-sqlite/sqlite3.c
        LDFLAGS="-Wl,--no-as-needed -lsqlite3" npx node-gyp rebuild --directory node_modules/better-sqlite3 \
            --release --force_build=1 --sqlite3="$PWD/shared-sqlite"
    )
    python3 -m venv "$packages/venv"
    "$packages/venv/bin/pip" install -q beets==2.14.1 matrix-synapse==1.163.2 peewee==4.5.5
    exit
fi
export PATH=$packages/venv/bin:$PATH CONDA_PYTHON=$packages/conda/bin/python
export CONDA_NODE=$packages/node/bin/node NODE_PATH=$packages/npm/node_modules

django() {
    "$CONDA_PYTHON" -m django startproject project .
    "$CONDA_PYTHON" manage.py migrate
    "$CONDA_PYTHON" manage.py shell <<'END'
from datetime import UTC, datetime
from django.db import connection, models
from django.db.models.functions import MD5, UUID7, TruncMonth

class Item(models.Model):
    key = models.UUIDField(db_default=UUID7(), unique=True)
    name, at = models.TextField(), models.DateTimeField()
    class Meta:
        app_label = "auth"

with connection.schema_editor() as editor:
    editor.create_model(Item)
Item.objects.bulk_create(Item(name=name, at=datetime(2021, 3, 4, tzinfo=UTC)) for name in ["Émile", "Ada"])
print([item.key.version for item in Item.objects.all()])
print(Item.objects.filter(name__iregex="^é").values_list(MD5("name"), TruncMonth("at")))
print(Item.objects.aggregate(models.BitOr("id"), models.AnyValue("at"), models.StdDev("id")))
END
}

peewee() {
    python - <<'END'
from peewee import *
from playhouse.migrate import SqliteMigrator, migrate

db = SqliteDatabase("db.sqlite3")
class User(db.Model):
    at = DateTimeField(null=True)
class Note(db.Model):
    user = ForeignKeyField(User, on_delete="CASCADE")

db.create_tables([User, Note])
Note.create(user=User.create(at="2020-01-01 00:00:00"))
User.replace(id=1, at="2021-03-04 00:00:00").execute()
migrate(SqliteMigrator(db).add_not_null("user", "at"))
print(list(Note.select().join(User).where(User.at.year == 2021).tuples()), db.get_columns("user"))
END
}

beets() {
    export BEETSDIR=$PWD
    python - >/dev/null <<'END'
from beets.library import Item, Library

items = [Item(title=title, album="Saisons", path=f"/music/{title}.mp3") for title in ["ÉTÉ", "Hiver"]]
Library("db.sqlite3").add_album(items)
END
    beet -l db.sqlite3 modify -yWM Hiver year=1999 mood=cold
    for query in 'title::(?i)été' mood:cold year:1990.. title- path:/music; do beet -l db.sqlite3 ls "$query"; done
}

synapse() {
    synapse_homeserver -H localhost -c server.yaml --generate-config --report-stats=no >/dev/null
    sed -i s/homeserver.db/db.sqlite3/ server.yaml
    synapse_homeserver -c server.yaml >server.log 2>&1 &
    trap 'kill $!; wait' EXIT
    curl -s --retry 300 --retry-delay 1 --retry-connrefused 127.0.0.1:8008/health
    register_new_matrix_user -c server.yaml -u ada -p secret -a http://127.0.0.1:8008
    python - <<'END'
import json, time, urllib.request

def call(path, **body):
    request = urllib.request.Request(f"http://127.0.0.1:8008/_matrix/client/v3/{path}", json.dumps(body).encode())
    return json.load(urllib.request.urlopen(request))

token = "?access_token=" + call("login", type="m.login.password", user="ada", password="secret")["access_token"]
room = call("createRoom" + token, preset="public_chat")["room_id"]
for text in "red apple", "pear", "apple and apple":
    call(f"rooms/{room}/send/m.room.message{token}", msgtype="m.text", body=text)
found = call("search" + token, search_categories={"room_events": {"search_term": "apple"}})
print([(it["rank"], it["result"]["content"]) for it in found["search_categories"]["room_events"]["results"]])
# The directory is filled in the background.
for _ in range(300):
    if users := call("user_directory/search" + token, search_term="ada")["results"]:
        break
    time.sleep(1)
print(users[0])
END
    ! grep 'sqlite3\..*Error' homeserver.log
}

node() {
    "$CONDA_NODE" - <<'END'
const drivers = { better: require("better-sqlite3"), builtin: require("node:sqlite").DatabaseSync };
for (const [table, Database] of Object.entries(drivers)) {
  const db = new Database("db.sqlite3");
  db.function("twice", { deterministic: true }, (n) => 2 * n);
  db.exec(`CREATE TABLE ${table}(id INTEGER PRIMARY KEY, n); BEGIN`);
  console.log([1, 2].map((n) => db.prepare(`INSERT INTO ${table}(n) VALUES (twice(?))`).run(n)));
  db.exec("COMMIT");
  console.log(JSON.stringify(db.prepare(`SELECT * FROM ${table}`).all()));
}
END
}

export -f django peewee beets synapse node
for program in django peewee beets synapse node; do
    quorate db create "$program" --data "$1" >/dev/null
    sed "s|/demo|/$program|" app.quorate >"$program.quorate"
    # As in Django's guide.
    [ "$program" != django ] || echo 'deterministic = stddev_*, var_*, any_value, bit_*' >>django.quorate
    mkdir -p "$program"/{file,cluster}
    (cd "$program/file" && bash -ec "$program" >output)
    (cd "$program/cluster" && quorate run --map "db.sqlite3=../../$program.quorate" -- bash -ec "$program" >output)
    diff -u "$program"/{file,cluster}/output
    tail -n 4 "$program/cluster/output"
done
