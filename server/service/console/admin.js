// Admin actions. Each asks for confirmation first.

import { call, request, shardPath } from "./api.js";
import { byId, confirmed, count, formatBytes, h, save, shardName } from "./dom.js";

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
    const isAccepted = await confirmed(HAZARDS[error.kind], error.message);
    return isAccepted ? removeServer(name, [...confirm, error.kind]) : "Nothing was changed.";
  }
}

/** Each action returns a title, an explanation, and a function that resolves to the success message. */
const ACTIONS = {
  create: ({ name }) => [`Create database ${name}?`, "It is placed on the servers by this node's default rules.",
    async () => {
      await call("PUT", ["db", name]);
      byId("new-name").value = "";
      return `Created database ${name}.`;
    }],
  async settings({ name }) {
    const { settings: before } = await call("GET", ["db", name]);
    const lines = Object.entries(before).map(([key, value]) => `  "${key}": ${JSON.stringify(value)}`);
    const field = h("textarea", { rows: lines.length + 4, spellcheck: "false", "aria-label": "Settings as JSON" }, `{\n${lines.join(",\n")}\n}`);
    return [`Settings of ${name}`, [field, "The effect is shown before anything changes."], async () => {
      const isEdited = ([key, value]) => JSON.stringify(value) !== JSON.stringify(before[key]);
      const settings = Object.fromEntries(Object.entries(JSON.parse(field.value)).filter(isEdited));
      const { plan: { moves, consequences }, warnings } = await call("PATCH", ["db", name], { settings, dry_run: true });
      const effects = [...moves.settings, ...moves.shards];
      const list = h("ul", {}, [...effects, ...warnings].map((line) => h("li", {}, line)),
        consequences.map(({ message }) => h("li", { class: "bad" }, message)));
      if (effects.length === 0 || !(await confirmed(`Change ${name}?`, list))) return "Nothing was changed.";
      await call("PATCH", ["db", name], { settings, expect: moves }, consequences.map(({ kind }) => kind));
      return `Changed the settings of ${name}.`;
    }];
  },
  remove: ({ name }) => [`Remove server ${name}?`,
    "It stops being a member and its copies are no longer updated. Do this only if the server is not coming back.",
    () => removeServer(name, [])],
  backup: (target) => [`Download a backup of ${shardName(target)}?`,
    "This saves a SQLite file with every acknowledged write. For large databases, prefer the quorate backup command.",
    async () => {
      const response = await request(shardPath(target, "backup"));
      const file = await response.blob();
      save(file, `${shardName(target).replace("/", "-")}.sqlite`);
      return `Downloaded ${formatBytes(file.size)}, up to entry ${response.headers.get("x-quorate-lsn")}.`;
    }],
  resync: (target) => [`Resync this node's copy of ${shardName(target)}?`,
    "A full copy is fetched from another server. The current one stays in use until then, and is archived.",
    async () => {
      const [{ how }] = await (await request(shardPath(target, "sync"), { body: { full: true, force: true } })).json();
      if (how in NOT_STARTED) throw new Error(`Cannot resync: ${NOT_STARTED[how]}.`);
      return `Started a full sync of ${shardName(target)}.`;
    }],
  snapshot: (target) => [`Store a snapshot of ${shardName(target)}?`, "A full copy is uploaded to the continuous backup now.",
    async () => {
      const { lsn } = await (await request(shardPath(target, "snapshot"), { body: {} })).json();
      return `Stored a snapshot of ${shardName(target)} up to entry ${lsn}.`;
    }],
  cancel: ({ id, user }) => [`Cancel ${id} of ${user}?`, "Its changes are rolled back, and its client gets an error.",
    async () => {
      await request(`admin/activity/${encodeURIComponent(id)}`, { method: "DELETE" });
      return `Ended ${id}.`;
    }],
  addUser: ({ user, role, databases }) => [`Add user ${user}?`,
    `The user is ${role} of ${databases.trim() || "the whole cluster"}. Once there are users, every client needs a token.`,
    async () => {
      const patterns = (databases.trim() || "*").split(/[\s,]+/).filter(Boolean);
      await call("PUT", ["admin", "users", user], { grants: Object.fromEntries(patterns.map((pattern) => [pattern, role])) });
      byId("add-user").reset();
      return `Added user ${user}.`;
    }],
  dropUser: ({ user }) => [`Drop user ${user}?`, "All of the user's tokens are revoked, and running statements end.",
    async () => {
      await call("DELETE", ["admin", "users", user]);
      return `Dropped user ${user}.`;
    }],
  addKey: ({ name, key }) => [`Add key ${name}?`, "Whoever has its private key can issue tokens for any database.",
    async () => {
      if (key.includes("PRIVATE")) throw new Error("This is a private key, and was not sent. Enter the public one.");
      await call("PUT", ["admin", "keys", name], { key });
      byId("add-key").reset();
      return `Added key ${name}.`;
    }],
  dropKey: ({ name }) => [`Drop key ${name}?`, "All tokens that it has signed are revoked.",
    async () => {
      await call("DELETE", ["admin", "keys", name]);
      return `Dropped key ${name}.`;
    }],
  addToken({ user }) {
    const choices = [30, 90, 365, 1].map((days) => h("option", { value: days * 86_400 }, `in ${count(days, "day")}`));
    const lifetime = h("select", { "aria-label": "Expiry" }, choices, h("option", { value: 0 }, "never"));
    return [`Create a token for ${user}?`, ["It has the user's roles, and expires ", lifetime], async () => {
      const { name, token } = await call("POST", ["admin", "users", user, "tokens"], { expires_seconds: Number(lifetime.value) || null });
      return [`Copy the token ${name} now; it is not shown again: `, h("code", {}, token)];
    }];
  },
  dropToken: ({ user, name }) => [`Revoke token ${name} of ${user}?`, "Its running statements and transactions end.",
    async () => {
      await call("DELETE", ["admin", "users", user, "tokens", name]);
      return `Revoked token ${name}.`;
    }],
};

function report(text, tone) {
  const message = byId("message");
  message.replaceChildren(h("span", {}, text));
  message.className = `notice ${tone}`;
  message.hidden = false;
  message.scrollIntoView({ block: "nearest" });
}

async function perform(action, subject) {
  try {
    const [title, text, run] = await ACTIONS[action](subject);
    if (!(await confirmed(title, text))) return;
    report("Working…", "muted");
    report(await run(), "good");
  } catch (error) {
    report(error.message, "bad");
  }
}

document.addEventListener("click", ({ target }) => {
  if (target.dataset.action) perform(target.dataset.action, { ...target.dataset });
});
byId("create").addEventListener("submit", (event) => {
  event.preventDefault();
  perform("create", { name: byId("new-name").value.trim() });
});
for (const [id, action] of [["add-user", "addUser"], ["add-key", "addKey"]]) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    perform(action, Object.fromEntries(new FormData(event.target)));
  });
}
