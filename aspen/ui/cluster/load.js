// What this node has to do, how it is, and which other nodes it knows.

import { json } from "../api.js";
import { aside, badge, empty, facts, h, id, note, show, table, update } from "../dom.js";
import { count, latency, sentence, short, size } from "../format.js";
import { live, value } from "../live.js";
import { nameOf } from "./changes.js";
import { quantiles, rates } from "./metrics.js";
import { Plot } from "./plot.js";

const [QUERIES, DNS_TIMES] = ["aspen_dns_queries_total", "aspen_dns_response_seconds"];
const WRITE_TIMES = "aspen_raft_proposal_seconds";
const MARKS = { healthy: "well", degraded: "warn", unhealthy: "bad" };
const TRANSPORTS = [
  ["Transport", "strong"],
  ...["Answers/s", "Total", "Errors", "Median"].map((title) => [title, "number"]),
];
const PEERS = [
  ["Node", "strong"],
  ["Reached"],
  ["Address", "mono wrap"],
  ["Round trip", "named"],
  ["Identity", "named"],
];

const times = (name) => ({ median: quantiles(name, 0.5), "99th percentile": quantiles(name, 0.99) });
const writes = () => ({
  "of the whole cluster": rates("aspen_raft_applied_index"),
  "asked of this node": rates(`${WRITE_TIMES}_count`),
});

export function mount(root, { signal }) {
  const plots = [
    [new Plot("DNS answers per second", short, 1), () => ({ answers: rates(QUERIES) })],
    [new Plot("Time to make a DNS answer", latency, 1e-4), () => times(DNS_TIMES)],
    [new Plot("Writes per second", short, 1), writes],
    [new Plot("Time of a write asked of this node", latency, 1e-3), () => times(WRITE_TIMES)],
  ];
  const [own, peers] = [h("div", { class: "halves" }), h("div")];
  const drawn = h(
    "div",
    { class: "halves" },
    plots.map(([plot]) => plot.element),
  );
  show(root, drawn, h("section", null, own), h("section", null, h("h2", null, "Other nodes"), peers));
  live.follow(async () => {
    if (!live.status || live.error) return;
    for (const [plot, series] of plots) plot.draw(series());
    update(
      own,
      h("div", null, h("h2", null, "This node"), facts(ownFacts(live))),
      h("div", null, h("h2", null, "DNS by transport"), transports(live.metrics)),
    );
    const unknown = (error) => note(sentence(error.message));
    update(peers, await json("/v1/peers", { signal }).then(peerTable, unknown));
  }, signal);
}

function ownFacts({ status, health, metrics }) {
  const of = (name, where) => count(value(metrics, name, where));
  const member = status.members.find((each) => each.node_id === status.node_id);
  const checked = ({ name, status: state, reason }) =>
    h("li", null, badge(MARKS[state], reason ? `${name}: ${reason}` : name, state));
  const keys = of("aspen_store_table_entries", ({ table: name }) => name === "kv");
  const refused = Object.entries(status.refusals).map(([reason, many]) => `${reason} ${count(many)}`);
  return [
    ["Name", [member && nameOf(member), aside(`node ${status.node_id}, Aspen ${status.version}`)]],
    ["Health checks", h("ul", { class: "state" }, health.checks.map(checked))],
    [
      "DNS",
      status.dns ? `port ${status.dns.port}; origins ${status.dns.origins.join(", ")}` : "switched off",
    ],
    ["Data", `zones ${of("aspen_zones")}, keys ${keys}, packets ${of("aspen_packets")}`],
    [
      "Store",
      ["aspen_store_used_bytes", "aspen_store_map_bytes"]
        .map((name) => size(value(metrics, name)))
        .join(" of "),
    ],
    ["Log", `${count(status.applied_index)} of ${count(status.commit_index)} applied, term ${status.term}`],
    ["Identity", h("code", null, status.endpoint_id)],
    refused.length && ["Connections refused", refused.join(", ")],
  ];
}

function transports(metrics) {
  const used = metrics.get(QUERIES)?.filter((sample) => sample.value) ?? [];
  const rows = [...new Set(used.map(({ labels }) => labels.transport))].map((transport) => {
    const of = (labels) => labels.transport === transport;
    const errors = value(metrics, QUERIES, (labels) => of(labels) && labels.rcode !== "NOERROR") ?? 0;
    const [rate, median] = [rates(QUERIES, of), quantiles(DNS_TIMES, 0.5, of)].map(
      (line) => line.at(-1)?.[1],
    );
    return [transport, short(rate), count(value(metrics, QUERIES, of)), count(errors), latency(median)];
  });
  if (!rows.length) return empty("No DNS query has come yet");
  return [
    table("DNS by transport", TRANSPORTS, rows),
    note("Errors include names that don’t exist (NXDOMAIN)."),
  ];
}

function peerTable({ peers }) {
  const cells = ({ endpoint_id: identity, path, connections: [open], addresses }) => {
    const member = live.status.members.find((each) => each.endpoint_id === identity);
    return [
      member ? nameOf(member) : "no member",
      badge(open ? "well" : "off", { direct: "directly", relay: "by a relay" }[path] ?? "no connection"),
      open?.address ?? addresses.map(({ address }) => address).join(" "),
      open?.rtt_ms > 0 && latency(open.rtt_ms / 1_000),
      id(identity),
    ];
  };
  return peers.length ? table("Other nodes", PEERS, peers.map(cells)) : empty("This node knows no others");
}
