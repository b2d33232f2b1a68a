// The state of the continuous backup of each shard, and the content of the store.

import { call } from "./api.js";
import { actionButton, byId, count, formatDuration, h, patch, shardName, table } from "./dom.js";

const ROWS_MAX = 250;

function row(role, backup) {
  const { database, shard, since, current_until: until, lag_ms: lag, snapshot_age_ms: age, error } = backup;
  const [tone, state] = error ? ["bad wrap", error] : until ? ["good", `${formatDuration(lag)} behind`] : ["warn", "no report yet"];
  return h("tr", { "data-key": shardName(backup) },
    h("th", { scope: "row" }, shardName(backup)), h("td", { class: tone }, state),
    // A rounded time could lie outside of the backup.
    [since, until].map((time) => h("td", {}, time ?? "–")),
    h("td", {}, age === null ? "–" : `${formatDuration(age)} ago`),
    h("td", { class: "actions" }, role === "admin" && actionButton("snapshot", "Snapshot", shardName(backup), { database, shard })));
}

/**
 * @typedef {object} Timeline An element of the response to `GET /admin/backups`.
 * @property {string} database
 * @property {string} shard
 * @property {string} timeline
 * @property {"dropped" | "continued" | null} ended
 * @property {{from: string, until: string}[]} ranges
 */

/** Whether the store has been listed. That costs requests, so it is not polled. */
let isListed = false;

/** @returns {Promise<void>} */
async function listStore() {
  isListed = true;
  const show = (/** @type {Element} */ content) => patch(byId("backup-timelines"), [content]);
  show(h("p", { class: "muted" }, "Listing the store…"));
  try {
    /** @type {Timeline[]} */
    const timelines = await call("GET", ["admin", "backups"]);
    // Ended timelines come first, because the table above has none of them.
    timelines.sort((a, b) => Number(!a.ended) - Number(!b.ended));
    const rows = timelines.flatMap((it) => it.ranges.map(({ from, until }) => h("tr", { "data-name": shardName(it) },
      h("th", { scope: "row" }, shardName(it)), [from, until, it.ended ?? "", it.timeline].map((text) => h("td", {}, text)))));
    const limit = rows.length > ROWS_MAX && h("p", { class: "warn" }, `Showing the first ${ROWS_MAX} of ${rows.length}. quorate backups list has all.`);
    show(rows.length > 0 ? h("div", {}, limit, table(["Database", "Restorable from", "Until", "Ended", "Timeline"], rows.slice(0, ROWS_MAX)))
      : h("p", { class: "muted" }, "The store has no snapshot yet."));
  } catch (error) {
    show(h("p", { class: "bad" }, `Cannot list the store: ${error instanceof Error ? error.message : error}`));
  }
}

byId("backup-reload").addEventListener("click", listStore);

export function renderBackups({ status: { backup, backup_recipients: keys }, role, processes }) {
  const locations = new Set(processes?.servers.map((server) => server.backup_location).filter(Boolean));
  byId("backup-store").hidden = !backup;
  patch(byId("backup-store"), [
    h("div", {}, "Location: ", h("code", {}, [...locations].join(", ") || "unknown")),
    h("div", { class: keys.length > 0 ? "good" : "warn" }, keys.length > 0 ? `Encrypted to ${count(keys.length, "key")}` : "Not encrypted"),
  ]);
  const shards = [...(backup?.shards ?? [])];
  // Problems come first, so that the row limit never hides them.
  const rank = ({ error, current_until: until }) => (error ? 0 : until ? 2 : 1);
  shards.sort((a, b) => rank(a) - rank(b));
  const current = shards.filter((shard) => rank(shard) === 2).length;
  const limit = shards.length > ROWS_MAX ? `; showing the first ${ROWS_MAX}` : "";
  const elsewhere = backup?.enabled ? "" : ". This node was started without --backup-to.";
  const silent = shards.filter((shard) => rank(shard) === 1).length;
  const known = silent === 0 ? `${current} of ${count(shards.length, "shard")} backed up`
    : `No owner has reported on ${silent} of ${count(shards.length, "shard")}, whose backups may still be in the store`;
  byId("backup-count").textContent = backup ? `${known}${limit}${elsewhere}` : "";
  byId("backup-stored").hidden = role !== "admin" || !backup?.enabled;
  if (!byId("backup-stored").hidden && !isListed) listStore();
  const empty = backup ? ["There are no databases yet."]
    : ["Continuous backup is off. Start every node with ", h("code", {}, "--backup-to URL"), "."];
  const headings = ["Database", "State", "Oldest point", "Newest point", "Last snapshot", ""];
  const rows = shards.slice(0, ROWS_MAX).map((shard) => row(role, shard));
  patch(byId("backup-list"), [rows.length > 0 ? table(headings, rows) : h("p", { class: "muted" }, empty)]);
}
