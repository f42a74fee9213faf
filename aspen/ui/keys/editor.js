// Edits the value of one key: as text or from a file, with the difference in the bar, and a choice after a conflict.

import { button, difference, Dock, tell } from "../changes.js";
import { aside, badge, copier, h, note, show } from "../dom.js";
import { check, field, input } from "../form.js";
import { asText, keyText, octets, size } from "../format.js";
import { mayWrite } from "../rights.js";
import { changedLines, linesOf } from "./lines.js";
import { change, drafts, keep, read } from "./store.js";

const VALUE_BYTES = 2 ** 20;
const [LONG, PAUSE_MS] = [20_000, 300]; // so many characters are compared only when typing pauses
const EXCERPT = 80; // characters

const base64 = (bytes) => btoa(Array.from(bytes, (octet) => String.fromCharCode(octet)).join(""));
const valueOf = (entry) => entry?.value ?? null;

/** The text of a value, if a text field can hold it unchanged: it has one kind of line end only. */
function editable(value) {
  const text = asText(octets(value));
  return text?.includes("\r") && /\r(?!\n)|(?<!\r)\n/.test(text) ? null : text;
}

/** JSON with indentation and all digits of its numbers; null for other text. */
export function laidOut(text) {
  const exact = (_, value, told) => (typeof value === "number" && told ? JSON.rawJSON(told.source) : value);
  try {
    return /^\s*[[{]/.test(text) ? JSON.stringify(JSON.parse(text, exact), null, 2) : null;
  } catch {
    return null;
  }
}

function excerpt(value) {
  const text = linesOf(value).join(" ") || "(no such key)";
  return h("code", null, text.length > EXCERPT ? `${text.slice(0, EXCERPT)}…` : text);
}

/** Shows the editor in the places of a `Value`. Awaits `done` when it is saved or discarded. */
export function edit({ element, below, key, follow }, { was, value }, done) {
  let conflict = null; // `{theirs, wins}`, once a save has met another entry
  const dock = new Dock({ save, discard: () => close() });
  const area = h("textarea", { class: "mono", rows: 9, spellcheck: "false", autocapitalize: "none" });
  const file = input({ type: "file" });
  const [text, other] = [field("Value", area), h("p", { class: "note" })];
  const buttons = [copier(() => area.value, "your text", null), button("Cancel", () => close())];
  const title = h("h2", { class: "mono", tabindex: "-1" }, keyText(key));
  const upload = field("Or take it from a file", file, "Until you save it, your change stays in this tab.");
  show(element, title, text, other, upload, h("p", { class: "buttons" }, buttons));
  show(below, dock.element);

  let lineEnd, timer;
  function fill() {
    const now = editable(value);
    [area.value, lineEnd] = [now ?? "", now?.includes("\r") ? "\r\n" : "\n"];
    text.hidden = buttons[0].hidden = now === null;
    show(other, now === null && `These ${size(octets(value).length)} can’t be edited as text.`);
    draw();
  }
  function take() {
    timer = clearTimeout(timer);
    value = base64(new TextEncoder().encode(area.value.replaceAll("\n", lineEnd)));
    draw();
  }
  area.addEventListener("input", () => {
    clearTimeout(timer);
    if (area.value.length < LONG) take();
    else timer = setTimeout(take, PAUSE_MS);
  });
  area.addEventListener("blur", () => timer && take());
  area.addEventListener("keydown", ({ key }) => key === "Escape" && !timer && dock.element.hidden && close());
  file.addEventListener("change", async () => {
    const [chosen] = file.files;
    if (chosen?.size > VALUE_BYTES)
      tell(`A value has at most ${size(VALUE_BYTES)}; this file has more.`, { kind: "bad" });
    else if (chosen) value = base64(new Uint8Array(await chosen.arrayBuffer()));
    fill();
  });

  function draw() {
    const isChanged = value !== valueOf(was);
    keep(key, isChanged && { was, value });
    buttons[1].hidden = isChanged; // the bar has Discard
    if (!isChanged) return dock.hide(area);
    const stored = valueOf(conflict ? conflict.theirs : was);
    const isJson = (each) => each !== null && laidOut(asText(octets(each))) !== null;
    const mayNot =
      !mayWrite("key", key) && note("Saving needs the right to write this key. You can copy your text.");
    const content = [
      conflict && choice(),
      difference(changedLines(stored, value)),
      isJson(stored) && !isJson(value) && note(badge("warn", "It was valid JSON, and isn’t any more.")),
      mayNot,
    ];
    const what = !was ? "created" : conflict?.theirs ? "changed" : "deleted";
    const state = conflict
      ? `Not saved: somebody ${what} this key meanwhile`
      : `${was ? "1 change" : "A new key"}, not saved yet`;
    return dock.show(state, content, mayNot ? null : "Save");
  }

  function choice() {
    const option = (wins, shown, whose) => {
      const onchange = () => (conflict.wins = wins);
      const radio = input({ type: "radio", name: "wins", checked: conflict.wins === wins, onchange });
      return check([excerpt(shown), aside(whose)], radio);
    };
    const began = was && ["It was ", excerpt(was.value), " when you began. "];
    const question = h("legend", null, began, "What shall it be?");
    const theirs = option("theirs", valueOf(conflict.theirs), "as it is stored now");
    return h("fieldset", null, question, theirs, option("mine", value, "as you typed it"));
  }

  async function close(report) {
    timer = clearTimeout(timer);
    // While a save waited, another editor may have been opened for the key.
    if (drafts.get(key)?.value === value) keep(key, null);
    await done();
    report?.();
  }

  async function save() {
    if (timer) take();
    if (conflict && !conflict.wins) {
      dock.content.querySelector("input").focus();
      throw new Error("choose first what the value shall be");
    }
    if (conflict?.wins === "theirs") return close(() => tell(`${keyText(key)} stays as it is stored.`));
    const expected = conflict ? conflict.theirs : was;
    // What is typed while a save waits for a leader would be lost when the editor closes.
    area.readOnly = file.disabled = true;
    try {
      return await close(await change(key, expected, value, follow));
    } catch (error) {
      if (!["compare_failed", "lease_not_found"].includes(error.code)) throw error;
      const theirs = error.code === "compare_failed" ? error.body.current : await read(key);
      if (theirs?.mod_revision === expected?.mod_revision) throw error;
      if (valueOf(theirs) === value) return close(() => tell(`${keyText(key)} has this value already.`));
      conflict = { theirs };
      draw();
      return dock.title.focus({ preventScroll: true });
    } finally {
      area.readOnly = file.disabled = false;
    }
  }

  fill();
  (text.hidden ? file : area).focus();
}
