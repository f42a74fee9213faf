// Form fields for the permissions of a token, user or group: zones, key prefixes and other resources.

import { button } from "../changes.js";
import { h, rovingFocus } from "../dom.js";
import { field, input, labelledCheck } from "../form.js";
import { keyFromText, keyText, stripDot } from "../format.js";
import { listKeys } from "../keys/keys.js";

const MAX_FOLDERS = 50; // Key folders offered as checkboxes.
const MAX_UNFILTERED_ROWS = 7; // A longer list gets a filter and becomes a single tab stop.
const OTHER_RESOURCES = ["keys:aspen/services/", "packets", "cluster", "queries"];
const READ_ONLY_RESOURCES = ["cluster", "queries"];
const RESOURCE_LABELS = {
  "zone:*": "all zones",
  "keys:": "all keys and services",
  "keys:aspen/services/": "all services",
  packets: "packets",
  cluster: "cluster status",
  queries: "queries of readable zones",
  relay: "pkarr relay URL",
};

/** Return the label of a resource, as defined in aspen/http/permissions.py. */
export function describeResource(resource) {
  const service = /^keys:aspen\/services\/([^/]+)\/$/.exec(resource)?.[1];
  if (service) return `service ${service}`;
  if (resource.startsWith("zone-only:")) return resource.replace(/^zone-only:(.*)/, "$1 without variants");
  return RESOURCE_LABELS[resource] ?? resource.replace(/^zone:/, "").replace(/^keys:(.*)/s, "keys $1…");
}

export const PERMISSION_LABELS = { read: "Read", write: "Write", only: "Restricted to records" };

/** Return the permissions of a token, grant or form in an order that allows comparing them. */
export function sortedPermissions({ read = [], write = [] }) {
  return { read: read.toSorted(), write: write.toSorted() };
}

/** Create the field for record restrictions. `getValue()` returns the rules. */
export function recordRulesField(rules = []) {
  const textarea = h("textarea", { class: "mono", rows: 2, spellcheck: "false", autocapitalize: "none" });
  textarea.value = rules.join("\n");
  const hint = "One rule per line, such as “home.example.com A,AAAA” or “_acme-challenge.* TXT”.";
  const content = h(
    "details",
    { open: rules.length > 0 },
    h("summary", null, "Restrict to specific records"),
    field("Names and types", textarea, hint),
  );
  return { content, getValue: () => textarea.value.split("\n").filter((line) => line.trim()) };
}

/**
 * Create the fields for permissions, starting from `granted`, which is `{read, write, only}`. `getValue()`
 * returns the same fields.
 */
export async function permissionsField(zones, signal, { granted, isForToken = true }) {
  const writable = granted?.write ?? [];
  const readable = [...writable, ...(granted?.read ?? [])];
  const checkboxes = new Map();
  const only = recordRulesField(granted?.only);
  const line = (resource) => {
    const box = (verb, checked) =>
      input({ type: "checkbox", "aria-label": `${verb} ${describeResource(resource)}`, checked });
    const read = box("Read", readable.includes(resource));
    const write = box("Write", writable.includes(resource));
    checkboxes.set(resource, { read, write });
    write.addEventListener("change", () => (read.checked ||= write.checked));
    read.addEventListener("change", () => (write.checked &&= read.checked));
    const change = !READ_ONLY_RESOURCES.includes(resource) && labelledCheck("Write", write);
    return h("li", null, h("span", null, describeResource(resource)), labelledCheck("Read", read), change);
  };
  const group = (title, resources, ...more) => {
    const lines = h("ul", null, resources.map(line));
    const refresh = resources.length > MAX_UNFILTERED_ROWS && rovingFocus(lines, "li:not([hidden]) input");
    const oninput = ({ target: { value } }) => {
      for (const item of lines.children) item.hidden = !item.firstChild.textContent.includes(value.trim());
      refresh();
    };
    const filter =
      refresh && input({ type: "search", placeholder: "Filter", "aria-label": `Filter ${title}`, oninput });
    return h("fieldset", { class: "grants" }, h("legend", null, title), filter, lines, more);
  };

  // Permissions are stored as text, so skip folders whose names are not valid text.
  const { items } = await listKeys("", "/", MAX_FOLDERS, signal);
  const isOffered = ({ key, isFolder }) => isFolder && key !== "aspen/" && keyFromText(keyText(key)) === key;
  const folders = items
    .filter(isOffered)
    .slice(0, MAX_FOLDERS)
    .map(({ key }) => `keys:${keyText(key)}`);
  const other = input({ "aria-label": "Other prefix", placeholder: "Other prefix" });
  const add = () => {
    const resource = `keys:${other.value}`;
    if (!other.value) return other.focus();
    if (!checkboxes.has(resource)) keys.querySelector("ul").append(line(resource));
    checkboxes.get(resource).read.checked = true;
    other.value = "";
    return checkboxes.get(resource).write.focus();
  };
  other.addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    add();
  });
  const addRow = h("p", { class: "buttons" }, other, button("Add", add));
  // Granted resources are listed even if they don't exist, so that saving the form doesn't drop them.
  const withGranted = (kind, resources) => {
    const isOfKind = (resource) => resource.startsWith(kind) && !OTHER_RESOURCES.includes(resource);
    return [...new Set([...resources, ...readable.filter(isOfKind)])];
  };
  const keys = group("Key prefixes", withGranted("keys:", ["keys:", ...folders]), addRow);
  const zoneResources = withGranted("zone", [
    "zone:*",
    ...zones.flatMap(({ name, variants }) =>
      (variants ? ["zone", "zone-only"] : ["zone"]).map((kind) => `${kind}:${stripDot(name)}`),
    ),
  ]);
  const content = [
    group("Zones", zoneResources, isForToken && only.content),
    keys,
    group("Other resources", isForToken ? [...OTHER_RESOURCES, "relay"] : OTHER_RESOURCES),
  ];
  const chosen = () => {
    if (other.value) throw new Error("Add the prefix that you entered, or clear the field");
    const selected = (test) =>
      [...checkboxes].filter(([, boxes]) => test(boxes)).map(([resource]) => resource);
    const write = selected(({ write }) => write.checked);
    const read = selected(({ read, write }) => read.checked && !write.checked);
    if (!read.length && !write.length) throw new Error("Select at least one permission");
    if (only.getValue().length && !write.some((item) => item.startsWith("zone")))
      throw new Error("Record restrictions require write permission for a zone");
    return { ...sortedPermissions({ read, write }), only: only.getValue() };
  };
  return { content, getValue: chosen };
}
