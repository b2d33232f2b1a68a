// Users, their grants and their tokens, and the keys of signed tokens.

import { polled } from "./api.js";
import { actionButton, byId, count, formatTime, h, patch, table } from "./dom.js";

const ROWS_MAX = 250;

const grantsText = (grants) =>
  Object.entries(grants).map(([pattern, role]) => `${role} of ${pattern === "*" ? "the cluster" : pattern}`).join(", ");

function tokenLine(user, { name, expires, expired, limit }) {
  const details = [limit && `at most ${grantsText(limit)}`, expires && `${expired ? "expired" : "expires"} ${formatTime(expires * 1000)}`];
  return h("div", { "data-key": name }, name, " ", h("span", { class: expired ? "bad" : "muted" }, details.filter(Boolean).join("; ")),
    actionButton("dropToken", "Revoke", `${name} of ${user}`, { user, name }));
}

function row({ user, grants, password, tokens }) {
  return h("tr", { "data-key": user },
    h("th", { scope: "row" }, user), h("td", { class: "wrap" }, grantsText(grants) || "none"), h("td", {}, password ? "yes" : "no"),
    h("td", {}, tokens.map((token) => tokenLine(user, token))),
    h("td", { class: "actions" }, actionButton("addToken", "New token", `for ${user}`, { user }), actionButton("dropUser", "Drop", user, { user })));
}

const renderList = polled("admin/users", "user-list", (all) => {
  const filter = byId("user-filter").value.trim().toLowerCase();
  const users = all.filter(({ user }) => user.toLowerCase().includes(filter));
  byId("user-count").textContent = count(users.length, "user") + (users.length > ROWS_MAX ? `; showing the first ${ROWS_MAX}` : "");
  const empty = h("p", { class: "muted" }, filter ? "No user matches." : "There are no users yet. The first must be an admin.");
  const headings = ["User", "Roles", "Password", "Tokens", ""];
  patch(byId("user-list"), [users.length > 0 ? table(headings, users.slice(0, ROWS_MAX).map(row)) : empty]);
});

const renderKeys = polled("admin/keys", "key-list", (keys) => {
  const rows = keys.map(({ name, key }) => h("tr", { "data-key": name }, h("th", { scope: "row" }, name), h("td", {}, h("code", {}, key)),
    h("td", { class: "actions" }, actionButton("dropKey", "Drop", `key ${name}`, { name }))));
  patch(byId("key-list"), [rows.length > 0 ? table(["Key", "Public key", ""], rows) : h("p", { class: "muted" }, "There are no keys.")]);
});

export const renderUsers = () => Promise.all([renderList(), renderKeys()]);
