// The live view of a change feed.

import { request, shardPath } from "./api.js";
import { chooser } from "./chooser.js";
import { byId, count, folded, formatTime, h, shardName, table } from "./dom.js";

const EVENTS_SHOWN = 200;
const CHARACTERS_SHOWN = 200;
const RETRY_MS = 1000;
/** The least time between two requests, so that a busy feed arrives in few pages. */
const PAUSE_MS = 200;
const OPERATIONS = { c: ["insert", "good"], u: ["update", "warn"], d: ["delete", "bad"], r: ["row", "muted"] };

const choose = chooser("changes", "feed");

/** The shard and the tables that are being followed, the position, and the latest events, newest first. */
let feed = null;
let isPaused = false;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const value = (content) => JSON.stringify(content);
const fields = (entries) => entries.map(([name, content]) => `${name}=${value(content)}`).join("  ");

function details({ op, before, after, source, sql }) {
  if (!op) return sql;
  if (op !== "u") return fields(Object.entries(after ?? before).filter(([name]) => !Object.hasOwn(source.key, name)));
  const changed = Object.keys(after).filter((name) => before[name] !== after[name]);
  return changed.map((name) => `${name}=${value(before[name])} → ${value(after[name])}`).join("  ");
}

function row(event) {
  const [name, tone] = OPERATIONS[event.op] ?? ["schema", "muted"];
  return h("tr", {},
    h("td", { class: "muted" }, formatTime(event.ts_ms)),
    h("td", { class: "number" }, event.transaction.id),
    h("td", { class: tone }, name),
    h("td", {}, event.source.table ?? ""),
    h("td", { class: "sql key" }, folded(fields(Object.entries(event.source.key ?? {})), CHARACTERS_SHOWN)),
    h("td", { class: "sql" }, folded(details(event) ?? "", CHARACTERS_SHOWN)));
}

/**
 * @param {string} text
 * @returns {HTMLElement}
 */
const noteRow = (text) => h("tr", {}, h("td", { colspan: 6, class: "warn wrap" }, text));

function show({ rows, total, error, isCut }) {
  const limit = isCut ? `. Only the newest ${EVENTS_SHOWN} are listed; quorate changes prints all.` : "";
  byId("change-count").textContent = `${count(total, "change")} since this view was opened${limit}`;
  const headings = ["Time", h("th", { scope: "col", class: "number" }, "Transaction"), "Change", "Table", "Key", "Values"];
  const focused = document.activeElement;
  const list = rows.length > 0 ? table(headings, rows) : !error && h("p", { class: "muted" }, "Waiting for changes.");
  byId("change-list").replaceChildren(...[error && h("p", { class: "bad", role: "alert" }, error), list].filter(Boolean));
  if (focused !== document.activeElement) (focused.isConnected ? focused : byId("change-list")).focus({ preventScroll: true });
}

/** Reads pages for as long as `current` is the chosen feed. Pausing loses nothing, because the position is kept. */
async function follow(current) {
  // Even a paused view needs its first position, from which it resumes.
  const isHeld = () => isPaused && current.after !== "now";
  while (feed === current) {
    if (isHeld() || (current.after !== "now" && (byId("changes").hidden || document.hidden))) {
      await sleep(PAUSE_MS);
      continue;
    }
    let pause = PAUSE_MS;
    const { tables, after } = current;
    try {
      const parameters = new URLSearchParams({ after, wait_ms: after === "now" ? 0 : 5000, ...(tables && { tables }) });
      const { signal } = (current.request = new AbortController());
      const page = await (await request(`${shardPath(current.shard, "changes")}&${parameters}`, { signal })).json();
      if (isHeld()) continue;
      const events = [...page.schemas, ...page.changes];
      current.isCut ||= current.rows.length + events.length > EVENTS_SHOWN;
      current.rows = [...events.slice(-EVENTS_SHOWN).reverse().map(row), ...current.rows].slice(0, EVENTS_SHOWN);
      const isUnchanged = events.length === 0 && after !== "now" && !current.error;
      Object.assign(current, { after: page.next, total: current.total + events.length, error: null });
      if (page.more) pause = 0;
      if (isUnchanged) continue;
    } catch (error) {
      if (error.name === "AbortError") continue;
      [current.error, pause] = [error.message, RETRY_MS];
      if (error.status === 410) {
        current.rows.unshift(noteRow("Changes are missing here: the position was pruned or reset."));
        current.after = "now";
      }
    }
    if (feed === current) show(current);
    await sleep(pause);
  }
}

const chosenTables = () => byId("feed-tables").value.split(/[\s,]+/).filter(Boolean).join();

export function renderChanges({ shards }, argument) {
  const shard = choose(shards, argument);
  if (shard && feed && shardName(shard) === shardName(feed.shard)) return;
  feed?.request?.abort();
  feed = shard && { shard, tables: chosenTables(), after: "now", rows: [], total: 0, error: null, isCut: false };
  byId("change-count").textContent = "";
  byId("change-list").replaceChildren(shard ? "" : h("p", { class: "muted" }, "Choose a database."));
  if (feed) follow(feed);
}

// Another filter continues from the same position, so that it misses no change.
byId("feed-tables").addEventListener("change", () => {
  if (!feed || feed.tables === chosenTables()) return;
  feed.tables = chosenTables();
  feed.request?.abort();
  if (feed.rows.length > 0) feed.rows.unshift(noteRow(`The rows above are those of ${feed.tables || "all tables"}.`));
});
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
});
