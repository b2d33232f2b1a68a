// Checks the rules in the console's README on every page, at the width of a desktop and of a phone.
// Usage: node console-rules.mjs CHROMIUM URL SCREENSHOTS ADMIN_TOKEN BACKUP_KEY_FILE

import assert from "node:assert/strict";
import { ENDLESS, adminToken, answer, ask, button, editor, open, otherArguments, page, press, run, screenshot, see, test, url } from "./console-page.mjs";

const [keyFile] = otherArguments;
const LONG = `${"long text ".repeat(60)}end`;

async function api(method, path, body) {
  const headers = { authorization: `Bearer ${adminToken}`, "content-type": "application/json", "x-quorate-confirm": "drops-data" };
  const response = await fetch(url + path, { method, headers, body: JSON.stringify(body) });
  const text = await response.text();
  assert.ok(response.ok, text);
  return text && JSON.parse(text);
}
const execute = (database, sql) => api("POST", `db/${database}/execute`, { sql });
const value = async (database, sql) => (await api("POST", `db/${database}/query`, { sql })).results[0].rows[0][0];
const create = (name) => api("PUT", `db/${name}`, { settings: { changeFeed: true } });
const focusedLabel = () => page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.id);

/** Checks that nothing is off the edge, cut off, or shown only to a mouse. */
async function checkReadable(name) {
  await screenshot(`${name}-${page.viewportSize().width}`);
  const faults = await page.evaluate(() => [...document.querySelectorAll("body *")]
    .filter((it) => it.checkVisibility() && !it.closest("svg, .uplot, #result *, option, #text"))
    .filter((it) => {
      const { left, right } = it.getBoundingClientRect();
      const isWider = !it.matches("input, select") && it.scrollWidth > it.clientWidth + 1 && getComputedStyle(it).overflowX !== "visible";
      return left < 0 || right > innerWidth || it.title || (isWider && it.id !== "result");
    })
    .map((it) => it.outerHTML.slice(0, 120)));
  assert.deepEqual(faults.slice(0, 3), [], name);
}

async function everythingBelongsToTheNamedDatabase(shop) {
  await open("SQL");
  await page.locator("#target").selectOption(shop);
  await editor.fill("DELETE FROM items");
  await open("Cluster");
  await page.reload();
  await open("SQL");
  await see("#run", `Run on ${shop}`);
  await see(".cm-content", "DELETE FROM items");

  // The answer arrives after another database has been chosen.
  const { promise: isChosen, resolve: choose } = Promise.withResolvers();
  await page.route(`**/db/${shop}/query?*`, async (route) => {
    await isChosen;
    await route.continue();
  });
  await run("SELECT 'of the shop'");
  await page.locator("#target").selectOption("demo");
  await see("#run", "Run on demo");
  choose();
  await see("#outcome", `On ${shop}: 1 row`);
  await page.unrouteAll({ behavior: "wait" });
  assert.ok(await page.locator("#result").isHidden() && await button("Export CSV").isDisabled());
  await page.locator("#target").selectOption(shop);
  await see("#result td", "of the shop");

  for (const [view, selector] of [["SQL", "#target"], ["Changes", "#feed"], ["Undo", "#undo-target"]]) {
    const [earlier, gone] = [`a_${view}_${shop}`, `z_${view}_${shop}`];
    await create(gone);
    await open(view);
    await page.locator(selector).selectOption(gone);
    await create(earlier);
    await page.locator(`${selector} option[value="${earlier}"]`).waitFor({ state: "attached" });
    assert.equal(await page.locator(selector).inputValue(), gone);
    for (const name of [gone, earlier]) await api("DELETE", `db/${name}`);
    await page.locator(`${selector} option:checked`, { hasText: `${gone} (not found)` }).waitFor({ state: "attached" });
    if (view === "SQL") assert.ok(await page.locator("#run").isDisabled());
    await page.locator(selector).selectOption(shop);
  }
}

async function nothingHappensTwiceOrIsLost(shop) {
  await open("SQL");
  await see("#run", `Run on ${shop}`);
  await editor.fill("INSERT INTO items (name) VALUES ('once')");
  // Each second half comes after the first has finished.
  await page.locator("#run").click();
  await see("#outcome", "1 row changed");
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
  await editor.fill("INSERT INTO items (name) VALUES ('held') RETURNING name");
  await page.keyboard.down("Control");
  await page.keyboard.down("Enter");
  await see("#result td", "held");
  await page.keyboard.down("Enter");
  for (const key of ["Enter", "Control"]) await page.keyboard.up(key);
  await run("SELECT 1; SELECT group_concat(name) FROM items");
  await see("#outcome", "1 earlier result not shown");
  await see("#result td", /^once,held$/);

  await editor.fill("");
  await editor.pressSequentially("SELECT name");
  await see(".cm-tooltip-autocomplete li", /name/i);
  // A completion ignores keys for a moment after it has opened.
  await page.keyboard.press("Shift", { delay: 200 });
  await page.keyboard.press("Enter");
  await editor.pressSequentially("FROM items");
  assert.deepEqual(await page.locator(".cm-line").allTextContents(), ["SELECT name", "FROM items"]);
  await page.keyboard.press("Escape");
  await press("Show plan");
  await see("#result li", "SCAN items");
  await execute(shop, "CREATE TABLE by_another_client (id INTEGER PRIMARY KEY)");
  await page.locator("#schema summary", { hasText: "by_another_client" }).press("Enter");
  await press("Show rows");
  await see("#outcome", "0 rows");
  assert.deepEqual(await page.locator(".cm-line").allTextContents(), ["SELECT name", "FROM items"]);
  await run(`SELECT '${LONG}'`);
  await page.locator("#result td summary").press("Enter");
  await see("#result details[open]", /end$/);
  await checkReadable("sql");

  await open("Changes");
  await see("#change-list", /Waiting for changes|once/);
  await execute(shop, "WITH n(i) AS (SELECT value FROM generate_series(1, 500)) INSERT INTO items (name) SELECT i FROM n");
  await see("#change-count", /5\d\d changes.*Only the newest 200/);
  await press("Pause");
  await execute(shop, `INSERT INTO items (name) VALUES ('paused ${LONG}')`);
  await page.getByLabel("Tables to follow").fill("items");
  await page.keyboard.press("Enter");
  await press("Resume");
  await page.locator("#change-list summary", { hasText: "paused" }).press("Enter");
  await see("#change-list details[open]", /end"$/);
  await checkReadable("changes");
  await page.getByLabel("Tables to follow").fill("");

  await open("Databases");
  await press(`Settings of ${shop}`);
  const settings = page.getByLabel("Settings as JSON");
  const edited = (await settings.inputValue()).replace(/"changeFeed": .*,/, '"changeFeed": false,');
  const refused = edited.replace('"writeQuorum": "majority"', '"writeQuorum": "most"');
  await settings.fill(refused);
  await answer("Review");
  await see("dialog [role=alert]", "writeQuorum");
  assert.equal(await settings.inputValue(), refused);
  await checkReadable("settings");
  await settings.fill(edited);
  await answer("Review");
  await see("dialog li.bad", /feed/);
  await answer("Back");
  assert.equal(await settings.inputValue(), edited);
  await answer("Cancel");
}

async function mistakeIsUndone(shop) {
  const before = await value(shop, "SELECT count(*) FROM items");
  await execute(shop, "DELETE FROM items");
  await execute(shop, "INSERT INTO items VALUES (1, 'in the way'), (9000, 'later')");
  await open("Undo");
  await page.getByLabel("Private key of the backup").setInputFiles([]);
  await press("Search");
  await see("#undo-list [role=alert]", "encrypted");
  await page.getByLabel("Private key of the backup").setInputFiles(keyFile);
  const mistake = page.locator("#undo-list tr", { hasText: `items: ${before} rows deleted` });
  for (let attempt = 0; await mistake.count() === 0; attempt++) {
    assert.ok(attempt < 500, "the backup gets the transaction");
    await press("Search");
    await see("#undo-list", /Undo…|No transaction/);
  }
  await checkReadable("undo");
  await mistake.getByRole("button").press("Enter");
  await answer("Review");
  await see("dialog [role=alert]", "another row now uses");
  await execute(shop, "DELETE FROM items WHERE id = 1");
  await answer("Review");
  await see("dialog td", String(before));
  await checkReadable("undo-plan");
  assert.equal(await value(shop, "SELECT count(*) FROM items"), 1);
  await answer("Undo transaction");
  await see("#message.good", `of ${shop}`);
  assert.equal(await value(shop, "SELECT count(*) FROM items"), before + 1);
}

async function keyboardReachesEverything(shop) {
  const [first, second] = [`a_${shop}`, `b_${shop}`];
  for (const user of [first, second]) await api("PUT", `admin/users/${user}`, { grants: { [shop]: "reader" } });
  await open("Users");
  await button(`Drop ${first}`).waitFor();
  await press(`New token for ${second}`);
  await answer("Create token");
  await answer("Copy");
  await see("dialog [role=status]", "Copied");
  await checkReadable("token");
  const token = await page.evaluate(() => navigator.clipboard.readText());
  assert.equal((await fetch(`${url}db/${shop}`, { headers: { authorization: `Bearer ${token}` } })).status, 200);
  await answer("Close");
  await see("#message.good", "Created token");
  await api("DELETE", `admin/users/${first}`);
  await button(`Drop ${first}`).waitFor({ state: "detached" });
  assert.equal(await focusedLabel(), `New token for ${second}`);
  await checkReadable("users");
  await api("DELETE", `admin/users/${second}`);
  await button(`Drop ${second}`).waitFor({ state: "detached" });
  assert.equal(await focusedLabel(), "user-list");

  const endless = api("POST", `db/${shop}/query`, { sql: ENDLESS }).catch((error) => error.message);
  await open("Activity");
  const end = page.locator("#activity-list tr", { hasText: ENDLESS }).getByRole("button");
  await end.waitFor();
  await checkReadable("activity");
  await end.press("Enter");
  await see("dialog pre", ENDLESS);
  await answer("Keep running");
  await end.press("Enter");
  await answer("End statement");
  assert.match(await endless, /cancelled/);
  await see("#message.good", "Ended statement");

  for (const [view, content] of [["Backups", "#backup-timelines td"], ["Databases", "#shards td"], ["Cluster", "#timeline time"]]) {
    await open(view);
    await see(content);
    await checkReadable(view.toLowerCase());
  }
  const time = await page.locator("#timeline time").first().textContent();
  assert.ok(time.endsWith("Z") && Math.abs(Date.now() - Date.parse(time)) < 3_600_000, time);
}

await test(async () => {
  await page.goto(`${url}#${adminToken}`);
  await see("#health", "OK: everything works");
  for (const width of [1360, 390]) {
    const shop = `shop_${width}`;
    await create(shop);
    await execute(shop, "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT)");
    await page.setViewportSize({ width, height: 844 });
    await everythingBelongsToTheNamedDatabase(shop);
    await nothingHappensTwiceOrIsLost(shop);
    await mistakeIsUndone(shop);
    await keyboardReachesEverything(shop);
  }

  await ask("kill n3");
  await see("#health", /Warning: no database is down, but n3 is down.*Start it/);
  await ask("kill n2");
  await see("#health", /Critical: requests to 3 databases fail/);
  await see("#timeline", /Problem \(server unreachable\): n2/);
  await checkReadable("no-quorum");
  assert.equal(await page.locator("#timeline li", { hasText: /Resolved \(server/ }).count(), 0);
  await page.goto(`${url}#quorate_wrong`);
  await page.getByLabel("Token", { exact: true }).waitFor();
  await page.reload();
  await page.getByLabel("Token", { exact: true }).fill(adminToken);
  await page.keyboard.press("Enter");
  await see("#health", "Critical");
});
