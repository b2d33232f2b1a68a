// Serves the page, and relays the change feed to it. The token stays here, because EventSource cannot send one.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";

const { DATABASE_URL, QUORATE_TOKEN, PORT = 3000 } = process.env;
const feed = new URL("changes?tables=tasks&snapshot=true", DATABASE_URL);
const page = readFileSync(new URL("index.html", import.meta.url));

createServer(async (request, response) => {
  if (request.url !== "/changes") return response.writeHead(200, { "content-type": "text/html" }).end(page);
  const closed = new AbortController();
  response.on("close", () => closed.abort());
  // Always 200, because the browser would not reconnect after an error status.
  response.writeHead(200, { "content-type": "text/event-stream" });
  try {
    const headers = {
      accept: "text/event-stream",
      authorization: `Bearer ${QUORATE_TOKEN}`,
      "last-event-id": request.headers["last-event-id"] ?? "",
    };
    const upstream = await fetch(feed, { headers, signal: closed.signal });
    if (!upstream.ok) throw new Error(await upstream.text());
    for await (const chunk of upstream.body) {
      if (!response.write(chunk)) await new Promise((resolve) => response.once("drain", resolve));
    }
  } catch (error) {
    if (!closed.signal.aborted) console.error(error.message);
  }
  response.end();
}).listen(PORT, "127.0.0.1", () => console.log(`Open http://127.0.0.1:${PORT}/`));
