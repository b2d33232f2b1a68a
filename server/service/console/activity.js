// The cluster's running statements and open transactions.

import { polled } from "./api.js";
import { actionButton, byId, count, folded, formatDuration, h, patch, shardName, table } from "./dom.js";

const ROWS_MAX = 250;
const SQL_CHARACTERS_SHOWN = 200;

function row(item) {
  const { id, user, client, age_ms: age, state, transaction, holds_lock: holdsLock, sql } = item;
  return h("tr", { "data-key": id },
    h("th", { scope: "row" }, id), h("td", {}, user), h("td", {}, client ?? "–"), h("td", {}, shardName(item)),
    h("td", { class: "number" }, formatDuration(age)),
    h("td", { class: "wrap" }, state, transaction && " in transaction", holdsLock && h("span", { class: "warn" }, ", holds the write lock")),
    h("td", { class: "sql" }, folded(sql, SQL_CHARACTERS_SHOWN)),
    h("td", { class: "actions" }, actionButton("end", "End", id, { id, user, sql, name: shardName(item), kind: transaction ? "transaction" : "statement" })));
}

export const renderActivity = polled("admin/activity", "activity-list", ({ activity, unanswered }) => {
  const limit = activity.length > ROWS_MAX ? `; showing the oldest ${ROWS_MAX}` : "";
  const missing = unanswered.length > 0 ? `. No response from ${unanswered.join(", ")}.` : "";
  const open = activity.filter(({ transaction }) => transaction).length;
  byId("activity-count").textContent = `${count(activity.length - open, "statement")}, ${count(open, "transaction")}${limit}${missing}`;
  const headings = ["ID", "User", "Client", "Database", h("th", { scope: "col", class: "number" }, "Age"), "State", "SQL, up to 500 bytes", ""];
  const empty = h("p", { class: "muted" }, "Nothing is running.");
  patch(byId("activity-list"), [activity.length > 0 ? table(headings, activity.slice(0, ROWS_MAX).map(row)) : empty]);
});
