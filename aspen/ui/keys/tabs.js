// Tabs that show one thing in several forms, without a change of the address.

import { h, roving, show } from "../dom.js";

/** Tabs (WAI-ARIA authoring practices): `[[title, () => content], …]`; the one titled `first` is open, and `chosen`
    hears of others. */
export function tabs(label, parts, { first, chosen = () => {} } = {}) {
  const panel = h("div", { class: "panel", role: "tabpanel", tabindex: "0", id: `panel-${label}` });
  const list = h("div", { class: "tabs", role: "tablist", "aria-label": label });
  const choose = (chosen, content) => {
    for (const tab of list.children) {
      tab.setAttribute("aria-selected", String(tab === chosen));
      tab.tabIndex = tab === chosen ? 0 : -1;
    }
    panel.setAttribute("aria-labelledby", chosen.id);
    show(panel, content());
  };
  parts.forEach(([title, content], at) => {
    const tab = h(
      "button",
      { type: "button", role: "tab", id: `tab-${label}-${at}`, "aria-controls": panel.id },
      title,
    );
    const open = () => {
      if (tab.getAttribute("aria-selected") === "true") return;
      choose(tab, content);
      chosen(title);
    };
    tab.addEventListener("click", open);
    tab.addEventListener("focus", open);
    list.append(tab);
  });
  roving(list, "[role=tab]", { horizontal: true });
  const begin = Math.max(
    0,
    parts.findIndex(([title]) => title === first),
  );
  choose(list.children[begin], parts[begin][1]);
  return h("div", null, list, panel);
}
