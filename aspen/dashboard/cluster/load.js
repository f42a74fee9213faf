// The Metrics tab, which shows this node's load, health checks and peers.

import { json } from "../api.js";
import { keepCurrent } from "../current.js";
import { aside, badge, detailList, emptyState, h, note, show, table, truncatedId, update } from "../dom.js";
import { formatCompact, formatCount, formatLatency, formatSize } from "../format.js";
import { live, metricValue } from "../live.js";
import { zonePage } from "../zones/hosts.js";
import { memberName } from "./changes.js";
import { loadSamples, quantiles, rates } from "./metrics.js";
import { Plot } from "./plot.js";

const DNS_QUERIES = "aspen_dns_queries_total";
const DNS_LATENCY = "aspen_dns_response_seconds";
const WRITE_LATENCY = "aspen_raft_proposal_seconds";
const HEALTH_BADGES = { healthy: "well", degraded: "warn", unhealthy: "bad" };
const TRANSPORT_COLUMNS = [
  ["Transport", "strong"],
  ...["Queries/s", "Total", "Errors", "Median"].map((title) => [title, "number"]),
];
const PEER_COLUMNS = [
  ["Node", "strong"],
  ["Connection"],
  ["Address", "mono wrap"],
  ["RTT", "named"],
  ["Endpoint ID", "named"],
];

const latencySeries = (name) => ({ median: quantiles(name, 0.5), "99th percentile": quantiles(name, 0.99) });
const writeSeries = () => ({
  "cluster-wide": rates("aspen_raft_applied_index"),
  "via this node": rates(`${WRITE_LATENCY}_count`),
});

export function mount(root, { signal }) {
  const plots = [
    [new Plot("DNS queries per second", formatCompact, 1), () => ({ queries: rates(DNS_QUERIES) })],
    [new Plot("DNS response time", formatLatency, 1e-4), () => latencySeries(DNS_LATENCY)],
    [new Plot("Writes per second", formatCompact, 1), writeSeries],
    [new Plot("Write latency via this node", formatLatency, 1e-3), () => latencySeries(WRITE_LATENCY)],
  ];
  const localPanel = h("div", { class: "halves" });
  const peers = h("div");
  const plotProblem = h("div");
  const plotGrid = h(
    "div",
    { class: "halves" },
    plots.map(([plot]) => plot.element),
  );
  const peerSection = h("section", null, h("h2", null, "Peers"), peers);
  show(root, plotProblem, plotGrid, h("section", null, localPanel), peerSection);
  live.subscribe(() => {
    if (!live.status || live.error) return;
    update(
      localPanel,
      h("div", null, h("h2", null, "This node"), detailList(localFacts(live))),
      h("div", null, h("h2", null, "DNS by transport"), transportTable(live.metrics)),
    );
  }, signal);
  keepCurrent(plotProblem, {
    what: "the charts",
    read: () => loadSamples(signal),
    draw: () => {
      show(plotProblem);
      for (const [plot, series] of plots) plot.draw(series());
    },
    signal,
  });
  keepCurrent(peers, {
    what: "the peers",
    read: () => json("/v1/peers", { signal }),
    draw: (response) => update(peers, peerTable(response)),
    signal,
  });
}

function localFacts({ status, health, metrics }) {
  const formatted = (name, where) => formatCount(metricValue(metrics, name, where));
  const member = status.members.find((other) => other.node_id === status.node_id);
  const checkItem = ({ name, status: state, reason }) =>
    h("li", null, badge(HEALTH_BADGES[state], reason ? `${name}: ${reason}` : name, state));
  const keys = formatted("aspen_store_table_entries", ({ table: name }) => name === "kv");
  const rejected = Object.entries(status.refusals).map(([reason, total]) => {
    const hasEnded = !status.recent_refusals.includes(reason);
    return `${reason} ${formatCount(total)}${hasEnded ? " (none in the last minute)" : ""}`;
  });
  const { dns } = status;
  const originLink = (name, index) => [
    index ? ", " : " ",
    h("a", { href: zonePage(name, "/registrar") }, name),
  ];
  return [
    ["Name", [member && memberName(member), aside(`node ${status.node_id}, Aspen ${status.version}`)]],
    ["Health checks", h("ul", { class: "state" }, health.checks.map(checkItem))],
    ["DNS", dns ? [`${dns.addresses.join(", ")}; origins`, dns.origins.map(originLink)] : "disabled"],
    ["Data", `zones ${formatted("aspen_zones")}, keys ${keys}, packets ${formatted("aspen_packets")}`],
    [
      "Store",
      ["aspen_store_used_bytes", "aspen_store_map_bytes"]
        .map((name) => formatSize(metricValue(metrics, name)))
        .join(" of "),
    ],
    [
      "Raft log",
      `${formatCount(status.applied_index)} of ${formatCount(status.commit_index)} applied, term ${status.term}`,
    ],
    ["Endpoint ID", h("code", null, status.endpoint_id)],
    rejected.length && ["Rejected connections", rejected.join(", ")],
  ];
}

function transportTable(metrics) {
  const used = metrics.get(DNS_QUERIES)?.filter((sample) => sample.value) ?? [];
  const rows = [...new Set(used.map(({ labels }) => labels.transport))].map((transport) => {
    const matches = (labels) => labels.transport === transport;
    const errors =
      metricValue(metrics, DNS_QUERIES, (labels) => matches(labels) && labels.rcode !== "NOERROR") ?? 0;
    const rate = rates(DNS_QUERIES, matches).at(-1)?.[1];
    const median = quantiles(DNS_LATENCY, 0.5, matches).at(-1)?.[1];
    return [
      transport,
      formatCompact(rate),
      formatCount(metricValue(metrics, DNS_QUERIES, matches)),
      formatCount(errors),
      formatLatency(median),
    ];
  });
  if (!rows.length) return emptyState("No DNS queries yet");
  return [table("DNS by transport", TRANSPORT_COLUMNS, rows), note("Errors include NXDOMAIN responses.")];
}

function peerTable({ peers, failed_hosts: failedHosts }) {
  const withOutcome = ({ address, reason }) => h("div", {}, reason ? `${address}: ${reason}` : address);
  const cells = ({ endpoint_id: endpointId, path, connections: [connection], addresses }) => {
    const member = live.status.members.find((other) => other.endpoint_id === endpointId);
    return [
      member ? memberName(member) : "not a member",
      badge(connection ? "well" : "off", { direct: "direct", relay: "relayed" }[path] ?? "not connected"),
      connection?.address ?? h("div", {}, addresses.map(withOutcome)),
      connection?.rtt_ms > 0 && formatLatency(connection.rtt_ms / 1_000),
      truncatedId(endpointId),
    ];
  };
  const hostCells = (host) => ["unknown", badge("off", "not connected"), withOutcome(host), null, null];
  const rows = [...peers.map(cells), ...failedHosts.map(hostCells)];
  return rows.length ? table("Peers", PEER_COLUMNS, rows) : emptyState("No known peers");
}
