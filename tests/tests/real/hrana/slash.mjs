// @libsql/client with and without the trailing slash of its URL.
// node slash.mjs TOKEN HOST:PORT...

import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const [authToken, ...addresses] = process.argv.slice(2);
const insert = "INSERT INTO t (number) VALUES (1)";

for (const address of addresses) {
    const connect = (path) => createClient({ url: `http://${address}/db/${path}`, authToken });
    for (const name of ["v2", "demo", "typo"]) {
        await assert.rejects(connect(name).execute(insert), { message: /trailing slash/ });
        await assert.rejects(connect(name).batch([insert], "write"), { message: /trailing slash/ });
    }
    await connect("v2/").execute(insert);
}
console.log("all done");
