// What a new token may do: ticks for zones, prefixes of keys and the rest, and rules for names and types.

import { button } from "../changes.js";
import { h, roving } from "../dom.js";
import { check, field, input } from "../form.js";
import { bare, keyText, keyTyped } from "../format.js";
import { list } from "../keys/keys.js";

const FOLDERS = 50; // of keys, that are offered
const FEW = 7; // lines; more get a filter, and are one tab stop
const WORDS = {
  "zone:*": "all zones",
  "keys:": "all keys and services",
  "keys:aspen/services/": "all services",
  packets: "packets",
  cluster: "the cluster’s state",
};

/** A resource of aspen/http/permissions.py as people say it. */
export function inWords(resource) {
  const service = /^keys:aspen\/services\/([^/]+)\/$/.exec(resource)?.[1];
  const other = service
    ? `service ${service}`
    : resource.replace(/^zone:/, "").replace(/^keys:(.*)/s, "keys $1…");
  return WORDS[resource] ?? other;
}

/** `content` asks for rules, and `chosen()` gives them. */
export function rules() {
  const typed = h("textarea", { class: "mono", rows: 2, spellcheck: "false", autocapitalize: "none" });
  const hint =
    "One on each line, such as “home.example.com A,AAAA”, or “_acme-challenge.* TXT” for certificates.";
  const content = h(
    "details",
    null,
    h("summary", null, "Let it change only some records"),
    field("Names and types", typed, hint),
  );
  return { content, chosen: () => typed.value.split("\n").filter((line) => line.trim()) };
}

/** `content` asks for rights, and `chosen()` gives `{read, write, only}`. The zone called `first` is ticked. */
export async function askRights(zones, signal, first) {
  const [ticks, only] = [new Map(), rules()];
  const line = (resource) => {
    const checked = first !== undefined && resource === `zone:${first}`;
    const box = (verb) => input({ type: "checkbox", "aria-label": `${verb} ${inWords(resource)}`, checked });
    const [read, write] = [box("Read"), box("Change")];
    ticks.set(resource, { read, write });
    write.addEventListener("change", () => (read.checked ||= write.checked));
    read.addEventListener("change", () => (write.checked &&= read.checked));
    const change = resource !== "cluster" && check("Change", write);
    return h("li", null, h("span", null, inWords(resource)), check("Read", read), change);
  };
  const group = (title, resources, ...more) => {
    const lines = h("ul", null, resources.map(line));
    const refresh = resources.length > FEW && roving(lines, "li:not([hidden]) input");
    const oninput = ({ target: { value } }) => {
      for (const each of lines.children) each.hidden = !each.firstChild.textContent.includes(value.trim());
      refresh();
    };
    const find =
      refresh && input({ type: "search", placeholder: "Find", "aria-label": `Find in ${title}`, oninput });
    return h("fieldset", { class: "grants" }, h("legend", null, title), find, lines, more);
  };

  // Rights are text, so a folder whose name is none can't have one.
  const { items } = await list("", "/", FOLDERS, signal);
  const isOffered = ({ key, isFolder }) => isFolder && key !== "aspen/" && keyTyped(keyText(key)) === key;
  const folders = items
    .filter(isOffered)
    .slice(0, FOLDERS)
    .map(({ key }) => `keys:${keyText(key)}`);
  const other = input({ "aria-label": "Another prefix", placeholder: "Another prefix" });
  const add = () => {
    const resource = `keys:${other.value}`;
    if (!other.value) return other.focus();
    if (!ticks.has(resource)) keys.querySelector("ul").append(line(resource));
    [ticks.get(resource).read.checked, other.value] = [true, ""];
    return ticks.get(resource).write.focus();
  };
  other.addEventListener("keydown", (event) => event.key === "Enter" && (event.preventDefault(), add()));
  const adding = h("p", { class: "buttons" }, other, button("Add", add));
  const keys = group("Keys, by how they begin", ["keys:", ...folders], adding);
  const content = [
    group("Zones", ["zone:*", ...zones.map(({ name }) => `zone:${bare(name)}`)], only.content),
    keys,
    group("The rest", ["keys:aspen/services/", "packets", "cluster"]),
  ];
  const chosen = () => {
    if (other.value) throw new Error("Add the prefix that you have typed, or empty its field");
    const ticked = (test) => [...ticks].filter(([, boxes]) => test(boxes)).map(([resource]) => resource);
    const write = ticked(({ write }) => write.checked);
    const read = ticked(({ read, write }) => read.checked && !write.checked);
    if (!read.length && !write.length) throw new Error("Tick at least one thing that the token may do");
    if (only.chosen().length && !write.some((each) => each.startsWith("zone:")))
      throw new Error("Names and types limit changes of zones: tick Change at a zone");
    return { read, write, only: only.chosen() };
  };
  return { content, chosen };
}
