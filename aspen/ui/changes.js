// What stands around a change: the button, the difference and the bar before it is saved, the message afterwards.

import { badge, h, refocus, say, setText, show } from "./dom.js";
import { busy } from "./form.js";
import { counted, sentence } from "./format.js";

const LINES = 500; // of a difference
const STAYS_MS = 1_000; // a message that is so new belongs to the page that is being opened

const told = document.getElementById("told");
let toldAt = 0;

/** Show and speak what was done, until the next message or page. `undo` makes a button, which Ctrl+Z presses too.
    `kind` is that of a badge. */
export function tell(text, { undo, kind = "well" } = {}) {
  const before = document.activeElement;
  const close = () => {
    if (told.contains(document.activeElement)) refocus(told.contains(before) ? null : before);
    told.hidden = true;
  };
  const back = undo && button("Undo", () => (close(), undo()), { class: "plain", "data-shortcut": "Ctrl+z" });
  if (told.contains(before)) refocus();
  show(told, h("p", null, badge(kind, text)), back, button("Close", close, { class: "plain" }));
  [told.hidden, toldAt] = [false, Date.now()];
  say(undo ? `${text} Undo with Control Z.` : text);
}

window.addEventListener("hashchange", () => (told.hidden ||= Date.now() - toldAt > STAYS_MS));

/** Do `work`, and tell if it fails. */
export async function attempt(work) {
  try {
    await work();
  } catch (error) {
    if (error.name !== "AbortError") tell(sentence(error.message), { kind: "bad" });
  }
}

/** A button that attempts `work`, one at a time. Classes: `primary`, `danger`, `small`, `plain`. With `data-shortcut`,
    such as "n" or "Ctrl+s", that key presses it while it is seen. */
export function button(text, work, properties) {
  const onclick = ({ currentTarget }) => attempt(() => busy(currentTarget, work));
  return h("button", { type: "button", onclick, ...properties }, text);
}

/** What goes and what comes. A line is `[sign, text]` or `[sign, name, type, value]`; signs are "-", "+" and " ". */
export function difference(lines, label = "What changes") {
  const line = ([sign, ...cells]) => {
    const [kind, mark] = { "-": ["removed", "−"], "+": ["added", "+"] }[sign] ?? ["quiet", " "];
    const parts = [mark, ...cells].map((cell) => h("span", null, cell, " "));
    return h("li", { class: kind }, parts);
  };
  const more = lines.length > LINES && line([" ", `and ${counted(lines.length - LINES, "more line")}`]);
  const properties = { class: "difference", tabindex: "0", "aria-label": label };
  return h("ul", properties, lines.slice(0, LINES).map(line), more);
}

/** The bar of unsaved changes: put `element` last in the page. Ctrl+S saves; what `save` throws is shown in the bar. */
export class Dock {
  constructor({ save, discard }) {
    this.title = h("h2", { tabindex: "-1" });
    this.content = h("div");
    this.problem = h("p", { class: "problem", role: "alert" });
    const saving = async () => {
      setText(this.problem, "");
      await save().catch((error) => setText(this.problem, sentence(error.message)));
    };
    this.save = button("Save", saving, { class: "primary", "data-shortcut": "Ctrl+s" });
    this.buttons = h("div", { class: "buttons" }, button("Discard", discard), this.save);
    const properties = { class: "dock", "aria-label": "Changes to save", hidden: true };
    this.element = h("section", properties, this.title, this.content, this.problem, this.buttons);
  }

  /** `show("2 changes, not saved yet", [difference(…), warnings], "Save 2 changes")`; with null, nothing can be saved. */
  show(title, content, action = "Save") {
    setText(this.title, title);
    show(this.content, content);
    setText(this.save, action ?? "");
    [this.save.hidden, this.element.hidden] = [action === null, false];
  }

  /** The focus, if it was in the bar, goes to `next`, or else to the page's title. */
  hide(next) {
    if (this.element.contains(document.activeElement)) refocus(next);
    setText(this.problem, "");
    this.element.hidden = true;
  }
}
