// The live view of a change feed.

import { request, shardPath } from "./api.js";
import { byId, count, formatTime, h, patch, shardName, table } from "./dom.js";

const EVENTS_SHOWN = 200;
const VALUE_CHARACTERS_SHOWN = 80;
const RETRY_MS = 1000;
/** The least time between two requests, so that a busy feed arrives in few pages. */
const PAUSE_MS = 200;
const OPERATIONS = { c: ["insert", "good"], u: ["update", "warn"], d: ["delete", "bad"], r: ["row", "muted"] };

/** The path that is being followed, the position in it, and its latest events, newest first. */
let feed = null;
let isPaused = false;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function value(content) {
  const text = JSON.stringify(content);
  return text.length > VALUE_CHARACTERS_SHOWN ? `${text.slice(0, VALUE_CHARACTERS_SHOWN)}…` : text;
}

const fields = (entries) => entries.map(([name, content]) => `${name}=${value(content)}`).join("  ");

function details({ op, before, after, source, sql }) {
  if (!op) return sql;
  if (op !== "u") return fields(Object.entries(after ?? before).filter(([name]) => !Object.hasOwn(source.key, name)));
  const changed = Object.keys(after).filter((name) => before[name] !== after[name]);
  return changed.map((name) => `${name}=${value(before[name])} → ${value(after[name])}`).join("  ");
}

function row(event) {
  const [name, tone] = OPERATIONS[event.op] ?? ["schema", "muted"];
  const text = details(event).slice(0, 1000);
  return h("tr", {},
    h("td", { class: "muted" }, formatTime(event.ts_ms)),
    h("td", { class: "number" }, event.transaction.id),
    h("td", { class: tone }, name),
    h("td", {}, event.source.table ?? ""),
    h("td", {}, h("code", {}, fields(Object.entries(event.source.key ?? {})))),
    h("td", { class: "sql", title: text }, text));
}

function show({ rows, total, error }) {
  byId("change-count").textContent = `${count(total, "change")} since this view was opened`;
  const headings = ["Time", h("th", { scope: "col", class: "number" }, "Transaction"), "Change", "Table", "Key", "Values"];
  const list = rows.length > 0 ? table(headings, rows) : !error && h("p", { class: "muted" }, "Waiting for changes.");
  byId("change-list").replaceChildren(...[error && h("p", { class: "bad", role: "alert" }, error), list].filter(Boolean));
}

/** Reads pages for as long as `current` is the chosen feed. Pausing loses nothing, because the position is kept. */
async function follow(current) {
  while (feed === current) {
    if (isPaused || byId("changes").hidden || document.hidden) {
      await sleep(RETRY_MS);
      continue;
    }
    let pause = PAUSE_MS;
    try {
      const wait = current.after === "now" ? 0 : 5000;
      const page = await (await request(`${current.path}&after=${current.after}&wait_ms=${wait}`)).json();
      if (isPaused) continue;
      const events = [...page.schemas, ...page.changes];
      current.rows = [...events.slice(-EVENTS_SHOWN).reverse().map(row), ...current.rows].slice(0, EVENTS_SHOWN);
      const isUnchanged = events.length === 0 && current.after !== "now" && !current.error;
      Object.assign(current, { after: page.next, total: current.total + events.length, error: null });
      if (page.more) pause = 0;
      if (isUnchanged) continue;
    } catch (error) {
      [current.error, pause] = [error.message, RETRY_MS];
      if (error.status === 410) {
        current.rows.unshift(h("tr", {}, h("td", { colspan: 6, class: "warn wrap" }, "Changes are missing here: the position was pruned or reset.")));
        current.after = "now";
      }
    }
    if (feed === current) show(current);
    await sleep(pause);
  }
}

function choose() {
  const [database, shard = "main"] = byId("feed").value.split("/");
  const tables = byId("feed-tables").value.split(/[\s,]+/).filter(Boolean).join();
  const path = shardPath({ database, shard }, "changes") + (tables && `&tables=${encodeURIComponent(tables)}`);
  if (!database || path === feed?.path) return;
  feed = { path, after: "now", rows: [], total: 0, error: null };
  byId("change-list").replaceChildren();
  follow(feed);
}

export function renderChanges({ shards }) {
  patch(byId("feed"), shards.map((shard) => h("option", {}, shardName(shard))));
  if (!feed) choose();
}

for (const id of ["feed", "feed-tables"]) byId(id).addEventListener("change", choose);
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
});
