// Signing in, navigation and polling.

import { renderActivity } from "./activity.js";
import { ApiError, hasToken, request, setToken } from "./api.js";
import { renderBackups } from "./backups.js";
import { renderChanges } from "./changes.js";
import { drawCharts, recordSample } from "./charts.js";
import { renderCluster, renderProblems } from "./cluster.js";
import { renderDatabases } from "./databases.js";
import { byId, h, patch } from "./dom.js";
import { renderSql } from "./sql.js";
import { renderUsers } from "./users.js";
import "./admin.js";

const POLL_MS = 1000;
const POLL_TIMEOUT_MS = 8000;
const VIEWS = {
  cluster: renderCluster, databases: renderDatabases, sql: renderSql, changes: renderChanges,
  activity: renderActivity, users: renderUsers, backups: renderBackups,
};
const ADMIN_VIEWS = ["activity", "users"];
const DATA_VIEWS = ["sql", "changes"];

/** The latest response of `/overview`; null while signed out. */
let overview = null;
let needsLogin = false;

/** A link may carry a token as its fragment, which browsers do not send to servers. */
function adoptTokenFromLink() {
  if (!/^#[^/]/.test(location.hash)) return;
  setToken(location.hash.slice(1));
  needsLogin = false;
  history.replaceState(null, "", "#/cluster");
}

function render() {
  const [, name, argument] = location.hash.split("/");
  const isAllowed = (view) =>
    ADMIN_VIEWS.includes(view) ? overview?.role === "admin" : overview?.role !== "monitor" || !DATA_VIEWS.includes(view);
  const current = Object.hasOwn(VIEWS, name) && isAllowed(name) ? name : "cluster";
  const isShown = overview !== null && !needsLogin;
  byId("login").hidden = !needsLogin;
  for (const element of [document.querySelector("nav"), byId("problems"), byId("session"), byId("identity")]) {
    element.hidden = !isShown;
  }
  for (const view of Object.keys(VIEWS)) byId(view).hidden = !isShown || view !== current;
  if (!isShown) return;
  for (const link of document.querySelectorAll("nav a")) {
    link.hidden = !isAllowed(link.hash.slice(2));
    if (link.hash === `#/${current}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const { status, user, role } = overview;
  document.title = `${status.name} · Quorate`;
  byId("identity").textContent = `Node ${status.name} · ${user} (${role ?? "status only"})`;
  byId("session").textContent = hasToken() ? "Sign out" : "Sign in";
  renderProblems(overview);
  VIEWS[current](overview, argument);
  if (current === "cluster") drawCharts();
}

function showLogin(error) {
  needsLogin = true;
  byId("login-error").textContent = error;
  render();
  byId("token").focus();
}

/** Says that the data shown is outdated, and links to the other nodes' consoles. */
function showDisconnected(error) {
  const others = (overview?.status.servers ?? []).filter((server) => server.http && !server.answering);
  const links = others.flatMap(({ name, http }) => [" ", h("a", { href: `${location.protocol}//${http}/` }, name)]);
  const reason = error instanceof ApiError ? error.message : "no response";
  const text = `Cannot reach this node (${reason}), so this page is outdated. Retrying.`;
  patch(byId("disconnected"), [h("span", {}, text, links.length > 0 && " Other nodes:", links)]);
  byId("disconnected").hidden = false;
}

async function refresh() {
  const signal = AbortSignal.timeout(POLL_TIMEOUT_MS);
  let metrics;
  try {
    overview = await (await request("overview", { signal })).json();
    metrics = await (await request("metrics", { signal })).text();
  } catch (error) {
    if (![401, 403, 429].includes(error.status)) return showDisconnected(error);
    // Without a token, 401 only means that the user has not signed in yet.
    const message = hasToken() || error.status !== 401 ? error.message : "";
    setToken(null);
    return showLogin(message);
  }
  byId("disconnected").hidden = true;
  if (hasToken() && overview.role === null) {
    setToken(null);
    return showLogin("This is not the admin token of this node.");
  }
  recordSample(overview, metrics);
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
  setToken(byId("token").value.trim());
  byId("token").value = "";
  [needsLogin, overview] = [false, null];
  refresh();
});
byId("session").addEventListener("click", () => {
  if (!hasToken()) return showLogin("");
  sessionStorage.clear();
  // Reloading discards the results that the previous user has read.
  location.reload();
});
for (const id of ["filter", "user-filter"]) byId(id).addEventListener("input", render);
addEventListener("hashchange", () => {
  adoptTokenFromLink();
  byId("message").hidden = true;
  render();
});

applyTheme();
adoptTokenFromLink();
poll();
