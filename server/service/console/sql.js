// The schema browser and the SQL editor.

import { ApiError, query, request, shardPath } from "./api.js";
import { byId, count, h, patch, save, shardName, table } from "./dom.js";
import { remember, setSchema, setText, textToRun } from "./editor.js";

const ROWS_SHOWN = 1000;
const CELL_CHARACTERS_SHOWN = 500;
/** A larger result is abandoned, because it would exhaust the tab's memory. */
const RESULT_BYTES_MAX = 50_000_000;
const TOKEN = /--[^\n]*|\/\*[^]*?(?:\*\/|$)|'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?|[\w$]+|\S/g;
/** Leaves out the objects of SQLite and Quorate, and the tables in which a virtual table keeps its data. */
const IS_OWN = "name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate_*' AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";

let role = null;
/** The shard whose schema is shown. */
let target = null;
/** The result that is shown and can be exported. */
let result = null;
/** Stops the running statements: a node interrupts those whose client has disconnected. */
let running = null;

/** Splits a script as `sqlite3_complete` does: a trigger ends only at `; END ;`. */
function splitScript(script) {
  const statements = [];
  let [start, words] = [0, []];
  const finish = (end) => {
    if (words.length > 0) statements.push({ sql: script.slice(start, end), keyword: words[0], isPlan: words.slice(0, 3).join(" ") === "explain query plan" });
    [start, words] = [end + 1, []];
  };
  for (const { 0: token, index } of script.matchAll(TOKEN)) {
    if (/^(--|\/\*)/.test(token)) continue;
    const inTrigger = /^create (temp\w* )?trigger/.test(words.slice(0, 3).join(" "));
    if (token === ";" && (!inTrigger || words.slice(-2).join("") === ";end")) finish(index);
    else words.push(token.toLowerCase());
  }
  finish(script.length);
  return statements;
}

/** Reads a JSON response of bounded size. Numbers keep their exact text, which a double may not hold. */
async function readResults(response) {
  const chunks = [];
  const reader = response.body.getReader();
  for (let bytes = 0, chunk; !(chunk = await reader.read()).done; chunks.push(chunk.value)) {
    if ((bytes += chunk.value.length) > RESULT_BYTES_MAX) {
      await reader.cancel();
      throw new ApiError(200, "The statements ran, but the result is too large to show. Add a LIMIT, or use quorate shell.");
    }
  }
  const exact = (_, value, context) => (typeof value === "number" ? { number: context?.source ?? String(value) } : value);
  return JSON.parse(await new Blob(chunks).text(), exact).results;
}

function valueText(value) {
  if (value === null) return "";
  if (value.base64 === undefined) return value.number ?? value;
  const hex = Array.from(atob(value.base64), (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0"));
  return `x'${hex.join("")}'`;
}

function cell(value) {
  if (value === null) return h("td", { class: "muted" }, "NULL");
  const text = valueText(value);
  return h("td", {}, text.length > CELL_CHARACTERS_SHOWN ? `${text.slice(0, CELL_CHARACTERS_SHOWN)}…` : text);
}

/** Draws the rows of EXPLAIN QUERY PLAN below the step `parent`. */
function planTree(rows, parent = "0") {
  const steps = rows.filter((row) => row[1].number === parent);
  return steps.length > 0 && h("ul", {}, steps.map(([id, , , detail]) => h("li", {}, detail, planTree(rows, id.number))));
}

function showResult(shown, outcome, tone) {
  result = shown;
  byId("outcome").textContent = outcome;
  byId("outcome").className = tone;
  byId("export").disabled = byId("result").hidden = !shown;
  const rows = shown?.rows.slice(0, ROWS_SHOWN).map((row) => h("tr", {}, row.map(cell)));
  byId("result").replaceChildren(shown ? (shown.isPlan && planTree(shown.rows)) || table(shown.columns, rows) : "");
}

async function run() {
  const text = textToRun();
  const statements = splitScript(text);
  if (!target || statements.length === 0 || running) return;
  remember(text.trim());
  // WITH and PRAGMA may write, but a reader can still use them to read.
  const reads = ["select", "values", "explain", ...(role === "reader" ? ["with", "pragma"] : [])];
  const isRead = statements.every(({ keyword }) => reads.includes(keyword));
  const body = { statements: statements.map(({ sql }) => ({ sql })) };
  const start = performance.now();
  const { signal } = (running = new AbortController());
  [byId("run").ariaBusy, byId("stop").hidden] = ["true", false];
  showResult(null, "Running…", "muted");
  try {
    const results = await readResults(await request(shardPath(target, isRead ? "query" : "execute"), { body, signal }));
    const shown = results.findLast(({ columns }) => columns.length > 0);
    if (shown) shown.isPlan = statements[results.indexOf(shown)].isPlan;
    const changed = results.reduce((sum, { affected }) => sum + Number(affected.number), 0);
    const parts = [
      shown && count(shown.rows.length, "row") + (shown.rows.length > ROWS_SHOWN ? `, first ${ROWS_SHOWN} shown` : ""),
      (!shown || changed > 0) && `${count(changed, "row")} changed`,
      `${Math.round(performance.now() - start)} ms`,
    ];
    showResult(shown, parts.filter(Boolean).join(" · "), "good");
    if (statements.some(({ keyword }) => ["create", "alter", "drop"].includes(keyword))) loadSchema();
  } catch (error) {
    const unknown = (signal.aborted ? "Stopped." : "The connection failed.") + (isRead ? "" : " Check whether the statements were applied.");
    showResult(null, error instanceof ApiError ? error.message : unknown, "bad");
  } finally {
    [running, byId("run").ariaBusy, byId("stop").hidden] = [null, null, true];
  }
}

/**
 * Exports as RFC 4180 CSV. NULL is an empty field, and an empty string a quoted one. Text that a spreadsheet may
 * evaluate gets a leading apostrophe, as in the shell. In some locales, a semicolon or a tab starts a new cell too.
 */
function exportCsv() {
  const field = (value) => {
    const isFormula = typeof value === "string" && /^\s*[=+\-@＝＋－＠]/.test(value);
    const text = (isFormula ? "'" : "") + valueText(value);
    return value === "" || /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
  };
  const lines = [result.columns, ...result.rows].map((row) => `${row.map(field).join(",")}\r\n`);
  save(new Blob(lines, { type: "text/csv" }), `${target.database}.csv`);
}

function schemaEntry([type, name], objects) {
  const columns = h("ul");
  const select = h("button", { type: "button" }, "Show rows");
  select.addEventListener("click", () => {
    setText(`SELECT * FROM "${name.replaceAll('"', '""')}" LIMIT 100`);
    run();
  });
  const definitions = objects.filter(([, , owner]) => owner === name).map(([, , , sql]) => h("pre", {}, sql));
  const summary = h("summary", {}, name, type === "view" && h("span", { class: "muted" }, " view"));
  const entry = h("details", {}, summary, columns, definitions, select);
  const column = ([columnName, declared, key]) =>
    h("li", {}, columnName, h("span", { class: "muted" }, ` ${declared}${key ? ", primary key" : ""}`));
  entry.addEventListener("toggle", () => {
    query(target, "SELECT name, type, pk FROM pragma_table_xinfo(?)", [name]).then(
      (rows) => columns.replaceChildren(...rows.map(column)),
      (error) => columns.replaceChildren(h("li", { class: "bad" }, error.message)));
  }, { once: true });
  return entry;
}

async function loadSchema() {
  const requested = target;
  let content;
  try {
    const objects = await query(requested, "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql NOT NULL "
      + `AND ${IS_OWN} ORDER BY type NOT IN ('table', 'view'), name`);
    const tables = objects.filter(([type]) => type === "table" || type === "view");
    content = tables.length > 0 ? tables.map((entry) => schemaEntry(entry, objects)) : [h("p", { class: "muted" }, "No tables.")];
  } catch (error) {
    content = [h("p", { class: "bad" }, error.message)];
  }
  if (target === requested) byId("schema").replaceChildren(...content);
  // A view over a missing table fails this query, so views are completed without their columns.
  const columns = await query(requested, "SELECT t.name, iif(t.type = 'table', (SELECT json_group_array(name) "
    + "FROM pragma_table_info(t.name)), '[]') FROM sqlite_schema t WHERE t.type IN ('table', 'view') AND " + IS_OWN,
  ).catch(() => []);
  if (target === requested) setSchema(Object.fromEntries(columns.map(([name, names]) => [name, JSON.parse(names)])));
}

/** `argument` is the URL-encoded name of the shard to select, if any. */
export function renderSql(overview, argument) {
  const { shards } = overview;
  const previous = target && shardName(target);
  const named = (name) => shards.find((shard) => encodeURIComponent(shardName(shard)) === name);
  // Never fall back to another database than the chosen one: the next statement would run there.
  const wanted = argument || (previous && encodeURIComponent(previous));
  const selected = (wanted ? named(wanted) : shards[0]) ?? null;
  const name = selected && shardName(selected);
  patch(byId("target"), shards.map((shard) => h("option", { value: shardName(shard) }, shardName(shard))));
  if (byId("target").value !== (name ?? "")) byId("target").value = name ?? "";
  if (name && !argument) history.replaceState(null, "", `#/sql/${encodeURIComponent(name)}`);
  byId("run").disabled = !selected;
  const currentRole = selected?.role ?? overview.role;
  if (name === previous && role === currentRole) return;
  [target, role] = [selected, currentRole];
  showResult(null, "", "");
  byId("schema").replaceChildren();
  if (selected) loadSchema();
}

byId("target").addEventListener("change", () => (location.hash = `#/sql/${encodeURIComponent(byId("target").value)}`));
byId("export").addEventListener("click", exportCsv);
byId("query").addEventListener("submit", (event) => {
  event.preventDefault();
  run();
});
byId("stop").addEventListener("click", () => running?.abort());
