// Registered services with their instances, and who may read or write what: tokens and TSIG keys.

import { json } from "../api.js";
import { badge, command, empty, failed, h, row, show, table, update } from "../dom.js";
import { asText, octets } from "../format.js";
import { live } from "../live.js";

export const title = "Services";

const REGISTERED = "/v1/kv?prefix=aspen%2Fservices%2F&consistency=stale&limit=500";
const INSTANCES = [
  ["Service", "strong"],
  ["Instance", "mono"],
  ["Check", "", "Only instances whose checks pass are in DNS"],
  ["Addresses", "mono wrap"],
  ["Port", "number"],
  ["Tags", "wrap", "blue.web.service.<origin> has the instances of web with the tag blue"],
  ["Said", "wrap", "What the check said when it failed"],
];
const TOKENS = [
  ["Token", "strong"],
  ["Reads", "mono wrap", "What it may only read"],
  ["Writes", "mono wrap", "What it may read and write"],
  ["Until", ""],
];
const TSIG = [
  ["TSIG key", "strong"],
  ["Algorithm", "mono"],
  ["Updates only", "mono wrap", "Names and types that it may change by dynamic update; otherwise everything"],
];

/** A table that is redrawn in place, or what stands there instead. */
function section(caption, columns, advice) {
  const grid = table(caption, columns, [], { class: "cards" });
  const place = h("div", null, h("p", { class: "quiet" }, "Loading…"));
  return {
    place,
    draw: (rows) => {
      if (!rows.length) return update(place, empty(...advice()));
      update(
        grid.querySelector("tbody"),
        rows.map((cells) => row(columns, cells)),
      );
      if (!grid.isConnected) show(place, grid);
      return undefined;
    },
  };
}

export function mount(root, { signal }) {
  const services = section("Instances", INSTANCES, () => [
    "No services are registered",
    command(
      "Run this next to a service:",
      "aspen service register web --address 192.0.2.7 --port 80 --check tcp",
    ),
  ]);
  const tokens = section("Tokens", TOKENS, () => [
    "There are no tokens with limited rights",
    command("A token that may change one zone:", "aspen token create deploy --write zone:example.com"),
  ]);
  const tsig = section("TSIG keys", TSIG, () => [
    "There are no TSIG keys",
    command("A key for transfers and updates:", "aspen zone key add transfer.example"),
  ]);
  show(
    root,
    h("div", { class: "head" }, h("h1", { tabindex: "-1" }, "Services")),
    services.place,
    h("section", null, h("h2", null, "Limited tokens"), tokens.place),
    h("section", null, h("h2", null, "TSIG keys"), tsig.place),
  );
  let drawn = false;
  const round = async () => {
    try {
      const { entries = [] } = await json(REGISTERED, { signal });
      const names = new Set(entries.map(({ key }) => asText(octets(key))));
      services.draw(entries.map((entry) => instance(entry, names)).filter(Boolean));
      tokens.draw((await json("/v1/tokens", { signal })).tokens.map(token));
      const { keys } = await json("/v1/tsig-keys", { signal });
      tsig.draw(keys.map((key) => [key.name, key.algorithm, (key.only ?? ["–"]).join("; ")]));
      drawn = true;
    } catch (error) {
      if (!signal.aborted && !drawn) show(services.place, failed("The services can’t be read", error, round));
    }
  };
  live.follow(round, signal);
}

/** A row for a key of the registry; null for what another program has written there. */
function instance({ key, value }, names) {
  const name = asText(octets(key));
  const [service, id] = name.split("/").slice(-2);
  let found;
  try {
    found = JSON.parse(asText(octets(value)));
  } catch {
    return null;
  }
  const { passing = true, addresses = [], port = 0, tags = [], output } = found;
  return [
    service,
    id,
    names.has(`${name}/drained`)
      ? badge("off", "drained", "Kept out of DNS by aspen service drain")
      : badge(passing ? "well" : "bad", passing ? "passing" : "failing"),
    addresses.join(" "),
    port ? String(port) : "–",
    tags.join(" ") || "–",
    output || "–",
  ];
}

function token({ name, read, write, expires_s: until }) {
  const end = until ? new Date(until * 1_000).toISOString().slice(0, 10) : "for ever";
  return [name, read.join(" ") || "–", write.join(" ") || "–", end];
}
