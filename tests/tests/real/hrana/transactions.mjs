// Runs concurrent interactive transactions with @libsql/client, without retries, until standard input closes.
// Prints the errors and the committed rows as JSON.
// node transactions.mjs URL TOKEN shared|disjoint|rapid
//
// A writer increments a counter and appends a row with a generated id. With `shared`, all transactions use the
// same counter. With `disjoint`, each writer has its own, and the reader uses one that never changes.
// With `rapid`, the writers share one and never pause, so that the lock is handed on while commits are pending. The
// reader's is another there too: a snapshot that dies with its server can be replayed only if its rows are unchanged.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "@libsql/client";

const WRITERS = [1, 2, 3, 4];
const [url, authToken, rows] = process.argv.slice(2);
let stopped = false;
process.stdin.on("end", () => (stopped = true));
process.stdin.resume();

const client = createClient({ url, authToken });
const errors = [];
const committed = [];
let reads = 0;

async function repeat(mode, work) {
    while (!stopped) {
        let transaction;
        try {
            transaction = await client.transaction(mode);
            await work(transaction);
        } catch (error) {
            errors.push(`${mode}: ${error.code} ${error.message}`);
        } finally {
            transaction?.close();
        }
    }
}

async function counter(transaction, id) {
    return (await transaction.execute({ sql: "SELECT value FROM counters WHERE id = ?", args: [id] })).rows[0][0];
}

async function write(transaction, id) {
    const next = (await counter(transaction, id)) + 1;
    const inserted = await transaction.execute({ sql: "INSERT INTO t VALUES (NULL, ?, ?)", args: [id, next] });
    if (rows !== "rapid") await sleep(20);
    await transaction.execute({ sql: "UPDATE counters SET value = ? WHERE id = ?", args: [next, id] });
    const state = (await transaction.execute("SELECT last_insert_rowid(), total_changes()")).rows[0];
    assert.deepEqual([state[0], state[1]], [Number(inserted.lastInsertRowid), 2]);
    await transaction.commit();
    committed.push([state[0], id, next]);
}

async function read(transaction) {
    const first = await counter(transaction, 0);
    await sleep(100);
    assert.equal(await counter(transaction, 0), first);
    await transaction.commit();
    reads += 1;
}

await client.batch(
    [
        "CREATE TABLE counters (id INTEGER PRIMARY KEY, value INTEGER)",
        ...[0, ...WRITERS].map((id) => `INSERT INTO counters VALUES (${id}, 0)`),
    ],
    "write",
);
const counterOf = (writer) => ({ shared: 0, disjoint: writer, rapid: 1 })[rows];
const writers = WRITERS.map((id) => repeat("write", (transaction) => write(transaction, counterOf(id))));
await Promise.all([repeat("read", read), ...writers]);
client.close();
committed.sort((a, b) => a[0] - b[0]);
console.log(JSON.stringify({ errors, committed, reads }));
