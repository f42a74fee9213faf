// The page of one zone: its head, its tabs, and the tab that is open.

import { json } from "../api.js";
import { crumbs, h, heading, show, tabLinks } from "../dom.js";
import { bare } from "../format.js";
import { menu } from "./menu.js";
import * as settings from "./settings.js";
import * as signing from "./signing.js";

export async function mount(root, context) {
  const [name, part = "signing"] = context.rest.split("/");
  const [zone, element] = [await json(`/v1/zones/${name}`, context), h("div")];
  const given = { ...context, zone, reload: () => mount(root, context) };
  const links = ["Signing", "Settings"].map((text) => [text, `#/zones/${name}/${text.toLowerCase()}`]);
  const tabs = tabLinks("Parts", links, `#/zones/${name}/${part}`);
  show(root, crumbs(["Zones", "#/zones"]), heading(bare(zone.name), null, menu(zone, given)), tabs, element);
  await (part === "settings" ? settings : signing).mount(element, given);
}
