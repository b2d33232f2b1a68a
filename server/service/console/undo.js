// @ts-check
// Finds a transaction in the continuous backup, and undoes it.

import { request, shardPath } from "./api.js";
import { chooser } from "./chooser.js";
import { ask, perform } from "./dialog.js";
import { byId, count, h, patch, shardName, table } from "./dom.js";

/**
 * @typedef {import("./chooser.js").Shard} Shard
 * @typedef {{inserted: number, updated: number, deleted: number}} RowCounts
 * @typedef {{id: string, time: string, user: string | null, whole_entry: boolean, tables: Record<string, RowCounts>, other: string[]}} Transaction
 * @typedef {{transactions: Transaction[], omitted: number, gaps: string[], begins: string | null}} Listing
 * @typedef {{table: string, reinserted: number, reverted: number, removed: number, kept: number}} TablePlan
 * @typedef {{applied: boolean, tables: TablePlan[], conflicts: string[], renumbered: Record<string, number>}} Plan
 */

const CONFLICTS_SHOWN = 20;
const choose = chooser("undo", "undo-target");
/** @type {(id: string) => HTMLInputElement} */
const field = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** @type {Shard | null} */
let target = null;
/** Counts the searches, so that only the last one shows its result. */
let searches = 0;

/**
 * @param {Shard} shard
 * @param {string} action
 * @param {object} body
 * @returns {Promise<unknown>}
 */
async function send(shard, action, body) {
  const identity = await field("undo-key").files?.[0]?.text();
  return (await request(shardPath(shard, action), { body: { ...body, identity } })).json();
}

/**
 * @param {Transaction} transaction
 * @returns {HTMLElement[]}
 */
function changes({ tables, other }) {
  const lines = Object.entries(tables).map(([name, rows]) => {
    const parts = Object.entries(rows).filter(([, number]) => number > 0);
    return `${name}: ${parts.map(([verb, number]) => `${count(number, "row")} ${verb}`).join(", ")}`;
  });
  return [...lines, ...other].map((line) => h("div", {}, line));
}

/** @type {(transaction: Transaction) => string} */
const author = ({ user, whole_entry: isWhole }) => user ?? (isWhole ? "(unknown)" : "(admin token)");

/**
 * Sends an undo or its dry run, and throws if it has conflicts.
 * @param {Shard} shard
 * @param {object} body
 * @returns {Promise<Plan>}
 */
async function undo(shard, body) {
  const plan = /** @type {Plan} */ (await send(shard, "undo", body));
  if (plan.conflicts.length === 0) return plan;
  const more = plan.conflicts.length > CONFLICTS_SHOWN ? [`and ${plan.conflicts.length - CONFLICTS_SHOWN} more`] : [];
  const lines = [...plan.conflicts.slice(0, CONFLICTS_SHOWN), ...more];
  throw new Error(["Nothing was changed, because of these conflicts:", ...lines, "Resolve them and try again."].join("\n"));
}

/**
 * @param {Shard} shard
 * @param {Transaction} transaction
 * @returns {import("./dialog.js").Question}
 */
function question(shard, transaction) {
  const { id, time, whole_entry: isWhole } = transaction;
  const subject = `transaction ${id} of ${shardName(shard)}`;
  /** @type {(checked: boolean) => HTMLInputElement} */
  const box = (checked) => Object.assign(document.createElement("input"), { type: "checkbox", checked });
  const boxes = new Map(Object.keys(transaction.tables).map((name) => [name, box(true)]));
  const removes = box(false);
  const content = [
    h("p", {}, `Committed at ${time} by ${author(transaction)}.`, isWhole && " Its log entry may hold several transactions, which are undone together."),
    changes(transaction),
    boxes.size > 1 && h("p", {}, [...boxes].map(([name, input]) => h("label", {}, input, ` Undo the changes to ${name}`))),
    Object.values(transaction.tables).some((rows) => rows.inserted > 0) && h("p", {}, h("label", {}, removes, " Also delete the rows that it inserted")),
  ];
  const run = async () => {
    const chosen = [...boxes.keys()].filter((name) => boxes.get(name)?.checked);
    if (chosen.length === 0 && boxes.size > 0) throw new Error("Choose at least one table.");
    const body = { id, tables: chosen.length < boxes.size ? chosen : [], remove_inserted: removes.checked };
    const { tables } = await undo(shard, { ...body, dry_run: true });
    const rows = tables.map((it) => h("tr", {}, h("th", { scope: "row" }, it.table),
      [it.reinserted, it.reverted, it.removed, it.kept].map((number) => h("td", {}, number.toLocaleString("en")))));
    return ask({
      title: `Write these rows to ${shardName(shard)}?`,
      content: [table(["Table", "Put back", "Set back", "Deleted", "New rows kept"], rows), h("p", {}, `This undoes transaction ${id}. It never overwrites later work.`)],
      verb: "Undo transaction",
      dismiss: "Back",
      async run() {
        const { renumbered } = await undo(shard, body);
        const notes = Object.entries(renumbered).map(([name, number]) => ` ${count(number, "row")} of ${name} got another hidden rowid.`);
        return `Undid ${subject}.${notes.join("")}`;
      },
    });
  };
  return { title: `Undo ${subject}?`, content, verb: "Review", run };
}

/**
 * @param {Shard} shard
 * @param {Listing} listing
 * @returns {HTMLElement[]}
 */
function list(shard, { transactions, omitted, gaps, begins }) {
  const rows = transactions.toReversed().map((transaction) => {
    const button = h("button", { "aria-label": `Undo ${transaction.id}` }, "Undo…");
    button.addEventListener("click", () => perform(() => question(shard, transaction)));
    return h("tr", {}, h("th", { scope: "row" }, transaction.id), h("td", {}, transaction.time), h("td", {}, author(transaction)),
      h("td", { class: "wrap" }, changes(transaction)), h("td", { class: "actions" }, button));
  });
  const older = omitted > 0 ? [`${count(omitted, "older transaction")} not shown; narrow the search`] : [];
  const empty = `No transaction matches; check the table's name and the period. ${begins ? `The backup begins at ${begins}, and a write reaches it within seconds.` : "The backup has no snapshot yet."}`;
  return [...[...gaps, ...older].map((text) => h("p", { class: "warn" }, text)),
    rows.length > 0 ? table(["ID", "Time", "User", "Changes", ""], rows) : h("p", { class: "muted" }, empty)];
}

/** @returns {Promise<void>} */
async function search() {
  const [shard, number] = [target, ++searches];
  /** @type {(content: HTMLElement[]) => void} */
  const show = (content) => {
    if (number === searches) byId("undo-list").replaceChildren(...content);
  };
  if (!shard) return show([h("p", { class: "muted" }, "Choose a database.")]);
  show([h("p", { class: "muted" }, `Reading the backup of ${shardName(shard)}…`)]);
  const [since, name, rows] = ["undo-since", "undo-table", "undo-rows"].map((id) => field(id).value.trim());
  try {
    const body = { since, tables: name ? [name] : [], min_rows: Number(rows) };
    show(list(shard, /** @type {Listing} */ (await send(shard, "transactions", body))));
  } catch (error) {
    show([h("p", { class: "bad", role: "alert" }, error instanceof Error ? error.message : String(error))]);
  }
}

/**
 * @param {{shards: Shard[], status: {backup_recipients: string[]}}} overview
 * @param {string} [argument]
 * @returns {void}
 */
export function renderUndo({ shards, status }, argument) {
  const previous = target && shardName(target);
  target = choose(shards, argument);
  // Older objects may be encrypted although new ones are not.
  byId("undo-key-note").textContent = status.backup_recipients.length > 0 ? "The backup is encrypted." : "Only for an encrypted backup.";
  if (searches > 0 && previous === (target && shardName(target))) return;
  // Reading the store costs requests, so it waits for the button.
  searches++;
  patch(byId("undo-list"), [h("p", { class: "muted" }, "Search the backup for the transaction that made the mistake.")]);
}

byId("undo-search").addEventListener("submit", (event) => {
  event.preventDefault();
  search();
});
