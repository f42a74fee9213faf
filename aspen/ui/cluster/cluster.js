// The page Cluster, and its parts. Each has `mount(element, context)`, and may put buttons into `context.buttons`.

import { h, heading, show, tabLinks } from "../dom.js";
import { mayRead } from "../rights.js";
import * as access from "./access.js";
import * as load from "./load.js";
import * as members from "./members.js";

export const title = "Cluster";

export function mount(root, context) {
  const parts = [
    ["Members", "#/cluster", members],
    mayRead("admin") && ["Access", "#/cluster/access", access],
    ["Load", "#/cluster/load", load],
  ];
  const [, href, part] = parts.find((each) => each[1] === `#/cluster/${context.rest}`) ?? parts[0];
  const [head, element] = [heading(title), h("div")];
  show(root, head, tabLinks("Parts of the cluster", parts, href), element);
  return part.mount(element, { ...context, buttons: head.querySelector(".buttons") });
}
