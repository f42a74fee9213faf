// The pkarr page, which lists, looks up and decodes pkarr packets and shows a feed of recent changes.

import { json, watch } from "../api.js";
import { button } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { aside, badge, copyButton, detailList, download, emptyState, h, heading, tabLinks } from "../dom.js";
import { announce, loadingState, redraw, show, table } from "../dom.js";
import { field, form, input } from "../form.js";
import { decodeBase64, formatCount, formatDateTime, hexDump } from "../format.js";
import { Feed } from "../keys/feed.js";
import { tabs } from "../keys/tabs.js";
import { live } from "../live.js";
import { mayWrite } from "../rights.js";
import { deletePacket, enteredKey, KEY_HINT, keyList, PUBLIC_KEY } from "./key_lists.js";
import { keyLink, storedPackets } from "./stored.js";

export const title = "pkarr";

const RECORD_COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL", "number"]];
const FIELD_COLUMNS = [["Field"], ["Value", "mono wrap"], ["Bytes", "number"]];
const CHANGE_COLUMNS = [["Key"], ["Change"], ["Signed", "number"]];
// The feed starts this many Raft log entries in the past.
const FEED_BACKLOG_ENTRIES = 5_000;
const FEED_ROWS = 25;
const TABS = [
  ["Stored packets", "#/packets"],
  ["Recent changes", "#/packets?tab=changes"],
];
const STATES = {
  live: ["well", "Its records are served in DNS."],
  expired: ["warn", "The packet was not republished in time and will be removed."],
  unpublished: ["off", "The owner published a packet without records."],
  deleted: ["off", "An operator deleted the packet. It can’t be republished, nor can older ones."],
};

export function mount(root, { signal, rest, query, go }) {
  const key = PUBLIC_KEY.exec(rest.toLowerCase())?.[0];
  const keyInput = input({ class: "mono", value: key ?? rest });
  const finder = form(field("Public key", keyInput, KEY_HINT), h("button", null, "Look up"), async () =>
    go(`#/packets/${enteredKey(keyInput)}`),
  );
  finder.className = "finder";
  const result = h("div", null, key && loadingState());
  const actions = h("div");
  const format = { first: null, onSelect: (tab) => (format.first = tab) }; // The tab outlasts a new packet.
  const route = `/v1/packets/${key}?fields=true`;
  const read = () => json(route, { signal, allowedStatuses: [404] });
  const lookUp = key ? keepCurrent(result, { what: "the packet", read, draw, signal }) : () => {};

  function draw(packet) {
    const isDeletable = Boolean(packet.payload) && mayWrite("packets");
    redraw(actions, isDeletable, () => isDeletable && button("Delete packet…", confirmDeletion));
    redraw(result, packet.state ? packet : null, () => {
      announce(packet.state ? `The packet is ${packet.state}` : "No packet found");
      const advice = "The key has not published to this cluster, or its packet has expired.";
      return packet.state ? renderPacket(packet, format) : emptyState("No packet found", advice);
    });
  }

  async function confirmDeletion() {
    const effect =
      "Its records leave DNS, and this can’t be undone. The key can publish a newer packet, unless you deny it.";
    const options = { action: "Delete packet", danger: true, run: () => deletePacket(key), signal };
    if (await dialog("Delete this key’s packet?", h("p", null, effect), options)) await lookUp();
  }

  const lists = ["allowed", "denied"].map((name) => keyList(name, key, signal, lookUp));
  const state = "DNS records signed and published with a public key.";
  const readOnlyNote =
    !mayWrite("packets") && " You have read-only access. Changes require write permission.";
  const showsChanges = query.get("tab") === "changes";
  const [, currentTab] = TABS[showsChanges ? 1 : 0];
  show(
    root,
    heading(title, [state, readOnlyNote]),
    finder,
    key &&
      h(
        "div",
        { class: "key-actions" },
        lists.map((list) => list.statusPanel),
        actions,
      ),
    result,
    !key && tabLinks("Packet lists", TABS, currentTab),
    !key && (showsChanges ? changeFeed(signal) : storedPackets(query, signal, go)),
    lists.map((list) => list.listPanel),
  );
  if (rest && !key) finder.requestSubmit();
}

function renderPacket({ key, state, fields = [], timestamp_us, last_seen_ms, ...packet }, format) {
  const [kind, meaning] = STATES[state] ?? ["off", ""];
  const payload = decodeBase64(packet.payload);
  const signature = fields.find((field) => field.name === "signature");
  const errorCount = fields.filter((field) => field.problem).length;
  const names = live.status?.dns?.origins.map((origin) => `${key}.${origin}`.replace(/\.+$/, "")) ?? [];
  const nameRow = (name) => h("p", null, h("code", null, name), " ", copyButton(name, name));
  const verdict = signature?.problem ? badge("bad", signature.problem) : badge("well", "valid");
  const bytes = () => [
    h("pre", { class: "dump", tabindex: "0" }, hexDump(payload)),
    h(
      "p",
      { class: "buttons" },
      button("Download payload", () => download(payload, `${key}.pkarr`)),
    ),
  ];
  const panels = [
    ["Records", () => recordTable(fields, key)],
    ["Fields", () => table("Payload fields", FIELD_COLUMNS, fields.map(fieldCells))],
    ["Bytes", bytes],
  ];
  return [
    detailList([
      ["State", [badge(kind, state), aside(meaning)]],
      state === "live" && names.length && ["DNS names", names.map(nameRow)],
      signature && ["Signature", verdict],
      errorCount && [
        "Errors",
        badge("bad", `${errorCount} of ${fields.length} fields are invalid; see the Fields tab`),
      ],
      ["Signed", [formatDateTime(timestamp_us / 1_000), aside(`timestamp ${timestamp_us}`)]],
      [state === "deleted" ? "Deleted" : "Last published", formatDateTime(last_seen_ms)],
      payload.length && ["Size", `${formatCount(payload.length)} of ${formatCount(1_072)} bytes`],
    ]),
    payload.length > 0 && tabs("Packet format", panels, format),
  ];
}

const withProblem = (value, problem) => [value, h("p", { class: "problem" }, problem)];

function fieldCells({ name, value, problem, offset, size }) {
  return [name, withProblem(value, problem), `${offset}–${offset + Math.max(size, 1) - 1}`];
}

function recordTable(fields, key) {
  const cells = ({ value, problem }) => {
    const [, name = value, ttl, type, data] = /^(\S+) (\S+) \S+ (\S+) ?(.*)$/s.exec(value) ?? [];
    return [name.replace(new RegExp(`\\.?${key}\\.$`), "") || "@", type, withProblem(data, problem), ttl];
  };
  const rows = fields.filter((field) => field.name.startsWith("answer ")).map(cells);
  return rows.length
    ? table("Packet records", RECORD_COLUMNS, rows)
    : emptyState("The packet has no records");
}

function changeFeed(signal) {
  const cells = ({ name, key, timestamp_us: timestampUs }) => [
    keyLink(key),
    badge(name === "stored" ? "well" : "off", name),
    timestampUs !== undefined && formatDateTime(timestampUs / 1_000),
  ];
  const feed = new Feed("Recent changes", CHANGE_COLUMNS, FEED_ROWS, cells, emptyState("No recent changes"));
  watch("/v1/packets/watch/all", {
    signal,
    since: live.status ? Math.max(0, live.status.applied_index - FEED_BACKLOG_ENTRIES) : undefined,
    onEvent: ({ name, data }) => data.keys && feed.add(data.keys.map((key) => ({ ...data, name, key }))),
    onState: (connectionState, error) => feed.setConnectionState(connectionState, error),
  });
  return feed.element;
}
