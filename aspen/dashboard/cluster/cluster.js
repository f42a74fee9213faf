// The Cluster page. Each tab exports `mount(element, context)` and may add buttons to `context.buttons`.

import { h, heading, show, tabLinks } from "../dom.js";
import { mayRead } from "../rights.js";
import * as load from "./load.js";
import * as members from "./members.js";
import * as notifications from "./notifications.js";
import * as settings from "./settings.js";

export const title = "Cluster";

export function mount(root, context) {
  const tabs = [
    ["Members", "#/cluster", members],
    ["Metrics", "#/cluster/load", load],
  ];
  if (mayRead("admin")) {
    tabs.push(["Settings", "#/cluster/settings", settings]);
    tabs.push(["Notifications", "#/cluster/notifications", notifications]);
  }
  const [, href, tab] = tabs.find((entry) => entry[1] === `#/cluster/${context.rest}`) ?? tabs[0];
  const head = heading(title);
  const element = h("div");
  show(root, head, tabLinks("Cluster sections", tabs, href), element);
  return tab.mount(element, { ...context, buttons: head.querySelector(".buttons") });
}
