// Requests to this node's HTTP API.

import { byId, h, patch } from "./dom.js";

const TOKEN_KEY = "quorate-token";
const NOTICE_KEY = "quorate-notice";

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;

/** @type {boolean} */
let isRestarting = false;

/**
 * Starts the page afresh with `token`, or signed out if that is null, and then shows `notice`. Only a new
 * document is certain to keep nothing of the former user, in any module, field or request in flight.
 * @param {string | null} token
 * @param {string} [notice]
 * @returns {void}
 */
export function restartWith(token, notice = "") {
  // A late answer to a request of the former user must not sign out the next one.
  if (isRestarting) return;
  isRestarting = true;
  // The address can name a database, and browsers fill in the fields again after a reload.
  if (hasToken()) history.replaceState(null, "", location.pathname);
  document.body.hidden = true;
  for (const field of document.querySelectorAll("input, textarea")) field.value = "";
  const store = () => {
    sessionStorage.clear();
    if (token !== null) sessionStorage.setItem(TOKEN_KEY, token);
    sessionStorage.setItem(NOTICE_KEY, notice);
  };
  store();
  // This document keeps running until the next one has arrived.
  addEventListener("pagehide", store);
  location.reload();
}

/**
 * The notice of the last `restartWith`, once.
 * @returns {string}
 */
export function takeNotice() {
  const notice = sessionStorage.getItem(NOTICE_KEY) ?? "";
  sessionStorage.removeItem(NOTICE_KEY);
  return notice;
}

/** An error response. Network failures are thrown as the browser's own errors. */
export class ApiError extends Error {
  constructor(status, message, kind) {
    super(message);
    this.status = status;
    this.kind = kind;
  }
}

/**
 * Sends a request, which confirms the effects in `confirm`. Throws `ApiError` unless the status is 2xx.
 * @param {string} path
 * @param {{body?: object, signal?: AbortSignal, confirm?: string[], method?: string}} [options]
 * @returns {Promise<Response>}
 */
export async function request(path, { body, signal, confirm = [], method = body ? "POST" : "GET" } = {}) {
  const headers = {};
  if (hasToken()) headers.authorization = `Bearer ${encodeURIComponent(sessionStorage.getItem(TOKEN_KEY))}`;
  if (confirm.length > 0) headers["x-quorate-confirm"] = confirm.join(",");
  if (body) headers["content-type"] = "application/json";
  // Omitting credentials keeps the browser from prompting for a password.
  const options = { method, headers, signal, credentials: "omit", cache: "no-store" };
  const response = await fetch(path, { ...options, body: JSON.stringify(body) });
  if (response.ok) return response;
  const failure = await response.json().catch(() => ({}));
  throw new ApiError(response.status, failure.error ?? `HTTP status ${response.status}`, failure.kind);
}

/** The path of a route that acts on one shard. */
export const shardPath = ({ database, shard }, action) =>
  `db/${encodeURIComponent(database)}/${action}?shard=${encodeURIComponent(shard)}`;

/** Runs one read-only statement and returns its rows. */
export async function query(target, sql, args = []) {
  const response = await request(shardPath(target, "query"), { body: { sql, args } });
  return (await response.json()).results[0].rows;
}

/** Sends `method` to the resource whose path has these `parts`, and returns the JSON response. */
export const call = async (method, parts, body, confirm) =>
  (await request(parts.map(encodeURIComponent).join("/"), { method, body, confirm })).json();

/** A function that passes a fresh response of `path` to `show`, or puts the error in the element `id`. */
export function polled(path, id, show) {
  let isLoading = false;
  return async () => {
    if (isLoading) return;
    isLoading = true;
    try {
      show(await (await request(path)).json());
    } catch (error) {
      patch(byId(id), [h("p", { class: "bad" }, error.message)]);
    } finally {
      isLoading = false;
    }
  };
}
