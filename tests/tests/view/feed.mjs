// Prints the data of a change feed's events, one per line, until it is killed.
// Usage: node feed.mjs CHROMIUM URL chromium|eventsource|page
//
// With `page`, URL is that of examples/live-page, and each line is the text of its list.

import { EventSource } from "eventsource";
import { chromium } from "playwright-core";

const [, , executablePath, url, client] = process.argv;

function follow(url, Source = EventSource) {
  const source = new Source(url);
  for (const name of ["message", "schema", "reset", "ready", "end"]) {
    source.addEventListener(name, ({ data }) => console.log(data));
  }
}

if (client === "eventsource") {
  follow(url, EventSource);
  // This package lets the process exit while it waits to reconnect.
  setInterval(() => {}, 60_000);
} else {
  const browser = await chromium.launch({
    executablePath,
    args: ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
      "--disable-component-update", "--disable-sync", "--no-proxy-server"],
  });
  const page = await browser.newPage();
  page.on("console", (message) => message.type() === "log" && console.log(message.text()));
  await page.goto(client === "page" ? url : new URL("/healthz", url).href);
  await page.evaluate(client === "chromium" ? follow : () => {
    const print = () => console.log(JSON.stringify([...document.querySelectorAll("li")].map((item) => item.textContent)));
    new MutationObserver(print).observe(document.querySelector("ul"), { childList: true });
    print();
  }, url);
}
