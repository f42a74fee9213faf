// Where a text is: in zones, records, services, keys and packets.

import { json } from "./api.js";
import { aside, badge, empty, failed, h, heading, id, loading, note, roving, show, table } from "./dom.js";
import { bare, counted, keyOf, keyText, keyTyped } from "./format.js";
import { PUBLIC_KEY } from "./packets/packets.js";
import { mayRead } from "./rights.js";
import { zonePage } from "./zones/hosts.js";
import { inLetters, nameIn } from "./zones/records/names.js";
import { shown } from "./zones/records/values.js";

export const title = "Search";

const PATIENCE_MS = 30_000;
const LONGEST = 255; // characters that the node searches for
const FIRST = 10; // hits of each kind, so that many records don't push the keys out of sight
const MARKS = { passing: "well", failing: "bad", drained: "off" };
const NOUNS = { zone: "zone", service: "service instance", key: "key", packet: "packet" };
const list = new Intl.ListFormat("en-GB");

const zone = ({ within }) => zonePage(within);
const inZone = ({ name, within }) => nameIn({ name: within }, name);
const nameOf = (name) => inLetters(bare(name));
const folder = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** For each kind of hit: its title, the titles of its columns, and where a hit leads. */
const KINDS = {
  zone: ["Zones", ["Name"], zone],
  record: [
    "Records",
    ["Name", "Type", "Value", "Zone"],
    (hit) => `${zone(hit)}?q=${encodeURIComponent(inZone(hit))}`,
  ],
  service: ["Services", ["Instance", "Health", "Address", "Service"], (hit) => `#/services?q=${hit.within}`],
  key: ["Key-value", ["Key", "", "Value"], ({ within }) => `#/keys/${folder(within)}?key=${within}`],
  packet: [
    "Packets",
    ["Name in the packet", "Type", "Value", "Public key"],
    (hit) => `#/packets/${hit.within}`,
  ],
};

export async function mount(root, { signal, query, go }) {
  const wanted = query.get("q")?.trim();
  const field = document.getElementById("lookup-text");
  field.value = wanted ?? "";
  signal.addEventListener("abort", () => field === document.activeElement || (field.value = ""));
  if (!wanted) return show(root, heading(title), empty("Type a name, an address or any text at the top"));
  show(root, heading(title), loading());
  try {
    const answers = await Promise.all(spellings(wanted).map((text) => find(text, signal)));
    const hits = new Map(answers.flatMap((answer) => answer.hits).map((hit) => [JSON.stringify(hit), hit]));
    const stopped = [...new Set(answers.flatMap((answer) => answer.stopped))];
    return show(root, results(wanted, [...hits.values()], answers[0].searched, stopped));
  } catch (error) {
    return show(
      root,
      heading(title),
      failed("The search failed", error, () => go(location.hash)),
    );
  }
}

export function find(text, signal) {
  return json(`/v1/search?q=${encodeURIComponent(text)}`, { signal, patience: PATIENCE_MS });
}

/** Zones have what isn't ASCII as xn-- in names (RFC 5890), and as \DDD in texts (RFC 1035 §5.1). */
function spellings(text) {
  if (/^[ -~]*$/.test(text)) return [text];
  const escaped = keyTyped(text).replace(/[\x80-\xff]/g, (octet) => `\\${octet.charCodeAt(0)}`);
  const name = /^[\p{L}\p{N}._-]+$/u.test(text) && URL.parse(`http://${text}`)?.hostname;
  return [text, ...[escaped, name].filter((form) => form && form.length <= LONGEST)];
}

function results(wanted, hits, searched, stopped) {
  const places = `${stopped.length ? "at least " : ""}${counted(hits.length, "place")}`;
  const read = Object.entries(searched).flatMap(([kind, many]) => (many ? counted(many, NOUNS[kind]) : []));
  const key = mayRead("packets") && PUBLIC_KEY.exec(wanted.toLowerCase())?.[0];
  const more = `The search stopped early in ${list.format(stopped)}, so there may be more. Try a longer text.`;
  const end = stopped.length ? "." : ": everything that you may read.";
  return [
    heading([h("mark", null, wanted), hits.length ? ` is in ${places}` : " was not found"]),
    stopped.length > 0 && h("p", { class: "outlook" }, badge("warn", more)),
    key && h("p", null, h("a", { href: `#/packets/${key}` }, "Open the packet of this public key")),
    Object.keys(KINDS).map((kind) =>
      section(
        kind,
        hits.filter((hit) => hit.kind === kind),
        wanted,
      ),
    ),
    note(read.length ? `Searched in ${list.format(read)}${end}` : "There is nothing to search in yet."),
  ];
}

function section(kind, hits, wanted) {
  if (!hits.length) return null;
  const [name, titles, href] = KINDS[kind];
  const columns = titles
    .map((text, at) => [text, ["mono", "", "mono wrap", "minor"][at]])
    .filter(([text]) => text);
  const cells = (hit) => {
    const own =
      { key: keyText(keyOf(hit.within)), packet: hit.name.replace(/\.?[^.]+\.$/, "") || "@" }[kind] ??
      nameOf(hit.name);
    const value = kind === "key" ? hit.value : shown(hit.type, hit.value);
    const all = [
      h("a", { href: href(hit) }, marked(own, wanted)),
      kind === "service" ? badge(MARKS[hit.type], hit.type) : hit.type,
      marked(value.replace(/[\0-\x08\x0e-\x1f\x7f\ufffd]+/g, "·"), wanted),
      kind === "packet" ? id(hit.within) : nameOf(hit.within),
    ];
    return all.filter((_, at) => titles[at]);
  };
  const grid = h("div");
  const refresh = roving(grid, "a");
  const draw = (most) => {
    const all = () => (draw(hits.length), grid.querySelectorAll("a")[most].focus());
    const more =
      most < hits.length && h("button", { class: "plain", onclick: all }, `Show all ${hits.length}`);
    show(grid, table(name, columns, hits.slice(0, most).map(cells), { class: "hits" }), more);
    refresh();
  };
  draw(FIRST);
  const zones =
    kind === "record" ? ` in ${counted(new Set(hits.map((hit) => hit.within)).size, "zone")}` : "";
  return h("section", null, h("h2", null, name, aside(`${hits.length}${zones}`)), grid);
}

/** An IPv4 address is also marked backwards, as in the name of its PTR record. */
function marked(text, wanted) {
  const forms = [wanted, ...(/^[\d.]+$/.test(wanted) ? [wanted.split(".").reverse().join(".")] : [])];
  const expression = new RegExp(`(${forms.map((form) => form.replace(/[^\w\s]/g, "\\$&")).join("|")})`, "i");
  return text.split(expression).map((part, at) => (at % 2 ? h("mark", null, part) : part));
}
