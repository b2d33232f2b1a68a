// Scenarios for Hrana over WebSocket. The database `demo` must be the only one.
// node websocket.mjs SCENARIO ws://HOST:PORT WRITER_TOKEN [READER_TOKEN]

import assert from "node:assert/strict";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as delay } from "node:timers/promises";
import { createClient } from "@libsql/client";
import { openWs } from "@libsql/hrana-client";
import WebSocket from "ws";

const [scenario, base, writer, reader] = process.argv.slice(2);
const url = `${base}/db/demo/`;
setTimeout(() => assert.fail(`${scenario} timed out at ${base}`), 180_000);

// Runs `work` until it no longer fails with one of `codes`.
async function retry(codes, work) {
    for (;;) {
        try {
            return await work();
        } catch (error) {
            if (!codes.includes(error.code)) throw error;
            await delay(50);
        }
    }
}

// On a busy machine, the owner may expire a transaction, or the wait for its lock may time out.
const TRANSIENT = ["TRANSACTION_LOST", "TIMED_OUT", "SQLITE_BUSY"];

// A connection that sends hand-written messages.
class Raw {
    static async open(options = {}) {
        const raw = new Raw();
        raw.socket = new WebSocket(url, ["hrana3"], options);
        raw.socket.on("error", () => {});
        raw.closed = new Promise((resolve) => raw.socket.on("close", resolve));
        raw.socket.on("message", (data) => {
            const message = JSON.parse(data);
            raw.pending.get(message.request_id ?? "hello")(message);
        });
        await once(raw.socket, "open");
        return raw;
    }

    static async login(token) {
        const raw = await Raw.open();
        assert.equal(await raw.hello(token), "hello_ok");
        return raw;
    }

    pending = new Map();

    exchange(key, message) {
        this.socket.send(JSON.stringify(message));
        return new Promise((resolve) => this.pending.set(key, resolve));
    }

    async hello(jwt) {
        const reply = await this.exchange("hello", { type: "hello", jwt });
        return reply.error?.code ?? reply.type;
    }

    async request(type, fields) {
        const request_id = this.pending.size;
        const request = { type, ...fields };
        const reply = await this.exchange(request_id, { type: "request", request_id, request });
        if (reply.error) throw Object.assign(new Error(reply.error.message), reply.error);
        return reply.response;
    }

    async execute(stream_id, sql) {
        const { result } = await this.request("execute", { stream_id, stmt: { sql } });
        return result.rows[0]?.[0].value;
    }
}

// Waits until the server knows the reader, which was added last.
async function awaitReader() {
    await retry(["AUTH_REQUIRED", "AUTH_TOO_OFTEN"], async () => {
        const code = await (await Raw.open()).hello(reader);
        if (code !== "hello_ok") throw Object.assign(new Error(code), { code });
    });
}

async function query() {
    for (const target of [url, `${base}/db/demo`, base]) {
        const db = createClient({ url: target, authToken: writer });
        assert.equal((await db.execute("SELECT 1")).rows[0][0], 1);
        db.close();
    }
}

async function driver() {
    await awaitReader();
    await query();
    const db = createClient({ url, authToken: writer });
    const value = async (sql, client = db) => (await client.execute(sql)).rows[0][0];
    await db.executeMultiple("DELETE FROM t; INSERT INTO t VALUES (1, 0, 0)");
    const inserts = [2, 1].map((id) => `INSERT INTO t (id) VALUES (${id})`);
    await assert.rejects(db.batch(inserts), /UNIQUE/);
    assert.equal(await value("SELECT count(*) FROM t"), 1);
    assert.equal(await value({ sql: "SELECT :a", args: { a: "é" } }), "é");

    // More texts than the driver caches, so it reuses SQL IDs while requests are in flight.
    const numbers = Array.from({ length: 300 }, (_, number) => number);
    assert.deepEqual(await Promise.all(numbers.map((n) => value(`SELECT ${n}`))), numbers);

    // Each COMMIT must overtake the other streams, which wait for the write lock.
    const increment = async () => {
        const transaction = await db.transaction("write");
        try {
            const args = [(await value("SELECT number FROM t", transaction)) + 1];
            await transaction.execute({ sql: "UPDATE t SET number = ?", args });
            await transaction.commit();
        } finally {
            transaction.close();
        }
    };
    await Promise.all(Array.from({ length: 8 }, () => retry(TRANSIENT, increment)));
    assert.equal(await value("SELECT number FROM t"), 8);

    const abandoned = createClient({ url, authToken: writer });
    await retry(TRANSIENT, async () => (await abandoned.transaction()).execute("DELETE FROM t"));
    abandoned.close();
    assert.equal((await db.execute("UPDATE t SET writer = 1")).rowsAffected, 1);

    const viewer = createClient({ url, authToken: reader });
    assert.equal(await value("SELECT count(*) FROM t", viewer), 1);
    await assert.rejects(viewer.execute("DELETE FROM t"), { code: "SQLITE_AUTH" });
    for (const authToken of ["wrong", "line\nbreak", undefined]) {
        const stranger = createClient({ url, authToken });
        await assert.rejects(stranger.execute("SELECT 1"), /AUTH_REQUIRED|authentication|rejected/);
    }
    const missing = createClient({ url: `${base}/db/missing/`, authToken: writer });
    await assert.rejects(missing.execute("SELECT 1"), /does not exist/);
}

async function protocol() {
    await awaitReader();
    const client = openWs(url, writer, 3);
    assert.equal(await client.getVersion(), 3);
    const stream = client.openStream();
    assert.equal(await stream.getAutocommit(), true);
    assert.deepEqual((await stream.describe("SELECT :a")).paramNames, [":a"]);
    const cursor = stream.batch(true);
    const rows = cursor.step().query(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2500) " +
            "SELECT i, 1e999 FROM n",
    );
    const failed = assert.rejects(cursor.step().run("SELECT * FROM missing"), /no such table/);
    await cursor.execute();
    assert.deepEqual(Array.from((await rows).rows[2499]), [2500, Infinity]);
    await failed;

    // More requests than may be in flight, which all run in order.
    const raw = await Raw.login(writer);
    await raw.request("open_stream", { stream_id: 1 });
    const order = [];
    const numbers = Array.from({ length: 1500 }, (_, number) => String(number));
    await Promise.all(numbers.map(async (n) => order.push(await raw.execute(1, `SELECT ${n}`))));
    assert.deepEqual(order, numbers);

    // A request keeps the SQL that was stored when it was sent.
    const [, , kept] = await Promise.all([
        raw.execute(1, "DELETE FROM t"),
        raw.request("store_sql", { sql_id: 1, sql: "SELECT 'old'" }),
        raw.request("execute", { stream_id: 1, stmt: { sql_id: 1 } }),
        raw.request("close_sql", { sql_id: 1 }),
        raw.request("store_sql", { sql_id: 1, sql: "SELECT 'new'" }),
    ]);
    assert.equal(kept.result.rows[0][0].value, "old");

    // A later hello applies to open streams.
    assert.equal(await raw.hello(reader), "hello_ok");
    await assert.rejects(raw.execute(1, "DELETE FROM t"), { code: "SQLITE_AUTH" });
    assert.equal(await raw.hello(writer), "hello_ok");
    await raw.execute(1, "DELETE FROM t");
    assert.equal(await raw.hello("wrong"), "AUTH_REQUIRED");
    assert.equal(await raw.closed, 1008);
}

async function badInput() {
    const early = await Raw.open();
    early.request("open_stream", { stream_id: 1 });
    assert.equal(await early.closed, 1002);

    const longHello = await Raw.open();
    longHello.hello("x".repeat(1 << 20)).then(() => assert.fail("the hello was read"));
    await longHello.closed;

    for (const [message, code] of [
        ["{", 1002],
        [JSON.stringify({ type: "é".repeat(200) }), 1002],
        [Buffer.from("{}"), 1002],
        ["x".repeat((8 << 20) + 1), 1009],
    ]) {
        const raw = await Raw.login(writer);
        raw.socket.send(message);
        assert.equal(await raw.closed, code);
    }

    // These requests fail without closing the connection.
    const raw = await Raw.login(writer);
    const malformed = { code: "HRANA_PROTO_ERROR" };
    await assert.rejects(raw.execute(0, "SELECT 1"), { code: "STREAM_CLOSED" });
    await assert.rejects(raw.request("unknown"), malformed);
    await assert.rejects(raw.request("fetch_cursor", { cursor_id: 1, max_count: 1 }), malformed);
    const large = { sql_id: 1, sql: "x".repeat(3 << 20) };
    await assert.rejects(raw.request("store_sql", large), { code: "SQL_STORE_TOO_LARGE" });
    for (let stream_id = 0; stream_id < 256; stream_id += 1) {
        await raw.request("open_stream", { stream_id });
    }
    await assert.rejects(raw.request("open_stream", { stream_id: 0 }), malformed);
    await assert.rejects(raw.request("open_stream", { stream_id: 256 }), { code: "BUSY" });
    assert.equal(await raw.execute(0, "SELECT 1"), "1");

    await assert.rejects(once(new WebSocket(url, ["hrana3-protobuf"]), "open"), /400/);
}

// Expects a proxy with a token of its own.
async function webPage() {
    await Raw.login(null);
    const pages = [{ origin: "http://evil.example" }, { headers: { host: "evil.example" } }];
    for (const options of pages) {
        const anonymous = await Raw.open(options);
        assert.equal(await anonymous.hello(null), "AUTH_REQUIRED");
        assert.equal(await anonymous.closed, 1008);
        const authenticated = await Raw.open(options);
        assert.equal(await authenticated.hello(writer), "hello_ok");
        assert.equal(await authenticated.hello(null), "AUTH_REQUIRED");
    }
}

// Connects after the first line of input, and prints the close code after the second.
async function awaitClose() {
    const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
    await lines.next();
    const raw = await Raw.login(writer);
    console.log("connected");
    await lines.next();
    console.log(`closed ${await raw.closed}`);
}

await { query, driver, protocol, badInput, webPage, awaitClose }[scenario]();
console.log("all done");
process.exit(0);
