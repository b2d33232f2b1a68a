// Commits interactive transactions and reads each from a new stream, without retries. Prints the
// number of commits for each line of standard input, once there has been another one. Exits with
// an error at the first failure.
// node balanced.mjs URL TOKEN WRITER

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { createClient } from "@libsql/client";

const [url, authToken, writer] = process.argv.slice(2);
const client = createClient({ url, authToken });
let [stopped, asked] = [false, false];
createInterface({ input: process.stdin })
    .on("line", () => (asked = true))
    .on("close", () => (stopped = true));

const count = { sql: "SELECT count(*) FROM t WHERE writer = ?", args: [Number(writer)] };
for (let number = 0; !stopped; number += 1) {
    const transaction = await client.transaction("write");
    assert.equal((await transaction.execute(count)).rows[0][0], number);
    await transaction.execute({ sql: "INSERT INTO t VALUES (NULL, ?, ?)", args: [Number(writer), number] });
    await transaction.commit();
    assert.equal((await client.execute(count)).rows[0][0], number + 1);
    if (asked) {
        asked = false;
        console.log(number + 1);
    }
}
client.close();
