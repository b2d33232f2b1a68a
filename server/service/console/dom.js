// DOM helpers. Data only ever becomes text nodes and attribute values, never markup.

export const byId = (id) => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) element.setAttribute(name, value);
  }
  for (const child of children.flat()) {
    if (child != null && child !== false) element.append(child);
  }
  return element;
}

/** Creates an HTML element. Children that are null or false are skipped. */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** Creates an SVG element. */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Creates a table. A heading is a string or a `th` element. */
export function table(headings, rows) {
  const head = headings.map((heading) => (heading instanceof Node ? heading : h("th", { scope: "col" }, heading)));
  return h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows));
}

/** Makes the children of `parent` equal to `children`, keeping existing nodes so that focus and selection survive. */
export function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else if (!old.isEqualNode(child)) patch(old, [...child.childNodes]);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

/** Shows a modal question and resolves to whether the user confirmed it. `text` may include fields. */
export function confirmed(title, text) {
  const dialog = byId("confirm");
  byId("confirm-title").textContent = title;
  byId("confirm-text").replaceChildren(...[text].flat());
  dialog.returnValue = "no";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}

/** Offers `blob` as a download. */
export function save(blob, name) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  const value = bytes / 1000 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** The name of a shard as commands accept it. */
export const shardName = ({ database, shard }) => (shard === "main" ? database : `${database}/${shard}`);

export function formatDuration(ms) {
  const [unit, size] = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000]].find(([, size]) => ms >= 2 * size) ?? ["s", 1000];
  return `${(ms / size).toFixed(ms < 10_000 ? 1 : 0)} ${unit}`;
}

/** A time in UTC, as `--at` accepts it. */
export const formatTime = (time) => `${new Date(time).toISOString().slice(0, 19)}Z`;

/** A button for an action of `admin.js`, which receives `data`. */
export function actionButton(action, label, subject, data) {
  const attributes = Object.entries({ ...data, action }).map(([name, value]) => [`data-${name}`, value]);
  return h("button", { ...Object.fromEntries(attributes), "aria-label": `${label} ${subject}` }, label);
}
