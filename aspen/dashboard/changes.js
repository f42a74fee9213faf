// Components for making changes: action buttons, diffs, the save bar, and the toast that reports the result.

import { announce, badge, h, refocus, setText, show } from "./dom.js";
import { pluralize, toSentence } from "./format.js";

const MAX_DIFF_LINES = 500;
const TOAST_GRACE_MS = 1_000; // A toast this recent survives navigation, because it belongs to the new page.

const toast = document.getElementById("toast");
let toastShownAt = 0;

/**
 * Show a toast and announce it to screen readers. It stays until the next toast or page. If `undo` is given,
 * the toast has an Undo button, bound to Ctrl+Z. `kind` is a badge kind. Returns the element with the text.
 * @param {string} text
 * @param {{undo?: (() => unknown) | false, kind?: string}} [options]
 */
export function notify(text, { undo, kind = "well" } = {}) {
  const previousFocus = document.activeElement;
  const close = () => {
    if (toast.contains(document.activeElement)) refocus(toast.contains(previousFocus) ? null : previousFocus);
    toast.hidden = true;
  };
  const undoButton =
    undo &&
    button(
      "Undo",
      () => {
        close();
        return undo();
      },
      { class: "plain", "data-shortcut": "Ctrl+z" },
    );
  if (toast.contains(previousFocus)) refocus();
  const message = h("p", null, badge(kind, text));
  show(toast, message, undoButton, button("Close", close, { class: "plain" }));
  toast.hidden = false;
  toastShownAt = Date.now();
  announce(undo ? `${text} Press Control Z to undo.` : text);
  return message;
}

window.addEventListener("hashchange", () => (toast.hidden ||= Date.now() - toastShownAt > TOAST_GRACE_MS));

// A double click on a button or link acts once. By its second click, another control may have taken its place.
let wasControlClicked = false;
window.addEventListener(
  "click",
  (event) => {
    if (event.detail === 1) wasControlClicked = event.target.closest("button, a") !== null;
    if (event.detail < 2 || !wasControlClicked) return;
    event.preventDefault();
    event.stopPropagation();
  },
  { capture: true },
);

/** Run `work` unless the button is still busy. Disabling the button instead would make it lose the focus. */
export async function runBusy(button, work) {
  if (button.hasAttribute("aria-busy")) return;
  button.setAttribute("aria-busy", "true");
  try {
    await work();
  } finally {
    button.removeAttribute("aria-busy");
  }
}

/** Show an error in a toast, unless it only says that a request was cancelled. */
export function reportFailure(error) {
  if (error.name !== "AbortError") notify(toSentence(error.message), { kind: "bad" });
}

/** Run `work`, and show a toast if it fails. */
export async function attempt(work) {
  try {
    await work();
  } catch (error) {
    reportFailure(error);
  }
}

/**
 * Create a button that runs `work` through `attempt`, and ignores clicks while it runs. Its classes can be
 * `primary`, `danger`, `small` and `plain`. The property `data-shortcut`, such as "n" or "Ctrl+s", binds a
 * key to the button while it is visible.
 */
export function button(text, work, properties) {
  const onclick = ({ currentTarget }) => attempt(() => runBusy(currentTarget, work));
  return h("button", { type: "button", onclick, ...properties }, text);
}

/** Render a diff. Each line is `[sign, text]` or `[sign, name, type, value]`; the sign is "-", "+" or " ". */
export function diffList(lines, label = "Diff") {
  const line = ([sign, ...cells]) => {
    const [kind, mark] = { "-": ["removed", "−"], "+": ["added", "+"] }[sign] ?? ["quiet", " "];
    const parts = [mark, ...cells].map((cell) => h("span", null, cell, " "));
    return h("li", { class: kind }, parts);
  };
  const more =
    lines.length > MAX_DIFF_LINES &&
    line([" ", `and ${pluralize(lines.length - MAX_DIFF_LINES, "more line")}`]);
  const properties = { class: "difference", tabindex: "0", "aria-label": label };
  return h("ul", properties, lines.slice(0, MAX_DIFF_LINES).map(line), more);
}

/**
 * The bar that shows unsaved changes. Put `element` last in the page. Errors from `save` appear in the bar, or
 * in a toast if the user has left the page.
 */
export class SaveBar {
  constructor({ save, discard }) {
    this.title = h("h2", { tabindex: "-1" });
    this.content = h("div");
    this.problem = h("p", { class: "problem", role: "alert" });
    const onSave = async () => {
      setText(this.problem, "");
      await save().catch((error) => {
        if (!this.element.isConnected) throw new Error(`Saving on the previous page failed: ${error.message}`);
        setText(this.problem, toSentence(error.message));
      });
    };
    this.save = button("Save", onSave, { class: "primary", "data-shortcut": "Ctrl+s" });
    this.buttons = h("div", { class: "buttons" }, button("Discard", discard), this.save);
    const properties = { class: "dock", "aria-label": "Unsaved changes", hidden: true };
    this.element = h("section", properties, this.title, this.content, this.problem, this.buttons);
    const { style } = document.documentElement;
    const publishHeight = () => style.setProperty("--dock-height", `${this.element.offsetHeight}px`);
    new ResizeObserver(publishHeight).observe(this.element);
  }

  /** Show the bar. `action` is the label of the save button, or null to hide the button. */
  show(title, content, action = "Save") {
    setText(this.title, title);
    show(this.content, content);
    setText(this.save, action ?? "");
    this.save.hidden = action === null;
    this.element.hidden = false;
  }

  /** Hide the bar. If it had the focus, focus `next` or else the page title. */
  hide(next) {
    if (this.element.contains(document.activeElement)) refocus(next);
    setText(this.problem, "");
    this.element.hidden = true;
  }
}
