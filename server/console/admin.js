// Admin actions. Each asks for confirmation first.

import { change, request, shardPath } from "./api.js";
import { byId, confirmed, formatBytes, h, save, shardName } from "./dom.js";

/** Why a requested full sync did not start, by the `how` of the response. */
const NOT_STARTED = {
  "nobody-else": "no other server with a complete copy is reachable",
  offline: "the copy is offline",
  "not-here": "this node has no copy",
};

/** Each action returns a title, an explanation, and a function that resolves to the success message. */
const ACTIONS = {
  create: ({ name }) => [`Create database ${name}?`, "It is placed on the servers by this node's default rules.",
    async () => {
      await change("admin/db", { todo: "create", name });
      byId("new-name").value = "";
      return `Created database ${name}.`;
    }],
  remove: ({ name }) => [`Remove server ${name}?`,
    "It stops being a member and its copies are no longer updated. Do this only if the server is not coming back.",
    async () => {
      const { warnings = [] } = await change("admin/server", { todo: "remove", server: name });
      return [`Removed server ${name}.`, ...warnings].join(" Warning: ");
    }],
  backup: (target) => [`Download a backup of ${shardName(target)}?`,
    "This saves this node's copy as a SQLite file. For large databases, prefer the quorate backup command.",
    async () => {
      const response = await request(shardPath(target, "backup"));
      const file = await response.blob();
      save(file, `${shardName(target).replace("/", "-")}.sqlite`);
      const warning = response.headers.get("x-quorate-may-lack-writes") === "true" ? " It may lack the latest writes." : "";
      return `Downloaded ${formatBytes(file.size)}, up to entry ${response.headers.get("x-quorate-lsn")}.${warning}`;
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
      const { outcome } = await (await request("admin/cancel", { body: { id } })).json();
      if (outcome === "still-running") throw new Error(`${id} is committing or still stopping, or its server does not respond.`);
      return outcome === "ended" ? `Ended ${id}.` : `${id} had already ended.`;
    }],
  addUser: ({ user, role, databases }) => [`Add user ${user}?`,
    `The user is ${role} of ${databases.trim() || "the whole cluster"}. Once there are users, every client needs a token.`,
    async () => {
      await change("users", { todo: "add", user, role, databases: databases.split(/[\s,]+/).filter(Boolean) });
      byId("add-user").reset();
      return `Added user ${user}.`;
    }],
  dropUser: ({ user }) => [`Drop user ${user}?`, "All of the user's tokens are revoked, and running statements end.",
    async () => {
      await change("users", { todo: "drop", user });
      return `Dropped user ${user}.`;
    }],
  addToken: ({ user }) => [`Create a token for ${user}?`, "It has the user's roles and does not expire.",
    async () => {
      const { name, token } = await change("users", { todo: "add-token", user });
      return [`Copy the token ${name} now; it is not shown again: `, h("code", {}, token)];
    }],
  dropToken: ({ user, name }) => [`Revoke token ${name} of ${user}?`, "Its running statements and transactions end.",
    async () => {
      await change("users", { todo: "drop-token", user, name });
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
  const [title, text, run] = ACTIONS[action](subject);
  if (!(await confirmed(title, text))) return;
  report("Working…", "muted");
  await run().then((message) => report(message, "good"), (error) => report(error.message, "bad"));
}

document.addEventListener("click", ({ target }) => {
  if (target.dataset.action) perform(target.dataset.action, { ...target.dataset });
});
byId("create").addEventListener("submit", (event) => {
  event.preventDefault();
  perform("create", { name: byId("new-name").value.trim() });
});
byId("add-user").addEventListener("submit", (event) => {
  event.preventDefault();
  perform("addUser", Object.fromEntries(new FormData(event.target)));
});
