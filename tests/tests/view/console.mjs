// Drives the web console in Chromium. Usage: node console.mjs CHROMIUM URL SCREENSHOTS ADMIN_TOKEN READER_TOKEN

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import {
  ENDLESS, adminToken, answer, ask, download, editor, open, otherArguments, page, press, run, screenshot, see, test, url,
} from "./console-page.mjs";

const [readerToken] = otherArguments;
const MARKUP = `<img src=x onerror="document.title='injected'"><b>bold</b>`;

/** Creates a token for the user `shop`, whose dialog stays open. */
async function newToken() {
  await press("New token for shop");
  await answer("Create token");
  return page.locator("dialog textarea").inputValue();
}

await test(async () => {
  const policy = (await page.goto(url)).headers()["content-security-policy"];
  assert.match(policy, /default-src 'none'/);
  assert.doesNotMatch(policy, /unsafe/);
  await page.getByLabel("Token").fill("quorate_wrong");
  await page.keyboard.press("Enter");
  await see("#login-error", "authentication failed");
  await page.getByLabel("Token", { exact: true }).fill(adminToken);
  await page.keyboard.press("Enter");
  await see("#summary", "3 of 3");
  await see("#summary", "1 failure");
  await see('#servers tr[data-key="n2"]', /\d\.\d+\.\d.* [MGT]B/);

  // The charts count the clients of other nodes.
  const { servers } = await (await fetch(`${url}status`, { headers: { authorization: `Bearer ${readerToken}` } })).json();
  const failing = setInterval(() => fetch(`http://${servers[1].http}/db/demo/query`, {
    method: "POST", body: JSON.stringify({ sql: "SELECT missing" }),
    headers: { authorization: `Bearer ${readerToken}`, "content-type": "application/json" },
  }), 500);
  await see("#chart-errors .u-series:nth-child(2) .u-value", /[1-9]/);
  clearInterval(failing);

  // Queries, markup in data and in names, exact integers, and CSV.
  await open("SQL");
  await run(`CREATE TABLE "<i>notes</i>" (id INTEGER PRIMARY KEY, "<u>body</u>");
    CREATE TRIGGER g AFTER INSERT ON "<i>notes</i>" BEGIN INSERT INTO t (number) VALUES (1); END; -- a comment;
    INSERT INTO "<i>notes</i>" VALUES (1, x'00ff'), (2, NULL), (9007199254740993, '${MARKUP.replaceAll("'", "''")}');
    SELECT * FROM "<i>notes</i>"`);
  await see("#outcome", "3 rows · 3 rows changed");
  assert.deepEqual(await page.locator("#result td").allTextContents(), ["1", "x'00ff'", "2", "NULL", "9007199254740993", MARKUP]);
  await page.locator("summary", { hasText: "<i>notes</i>" }).press("Enter");
  await see("#schema li", "<u>body</u>");
  assert.equal(await page.locator("main :is(img, b, i, u)").count(), 0, "markup must be shown as text");
  assert.equal(await download(() => press("Export CSV")),
    `id,<u>body</u>\r\n1,x'00ff'\r\n2,\r\n9007199254740993,"${MARKUP.replaceAll('"', '""')}"\r\n`);
  await screenshot("sql");
  await run(`SELECT '=1+1' AS "@name", -1 AS number, ' -1' AS text, 'a;=1' AS other`);
  await see("#result td", "=1+1");
  assert.equal(await download(() => press("Export CSV")), `'@name,number,text,other\r\n'=1+1,-1,' -1,"a;=1"\r\n`);
  await run("CREATE VIRTUAL TABLE search USING fts5(body)");
  await see("#schema summary", "search");
  assert.equal(await page.locator("#schema summary", { hasText: "search" }).count(), 1, "shadow tables are hidden");
  await run("EXPLAIN QUERY PLAN SELECT id FROM t UNION SELECT number FROM t");
  await see("#result li li li", "SCAN t");
  await screenshot("plan");
  await run("SELECT * FROM missing");
  await see("#outcome.bad", "no such table: missing");

  // The editor runs only the selection, completes names, and keeps its text and history.
  await editor.fill("SELECT 'selected';\nDROP TABLE t;");
  await page.keyboard.press("Control+Home");
  await page.keyboard.press("Shift+End");
  await page.keyboard.press("Control+Enter");
  await see("#result td", "selected");
  await see(".tok-keyword", "DROP");
  await editor.fill("SELECT * FROM t WHERE t.");
  await editor.pressSequentially("nu");
  await see(".cm-tooltip-autocomplete li", "number");
  await screenshot("completion");
  await page.reload();
  await see(".cm-content", "WHERE t.nu");
  await page.getByLabel("History").selectOption("SELECT * FROM missing");
  await see(".cm-content", "FROM missing");

  // Another user's long query is found and cancelled. The editor can stop its own.
  const endless = fetch(`${url}db/demo/query`, {
    method: "POST", body: JSON.stringify({ sql: ENDLESS }),
    headers: { authorization: `Bearer ${readerToken}`, "content-type": "application/json" },
  });
  await run(`SELECT * FROM (${ENDLESS})`);
  await open("Activity");
  await see("#activity-count", "2 statements");
  await screenshot("activity");
  await page.locator("#activity-list tr", { hasText: "viewer" }).getByRole("button").press("Enter");
  await answer("End statement");
  assert.equal((await (await endless).json()).kind, "cancelled");
  await see("#message.good", "Ended");
  await open("SQL");
  await press("Stop");
  await see("#outcome", "Stopped.");
  await open("Activity");
  await see("#activity-list", "Nothing is running");

  // A new user's token opens its database until it is revoked.
  await open("Users");
  await page.getByLabel("Name of the new user").fill("shop");
  await page.getByLabel("Databases of the new user").fill("demo, shop_*");
  await press("Add");
  await answer("Add user");
  await see('tr[data-key="shop"]', "reader of demo, reader of shop_*");
  const headers = { authorization: `Bearer ${await newToken()}` };
  await answer("Close");
  assert.equal((await fetch(`${url}db/demo`, { headers })).status, 200);
  const revoke = page.getByRole("button", { name: /^Revoke .* of shop$/ });
  await revoke.waitFor();
  await see('tr[data-key="shop"]', "expires");
  await page.getByLabel("Name of the new key").fill("app");
  await page.getByLabel("Public key").fill(generateKeyPairSync("ed25519").publicKey.export({ type: "spki", format: "pem" }));
  await press("Add key");
  await answer("Trust key");
  await see("#message.good", "Added key");
  await see("#key-list th", "app");
  await screenshot("users");
  await revoke.press("Enter");
  await answer("Revoke token");
  await see("#message.good", "Revoked");
  assert.equal((await fetch(`${url}db/demo`, { headers })).status, 401);

  await open("Backups");
  await see("#backup-store", /store.*Not encrypted/);
  await see('#backup-list tr[data-key="demo"]', /behind.*Z.*Z/);
  await see('#backup-timelines tr[data-name="demo"]', /\.\d{6}Z.*\.\d{6}Z/);
  await press("Snapshot demo");
  await answer("Store snapshot");
  await see("#message.good", "Stored a snapshot of demo");
  await screenshot("backups");

  // The live view shows changes as text.
  await open("Changes");
  await see("#change-list", "Waiting for changes");
  const statements = [
    { sql: "INSERT INTO t VALUES (50, 1, ?)", args: [MARKUP] },
    { sql: "UPDATE t SET writer = 2 WHERE id = 50" },
    { sql: "DELETE FROM t WHERE id = 50" },
    { sql: "CREATE INDEX by_writer ON t (writer)" },
  ];
  await fetch(`${url}db/demo/execute`, {
    method: "POST", body: JSON.stringify({ statements }),
    headers: { authorization: `Bearer ${adminToken}`, "content-type": "application/json" },
  });
  await see("#change-count", "4 changes");
  await see("#change-list td", "writer=1 → 2");
  assert.equal(await page.locator("main :is(img, b)").count(), 0, "markup must be shown as text");
  await screenshot("changes");

  // Admin actions happen only after confirmation.
  await open("Databases");
  for (const [name, choice] of [["cancelled", "Cancel"], ["second", "Create database"]]) {
    await page.getByLabel("Name of the new database").fill(name);
    await page.keyboard.press("Enter");
    await answer(choice);
  }
  await see("#message.good", "Created");
  await see("#shards", "second");
  assert.equal(await page.locator("#shards", { hasText: "cancelled" }).count(), 0);
  await press("Back up demo");
  assert.match(await download(() => answer("Download")), /^SQLite format 3/);
  await see("#message.good", "Downloaded");
  await press("Resync demo");
  await answer("Start full sync");
  await see("#message.good", "Started a full sync of demo");

  // A killed node goes down, and its copy is synced when it returns.
  const copyOnN3 = '#shards tr[data-key="demo"] td[data-server="n3"]';
  await ask("kill n3");
  await see(copyOnN3, "down");
  await open("Cluster");
  await see('#servers tr[data-key="n3"]', "AWAY");
  await see("#summary", "0 failures");
  await see("#timeline", "Server down: n3");
  await screenshot("degraded");
  await press("Remove n2");
  await answer("Remove server");
  await see("dialog[open]", /End the quorum.*writes to demo/s);
  await answer("Cancel");
  await see("#message", "Nothing was changed");
  const syncs = () => page.locator("#timeline li", { hasText: /Copy in sync on n3: .*demo/ });
  const syncsBefore = await syncs().count();
  await ask("write and start n3");
  await see("#timeline", "Server back: n3");
  await syncs().nth(syncsBefore).waitFor();
  await see("#summary", "1 failure");
  await open("Databases");
  await see(copyOnN3, /^(copy|owner)$/);

  // The admin of a prefix sees and manages only its own databases.
  const asAdmin = { authorization: `Bearer ${adminToken}`, "content-type": "application/json" };
  const limit = JSON.stringify({ limit: { "tenant_*": "admin" } });
  const { token } = await (await fetch(`${url}admin/users/root/tokens`, { method: "POST", headers: asAdmin, body: limit })).json();
  await press("Sign out");
  await page.getByLabel("Token", { exact: true }).fill(token);
  await page.keyboard.press("Enter");
  await see("#shards", "You have no databases");
  assert.deepEqual(await page.locator("nav a:visible").allTextContents(), ["Databases", "SQL", "Changes", "Activity"]);
  await page.getByLabel("Name of the new database").fill("tenant_a");
  await press("Create");
  await answer("Create database");
  await see("#message.good", "Created");
  await press("Settings of tenant_a");
  const settings = page.getByLabel("Settings as JSON");
  await settings.fill((await settings.inputValue()).replace('"changeFeed": false', '"changeFeed": true'));
  await answer("Review");
  await see("dialog li", "changeFeed");
  await answer("Change settings");
  await see("#message.good", "Changed the settings");

  // Nothing of a user remains after its access has ended, or after a link has signed in another.
  for (const ending of ["revoked", "link"]) {
    const body = JSON.stringify({ name: ending });
    const former = await (await fetch(`${url}admin/users/root/tokens`, { method: "POST", headers: asAdmin, body })).json();
    await page.goto(`${url}#${former.token}`);
    await see("#identity", "root (admin)");
    await open("SQL");
    await run("SELECT 'confidential'");
    await see("#result td", "confidential");
    await open("Users");
    const made = await newToken();
    if (ending === "link") {
      await page.goto(`${url}#${readerToken}`);
    } else {
      await fetch(`${url}admin/users/root/tokens/${ending}`, { method: "DELETE", headers: asAdmin });
      await see("#login-error", "authentication failed");
      await screenshot("signed-out");
      await page.getByLabel("Token", { exact: true }).fill(readerToken);
      await page.keyboard.press("Enter");
    }
    await see("#identity", "(reader)");
    const kept = await page.content() + await editor.textContent() + await page.evaluate(() => JSON.stringify(sessionStorage));
    for (const secret of ["confidential", made, former.token]) assert.ok(!kept.includes(secret), `${secret} after ${ending}`);
  }

  // A link signs in, and the token leaves the address bar. A reader can only read.
  await press("Sign out");
  await page.getByLabel("Token", { exact: true }).waitFor();
  await page.goto(`${url}#${readerToken}`);
  await see("#identity", "(reader)");
  assert.ok(!page.url().includes(readerToken));
  await open("Databases");
  await see("#shards", "demo");
  assert.equal(await page.locator("main button:visible").count(), 0, "a reader has no admin actions");
  assert.equal(await page.locator("nav a:visible").count(), 5, "a reader has no admin pages");
  await open("demo");
  assert.equal(await editor.innerText(), "\n", "signing out discards the text");
  await run('DELETE FROM "<i>notes</i>"');
  await see("#outcome.bad", "writer");
  await run('SELECT count(*) FROM "<i>notes</i>"');
  await see("#result td", /^3$/);

  // Without a quorum, the console names the missing servers and the remedy.
  await page.emulateMedia({ colorScheme: "dark" });
  await open("Cluster");
  await ask("kill n2");
  await ask("kill n3");
  await see("#problems", /voters are missing: n[23], n[23]/);
  await see("#timeline", "Problem (no quorum)");
  await see("#timeline", "Problem (server unreachable)");
  await see("#summary", "Unavailable for writes");
  assert.equal(await page.locator("#problems .notice:visible").count(), 1);
  await page.locator("#problem-count").click();
  await see("#problem-list code", "quorate recover");
  await see("#problem-list", /demo.*Likewise second.main, tenant_a.main/);
  await screenshot("no-quorum");
  await ask("kill n1");
  await see("#disconnected", "Cannot reach this node");
});
