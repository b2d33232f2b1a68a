// Tests what the owner concludes from the first statement of a plain BEGIN. Its limits must be so high that any
// needless wait for the lock outlasts the request's timeout.
// node predictions.mjs TOKEN ADDRESS ADDRESS

import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const [authToken, node, proxy] = process.argv.slice(2);
const value = async (on, sql) => (await on.execute(sql)).rows[0][0];

async function sixteenClientsReadAndWriteOneCounterWithoutRetries(db) {
    const client = async () => {
        for (let round = 0; round < 5; round++) {
            const x = await db.transaction("deferred");
            await x.execute(`UPDATE counter SET n = ${(await value(x, "SELECT n FROM counter")) + 1}`);
            await x.commit();
        }
    };
    await Promise.all(Array.from({ length: 16 }, client));
    assert.equal(await value(db, "SELECT n FROM counter"), 80);
}

async function knownReadersNeitherWaitForWritersNorDelayThem(db) {
    const sum = "SELECT sum(n) FROM counter";
    const read = async () => {
        const x = await db.transaction("deferred");
        assert.equal(await value(x, sum), 80);
        return x;
    };
    await (await read()).commit();
    await (await read()).commit();

    const readers = [await read(), await read()];
    const writer = await db.transaction("write");
    await writer.execute("UPDATE counter SET n = 0");
    readers.push(await read(), await read());
    await writer.commit();
    for (const reader of readers) {
        assert.equal(await value(reader, sum), 80);
        await reader.commit();
    }
}

for (const url of [`http://${node}/db/demo/`, `ws://${proxy}/db/demo/`]) {
    const db = createClient({ url, authToken });
    await db.executeMultiple("DROP TABLE IF EXISTS counter; CREATE TABLE counter AS SELECT 0 AS n");
    await sixteenClientsReadAndWriteOneCounterWithoutRetries(db);
    await knownReadersNeitherWaitForWritersNorDelayThem(db);
    db.close();
}
console.log("all done");
