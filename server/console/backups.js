// The state of the continuous backup of each shard.

import { actionButton, byId, count, formatDuration, formatTime, h, patch, shardName, table } from "./dom.js";

const ROWS_MAX = 250;

function row(role, backup) {
  const { database, shard, since, current_until: until, lag_ms: lag, snapshot_age_ms: age, error } = backup;
  const [tone, state] = error ? ["bad wrap", error] : until ? ["good", `${formatDuration(lag)} behind`] : ["warn", "pending"];
  return h("tr", { "data-name": shardName(backup) },
    h("th", { scope: "row" }, shardName(backup)), h("td", { class: tone }, state),
    [since, until].map((time) => h("td", {}, time ? formatTime(time) : "–")),
    h("td", {}, age === null ? "–" : `${formatDuration(age)} ago`),
    h("td", { class: "actions" }, role === "admin" && actionButton("snapshot", "Snapshot", shardName(backup), { database, shard })));
}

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
  byId("backup-count").textContent = backup ? `${current} of ${count(shards.length, "shard")} backed up${limit}${elsewhere}` : "";
  const empty = backup ? ["There are no databases yet."]
    : ["Continuous backup is off. Start every node with ", h("code", {}, "--backup-to URL"), "."];
  const headings = ["Database", "State", "Oldest point", "Newest point", "Last snapshot", ""];
  const rows = shards.slice(0, ROWS_MAX).map((shard) => row(role, shard));
  patch(byId("backup-list"), [rows.length > 0 ? table(headings, rows) : h("p", { class: "muted" }, empty)]);
}
