// Admin actions. Each asks for confirmation first.

import { call, request, shardPath } from "./api.js";
import { ask, perform, reveal } from "./dialog.js";
import { byId, count, formatBytes, h, save, shardName } from "./dom.js";

/** Why a requested full sync did not start, by the `how` of the response. */
const NOT_STARTED = {
  "nobody-else": "no other server with a complete copy is reachable",
  offline: "the copy is offline",
  "not-here": "this node has no copy",
};

/** The title of the question that follows a refusal, by its `kind`. */
const HAZARDS = { "ends-quorum": "End the quorum, and stop writes?", "drops-data": "Drop data?" };

/**
 * Removes a server. If the node refuses because of what would be lost, shows that and asks again.
 * @param {string} name
 * @param {string[]} confirm The effects that the user has accepted.
 * @returns {Promise<string>} The message for the user.
 */
async function removeServer(name, confirm) {
  try {
    const { warnings } = await call("DELETE", ["admin", "servers", name], undefined, confirm);
    return [`Removed server ${name}.`, ...warnings].join(" Warning: ");
  } catch (error) {
    if (!(error.kind in HAZARDS) || confirm.includes(error.kind)) throw error;
    // The rest of the message names a flag and a header.
    const [content] = error.message.replace("nothing was changed: ", "If you do, ").split(" To do it anyway");
    const run = () => removeServer(name, [...confirm, error.kind]);
    return (await ask({ title: HAZARDS[error.kind], content, verb: `Remove ${name} anyway`, run })) ?? "Nothing was changed.";
  }
}

/**
 * @param {string} name
 * @returns {Promise<import("./dialog.js").Question>}
 */
async function editSettings(name) {
  const { settings: before } = await call("GET", ["db", name]);
  const lines = Object.entries(before).map(([key, value]) => `  "${key}": ${JSON.stringify(value)}`);
  const field = h("textarea", { rows: lines.length + 4, spellcheck: "false", "aria-label": "Settings as JSON" }, `{\n${lines.join(",\n")}\n}`);
  const run = async () => {
    const after = JSON.parse(field.value);
    const missing = Object.keys(before).filter((key) => after?.[key] === undefined);
    if (missing.length > 0) throw new Error(`Give every setting a value. Missing: ${missing.join(", ")}`);
    const isEdited = ([key, value]) => JSON.stringify(value) !== JSON.stringify(before[key]);
    const settings = Object.fromEntries(Object.entries(after).filter(isEdited));
    const { plan: { moves, consequences }, warnings } = await call("PATCH", ["db", name], { settings, dry_run: true });
    const effects = [...moves.settings, ...moves.shards];
    if (effects.length === 0) return "Nothing was changed.";
    const content = h("ul", {}, [...effects, ...warnings].map((line) => h("li", {}, line)),
      consequences.map(({ message }) => h("li", { class: "bad" }, message)));
    return ask({ title: `Change ${name}?`, content, verb: "Change settings", dismiss: "Back", async run() {
      await call("PATCH", ["db", name], { settings, expect: moves }, consequences.map(({ kind }) => kind));
      return `Changed the settings of ${name}.`;
    } });
  };
  return { title: `Settings of ${name}`, content: [field, "The effect is shown before anything changes."], verb: "Review", run };
}

/**
 * Each action returns its question.
 * @type {Record<string, (data: Record<string, string>) => import("./dialog.js").Question | Promise<import("./dialog.js").Question>>}
 */
const ACTIONS = {
  create: ({ name }) => ({
    title: `Create database ${name}?`, content: "It gets this node's default settings.", verb: "Create database",
    async run() {
      await call("PUT", ["db", name]);
      byId("new-name").value = "";
      return `Created database ${name}.`;
    },
  }),
  settings: ({ name }) => editSettings(name),
  remove: ({ name }) => ({
    title: `Remove server ${name}?`, verb: "Remove server",
    content: "It stops being a member and its copies are no longer updated. Do this only if the server is not coming back.",
    run: () => removeServer(name, []),
  }),
  backup: (target) => ({
    title: `Download a backup of ${shardName(target)}?`, verb: "Download",
    content: "This saves a SQLite file with every acknowledged write. For large databases, prefer the quorate backup command.",
    async run() {
      const response = await request(shardPath(target, "backup"));
      const file = await response.blob();
      save(file, `${shardName(target).replace("/", "-")}.sqlite`);
      return `Downloaded ${formatBytes(file.size)} of ${shardName(target)}, up to entry ${response.headers.get("x-quorate-lsn")}.`;
    },
  }),
  resync: (target) => ({
    title: `Resync this node's copy of ${shardName(target)}?`, verb: "Start full sync",
    content: "A full copy is fetched from another server. The current one stays in use until then, and is archived.",
    async run() {
      const [{ how }] = await (await request(shardPath(target, "sync"), { body: { full: true, force: true } })).json();
      if (how in NOT_STARTED) throw new Error(`Cannot resync: ${NOT_STARTED[how]}.`);
      return `Started a full sync of ${shardName(target)}.`;
    },
  }),
  snapshot: (target) => ({
    title: `Store a snapshot of ${shardName(target)}?`, content: "A full copy is uploaded to the continuous backup now.", verb: "Store snapshot",
    async run() {
      const { lsn } = await (await request(shardPath(target, "snapshot"), { body: {} })).json();
      return `Stored a snapshot of ${shardName(target)} up to entry ${lsn}.`;
    },
  }),
  end: ({ id, user, kind, name, sql }) => ({
    title: `End ${kind} ${id}?`, verb: `End ${kind}`, dismiss: "Keep running",
    content: [`User ${user} runs this on ${name}:`, h("pre", {}, sql), "Its changes are rolled back, and its client gets an error."],
    async run() {
      await request(`admin/activity/${encodeURIComponent(id)}`, { method: "DELETE" });
      return `Ended ${kind} ${id}.`;
    },
  }),
  addUser: ({ user, role, databases }) => ({
    title: `Add user ${user}?`, verb: "Add user",
    content: `The user is ${role} of ${databases.trim() || "the whole cluster"}. Once there are users, every client needs a token.`,
    async run() {
      const patterns = (databases.trim() || "*").split(/[\s,]+/).filter(Boolean);
      await call("PUT", ["admin", "users", user], { grants: Object.fromEntries(patterns.map((pattern) => [pattern, role])) });
      byId("add-user").reset();
      return `Added user ${user}.`;
    },
  }),
  dropUser: ({ user }) => ({
    title: `Drop user ${user}?`, content: "All of the user's tokens are revoked, and running statements end.", verb: "Drop user",
    async run() {
      await call("DELETE", ["admin", "users", user]);
      return `Dropped user ${user}.`;
    },
  }),
  addKey: ({ name, key }) => ({
    title: `Add key ${name}?`, content: "Anyone who has its private key can issue tokens for any database.", verb: "Trust key",
    async run() {
      if (key.includes("PRIVATE")) throw new Error("This is a private key, and was not sent. Enter the public one.");
      await call("PUT", ["admin", "keys", name], { key });
      byId("add-key").reset();
      return `Added key ${name}.`;
    },
  }),
  dropKey: ({ name }) => ({
    title: `Drop key ${name}?`, content: "All tokens that it has signed are revoked. The key cannot be added again.", verb: "Drop key",
    async run() {
      await call("DELETE", ["admin", "keys", name]);
      return `Dropped key ${name}.`;
    },
  }),
  addToken({ user }) {
    const choices = [30, 90, 365, 1].map((days) => h("option", { value: days * 86_400 }, `in ${count(days, "day")}`));
    const lifetime = h("select", { "aria-label": "Expiry" }, choices, h("option", { value: 0 }, "never"));
    return {
      title: `Create a token for ${user}?`, content: ["It has the user's roles, and expires ", lifetime], verb: "Create token",
      async run() {
        const { name, token } = await call("POST", ["admin", "users", user, "tokens"], { expires_seconds: Number(lifetime.value) || null });
        await reveal(`Token ${name} of ${user}`, token);
        return `Created token ${name} for ${user}.`;
      },
    };
  },
  dropToken: ({ user, name }) => ({
    title: `Revoke token ${name} of ${user}?`, content: "Its running statements and transactions end.", verb: "Revoke token",
    async run() {
      await call("DELETE", ["admin", "users", user, "tokens", name]);
      return `Revoked token ${name}.`;
    },
  }),
};

document.addEventListener("click", ({ target }) => {
  if (target.dataset.action) perform(() => ACTIONS[target.dataset.action]({ ...target.dataset }));
});
byId("create").addEventListener("submit", (event) => {
  event.preventDefault();
  perform(() => ACTIONS.create({ name: byId("new-name").value.trim() }));
});
for (const [id, action] of [["add-user", "addUser"], ["add-key", "addKey"]]) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    perform(() => ACTIONS[action](Object.fromEntries(new FormData(event.target))));
  });
}
