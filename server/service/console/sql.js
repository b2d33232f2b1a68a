// The schema browser and the SQL editor.

import { ApiError, query, request, shardPath } from "./api.js";
import { chooser } from "./chooser.js";
import { byId, count, folded, h, patch, save, shardName, table } from "./dom.js";
import { remember, setSchema, textToRun } from "./editor.js";

const ROWS_SHOWN = 1000;
const CELL_CHARACTERS_SHOWN = 500;
/** A larger result is abandoned, because it would exhaust the tab's memory. */
const RESULT_BYTES_MAX = 50_000_000;
/** How often the schema is read again, which other clients may change. */
const SCHEMA_TTL_MS = 3000;
const TOKEN = /--[^\n]*|\/\*[^]*?(?:\*\/|$)|'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?|[\w$]+|\S/g;
/** Leaves out the objects of SQLite and Quorate, and the tables in which a virtual table keeps its data. */
const IS_OWN = "name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate_*' AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";

const choose = chooser("sql", "target");

let role = null;
/** The shard that the page names. */
let target = null;
/** The last run: the name of its shard, its result if it has one, and a line about it with its colour. */
let lastRun = null;
/** The schema that is shown: its shard's name, its content as JSON, and when it is due to be read again. */
let schema = { name: null, json: null, dueAt: 0 };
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
  return h("td", {}, folded(valueText(value), CELL_CHARACTERS_SHOWN));
}

/** Draws the rows of EXPLAIN QUERY PLAN below the step `parent`. */
function planTree(rows, parent = "0") {
  const steps = rows.filter((row) => row[1].number === parent);
  return steps.length > 0 && h("ul", {}, steps.map(([id, , , detail]) => h("li", {}, detail, planTree(rows, id.number))));
}

/** Shows the last run. Its rows appear only under the name of its own database. */
function showRun() {
  const { name, result, outcome = "", tone = "" } = lastRun ?? {};
  const isOwn = !name || (target !== null && name === shardName(target));
  const shown = isOwn && result;
  byId("outcome").textContent = isOwn ? outcome : `On ${name}: ${outcome}`;
  byId("outcome").className = tone;
  byId("export").disabled = byId("result").hidden = !shown;
  const rows = () => shown.rows.slice(0, ROWS_SHOWN).map((row) => h("tr", {}, row.map(cell)));
  byId("result").replaceChildren(shown ? (shown.isPlan && planTree(shown.rows)) || table(shown.columns, rows()) : "");
}

async function run(text) {
  const [statements, shard] = [splitScript(text), target];
  if (!shard || statements.length === 0 || running) return;
  const showResult = (result, outcome, tone) => {
    lastRun = { name: shardName(shard), result, outcome, tone };
    showRun();
  };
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
    const results = await readResults(await request(shardPath(shard, isRead ? "query" : "execute"), { body, signal }));
    const shown = results.findLast(({ columns }) => columns.length > 0);
    if (shown) shown.isPlan = statements[results.indexOf(shown)].isPlan;
    const changed = results.reduce((sum, { affected }) => sum + Number(affected.number), 0);
    const hidden = results.filter(({ columns }) => columns.length > 0).length - 1;
    const parts = [
      shown && count(shown.rows.length, "row") + (shown.rows.length > ROWS_SHOWN ? `, first ${ROWS_SHOWN} shown` : ""),
      hidden > 0 && `${count(hidden, "earlier result")} not shown`,
      (!shown || changed > 0) && `${count(changed, "row")} changed`,
      `${Math.round(performance.now() - start)} ms`,
    ];
    showResult(shown, parts.filter(Boolean).join(" · "), "good");
    if (statements.some(({ keyword }) => ["create", "alter", "drop"].includes(keyword))) schema.dueAt = 0;
  } catch (error) {
    const unknown = (signal.aborted ? "Stopped." : "The connection failed.") + (isRead ? "" : " Check whether the statements were applied.");
    showResult(null, error instanceof ApiError ? error.message : unknown, "bad");
  } finally {
    if (document.activeElement === byId("stop")) byId("run").focus();
    [running, byId("run").ariaBusy, byId("stop").hidden] = [null, null, true];
  }
}

/** Shows the plan of one statement without running it. */
function explain() {
  const statements = splitScript(textToRun());
  if (statements.length === 1) {
    const [{ sql, keyword }] = statements;
    return run(keyword === "explain" ? sql : `EXPLAIN QUERY PLAN ${sql.trim()}`);
  }
  if (running) return;
  lastRun = { outcome: "Select one statement to see its plan.", tone: "bad" };
  showRun();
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
  const { name, result } = lastRun;
  const lines = [result.columns, ...result.rows].map((row) => `${row.map(field).join(",")}\r\n`);
  save(new Blob(lines, { type: "text/csv" }), `${name.replace("/", "-")}.csv`);
}

function schemaEntry([type, name], objects, columns) {
  const column = ([columnName, declared, key]) =>
    h("li", {}, columnName, h("span", { class: "muted" }, ` ${declared}${key ? ", primary key" : ""}`));
  const definitions = (objects.get(name) ?? []).map(([, , , sql]) => h("pre", {}, sql));
  return h("details", { "data-key": name }, h("summary", {}, name, type === "view" && h("span", { class: "muted" }, " view")),
    h("ul", {}, (columns[name] ?? []).map(column)), definitions, h("button", { type: "button", "data-table": name }, "Show rows"));
}

async function loadSchema(shard) {
  const current = schema;
  current.dueAt = Infinity;
  try {
    const objects = await query(shard, "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql NOT NULL "
      + `AND ${IS_OWN} ORDER BY name`);
    const json = JSON.stringify(objects);
    if (json === current.json) return;
    // A view over a missing table would fail this query, so views are listed without their columns.
    const rows = await query(shard, "SELECT t.name, (SELECT json_group_array(json_array(name, type, pk)) FROM pragma_table_xinfo(t.name) "
      + `WHERE hidden != 1) FROM sqlite_schema t WHERE t.type = 'table' AND ${IS_OWN}`);
    if (schema !== current) return;
    const columns = Object.setPrototypeOf(Object.fromEntries(rows.map(([name, list]) => [name, JSON.parse(list)])), null);
    const tables = objects.filter(([type]) => type === "table" || type === "view");
    const byTable = Map.groupBy(objects.toSorted(([a], [b]) => (b === "table") - (a === "table")), ([, , owner]) => owner);
    patch(byId("schema"), tables.length > 0 ? tables.map((entry) => schemaEntry(entry, byTable, columns)) : [h("p", { class: "muted" }, "No tables.")]);
    setSchema(Object.fromEntries(tables.map(([, name]) => [name, (columns[name] ?? []).map(([column]) => column)])));
    current.json = json;
  } catch (error) {
    current.json = null;
    if (schema === current) patch(byId("schema"), [h("p", { class: "bad" }, error.message)]);
  } finally {
    if (current.dueAt !== 0) current.dueAt = Date.now() + SCHEMA_TTL_MS;
  }
}

/** `argument` is the URL-encoded name of the shard to select, if any. */
export function renderSql(overview, argument) {
  target = choose(overview.shards, argument);
  role = target?.role ?? overview.role;
  const name = target && shardName(target);
  if (name !== schema.name) {
    schema = { name, json: null, dueAt: 0 };
    byId("schema").replaceChildren();
    setSchema({});
    showRun();
  }
  byId("run").disabled = byId("explain").disabled = !target;
  byId("run").textContent = name ? `Run on ${name}` : "Run";
  if (target && Date.now() >= schema.dueAt) loadSchema(target);
}

byId("export").addEventListener("click", exportCsv);
byId("explain").addEventListener("click", explain);
byId("query").addEventListener("submit", (event) => {
  event.preventDefault();
  run(textToRun());
});
byId("schema").addEventListener("click", ({ target: { dataset } }) => {
  if (dataset.table !== undefined) run(`SELECT * FROM "${dataset.table.replaceAll('"', '""')}" LIMIT 100`);
});
byId("stop").addEventListener("click", () => running?.abort());
