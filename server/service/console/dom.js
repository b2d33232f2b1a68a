// DOM helpers. Data only ever becomes text nodes and attribute values, never markup.

/** @typedef {Node | string | false | null | undefined | Contents} Content */
/** @typedef {Content[]} Contents */

/** @type {(id: string) => HTMLElement} */
export const byId = (id) => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity)) {
    if (child != null && child !== false) element.append(child);
  }
  return element;
}

/**
 * Creates an HTML element. Children that are null or false are skipped.
 * @type {(tag: string, attributes?: Record<string, string | number | null>, ...children: Content[]) => HTMLElement}
 */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** Creates an SVG element. */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * Creates a table. A heading is a string or a `th` element. On a phone, each row becomes a list of labelled cells.
 * @param {(string | HTMLElement)[]} headings
 * @param {HTMLElement[]} rows
 * @returns {HTMLElement}
 */
export function table(headings, rows) {
  const head = headings.map((heading) => (heading instanceof Node ? heading : h("th", { scope: "col" }, heading)));
  for (const cell of rows.flatMap((row) => [...row.cells]).filter((cell) => cell.colSpan === 1)) {
    cell.dataset.label = head[cell.cellIndex].textContent;
  }
  return h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows));
}

/**
 * Shows `text`, or if it exceeds `length` its beginning, which opens to all of it.
 * @param {string} text
 * @param {number} length
 * @returns {HTMLElement}
 */
export function folded(text, length) {
  if (text.length <= length) return h("div", {}, text);
  return h("details", {}, h("summary", {}, `${text.slice(0, length).toWellFormed()}…`), text);
}

/**
 * @param {Element} parent
 * @param {Node[]} children
 * @returns {void}
 */
function reconcile(parent, children) {
  const keyOf = (node) => node.dataset?.key;
  const wanted = new Set(children.map(keyOf));
  const keyed = new Map([...parent.children].filter(keyOf).map((old) => [keyOf(old), old]));
  for (const [key, old] of keyed) if (!wanted.has(key)) old.remove();
  children.forEach((child, index) => {
    const next = parent.childNodes[index] ?? null;
    const old = keyOf(child) ? keyed.get(keyOf(child)) : next && !keyOf(next) && next;
    if (!old) return parent.insertBefore(child, next);
    if (old !== next) parent.insertBefore(old, next);
    if (old.open && child.localName === "details") child.open = true;
    if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else if (!old.isEqualNode(child)) reconcile(old, [...child.childNodes]);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

/**
 * Makes the children of `parent` equal to `children`, keeping existing nodes so that focus and selection survive.
 * An element with a `data-key` is kept wherever it moves. If the focused element goes, `parent` gets the focus.
 * @param {HTMLElement} parent
 * @param {Node[]} children
 * @returns {void}
 */
export function patch(parent, children) {
  const focused = parent.contains(document.activeElement) && document.activeElement;
  reconcile(parent, children);
  if (!focused || focused === document.activeElement) return;
  if (!parent.hasAttribute("tabindex")) parent.tabIndex = -1;
  (focused.isConnected ? focused : parent).focus({ preventScroll: true });
}

/** Offers `blob` as a download. */
export function save(blob, name) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @type {(number: number, noun: string) => string} */
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  const value = bytes / 1000 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/**
 * The name of a shard as commands accept it.
 * @type {(shard: {database: string, shard: string}) => string}
 */
export const shardName = ({ database, shard }) => (shard === "main" ? database : `${database}/${shard}`);

export function formatDuration(ms) {
  const [unit, size] = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000]].find(([, size]) => ms >= 2 * size) ?? ["s", 1000];
  return `${(ms / size).toFixed(ms < 10_000 ? 1 : 0)} ${unit}`;
}

/** A time in UTC, as `--at` accepts it. */
export const formatTime = (time) => `${new Date(time).toISOString().slice(0, 19)}Z`;

/** A button for an action of `admin.js`, which receives `data`. */
export function actionButton(action, label, subject, data) {
  const attributes = Object.entries({ ...data, action, key: action }).map(([name, value]) => [`data-${name}`, value]);
  return h("button", { ...Object.fromEntries(attributes), "aria-label": `${label} ${subject}` }, label);
}
