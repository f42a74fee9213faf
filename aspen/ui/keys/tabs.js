// Tabs that show one thing in several forms, without a change of the address (WAI-ARIA authoring practices).

import { h, roving, show } from "../dom.js";

/** `parts` are `[[title, () => content], …]`; the one titled `first` is open, and `chosen` hears of others. */
export function tabs(label, parts, { first, chosen } = {}) {
  const panel = h("div", { class: "panel", role: "tabpanel" });
  const open = (at) => {
    buttons.forEach((tab, other) => tab.setAttribute("aria-selected", other === at));
    panel.setAttribute("aria-label", parts[at][0]);
    show(panel, parts[at][1]());
  };
  const begin = Math.max(0, parts.map(([title]) => title).indexOf(first));
  const buttons = parts.map(([title], at) => {
    const choose = () => (open(at), chosen?.(title));
    return h(
      "button",
      { role: "tab", tabindex: at === begin && "0", onclick: choose, onfocus: choose },
      title,
    );
  });
  const list = h("div", { class: "tabs", role: "tablist", "aria-label": label }, buttons);
  roving(list, "button", { horizontal: true });
  open(begin);
  return h("div", null, list, panel);
}
