// The databases of a user who has no role on the whole cluster, and therefore sees no status.

import { actionButton, byId, count, h, patch, shardName, table } from "./dom.js";

const ROWS_MAX = 250;

/** The shards in a response of `/db`, each with the user's role. */
export const shardsOf = (databases) => databases.flatMap(({ name, role, shards }) =>
  Object.entries(shards).map(([shard, { copies }]) => ({ database: name, shard, role, copies: Object.values(copies) })));

function row({ database, shard, role, copies }) {
  const name = shardName({ database, shard });
  const online = copies.filter((status) => status === "ONLINE").length;
  return h("tr", { "data-key": name },
    h("th", { scope: "row" }, h("a", { href: `#/sql/${encodeURIComponent(name)}` }, name)), h("td", {}, role),
    h("td", { class: online === copies.length ? "good" : "warn" }, `${online} of ${copies.length}`),
    h("td", { class: "actions" }, role === "admin" && [
      actionButton("settings", "Settings", `of ${database}`, { name: database }), actionButton("backup", "Back up", name, { database, shard })]));
}

export function renderOwnDatabases({ shards, administers_databases: isAdmin }) {
  const filter = byId("filter").value.trim().toLowerCase();
  const rows = shards.filter((shard) => shardName(shard).toLowerCase().includes(filter));
  byId("shard-count").textContent = count(rows.length, "shard") + (rows.length > ROWS_MAX ? `; showing the first ${ROWS_MAX}` : "");
  byId("create").hidden = !isAdmin;
  const empty = h("p", { class: "muted" }, filter ? "No database matches." : "You have no databases yet.");
  patch(byId("shards"), [rows.length > 0 ? table(["Database", "Your role", "Copies online", ""], rows.slice(0, ROWS_MAX).map(row)) : empty]);
}
