// Tabs that switch between views without changing the URL, following the WAI-ARIA tabs pattern.

import { h, rovingFocus, show } from "../dom.js";

/** Each panel is `[title, render]`. `first` is the title of the initial tab. `onSelect` receives a title. */
export function tabs(label, panels, { first, onSelect } = {}) {
  const panel = h("div", { class: "panel", role: "tabpanel" });
  const open = (index) => {
    buttons.forEach((tab, other) => tab.setAttribute("aria-selected", other === index));
    panel.setAttribute("aria-label", panels[index][0]);
    show(panel, panels[index][1]());
  };
  const initialIndex = Math.max(0, panels.map(([title]) => title).indexOf(first));
  const buttons = panels.map(([title], index) => {
    const select = () => {
      open(index);
      onSelect?.(title);
    };
    return h(
      "button",
      { role: "tab", tabindex: index === initialIndex && "0", onclick: select, onfocus: select },
      title,
    );
  });
  const list = h("div", { class: "tabs", role: "tablist", "aria-label": label }, buttons);
  rovingFocus(list, "button", { horizontal: true });
  open(initialIndex);
  return h("div", null, list, panel);
}
