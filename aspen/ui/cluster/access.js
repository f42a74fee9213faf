// Who may read or write what: tokens and TSIG keys.

import { h, show } from "../dom.js";

export function mount(root) {
  show(root, h("p", null, h("a", { href: "#/services" }, "Services"), " lists the tokens and TSIG keys."));
}
