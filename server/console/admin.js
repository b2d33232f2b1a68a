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
      await change("admin/server", { todo: "remove", server: name });
      return `Removed server ${name}.`;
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
