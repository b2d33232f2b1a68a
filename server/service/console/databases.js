// The table of shards by server.

import { query } from "./api.js";
import { isReachable, tolerance } from "./cluster.js";
import { actionButton, byId, count, formatBytes, h, patch, shardName, table } from "./dom.js";

const ROWS_MAX = 250;
const REMOTE_SIZE_TTL_MS = 30_000;
/** Sizes of the shards that this node has no copy of, by name. */
const remoteSizes = new Map();

/** The size of this node's copy, or else the size that a query on another copy reports. */
function sizeOf(row, role) {
  if (row.bytes !== null) return formatBytes(row.bytes);
  const known = remoteSizes.get(shardName(row)) ?? { text: "–", at: 0 };
  if (![null, "monitor"].includes(role) && row.survives !== null && Date.now() - known.at > REMOTE_SIZE_TTL_MS) {
    remoteSizes.set(shardName(row), Object.assign(known, { at: Date.now() }));
    query(row, "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
      .then(([[bytes]]) => (known.text = formatBytes(bytes)), () => (known.text = "–"));
  }
  return known.text;
}

function copyCell(status, row, server) {
  const copy = row.copies.find((candidate) => candidate.server === server);
  const cell = (tone, ...content) => h("td", { class: tone, "data-server": server }, content);
  if (!copy) return cell("muted", "–");
  if (copy.status === "OFFLINE") return cell("muted", "offline");
  if (!isReachable(status, server)) return cell("bad", "down");
  if (copy.progress) {
    const { done, total } = copy.progress;
    return cell("warn", h("progress", { value: done, max: total || 1 }), ` syncing ${Math.floor((100 * done) / (total || 1))}%`);
  }
  if (row.owner === server) return cell("good", h("strong", {}, "owner"));
  const lag = row.lag[server] > 0 && h("span", { class: "muted" }, ` ${row.lag[server].toLocaleString("en")} behind`);
  if (copy.status === "SYNCHRONIZING") return cell("warn", "catching up", lag);
  if (copy.status !== "NOT_AVAILABLE") return cell("good", "copy", lag);
  const receives = status.servers.some(({ name, arriving }) => name === server && arriving > 0);
  return receives ? cell("warn", "waiting") : cell("bad", "not available");
}

function shardRow({ status, role }, row) {
  const [survives, tone] = tolerance(row.survives);
  const name = shardName(row);
  const button = (action, label) => actionButton(action, label, name, { database: row.database, shard: row.shard });
  const isLocal = row.copies.some(({ server }) => server === status.name);
  return h("tr", { "data-key": name },
    h("th", { scope: "row" }, h("a", { href: `#/sql/${encodeURIComponent(name)}` }, name)),
    h("td", { class: `${tone} wrap` }, survives, row.why && h("div", { class: "muted" }, row.why)),
    h("td", { class: "number" }, sizeOf(row, role)),
    status.servers.map((server) => copyCell(status, row, server.name)),
    h("td", { class: "actions" }, role === "admin" && [
      actionButton("settings", "Settings", `of ${row.database}`, { name: row.database }), button("backup", "Back up"), isLocal && button("resync", "Resync")]));
}

export function renderDatabases(overview) {
  const { status, shards, role } = overview;
  const details = new Map(shards.map((shard) => [shardName(shard), shard]));
  const filter = byId("filter").value.trim().toLowerCase();
  const rows = (status.shards ?? [])
    .map((row) => ({ ...row, ...details.get(shardName(row)) }))
    .filter((row) => shardName(row).toLowerCase().includes(filter));
  // The most endangered shards come first, so that the row limit never hides them.
  rows.sort((a, b) => (a.survives ?? -1) - (b.survives ?? -1));
  const limit = rows.length > ROWS_MAX ? `; showing the first ${ROWS_MAX}` : "";
  byId("shard-count").textContent = count(rows.length, "shard") + limit;
  byId("create").hidden = role !== "admin";
  const size = h("th", { scope: "col", class: "number" }, "Size");
  const headings = ["Database", "Tolerates", size, ...status.servers.map(({ name }) => name), ""];
  const empty = h("p", { class: "muted" }, filter ? "No database matches." : "There are no databases yet.");
  const body = rows.slice(0, ROWS_MAX).map((row) => shardRow(overview, row));
  patch(byId("shards"), [rows.length > 0 ? table(headings, body) : empty]);
}
