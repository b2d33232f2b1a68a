// Reads results of more than 4 MiB. The table `notes` has 50,000 rows of 100 characters.
// node results.mjs TOKEN OWNER_OR_FOLLOWER FOLLOWER_OR_OWNER NODE_WITHOUT_COPY PROXY

import assert from "node:assert/strict";
import { createClient } from "@libsql/client";
import { openWs } from "@libsql/hrana-client";

const [authToken, first, second, withoutCopy, proxy] = process.argv.slice(2);
const NOTES = "SELECT * FROM notes";
// Few rows, because every row costs time in a debug build. The blobs span several pages.
const wide = (bytes) => `SELECT id, zeroblob(${bytes}) FROM notes WHERE id <= 5`;
const WIDE = wide(900_000);

function checkNotes(rows) {
    assert.equal(rows.length, 50_000);
    rows.forEach((row, i) => assert.ok(row[0] === i + 1 && row[1] === `${i + 1}`.padStart(100, "0")));
}

function checkWide(rows, bytes = 900_000) {
    const expected = [1, 2, 3, 4, 5].map((id) => [id, bytes]);
    assert.deepEqual(rows.map((row) => [row[0], row[1].byteLength]), expected);
}

// On a busy machine, the owner may end a transaction while its result is being read.
async function inTransaction(client, mode, sql) {
    const transaction = await client.transaction(mode);
    try {
        return (await transaction.execute(sql)).rows;
    } finally {
        transaction.close();
    }
}

async function cursorRows(client, sql) {
    await client.getVersion();
    const batch = client.openStream().batch(true);
    const [rows, last] = [batch.step().query(sql), batch.step().queryValue("SELECT 7")];
    await batch.execute();
    assert.equal((await last).value, 7);
    client.close();
    return (await rows).rows;
}

const connect = (scheme, address) => createClient({ url: `${scheme}://${address}/db/demo/`, authToken });

for (const [scheme, address] of [["http", first], ["ws", second], ["http", withoutCopy], ["ws", proxy]]) {
    const client = connect(scheme, address);
    checkWide(await inTransaction(client, "read", WIDE));
    checkWide(await inTransaction(client, "write", WIDE));
    const returning = "UPDATE notes SET body = body WHERE id <= 5 RETURNING id, zeroblob(900000)";
    const [before, updated, after] = await client.batch(["SELECT 1", returning, "SELECT 2"], "write");
    checkWide(updated.rows);
    assert.deepEqual([before.rows[0][0], updated.rowsAffected, after.rows[0][0]], [1, 5, 2]);
    client.close();
}

checkNotes((await connect("http", proxy).execute(NOTES)).rows);
checkWide((await connect("http", second).execute(wide(4_000_000))).rows, 4_000_000);
checkWide(await cursorRows(openWs(`ws://${first}/db/demo/`, authToken, 3), WIDE));
checkNotes(await cursorRows(openWs(`ws://${withoutCopy}/db/demo/`, authToken, 3), NOTES));
console.log("all done");
