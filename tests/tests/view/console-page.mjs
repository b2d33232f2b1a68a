// Opens the web console in Chromium for a test script.
//
// The script prints a line such as `kill n3` when the cluster must change, and waits for a line on standard input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

export const [, , executablePath, url, screenshots, adminToken, ...otherArguments] = process.argv;
export const ENDLESS = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

const replies = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
export async function ask(command) {
  console.log(command);
  await replies.next();
}

const browser = await chromium.launch({
  executablePath,
  args: ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--no-proxy-server"],
});
const context = await browser.newContext({ viewport: { width: 1360, height: 860 }, timezoneId: "Asia/Tokyo", permissions: ["clipboard-read", "clipboard-write"] });
export const page = await context.newPage();
page.setDefaultTimeout(90_000);
const surprises = [];
page.on("pageerror", (error) => surprises.push(error.stack));
page.on("console", (message) => {
  // Rejected requests are expected. Violations of the content security policy are not.
  if (message.type() === "error" && !message.text().startsWith("Failed to load resource")) surprises.push(message.text());
});
page.on("request", (request) => {
  if (new URL(request.url()).origin !== new URL(url).origin) surprises.push(`external request: ${request.url()}`);
});

export const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
export const button = (name) => page.getByRole("button", { name, exact: true });
export const press = (name) => button(name).press("Enter");
/** Presses a button of the topmost dialog, once that has it. */
export const answer = (name) => page.locator("dialog[open]").last().getByRole("button", { name, exact: true }).press("Enter");
export const open = (name) => page.getByRole("link", { name, exact: true }).press("Enter");
export const screenshot = (name) => page.screenshot({ path: `${screenshots}/console-${name}.png` });
export const editor = page.getByLabel("SQL text");

export async function run(sql) {
  await page.locator("#run:enabled:not([aria-busy])").waitFor();
  await editor.fill(sql);
  await page.keyboard.press("Control+Enter");
}

export async function download(action) {
  const [file] = await Promise.all([page.waitForEvent("download"), action()]);
  return readFileSync(await file.path(), "utf8");
}

/** Runs `checks`, and ends the process. */
export async function test(checks) {
  try {
    await checks();
    assert.deepEqual(surprises, []);
  } catch (error) {
    console.error(surprises, await page.locator("body").innerText());
    await screenshot("failure");
    throw error;
  } finally {
    await browser.close();
  }
  process.exit(0);
}
