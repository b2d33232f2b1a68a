// The summary with its list of problems, and the view of servers and recent events.

import { byId, count, formatBytes, formatTime, h, patch, svg, table } from "./dom.js";

/** Of each kind of problem, this many cases are listed. */
const CASES_SHOWN = 20;
const CERTIFICATE_WARNING_SECONDS = 14 * 86_400;
const TONES = { critical: "bad", warning: "warn", info: "muted", wait: "muted", ok: "good" };
const LABELS = { critical: "Critical", warning: "Warning", wait: "Wait", ok: "OK" };
/** With more servers, the diagram has no room for names. */
const LABELS_MAX = 12;

/**
 * Marks up the commands in `text`, which are quoted with backticks.
 * @param {string} text
 * @returns {(string | HTMLElement)[]}
 */
const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** One notice for all conditions with the same code. It names the subjects of those after the first. */
function notice([{ title, message, next_step: step, severity }, ...others]) {
  const parts = withCommands(title ? `${title}: ${message}. ${step}.` : message);
  const subject = ({ database, shard, server }) => [database && `${database}/${shard}`, server].filter(Boolean).join(" on ") || "another server";
  const subjects = [...new Set(others.map(subject))];
  const rest = subjects.length > CASES_SHOWN ? ` and ${subjects.length - CASES_SHOWN} more` : "";
  const also = others.length > 0 && ` Likewise ${subjects.slice(0, CASES_SHOWN).join(", ")}${rest}.`;
  return h("p", { class: `notice ${TONES[severity]}` }, h("span", {}, parts, also));
}

/** Says in one line whether everything works, and folds the list of problems away. */
export function renderProblems({ summary, status }) {
  byId("problems").hidden = !summary;
  if (!summary) return;
  const { conditions, warnings } = status;
  const groups = [...Map.groupBy(conditions, ({ code }) => code).values(), ...warnings.map((message) => [{ message, severity: "warning" }])];
  patch(byId("health"), [h("p", { class: `notice ${TONES[summary.health]}` },
    h("strong", {}, `${LABELS[summary.health]}: `), h("span", {}, withCommands(summary.text)))]);
  byId("all-problems").hidden = groups.length === 0;
  byId("problem-count").textContent = `Details of ${count(groups.length, "condition")}`;
  patch(byId("problem-list"), groups.map(notice));
}

/** Whether the server answered this node just now. Its recorded status lags by some seconds. */
export const isReachable = (status, name) => !status.unanswered?.some(({ server }) => server === name);

/** The text and colour for the number of further failures that a shard survives. */
export function tolerance(survives) {
  if (survives === null) return ["unavailable", "bad"];
  return [count(survives, "failure"), survives === 0 ? "warn" : "good"];
}

function health(status, server) {
  if (server.status !== "ONLINE") return [server.status, "bad"];
  return isReachable(status, server.name) ? ["ONLINE", "good"] : ["UNREACHABLE", "bad"];
}

function tiles({ status, shards }) {
  const tile = (title, [value, tone], detail) =>
    h("div", { class: "card" }, h("span", { class: "muted" }, title), h("strong", { class: tone }, value),
      h("span", { class: "muted" }, detail));
  const { servers, quorum } = status;
  const online = servers.filter((server) => health(status, server)[1] === "good").length;
  const coordinator = servers.find((server) => server.coordinator);
  const lowest = Math.min(...shards.map(({ survives }) => survives ?? -1));
  const weakest = shards.filter(({ survives }) => (survives ?? -1) === lowest).length;
  const tieBreak = quorum.tie_breaker_counts ? `, or ${quorum.voters / 2} with the tie-breaker` : "";
  return [
    tile("Servers online", [`${online} of ${servers.length}`, online === servers.length ? "good" : "warn"],
      `this node: ${status.state}`),
    tile("Coordinator", status.no_quorum || !coordinator ? ["no quorum", "bad"] : [coordinator.name, ""],
      `quorum: ${quorum.needed} of ${count(quorum.voters, "voter")}${tieBreak}`),
    tile("Databases", [status.databases.length.toLocaleString("en"), ""],
      count(shards.length, "shard") + (status.moving > 0 ? `, ${status.moving} moving` : "")),
    shards.length === 0
      ? tile("Tolerates", ["–", "muted"], "no databases yet")
      : lowest < 0
        ? tile("Unavailable for writes", [count(weakest, "shard"), "bad"], "see Databases")
        : tile("Tolerates", tolerance(lowest), "in the least redundant database"),
  ];
}

/** Draws the servers on a circle, with this node's link to each of the others. */
function ring(status) {
  const { servers } = status;
  const [radius, size] = [servers.length > 1 ? 92 : 0, servers.length > LABELS_MAX ? 4 : 13];
  const places = servers.map((server, index) => {
    const angle = (2 * Math.PI * index) / servers.length;
    const [x, y] = [170 + 1.4 * radius * Math.sin(angle), 126 - radius * Math.cos(angle)];
    return { server, x: x.toFixed(1), y: y.toFixed(1), isUpper: y < 110, tone: health(status, server)[1] };
  });
  const self = places.find(({ server }) => server.answering);
  const lines = places.filter((place) => self && place !== self)
    .map(({ x, y, tone }) => svg("line", { x1: self.x, y1: self.y, x2: x, y2: y, class: tone }));
  const marks = places.map(({ server, x, y, isUpper, tone }) =>
    svg("g", { transform: `translate(${x} ${y})`, class: `${tone} ${server.role} ${server.coordinator ? "coordinator" : ""}` },
      svg("circle", { r: size }),
      servers.length <= LABELS_MAX && svg("text", { y: isUpper ? -19 : 28 }, server.name.slice(0, 14))));
  return [
    svg("svg", { viewBox: "0 0 340 252", role: "img", "aria-label": "Diagram of the servers in the table" }, lines, marks),
    h("p", { class: "muted" }, "This node's links. The coordinator is filled."),
  ];
}

function processCells(processes, name) {
  const { software, disk, certificate_expires: expires } = processes?.servers.find((server) => server.name === name) ?? {};
  const isExpiring = expires && expires - processes.unix_seconds < CERTIFICATE_WARNING_SECONDS;
  return [
    h("td", {}, software ?? "–"),
    h("td", {}, disk ? `${formatBytes(disk.free_bytes)} of ${formatBytes(disk.total_bytes)}` : "–"),
    h("td", { class: isExpiring ? "bad" : null }, expires ? formatTime(expires * 1000).slice(0, 10) : "–"),
  ];
}

function serverRow({ status, role, processes }, server) {
  const [state, tone] = health(status, server);
  const holds = ({ copies }) => copies.some((copy) => copy.server === server.name);
  const shards = status.shards ?? [];
  const owned = shards.filter(({ owner }) => owner === server.name).length;
  const notes = [server.answering && "this node", server.coordinator && "coordinator",
    server.tie_breaker && status.quorum.tie_breaker_counts && "tie-breaker", server.zone && `zone ${server.zone}`,
    server.arriving > 0 && `${server.arriving} arriving`,
    server.draining === 0 && "drained", server.draining > 0 && `draining: ${server.draining} to move`];
  const link = server.http && !server.answering ? `${location.protocol}//${server.http}/` : null;
  return h("tr", { "data-key": server.name },
    h("th", { scope: "row" }, h("a", { href: link }, server.name)),
    h("td", { class: tone }, state),
    h("td", {}, `${server.registration} ${server.role}`),
    h("td", {}, server.address),
    h("td", {}, `${owned} of ${shards.filter(holds).length}`),
    processCells(processes, server.name),
    h("td", { class: "muted wrap" }, notes.filter(Boolean).join(", ")),
    h("td", { class: "actions" }, role === "admin" && !status.no_quorum
      && h("button", { "data-action": "remove", "data-name": server.name, "aria-label": `Remove ${server.name}` }, "Remove")));
}

export function renderCluster(overview) {
  const { status, timeline } = overview;
  patch(byId("summary"), tiles(overview));
  patch(byId("ring"), ring(status));
  const headings = ["Server", "Status", "Role", "Address", "Owns", "Version", "Disk free", "TLS until", "", ""];
  patch(byId("servers"), [table(headings, status.servers.map((server) => serverRow(overview, server)))]);
  patch(byId("timeline"), timeline.toReversed().map(({ unix_ms, text }) =>
    h("li", {}, h("time", {}, formatTime(unix_ms)), text)));
}
