// Change counters, read snapshots and a failed COMMIT with @libsql/client.
// node streams.mjs TOKEN HOST:PORT...

import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const [authToken, ...addresses] = process.argv.slice(2);
const values = async (on, sql) => (await on.execute(sql)).rows.flatMap((row) => Array.from(row));
const violation = { code: /^SQLITE_CONSTRAINT/, message: /FOREIGN KEY/ };

for (const address of addresses) {
    const db = createClient({ url: `http://${address}/db/demo/`, authToken });
    await db.executeMultiple(`
        CREATE TABLE p (id INTEGER PRIMARY KEY, n INTEGER);
        CREATE TABLE c (p REFERENCES p DEFERRABLE INITIALLY DEFERRED);
        INSERT INTO p VALUES (40, 50), (41, 50);
        INSERT INTO c VALUES (last_insert_rowid())`);
    assert.deepEqual(await values(db, "SELECT p FROM c"), [41]);

    const read = await db.transaction("read");
    assert.deepEqual(await values(read, "SELECT n FROM p WHERE id = 40"), [50]);
    const transfer = await db.batch([
        "UPDATE p SET n = n - 10 WHERE id = 40",
        "UPDATE p SET n = n + 10 WHERE id = 41",
        "SELECT last_insert_rowid(), changes(), total_changes()",
    ], "write");
    assert.deepEqual(Array.from(transfer[2].rows[0]), [0, 1, 2]);
    assert.deepEqual(await values(read, "SELECT n FROM p WHERE id = 41"), [50]);
    await read.commit();
    assert.deepEqual(await values(db, "SELECT n FROM p"), [40, 60]);

    // commit() closes the stream whatever the result, so the first attempt is a plain statement.
    const write = await db.transaction("write");
    await write.execute("INSERT INTO c VALUES (7)");
    await assert.rejects(write.execute("COMMIT"), violation);
    await write.execute("INSERT INTO p VALUES (7, 0)");
    assert.deepEqual(await values(db, "SELECT id FROM p"), [40, 41]);
    await write.commit();

    const closed = await db.transaction("write");
    await closed.execute("INSERT INTO c VALUES (8)");
    await assert.rejects(closed.commit(), violation);
    await assert.rejects(db.batch(["INSERT INTO c VALUES (9)"], "write"), violation);
    assert.deepEqual(await values(db, "SELECT p FROM c"), [41, 7]);
    await db.executeMultiple("DROP TABLE c; DROP TABLE p");
}
console.log("all done");
