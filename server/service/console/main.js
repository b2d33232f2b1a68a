// Signing in, navigation and polling.

import { renderActivity } from "./activity.js";
import { ApiError, hasToken, request, restartWith, takeNotice } from "./api.js";
import { renderBackups } from "./backups.js";
import { renderChanges } from "./changes.js";
import { drawCharts } from "./charts.js";
import { renderCluster, renderProblems } from "./cluster.js";
import { renderDatabases } from "./databases.js";
import { byId, h, patch } from "./dom.js";
import { renderSql } from "./sql.js";
import { renderOwnDatabases, shardsOf } from "./tenant.js";
import { renderUndo } from "./undo.js";
import { renderUsers } from "./users.js";
import "./admin.js";

const POLL_MS = 1000;
const POLL_TIMEOUT_MS = 8000;
const VIEWS = {
  cluster: renderCluster, databases: renderDatabases, sql: renderSql, changes: renderChanges,
  activity: renderActivity, users: renderUsers, backups: renderBackups, undo: renderUndo,
};

/** The latest result of `load`; null while signed out. */
let overview = null;
let needsLogin = false;

/**
 * A link may carry a token as its fragment, which browsers do not send to servers.
 * @returns {boolean} Whether this one does, so that the page is restarting.
 */
function adoptTokenFromLink() {
  if (!/^#[^/]/.test(location.hash)) return false;
  const token = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  restartWith(token);
  return true;
}

/** The pages that this user can see, the default one first. */
function allowedViews({ status, role, administers_databases: isAdmin }) {
  const allowed = {
    cluster: status, databases: true, sql: role !== "monitor", changes: role !== "monitor",
    activity: isAdmin, users: role === "admin", backups: status, undo: role === "admin",
  };
  return Object.keys(allowed).filter((view) => allowed[view]);
}

function render() {
  const [, name, argument] = location.hash.split("/");
  const allowed = allowedViews(overview ?? {});
  const current = allowed.includes(name) ? name : allowed[0];
  const isShown = overview !== null && !needsLogin;
  byId("login").hidden = !needsLogin;
  for (const element of [document.querySelector("nav"), byId("problems"), byId("session"), byId("identity")]) {
    element.hidden = !isShown;
  }
  for (const view of Object.keys(VIEWS)) byId(view).hidden = !isShown || view !== current;
  if (!isShown) return;
  for (const link of document.querySelectorAll("nav a")) {
    link.hidden = !allowed.includes(link.hash.slice(2));
    if (link.hash === `#/${current}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const { status, user, role } = overview;
  document.title = status ? `${status.name} · Quorate` : "Quorate";
  byId("identity").textContent = status ? `Node ${status.name} · ${user} (${role ?? "status only"})` : user;
  byId("session").textContent = hasToken() ? "Sign out" : "Sign in";
  renderProblems(overview);
  (current === "databases" && !status ? renderOwnDatabases : VIEWS[current])(overview, argument);
  if (current === "cluster") drawCharts(overview.processes);
}

function showLogin(error) {
  needsLogin = true;
  byId("login-error").textContent = error;
  render();
  byId("token").focus();
}

/** Says that the data shown is outdated, and links to the other nodes' consoles. */
function showDisconnected(error) {
  const others = (overview?.status?.servers ?? []).filter((server) => server.http && !server.answering);
  const links = others.flatMap(({ name, http }) => [" ", h("a", { href: `${location.protocol}//${http}/` }, name)]);
  const reason = error instanceof ApiError ? error.message : "no response";
  const text = overview ? `Cannot reach this node (${reason}), so this page is outdated. Retrying.` : `Cannot sign in (${reason}). Retrying.`;
  patch(byId("disconnected"), [h("span", {}, text, links.length > 0 && " Other nodes:", links)]);
  byId("disconnected").hidden = false;
}

/** The caller's identity, with the state of the cluster or else with its own shards. */
async function load() {
  const signal = AbortSignal.timeout(POLL_TIMEOUT_MS);
  const get = async (path) => (await request(path, { signal })).json();
  const identity = await get("identity");
  if (!identity.role && !identity.anonymous) return { ...identity, shards: shardsOf(await get("db")) };
  // A node that has not joined knows no servers.
  const [cluster, processes] = await Promise.all([get("overview"), get("admin/servers").catch(() => null)]);
  return { ...identity, ...cluster, processes };
}

async function refresh() {
  try {
    overview = await load();
  } catch (error) {
    if (![401, 403, 429].includes(error.status)) {
      // A node without a quorum cannot tell a wrong token from a new one, so offer to enter another.
      byId("login").hidden = overview !== null;
      return showDisconnected(error);
    }
    // Without a token, 401 only means that the user has not signed in yet.
    const message = hasToken() || error.status !== 401 ? error.message : "";
    return hasToken() || overview ? restartWith(null, message) : showLogin(message);
  }
  byId("disconnected").hidden = true;
  if (hasToken() && overview.anonymous) return restartWith(null, "This is not the admin token of this node.");
  render();
}

async function poll() {
  try {
    if (!needsLogin && !document.hidden) await refresh();
  } finally {
    setTimeout(poll, POLL_MS);
  }
}

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem("quorate-theme") ?? "system";
}

byId("theme").addEventListener("click", () => {
  const theme = document.documentElement.dataset.theme;
  const isDark = theme === "system" ? matchMedia("(prefers-color-scheme: dark)").matches : theme === "dark";
  localStorage.setItem("quorate-theme", isDark ? "light" : "dark");
  applyTheme();
  render();
});
byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  restartWith(byId("token").value.trim());
});
byId("session").addEventListener("click", () => (hasToken() ? restartWith(null) : showLogin("")));
// A double click or a held key must not do anything twice, nor answer the question that its first half has opened.
for (const type of ["click", "keydown"]) {
  addEventListener(type, (event) => {
    const isRepeat = type === "click" ? event.detail > 1 : event.repeat && event.key === "Enter";
    const acts = event.target.closest?.(type === "click" ? "button" : "button, input") || event.ctrlKey || event.metaKey;
    if (!isRepeat || !acts) return;
    event.preventDefault();
    event.stopPropagation();
  }, { capture: true });
}
for (const id of ["filter", "user-filter"]) byId(id).addEventListener("input", render);
addEventListener("hashchange", () => {
  if (adoptTokenFromLink()) return;
  byId("message").hidden = true;
  render();
});
// The Back button can bring back a whole document, with what an earlier user of this tab has seen.
addEventListener("pageshow", ({ persisted }) => {
  if (!persisted) return;
  document.body.hidden = true;
  location.reload();
});

applyTheme();
if (!adoptTokenFromLink()) {
  const notice = takeNotice();
  if (notice) showLogin(notice);
  poll();
}
