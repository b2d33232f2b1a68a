// Usage: drivers.mjs DRIVER [FILE]. See differential.rs for the file.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import pg from "pg";
import Cursor from "pg-cursor";

const [name, file] = process.argv.slice(2);
const [BOOL, INT8, NUMERIC] = [16, 20, 1700];
const SERIES = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2500) SELECT CAST(i AS INT) FROM n";
const ROW = {
  at: new Date("2026-12-31T23:30:00.5-02:00"),
  key: "00000000-0000-0000-0000-000000000007",
  price: "19.99",
  flag: true,
  data: Buffer.from([0, 255]),
};

function parse(field) {
  const text = field.slice(1);
  const bytes = Buffer.from(text, "hex");
  const integer = () => (Number.isSafeInteger(Number(text)) ? Number(text) : BigInt(text));
  return { "-": () => null, i: integer, r: () => Number(text), b: () => bytes, s: () => bytes.toString() }[field[0]]();
}

function show(value, type) {
  if (value === null) return "-";
  if (type === BOOL) return `i${Number(value)}`;
  // Both drivers return these as strings, because a number could not hold them.
  if (type === INT8 || type === NUMERIC) return `i${value}`;
  if (typeof value === "number") return `r${value}`;
  return (typeof value === "string" ? "s" : "b") + Buffer.from(value).toString("hex");
}

async function nodePostgres() {
  const client = new pg.Client();
  await client.connect();
  const names = new Map();
  return {
    end: () => client.end(),
    async query(text, values) {
      const name = text.length % 2 ? names.getOrInsert(text, `s${names.size}`) : undefined;
      const { rows, fields } = await client.query({ name, text, values, rowMode: "array" });
      return rows.flatMap((row) => row.map((value, index) => show(value, fields[index].dataTypeID)));
    },
    async check() {
      const { rowCount } = await client.query(
        "INSERT INTO x (at, key, price, flag, data) VALUES ($5, $4, $3, $2, $1)",
        Object.values(ROW).reverse(),
      );
      assert.equal(rowCount, 1);
      assert.deepEqual((await client.query("SELECT at, key, price, flag, data FROM x WHERE at = $1", [ROW.at])).rows, [ROW]);
      const cursor = client.query(new Cursor(SERIES));
      for (const length of [1000, 1000, 500, 0]) assert.equal((await cursor.read(1000)).length, length);
      await cursor.close();
      await assert.rejects(client.query("DELETE FROM x; SELECT missing"), { code: "42703" });
      assert.equal((await client.query("SELECT * FROM x")).rowCount, 1);
    },
  };
}

async function postgresJs() {
  const sql = (await import(name)).default({ max: 1 });
  return {
    end: () => sql.end(),
    async query(text, values) {
      const rows = await sql.unsafe(text, values, { prepare: text.length % 2 === 1 }).values();
      return [...rows].flatMap((row) => row.map((value, index) => show(value, rows.columns[index].type)));
    },
    async check() {
      assert.equal((await sql`INSERT INTO x ${sql(ROW)}`).count, 1);
      assert.deepEqual([...(await sql`SELECT at, key, price, flag, data FROM x WHERE at = ${ROW.at}`)], [ROW]);
      const lengths = [];
      for await (const rows of sql.unsafe(SERIES).cursor(1000)) lengths.push(rows.length);
      assert.deepEqual(lengths, [1000, 1000, 500]);
      const twice = sql.begin((sql) => [sql`INSERT INTO x (s) VALUES (${"a"})`, sql`INSERT INTO x (s) VALUES (${"a"})`]);
      await assert.rejects(twice, { code: "23505" });
      assert.equal((await sql`SELECT * FROM x`).length, 1);
    },
  };
}

const driver = await (name === "pg" ? nodePostgres() : postgresJs());
if (file) {
  for (const line of readFileSync(file, "utf8").trimEnd().split("\n")) {
    const [text, ...values] = line.split("\t");
    const answer = await driver.query(text, values.map(parse)).then(
      (values) => ["ok", ...values],
      (error) => ["error", error.code, JSON.stringify(error.message)],
    );
    console.log(answer.join("\t"));
  }
} else {
  await driver.check();
}
await driver.end();
