// The editor for a key's value. It accepts text or a file, shows a diff, and resolves write conflicts.

import { button, diffList, notify, SaveBar } from "../changes.js";
import { badge, copyButton, h, note, show } from "../dom.js";
import { field, input, labelledCheck } from "../form.js";
import { asText, decodeBase64, formatSize, keyText } from "../format.js";
import { mayWrite } from "../rights.js";
import { session } from "../session.js";
import { diffValues } from "./lines.js";
import { changeKey, drafts, readKey, setDraft } from "./store.js";

const MAX_VALUE_BYTES = 2 ** 20;
// Long values are only diffed after a pause in typing.
const DEBOUNCE_MIN_CHARS = 20_000;
const DEBOUNCE_MS = 300;

let openEditorController = new AbortController();

const base64 = (bytes) => btoa(Array.from(bytes, (octet) => String.fromCharCode(octet)).join(""));
const valueOf = (entry) => entry?.value ?? null;

/** Return the value as text, or null if it is binary or has line endings that a textarea would alter. */
function editableText(value) {
  const text = asText(decodeBase64(value));
  return text?.includes("\r") && /\r(?!\n)|(?<!\r)\n/.test(text) ? null : text;
}

/** Pretty-print JSON without rounding its numbers. Returns null if the text is not a JSON object or array. */
export function prettyJson(text) {
  const keepDigits = (_, value, context) =>
    typeof value === "number" && context ? JSON.rawJSON(context.source) : value;
  try {
    return /^\s*[[{]/.test(text) ? JSON.stringify(JSON.parse(text, keepDigits), null, 2) : null;
  } catch {
    return null;
  }
}

/** Open the editor inside a `ValuePanel`. `done` is awaited after the change is saved or discarded. */
export function openEditor({ element, below, key, refresh }, { was, value }, done) {
  let conflict = null; // Set to `{theirs, wins}` when a save finds that the key has changed.
  const saveBar = new SaveBar({ save, discard: () => close() });
  const textarea = h("textarea", { class: "mono", rows: 9, spellcheck: "false", autocapitalize: "none" });
  const file = input({ type: "file" });
  const text = field("Value", textarea);
  const binaryNote = h("p", { class: "note" });
  const buttons = [copyButton(() => textarea.value, "your text", null), button("Cancel", () => close())];
  const title = h("h2", { class: "mono", tabindex: "-1" }, keyText(key));
  const upload = field("Or upload a file", file, "Unsaved changes are kept in this tab only.");
  show(element, title, text, binaryNote, upload, h("p", { class: "buttons" }, buttons));
  show(below, saveBar.element);

  // The listener is held by the session, so it must go when another editor opens.
  openEditorController.abort();
  const { signal } = (openEditorController = new AbortController());
  session.addEventListener("renew", () => title.isConnected && mayWrite("key", key) && draw(), { signal });

  let lineEnd, timer;
  function fill() {
    const decoded = editableText(value);
    textarea.value = decoded ?? "";
    lineEnd = decoded?.includes("\r") ? "\r\n" : "\n";
    text.hidden = buttons[0].hidden = decoded === null;
    show(
      binaryNote,
      decoded === null && `This value (${formatSize(decodeBase64(value).length)}) can’t be edited as text.`,
    );
    draw();
  }
  function setValue(bytes) {
    value = base64(bytes);
    // Keeping the stored version would discard this edit, so the user has to choose again.
    if (conflict?.wins === "theirs") conflict.wins = undefined;
  }
  function readTextarea() {
    timer = clearTimeout(timer);
    setValue(new TextEncoder().encode(textarea.value.replaceAll("\n", lineEnd)));
    draw();
  }
  textarea.addEventListener("input", () => {
    clearTimeout(timer);
    if (textarea.value.length < DEBOUNCE_MIN_CHARS) readTextarea();
    else timer = setTimeout(readTextarea, DEBOUNCE_MS);
  });
  textarea.addEventListener("blur", () => timer && readTextarea());
  textarea.addEventListener(
    "keydown",
    ({ key }) => key === "Escape" && !timer && saveBar.element.hidden && close(),
  );
  file.addEventListener("change", async () => {
    const [chosen] = file.files;
    if (chosen?.size > MAX_VALUE_BYTES)
      notify(`The file exceeds the maximum value size of ${formatSize(MAX_VALUE_BYTES)}.`, { kind: "bad" });
    else if (chosen) setValue(new Uint8Array(await chosen.arrayBuffer()));
    fill();
  });

  function draw() {
    const isChanged = value !== valueOf(was);
    setDraft(key, isChanged && { was, value });
    buttons[1].hidden = isChanged; // The save bar has a Discard button instead.
    if (!isChanged) return saveBar.hide(textarea);
    const stored = valueOf(conflict ? conflict.theirs : was);
    const isJson = (encoded) => encoded !== null && prettyJson(asText(decodeBase64(encoded))) !== null;
    const permissionNote =
      !mayWrite("key", key) &&
      note("Saving requires write permission for this key. You can still copy your text.");
    const content = [
      conflict ? conflictChoice() : diffList(diffValues(stored, value)),
      isJson(stored) && !isJson(value) && note(badge("warn", "The new value is no longer valid JSON.")),
      permissionNote,
    ];
    let what = "created";
    if (was) what = conflict?.theirs ? "changed" : "deleted";
    let state = was ? "1 unsaved change" : "Unsaved new key";
    if (conflict) state = `Conflict: someone else ${what} this key`;
    return saveBar.show(state, content, permissionNote ? null : "Save");
  }

  /** Offer both versions, each as its diff from the value that the user started with. */
  function conflictChoice() {
    const option = (wins, version, label) => {
      const onchange = () => (conflict.wins = wins);
      const radio = input({ type: "radio", name: "wins", checked: conflict.wins === wins, onchange });
      const lines = diffValues(valueOf(was), version);
      const changes = lines.length ? diffList(lines, `Changes in ${label}`) : note("The value is the same.");
      return [labelledCheck(`Keep ${label}`, radio), changes];
    };
    const question = h("legend", null, "Which version do you want to keep?");
    const theirLabel = conflict.theirs ? "the stored version" : "the deletion";
    const theirs = option("theirs", valueOf(conflict.theirs), theirLabel);
    return h("fieldset", { class: "versions" }, question, theirs, option("mine", value, "your version"));
  }

  async function close(report) {
    timer = clearTimeout(timer);
    // Another editor may have been opened for this key while the save was pending.
    if (drafts.get(key)?.value === value) setDraft(key, null);
    await done();
    report?.();
  }

  async function save() {
    if (timer) readTextarea();
    if (conflict && !conflict.wins) {
      saveBar.content.querySelector("input").focus();
      throw new Error("choose which version to keep");
    }
    if (conflict?.wins === "theirs") return close(() => notify(`Kept the stored value of ${keyText(key)}.`));
    const expected = conflict ? conflict.theirs : was;
    // Lock the inputs, because anything typed during the save would be lost when the editor closes.
    textarea.readOnly = file.disabled = true;
    try {
      return await close(await changeKey(key, expected, value, refresh));
    } catch (error) {
      if (!["compare_failed", "lease_not_found"].includes(error.code)) throw error;
      const theirs = error.code === "compare_failed" ? error.body.current : await readKey(key);
      if (theirs?.mod_revision === expected?.mod_revision) throw error;
      if (valueOf(theirs) === value) return close(() => notify(`${keyText(key)} already has this value.`));
      if (!title.isConnected) throw new Error(`someone else has changed ${keyText(key)}`);
      conflict = { theirs };
      draw();
      return saveBar.title.focus({ preventScroll: true });
    } finally {
      textarea.readOnly = file.disabled = false;
    }
  }

  fill();
  (text.hidden ? file : textarea).focus();
}
