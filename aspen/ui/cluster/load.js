// What this node has to do.

import { show } from "../dom.js";
import { short } from "../format.js";
import { live } from "../live.js";
import { rates } from "./metrics.js";
import { Plot } from "./plot.js";

export function mount(root, { signal }) {
  const plot = new Plot("DNS answers per second", {
    lines: [{ name: "answers", kind: "main" }],
    format: short,
  });
  show(root, plot.element);
  live.follow(() => plot.draw([rates("aspen_dns_queries_total")]), signal);
}
