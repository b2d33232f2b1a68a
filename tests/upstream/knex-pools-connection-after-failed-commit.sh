#!/usr/bin/env bash
# Knex 3.3.0 with libsql 0.5.29: when COMMIT fails, here on a deferred foreign key, Knex sends no
# ROLLBACK and returns the connection to its pool. SQLite keeps the transaction open, so later
# statements join it: an unrelated insert succeeds, and is lost when the pool closes. A server that
# keeps a failed transaction open until ROLLBACK therefore breaks Knex applications.
#
# Output seen: {"failure":"SQLITE_CONSTRAINT_FOREIGNKEY","rollbacks":0,"before":1,"after":0}
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
npm install --silent --no-audit --no-fund knex@3.3.0 libsql@0.5.29
cat > main.js <<'JAVASCRIPT'
const assert = require("node:assert");
const Knex = require("knex");

class Client extends require("knex/lib/dialects/better-sqlite3") {
  _driver() {
    return require("libsql");
  }
}
const open = () => Knex({ client: Client, connection: { filename: "a.db" }, useNullAsDefault: true });

(async () => {
  let db = open();
  await db.raw("PRAGMA foreign_keys = ON");
  await db.raw("CREATE TABLE parent (id INTEGER PRIMARY KEY)");
  await db.raw("CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)");
  let rollbacks = 0;
  db.on("query", ({ sql }) => (rollbacks += /^rollback/i.test(sql)));
  const failure = await db.transaction((tx) => tx("child").insert({ parent: 7 })).catch((e) => e.code);
  await db("parent").insert({ id: 1 });
  const before = (await db("parent")).length;
  await db.destroy();

  db = open();
  const after = (await db("parent")).length;
  await db.destroy();
  const seen = { failure, rollbacks, before, after };
  console.log(JSON.stringify(seen));
  assert.deepEqual(seen, { failure: "SQLITE_CONSTRAINT_FOREIGNKEY", rollbacks: 0, before: 1, after: 0 });
})();
JAVASCRIPT
node main.js
