// pkarr: look a public key up, see what its packet says and whether its signature holds, and what changes.

import { json, watch } from "../api.js";
import { button } from "../changes.js";
import { aside, badge, copier, download, empty, facts, failed, h, heading, id } from "../dom.js";
import { loading, say, show, table } from "../dom.js";
import { field, form, input, mistake } from "../form.js";
import { count, dump, moment, octets } from "../format.js";
import { Feed } from "../keys/feed.js";
import { tabs } from "../keys/tabs.js";
import { live } from "../live.js";
import { mayWrite } from "../rights.js";
import { denials } from "./denied.js";

export const title = "Packets";

export const PUBLIC_KEY = /\b[ybndrfg8ejkmcpqxot1uwisza345h769]{51}[yo]\b/;
const RECORDS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL", "number"]];
const FIELDS = [["Field"], ["Value", "mono wrap"], ["Bytes", "number"]];
const CHANGES = [["Key"], ["Change"], ["Signed", "number"]];
const [LOOK_BACK, SHOWN] = [5_000, 25]; // log entries that the list of changes begins with; its rows
const STATES = {
  live: ["well", "DNS answers with it."],
  expired: ["warn", "It was not published again in time, and is about to be removed."],
  unpublished: ["off", "Its owner published a packet without answers."],
  deleted: ["off", "An operator deleted it; neither it nor an older one can come back."],
};

function wrong(text) {
  if (text.length !== 52) return `A public key has 52 characters; this has ${text.length}.`;
  return "This is no public key: those have only letters and digits, no 0, 2, l or v, and end in y or o.";
}

export function mount(root, { signal, rest, go }) {
  const key = PUBLIC_KEY.exec(rest.toLowerCase())?.[0];
  const typed = input({ class: "mono", value: key ?? rest });
  const hint = "52 letters and digits, or a name that has them.";
  const finder = form(field("Public key", typed, hint), h("button", null, "Look up"), async () => {
    const wanted = PUBLIC_KEY.exec(typed.value.toLowerCase())?.[0];
    if (!wanted) throw mistake(typed, wrong(typed.value.trim()));
    go(`#/packets/${wanted}`);
  });
  finder.className = "finder";
  const found = h("div", null, key && loading());
  const lookUp = async () => {
    try {
      const packet = await json(`/v1/packets/${key}?fields=true`, { signal });
      show(found, described(packet));
      say(`The packet is ${packet.state}`);
    } catch (error) {
      const none = empty("Nothing is stored under this key", "Nobody published it here, or it has expired.");
      show(found, error.status === 404 ? none : failed("The key can’t be looked up", error, lookUp));
      say(found.querySelector("strong").textContent);
    }
  };
  const denied = denials(key, signal, lookUp);
  const state = "Records that are signed and published with a key (pkarr).";
  const why = !mayWrite("packets") && " You may read them. Denying a key needs the right to write.";
  show(root, heading(title, [state, why]), finder, denied.own, found, denied.all, changes(signal));
  if (key) lookUp();
  else if (rest) finder.requestSubmit();
}

function described({ key, state, fields = [], timestamp_us, last_seen_ms, ...packet }) {
  const [[kind, meaning], payload] = [STATES[state] ?? ["off", ""], octets(packet.payload)];
  const signature = fields.find((field) => field.name === "signature");
  const wrongs = fields.filter((field) => field.problem).length;
  const names = live.status?.dns?.origins.map((origin) => `${key}.${origin}`.replace(/\.+$/, "")) ?? [];
  const inDns = (name) => h("p", null, h("code", null, name), " ", copier(name, name));
  const verdict = signature?.problem
    ? badge("bad", signature.problem)
    : badge("well", "verified with this key");
  const bytes = () => [
    h("pre", { class: "dump", tabindex: "0" }, dump(payload)),
    h(
      "p",
      { class: "buttons" },
      button("Download the payload", () => download(payload, `${key}.pkarr`)),
    ),
  ];
  const parts = [
    ["Records", () => recordTable(fields, key)],
    ["Fields", () => table("Fields of the payload", FIELDS, fields.map(fieldCells))],
    ["Bytes", bytes],
  ];
  return [
    facts([
      ["State", [badge(kind, state), aside(meaning)]],
      state === "live" && names.length && ["In DNS as", names.map(inDns)],
      signature && ["Signature", verdict],
      wrongs && ["Faults", badge("bad", `${wrongs} of ${fields.length} fields; Fields tells what`)],
      ["Signed", [moment(timestamp_us / 1_000), aside(`timestamp ${timestamp_us}`)]],
      ["Last published", moment(last_seen_ms)],
      payload.length && ["Size", `${count(payload.length)} of ${count(1_072)} bytes`],
    ]),
    payload.length > 0 && tabs("Forms of the packet", parts),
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
  return rows.length ? table("Records of the packet", RECORDS, rows) : empty("The packet has no records");
}

function changes(signal) {
  const cells = ({ name, key, timestamp_us: signed }) => [
    id(key, `#/packets/${key}`),
    badge(name === "stored" ? "well" : "off", name),
    signed !== undefined && moment(signed / 1_000),
  ];
  const feed = new Feed("Latest changes", CHANGES, SHOWN, cells, empty("No packet has changed lately"));
  watch("/v1/packets/watch/all", {
    signal,
    since: live.status ? Math.max(0, live.status.applied_index - LOOK_BACK) : undefined,
    on: ({ name, data }) => data.keys && feed.add(data.keys.map((key) => ({ ...data, name, key }))),
    state: (now, error) => feed.stands(now, error),
  });
  return feed.element;
}
