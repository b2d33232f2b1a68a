// Tests the simulator's HTML viewer in a real browser. Usage: node page.mjs PAGE DIRECTORY NAME
//
// Reads { hosts, violation, least, story, chromium, seconds } as JSON from standard input. `least` is the minimum number
// of events, `story` the sentences that a scenario has printed, `chromium` the browser's path and `seconds` the
// timeout. Screenshots are written to DIRECTORY.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { pathToFileURL } from "node:url";
import { chromium } from "playwright-core";

const [, , file, directory, name] = process.argv;
const expected = JSON.parse(readFileSync(0, "utf8"));
const isScenario = expected.story.length > 0;
const laneOf = (host) => (isScenario ? `n${host}` : `host ${host}`);
const address = pathToFileURL(file).href;
// Guard against an endless loop in the page. Playwright kills the browser when this process exits.
setTimeout(() => {
  console.error(`${name} timed out after ${expected.seconds} s`);
  process.exit(1);
}, expected.seconds * 1000).unref();
const browser = await chromium.launch({
  executablePath: expected.chromium,
  args: ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync"],
});

async function opened(colorScheme, hash = "") {
  const page = await browser.newPage({ viewport: { width: 1500, height: 900 }, colorScheme });
  const errors = [], requests = [];
  page.on("console", (message) => { if (["error", "warning"].includes(message.type())) errors.push(message.text()); });
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("request", (request) => { if (!request.url().startsWith("data:")) requests.push(request.url()); });
  await page.goto(address + hash);
  await page.waitForFunction(() => window.view !== undefined);
  await page.evaluate(() => view.frame());
  return { page, errors, requests };
}

const picture = (page, what) => page.screenshot({ path: `${directory}/${name}-${what}.png` });
// The text of the detail panel.
const detail = (page) => page.locator("#detail").innerText();
// Navigates by URL to a window of `width` milliseconds centred on `t` milliseconds.
async function goTo(page, t, width) {
  await page.evaluate((hash) => { location.hash = hash; }, `#t=${t}&w=${width}`);
  await page.waitForFunction((wanted) => Math.abs(view.window()[1] - view.window()[0] - wanted) < 2, width * 1000);
  await settled(page);
}
// Waits until the browser has rendered a frame.
const settled = (page) => page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));

// A scenario opens on its outline. A step leads to its events, and a button leads back.
async function checkOutline({ page }) {
  const isOutline = () => page.evaluate(() => view.isOutline());
  assert.ok(await isOutline(), "the page opens on the outline");
  assert.deepEqual(await page.locator(".steps span").allTextContents(), expected.story, "the page tells the printed story");
  assert.equal(await page.evaluate(() => view.lines()), 0, "no message is drawn");
  await picture(page, "outline");
  const steps = page.locator(".steps span:visible"), shown = await steps.allTextContents();
  assert.ok(shown.length < expected.story.length, "the setup is folded away");
  const marks = await page.evaluate(() => view.marks());
  assert.deepEqual(new Set(marks.map((mark) => mark.text)), new Set(shown), "each listed step has a mark");

  await steps.filter({ hasText: "is elected owner" }).first().click();
  await settled(page);
  assert.ok(!(await isOutline()), "a click on a step leaves the outline");
  assert.match(await detail(page), /is elected owner[^]*, because [^]*Hosts at this time/);
  assert.doesNotMatch(await detail(page), /[{}]|\bhost \d|\b[0-9a-f]{8}\b/, "a server has one name, and no debug output is shown");
  assert.ok((await page.evaluate(() => view.lines())) > 0, "messages are drawn");
  await picture(page, "step");

  await page.click("#mode");
  await settled(page);
  const [mark] = await page.evaluate(() => view.marks());
  const box = await page.locator("#scene").boundingBox();
  await page.mouse.click(box.x + mark.x, box.y + mark.y);
  assert.equal(await page.locator("#sentence").innerText(), mark.text, "a click on a mark opens its step");
  await page.keyboard.press("Escape");
  await page.click("#all");
}

async function checkInitialView({ page }) {
  const [from, to] = await page.evaluate(() => view.window());
  if (expected.violation) {
    const violation = await page.evaluate(() => view.violation());
    assert.equal(violation.invariant, expected.violation);
    assert.ok(from < violation.t && violation.t < to, `the violation is at ${violation.t}, but the window is ${from} to ${to}`);
    assert.match(await page.locator("#verdict").innerText(), new RegExp(`^violation: ${expected.violation} at `));
    assert.ok((await detail(page)).includes(expected.violation), "the panel names the violation");
    assert.ok(await page.locator("#fail").isVisible(), "the violation button is visible");
  } else {
    assert.equal(await page.evaluate(() => view.violation()), null);
    assert.match(await page.locator("#verdict").innerText(), /^clean/);
    assert.ok(from <= 0 && to > 1e6, "the whole run is shown");
  }
  const lanes = await page.evaluate(() => view.lanes());
  for (let host = 0; host < expected.hosts; host++) assert.ok(lanes.includes(laneOf(host)), `host ${host} has a lane`);
  const counts = await page.evaluate(() => ({ events: view.events(), messages: view.messages(), shown: view.shown() }));
  assert.equal(counts.shown, counts.events + counts.messages, "at first nothing is hidden");
  assert.ok(counts.shown >= expected.least, `${counts.shown} events are fewer than ${expected.least}`);
  await picture(page, "opened");
  return counts;
}

async function checkZoomAndPan({ page }) {
  const window_ = () => page.evaluate(() => view.window());
  const length = ([from, to]) => to - from;
  await page.click("#all");
  const all = await window_();
  const box = await page.locator("#scene").boundingBox();
  const [x, y] = [box.x + box.width * 0.6, box.y + box.height / 2];
  await page.mouse.move(x, y);
  for (let turn = 0; turn < 4; turn++) await page.mouse.wheel(0, -400);
  await settled(page);
  await page.waitForFunction((before) => view.window()[1] - view.window()[0] < before / 8, length(all));
  const near = await window_();
  await page.mouse.down();
  await page.mouse.move(x - 300, y, { steps: 5 });
  await page.mouse.up();
  const moved = await window_();
  assert.ok(moved[0] > near[0] && Math.abs(length(moved) - length(near)) < 2, "dragging moves, and does not zoom");
  await page.focus("#scene");
  await page.keyboard.press("ArrowRight");
  assert.ok((await window_())[0] > moved[0], "an arrow key moves");
  await page.keyboard.press("+");
  assert.ok(length(await window_()) < length(moved), "plus zooms");
  await settled(page);
  await picture(page, "near");
  await page.keyboard.press("0");
  assert.deepEqual(await window_(), all, "0 shows all again");
}

async function checkFilters({ page }, counts) {
  await page.click("#kinds > summary");
  await page.locator('#kinds input[data-name="heartbeats"]').uncheck();
  const fewer = await page.evaluate(() => view.shown());
  assert.ok(fewer < counts.shown, "heartbeats are hidden");
  await picture(page, "legend");
  await page.locator('#kinds input[data-name="heartbeats"]').check();
  assert.equal(await page.evaluate(() => view.shown()), counts.shown);
  await page.keyboard.press("Escape");
  await page.click("#lanes > summary");
  await page.locator(`#lanes input[data-name="${laneOf(1)}"]`).uncheck();
  assert.ok(!(await page.evaluate(() => view.lanes())).includes(laneOf(1)), "a lane is hidden");
  await page.locator(`#lanes input[data-name="${laneOf(1)}"]`).check();
  await page.click("#lanes > summary");
  await page.fill("#search", "becomes leader in term");
  const found = await page.evaluate(() => view.shown());
  assert.ok(found > 0 && found < counts.shown / 10, `${found} of ${counts.shown} are found`);
  assert.equal(await page.locator("#found").innerText(), `${found.toLocaleString("en")} found`);
  await page.keyboard.press("Enter");
  assert.match(await detail(page), isScenario ? /^n\d: elections/ : /becomes leader in term/, "Enter selects the next match");
  await page.keyboard.press("Escape");
  assert.equal(await page.evaluate(() => view.shown()), counts.shown);
}

async function checkSelection({ page }) {
  // Pick a delivered message from the middle of the run.
  const chosen = await page.evaluate(() => {
    for (let i = view.messages() >> 1; i < view.messages(); i++) if (/(append|sql|vote|heartbeat)[^✗]*$/.test(view.summary(`m${i}`))) return `m${i}`;
    return null;
  });
  assert.ok(chosen, "there is a message to click on");
  await page.evaluate((id) => { view.choose(id); }, chosen);
  const number = async (what) => Number((await detail(page)).match(new RegExp(`${what}\\s+([\\d.]+) ms`))[1]);
  const [sent, took] = [await number("sent"), await number("took")];
  await goTo(page, sent + took / 2, 1 + took * 3);
  const place = await page.evaluate((id) => view.place(id), chosen);
  const box = await page.locator("#scene").boundingBox();
  await page.evaluate(() => view.choose(null));
  assert.match(await detail(page), /Click on a mark/);
  await page.mouse.click(box.x + place.x, box.y + place.y);
  const selected = await page.evaluate(() => view.selected());
  assert.ok(selected !== null, "a click on a line selects it");
  const panel = await detail(page);
  assert.match(panel, /Hosts at this time/);
  if (selected[0] === "m") for (const word of ["sent", "ended", "took", "delivery", "→"]) assert.ok(panel.includes(word), `${word} is shown: ${panel}`);
  await picture(page, "chosen");
  await page.keyboard.press("n");
  const next = await page.evaluate(() => view.selected());
  assert.notEqual(next, selected, "n selects the next event");
  // The click may have hit a span, which stepping can leave but not return to. Step once more first.
  await page.keyboard.press("n");
  await page.keyboard.press("p");
  assert.equal(await page.evaluate(() => view.selected()), next, "p goes back");
}

async function checkUrlState({ page }) {
  await goTo(page, 3000, 500);
  await page.focus("#scene");
  await page.keyboard.press("ArrowRight");
  await page.waitForFunction(() => location.hash.startsWith("#t=3062.5"));
  const hash = await page.evaluate(() => location.hash);
  const again = await opened("dark", hash);
  assert.deepEqual(await again.page.evaluate(() => view.window().map(Math.round)), [2812500, 3312500]);
  await picture(again.page, "dark");
  await again.page.close();
  return again;
}

async function measureFrames({ page }) {
  const took = {};
  for (const [what, width] of [["all", null], ["1 s", 1000], ["20 ms", 20]]) {
    if (width) await goTo(page, 10_000, width); else await page.click("#all");
    await settled(page);
    const frames = await page.evaluate(() => Array.from({ length: 15 }, () => view.frame()));
    took[what] = frames.sort((a, b) => a - b)[7];
  }
  return Object.entries(took).map(([what, ms]) => `${what} ${ms.toFixed(1)} ms`).join(", ");
}

try {
  const began = performance.now();
  const view = await opened("light");
  const opening = performance.now() - began;
  if (isScenario) await checkOutline(view);
  const counts = await checkInitialView(view);
  await checkZoomAndPan(view);
  await checkFilters(view, counts);
  await checkSelection(view);
  const again = await checkUrlState(view);
  const frames = await measureFrames(view);
  for (const { errors, requests } of [view, again]) {
    assert.deepEqual(errors, [], "the browser reports no errors");
    assert.ok(requests.length === 1 && requests[0].startsWith(address), `only the page itself is requested: ${requests}`);
  }
  console.log(`${name}: ${counts.events} events and ${counts.messages} messages, opened in ${opening.toFixed(0)} ms, a frame of ${frames}`);
} finally {
  await browser.close();
}
