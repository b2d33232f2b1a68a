// @ts-check
// The choice of a database on the pages that work on one.
//
// The address names the database, and the tab remembers it for each page. A page never falls back to another
// database than the chosen one, because the next statement would run there.

import { byId, h, patch, shardName } from "./dom.js";

/** @typedef {{database: string, shard: string, role?: string}} Shard */

/**
 * Makes the selector `id` choose the database of the page `view`.
 * @param {string} view
 * @param {string} id
 * @returns {(shards: Shard[], argument?: string) => Shard | null} Updates the selector, given the URL-encoded name
 *   in the address. Returns the chosen shard, or null if that does not exist.
 */
export function chooser(view, id) {
  const select = /** @type {HTMLSelectElement} */ (byId(id));
  const key = `quorate-database-${view}`;
  /** @type {(name: string) => string} */
  const address = (name) => `#/${view}/${encodeURIComponent(name)}`;
  select.addEventListener("change", () => {
    location.hash = address(select.value);
  });
  return (shards, argument) => {
    const names = shards.map(shardName);
    const name = argument?.replaceAll("%2F", "/") || sessionStorage.getItem(key) || names[0];
    const missing = name && !names.includes(name) ? [h("option", { value: name, disabled: "" }, `${name} (not found)`)] : [];
    patch(select, [...names.map((it) => h("option", { value: it, "data-key": it }, it)), ...missing]);
    if (!name) return null;
    if (select.value !== name) select.value = name;
    sessionStorage.setItem(key, name);
    if (!argument) history.replaceState(null, "", address(name));
    return shards[names.indexOf(name)] ?? null;
  };
}
