// @ts-check
// Questions before a change, and the message that reports its result.

import { byId, h } from "./dom.js";

/** @typedef {import("./dom.js").Content} Content */

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {Content} content An explanation, which may include fields.
 * @property {string} verb The label of the button that makes the change. It says what happens.
 * @property {string} [dismiss] The label of the button that changes nothing.
 * @property {() => Promise<string | null>} run Makes the change and returns its message, or null to ask again.
 */

/**
 * @param {unknown} error
 * @returns {string}
 */
function explain(error) {
  // The browser reports a broken connection as a TypeError.
  if (error instanceof TypeError) return "The connection failed. Check whether the change was made before you repeat it.";
  return error instanceof Error ? error.message : String(error);
}

/**
 * Opens a modal dialog, which removes itself when it closes.
 * @param {string} title
 * @param {Content} content
 * @param {HTMLElement[]} buttons
 * @returns {HTMLDialogElement}
 */
function open(title, content, buttons) {
  const dialog = document.createElement("dialog");
  dialog.ariaLabel = title;
  dialog.append(h("form", { method: "dialog" }, h("h2", {}, title), h("div", {}, content), h("div", { class: "toolbar" }, buttons)));
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Asks a question. After an error the dialog stays open, so that no input is lost. If it is closed while the
 * change runs, the change continues.
 * @param {Question} question
 * @returns {Promise<string | null>} The message of the change, or null if none was made.
 */
export function ask({ title, content, verb, dismiss = "Cancel", run }) {
  const problem = h("p", { class: "bad lines", role: "alert" });
  const [decline, accept] = [h("button", { type: "button", autofocus: "" }, dismiss), h("button", { class: "primary" }, verb)];
  const dialog = open(title, [content, problem], [decline, accept]);
  let isRunning = false;
  /** @param {boolean} running */
  const setRunning = (running) => {
    isRunning = running;
    accept.ariaDisabled = String(running);
    [decline.textContent, accept.textContent] = running ? ["Hide", "Working…"] : [dismiss, verb];
  };
  return new Promise((resolve, reject) => {
    decline.addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", () => isRunning || resolve(null));
    dialog.addEventListener("submit", async (event) => {
      event.preventDefault();
      if (isRunning) return;
      setRunning(true);
      problem.textContent = "";
      try {
        const message = await run();
        if (message !== null) dialog.close();
        if (!dialog.open) resolve(message);
      } catch (error) {
        problem.textContent = explain(error);
        if (!dialog.open) reject(error);
      } finally {
        setRunning(false);
      }
    });
  });
}

/**
 * Shows a secret that cannot be shown again. It stays until the user closes the dialog.
 * @param {string} title
 * @param {string} secret
 * @returns {Promise<void>}
 */
export function reveal(title, secret) {
  const field = document.createElement("textarea");
  Object.assign(field, { value: secret, readOnly: true, rows: 3, ariaLabel: title, autofocus: true });
  const [copy, status] = [h("button", { type: "button", class: "primary" }, "Copy"), h("p", { role: "status" }, "Copy it now. It is not shown again.")];
  copy.addEventListener("click", async () => {
    field.select();
    try {
      await navigator.clipboard.writeText(secret);
      status.textContent = "Copied.";
    } catch {
      // A page without TLS has no access to the clipboard.
      status.textContent = "The browser does not let this page copy. Copy the selected text yourself.";
    }
  });
  const dialog = open(title, [field, status], [h("button", {}, "Close"), copy]);
  field.select();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve()));
}

/** Whether a question is being prepared. A second click in that time must not open it twice. */
let isPreparing = false;

/**
 * Asks the question that `prepare` returns, and reports the result at the top of the page.
 * @param {() => Question | Promise<Question>} prepare
 * @returns {Promise<void>}
 */
export async function perform(prepare) {
  if (isPreparing) return;
  const notice = byId("message");
  /** @type {(text: string, tone: string) => void} */
  const report = (text, tone) => {
    notice.replaceChildren(h("span", { class: "lines" }, text));
    [notice.className, notice.hidden] = [`notice ${tone}`, false];
    notice.scrollIntoView({ block: "nearest" });
  };
  try {
    isPreparing = true;
    const question = await Promise.try(prepare).finally(() => {
      isPreparing = false;
    });
    const message = await ask(question);
    if (message !== null) report(message, "good");
  } catch (error) {
    report(explain(error), "bad");
  }
}
