// What opens above a page: dialogs and menus.

import { attempt, tell } from "./changes.js";
import { h, refocus, roving } from "./dom.js";
import { form } from "./form.js";

let made = 0;

/** A dialog with `content`. Its button `action` calls `run`; if that throws, the dialog stays and says why (see `form`).
    Gives what `run` returned (true for nothing), or null if it was dismissed. Without `action` it has only "Close".
    A change that was sent can't be recalled: if the dialog is dismissed meanwhile, this still gives its result.
    `run` gets a signal of the dismissal. Further options: `danger`, `wide`, `cancel` (that button's text), and `signal`, which closes it. */
export function dialog(title, content, { action, run, danger, wide, cancel, signal } = {}) {
  const [id, opener] = [`dialog-${++made}`, document.activeElement];
  const dismissed = new AbortController();
  let [result, running] = [null, null];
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
        tell(`“${action}” has begun already, and goes on.`, { kind: "warn" });
        await attempt(async () => (result = (await running) ?? true));
      }
      resolve(result);
    });
  });
}

/** A button that opens a menu of `[text, work]`; items that are false are left out, and without any there is no button.
    `items` may be a function, which is asked at each opening. What `work` throws is told. `properties` are the button's. */
export function menuButton(label, items, properties) {
  const now = () => (typeof items === "function" ? items() : items).filter(Boolean);
  if (!now().length) return null;
  const list = h("div", { class: "menu", role: "menu", popover: "auto", id: `menu-${++made}` });
  const opens = { type: "button", "aria-haspopup": "menu", popovertarget: list.id };
  const button = h("button", { ...opens, ...properties }, label);
  const item = ([text, work], at) => {
    const onclick = () => (list.hidePopover(), button.focus(), attempt(work));
    return h("button", { type: "button", role: "menuitem", autofocus: at === 0, onclick }, text);
  };
  list.addEventListener("beforetoggle", ({ newState }) => {
    if (newState === "open") list.replaceChildren(...now().map(item));
  });
  list.addEventListener("keydown", (event) => {
    if (event.key === "Tab") list.hidePopover();
    event.stopPropagation(); // a table around it has keys of its own
  });
  roving(list, "button");
  return h("span", null, button, list);
}
