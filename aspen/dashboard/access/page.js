// The Access page: who may do what. It lists users and groups, tokens and TSIG keys.

import * as tokens from "../cluster/access.js";
import { h, heading, show } from "../dom.js";
import * as users from "./users.js";

export const title = "Access";

export function mount(root, context) {
  const tokenSections = h("div");
  const userSection = h("div");
  show(root, heading(title), userSection, tokenSections);
  users.mount(userSection, context);
  return tokens.mount(tokenSections, context);
}
