// Modal dialogs and pop-up menus.

import { attempt, notify } from "./changes.js";
import { h, refocus, rovingFocus } from "./dom.js";
import { form } from "./form.js";

let idCounter = 0;

/**
 * Open a modal dialog. The button labelled `action` calls `run(signal)`, whose signal is aborted if the
 * dialog is dismissed. If `run` throws, the dialog stays open and shows the error. Without `action`, the
 * dialog has only a Close button.
 *
 * Resolves to the result of `run` (true if it returns nothing), or to null if the dialog was dismissed. A
 * request can't be recalled, so a dialog dismissed during `run` still resolves to its result.
 *
 * The other options are `danger`, `wide`, `cancel` (the label of that button), and `signal`, which closes the
 * dialog.
 */
export function dialog(title, content, { action, run, danger, wide, cancel, signal } = {}) {
  const id = `dialog-${++idCounter}`;
  const opener = document.activeElement;
  const dismissed = new AbortController();
  let result = null;
  let running = null;
  const close = () => element.close();
  const buttons = [
    h("button", { type: "button", onclick: close }, cancel ?? (action ? "Cancel" : "Close")),
    action && h("button", { type: "submit", class: danger ? "danger" : "primary" }, action),
  ];
  const body = form([h("h2", { id }, title), content], buttons, async () => {
    running = run?.(dismissed.signal);
    try {
      result = (await running) ?? true;
    } finally {
      running = null;
    }
    close();
  });
  const element = h("dialog", { class: wide ? "dialog wide" : "dialog", "aria-labelledby": id }, body);
  document.body.append(element);
  element.showModal();
  (element.querySelector("[autofocus], input, select, textarea") ?? buttons[0]).focus({
    preventScroll: true,
  });
  signal?.addEventListener("abort", close);
  return new Promise((resolve) => {
    element.addEventListener("close", async () => {
      dismissed.abort();
      element.remove();
      if (document.activeElement === document.body) refocus(opener);
      if (running) {
        const message = notify(`“${action}” is already in progress and will continue.`, { kind: "warn" });
        await attempt(async () => (result = (await running) ?? true));
        if (result && message.isConnected) notify(`“${action}” has finished.`);
      }
      resolve(result);
    });
  });
}

/**
 * Create a button that opens a menu. `items` is a list of `[text, work]`, or a function that returns one each
 * time the menu opens. Falsy items are skipped, and the result is null if none remain. Errors from `work`
 * appear in a toast. `properties` are set on the button.
 */
export function menuButton(label, items, properties) {
  const currentItems = () => (typeof items === "function" ? items() : items).filter(Boolean);
  if (!currentItems().length) return null;
  const list = h("div", { class: "menu", role: "menu", popover: "auto", id: `menu-${++idCounter}` });
  const triggerProperties = { type: "button", "aria-haspopup": "menu", popovertarget: list.id };
  const button = h("button", { ...triggerProperties, ...properties }, label);
  const item = ([text, work], index) => {
    const onclick = () => {
      list.hidePopover();
      button.focus();
      attempt(work);
    };
    return h("button", { type: "button", role: "menuitem", autofocus: index === 0, onclick }, text);
  };
  list.addEventListener("beforetoggle", ({ newState }) => {
    if (newState === "open") list.replaceChildren(...currentItems().map(item));
  });
  list.addEventListener("keydown", (event) => {
    if (event.key === "Tab") list.hidePopover();
    event.stopPropagation(); // An enclosing table has its own key bindings.
  });
  rovingFocus(list, "button");
  return h("span", null, button, list);
}
