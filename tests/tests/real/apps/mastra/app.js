// Mastra's vector store: create an index, upsert and query.

import assert from "node:assert/strict";
import { LibSQLVector } from "@mastra/libsql";

const { DATABASE_URL: url, QUORATE_TOKEN: authToken } = process.env;
const store = new LibSQLVector({ id: "test", url, authToken });
// The store would hide a failure of vector_top_k by running a query of its own instead.
let searches = 0;
const search = store.queryWithIndex.bind(store);
store.queryWithIndex = (...args) => search(...args).then((rows) => (searches++, rows));

const indexName = "docs";
const nearest = async (options) => {
    const rows = await store.query({ indexName, queryVector: [1, 0.1, 0], topK: 2, ...options });
    return rows.map((row) => row.id);
};

await store.createIndex({ indexName, dimension: 3 });
await store.upsert({
    indexName,
    ids: ["x", "y", "z"],
    vectors: [[1, 0, 0], [0, 1, 0], [0, 0, 1]],
    metadata: [{ odd: true }, { odd: false }, { odd: true }],
});
assert.deepEqual(await nearest(), ["x", "y"]);
assert.deepEqual(await nearest({ filter: { odd: true } }), ["x", "z"]);
await store.upsert({ indexName, ids: ["z"], vectors: [[2, 0.2, 0]] });
assert.deepEqual(await nearest(), ["z", "x"]);
assert.equal(searches, 3);
console.log("all done");
