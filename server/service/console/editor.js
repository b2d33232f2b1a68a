// The SQL text field, and the history of what was run in it.

import {
  Compartment, EditorView, SQLite, acceptCompletion, autocompletion, classHighlighter, defaultKeymap, history,
  historyKeymap, keymap, sql, syntaxHighlighting,
} from "./codemirror.min.js";
import { byId, h } from "./dom.js";

// SQL can hold secrets, so both end with the tab or the sign-in.
const DRAFT_KEY = "quorate-draft";
const HISTORY_KEY = "quorate-history";
const HISTORY_MAX = 50;
/** Longer texts are not stored, because the browser's storage is small. */
const STORED_CHARACTERS_MAX = 20_000;

const language = new Compartment();
const theme = EditorView.theme({
  "&": { height: "100%", fontSize: "13px" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "ui-monospace, monospace" },
  "& .cm-content": { caretColor: "var(--text)" },
  "& .cm-tooltip": { background: "var(--card)", border: "1px solid var(--line)" },
  ".tok-keyword, .tok-typeName": { color: "var(--accent)" },
  ".tok-string": { color: "var(--good)" },
  ".tok-number, .tok-bool": { color: "var(--warn)" },
  ".tok-comment": { color: "var(--muted)" },
});
const submit = () => (byId("query").requestSubmit(), true);
const saveDraft = ({ docChanged, state }) => {
  if (docChanged) sessionStorage.setItem(DRAFT_KEY, state.doc.length > STORED_CHARACTERS_MAX ? "" : state.doc.toString());
};
// Left to replace highlighted text, Chromium keeps its color with an inline style, which the policy forbids.
const replaceSelection = EditorView.domEventHandlers({
  beforeinput(event) {
    // The editor may not have seen the browser's latest selection yet. Only Chromium has this method.
    const selection = view.root.getSelection?.();
    if (event.inputType !== "insertText" || event.data === null || selection?.type !== "Range") return false;
    const range = selection.getRangeAt(0);
    const from = view.posAtDOM(range.startContainer, range.startOffset);
    const changes = { from, to: view.posAtDOM(range.endContainer, range.endOffset), insert: view.state.toText(event.data) };
    view.dispatch({ changes, selection: { anchor: from + changes.insert.length }, userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

const view = new EditorView({
  // In a shadow root, CodeMirror adds its styles without the style element that the policy forbids.
  parent: byId("text").attachShadow({ mode: "open" }),
  doc: sessionStorage.getItem(DRAFT_KEY) ?? "",
  extensions: [
    keymap.of([{ key: "Ctrl-Enter", run: submit }, { key: "Meta-Enter", run: submit }, { key: "Tab", run: acceptCompletion },
      ...defaultKeymap, ...historyKeymap]),
    // With a completion selected, Enter would accept that instead of starting a line.
    autocompletion({ icons: false, selectOnOpen: false }),
    language.of([]), history(), syntaxHighlighting(classHighlighter), theme, replaceSelection,
    EditorView.lineWrapping, EditorView.contentAttributes.of({ "aria-label": "SQL text" }), EditorView.updateListener.of(saveDraft),
  ],
});

/** The selection, or else all of the text. */
export function textToRun() {
  const { from, to, empty } = view.state.selection.main;
  return empty ? view.state.doc.toString() : view.state.sliceDoc(from, to);
}

/** Replaces the text. The former one goes to the history. */
function setText(text) {
  remember(view.state.doc.toString().trim());
  view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: text }, selection: { anchor: text.length } });
}

/** Offers these names for completion. `columns` maps each table to the names of its columns. */
export function setSchema(columns) {
  view.dispatch({ effects: language.reconfigure(sql({ dialect: SQLite, schema: columns, upperCaseKeywords: true })) });
}

const recent = () => JSON.parse(sessionStorage.getItem(HISTORY_KEY) ?? "[]");

function showHistory() {
  const option = (text) => h("option", { value: text }, text.replaceAll(/\s+/g, " ").slice(0, 80));
  byId("history").replaceChildren(h("option", { value: "" }, "History"), ...recent().map(option));
  byId("history").disabled = recent().length === 0;
}

export function remember(text) {
  if (text === "" || text.length > STORED_CHARACTERS_MAX) return;
  const texts = [text, ...recent().filter((earlier) => earlier !== text)];
  sessionStorage.setItem(HISTORY_KEY, JSON.stringify(texts.slice(0, HISTORY_MAX)));
  showHistory();
}

byId("history").addEventListener("change", ({ target }) => {
  if (target.value) setText(target.value);
  target.value = "";
  view.focus();
});
addEventListener("beforeunload", (event) => {
  // The page hides itself when it discards a user's state on purpose.
  if (view.state.doc.length > STORED_CHARACTERS_MAX && !document.body.hidden) event.preventDefault();
});
setSchema({});
showHistory();
