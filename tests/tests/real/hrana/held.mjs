// Advances one transaction by a step for each line of standard input.
// node held.mjs URL TOKEN

import { createInterface } from "node:readline";
import { createClient } from "@libsql/client";

const [url, authToken] = process.argv.slice(2);
const client = createClient({ url, authToken });
const transaction = await client.transaction("write");
for await (const line of createInterface({ input: process.stdin })) {
    await (line === "COMMIT" ? transaction.commit() : transaction.execute(line));
    console.log("done");
}
client.close();
