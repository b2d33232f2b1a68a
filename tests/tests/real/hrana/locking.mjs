// Tests transactions with @libsql/client: over HTTP at the first address, over WebSocket at the second.
// node locking.mjs TOKEN ADDRESS ADDRESS

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "@libsql/client";
import { openHttp } from "@libsql/hrana-client";

const [authToken, node, proxy] = process.argv.slice(2);
const value = async (on, id) => (await on.execute(`SELECT n FROM a WHERE id = ${id}`)).rows[0]?.[0];

async function idleReadersDoNotBlockEachOther(db) {
    const x = await db.transaction("deferred");
    assert.equal(await value(x, 1), 50);
    const y = await db.transaction("deferred");
    assert.equal(await value(y, 1), 50);
    await y.execute("UPDATE a SET n = n + iif(id = 1, -10, 10)");
    assert.equal(await value(x, 2), 50);
    await y.commit();
    assert.equal(await value(x, 2), 50);
    await assert.rejects(x.execute("UPDATE a SET n = 0"), { code: "SQLITE_BUSY" });
    await x.commit();
    assert.equal(await value(db, 1), 40);
}

async function readerWritesAfterUnrelatedChange(db) {
    const x = await db.transaction("deferred");
    await x.execute("SAVEPOINT s");
    const n = await value(x, 1);
    await db.execute("UPDATE a SET n = 0 WHERE id = 2");
    await x.execute("DELETE FROM a");
    await x.execute("ROLLBACK TO s");
    await x.execute(`UPDATE a SET n = ${n + 1} WHERE id = 1`);
    await x.commit();
    assert.deepEqual([await value(db, 1), await value(db, 2)], [n + 1, 0]);
}

async function readerDoesNotEndAnIdleWriter(db) {
    const writer = await db.transaction("deferred");
    await writer.execute("INSERT INTO a VALUES (6, 6)");
    const reader = await db.transaction("deferred");
    assert.equal(await value(reader, 6), undefined);
    await writer.commit();
    assert.equal(await value(reader, 6), undefined);
    await reader.commit();
    assert.equal(await value(db, 6), 6);
}

async function busyReaderDoesNotStopWriters(db) {
    const reader = await db.transaction("deferred");
    assert.equal(await value(reader, 7), undefined);
    let isWritten = false;
    const read = async () => {
        while (!isWritten) assert.equal(await value(reader, 7), undefined);
    };
    await Promise.all([read(), db.execute("INSERT INTO a VALUES (7, 7)").finally(() => (isWritten = true))]);
    await reader.commit();
}

async function savepointKeepsAnOutdatedSnapshot(db) {
    const reader = await db.transaction("deferred");
    assert.equal(await value(reader, 7), 7);
    await db.execute("UPDATE a SET n = 8 WHERE id = 7");
    for (const sql of ["SAVEPOINT s", "ROLLBACK TO s", "RELEASE s"]) {
        await reader.execute(sql);
        assert.equal(await value(reader, 7), 7);
    }
    await reader.commit();
}

async function pauseIsHarmlessIfNothingWaits(db) {
    const x = await db.transaction("write");
    await x.execute("INSERT INTO a VALUES (3, 3)");
    await sleep(5500);
    assert.equal(await value(x, 3), 3);
    await x.commit();
}

// Hrana 2 cannot report that the transaction has ended, so later writes must not autocommit.
async function implicitRollbackCommitsNothing(db) {
    const x = await db.transaction("write");
    await assert.rejects(x.execute("INSERT OR ROLLBACK INTO a VALUES (1, 0)"), { code: "SQLITE_CONSTRAINT" });
    await assert.rejects(x.execute("INSERT INTO a VALUES (4, 4)"));
    await assert.rejects(x.commit());
    assert.equal(await value(db, 4), undefined);
}

async function savepointBeginsTransaction(db, address) {
    const client = openHttp(`http://${address}/db/demo/`, authToken);
    const stream = client.openStream();
    await stream.run("SAVEPOINT s");
    await stream.run("INSERT INTO a VALUES (5, 5)");
    assert.equal(await value(db, 5), undefined);
    await stream.run("RELEASE s");
    client.close();
    assert.equal(await value(db, 5), 5);
}

for (const [scheme, address] of [["http", node], ["ws", proxy]]) {
    const db = createClient({ url: `${scheme}://${address}/db/demo/`, authToken });
    await db.executeMultiple(`DROP TABLE IF EXISTS a;
        CREATE TABLE a (id INTEGER PRIMARY KEY, n INTEGER);
        INSERT INTO a VALUES (1, 50), (2, 50)`);
    await idleReadersDoNotBlockEachOther(db);
    await readerWritesAfterUnrelatedChange(db);
    await readerDoesNotEndAnIdleWriter(db);
    await busyReaderDoesNotStopWriters(db);
    await savepointKeepsAnOutdatedSnapshot(db);
    await implicitRollbackCommitsNothing(db);
    await savepointBeginsTransaction(db, address);
    if (address === proxy) {
        await pauseIsHarmlessIfNothingWaits(db);
    }
    db.close();
}
console.log("all done");
