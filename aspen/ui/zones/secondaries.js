// Manages a zone's secondaries, and generates their BIND, Knot or NSD configuration.

import { json, send } from "../api.js";
import { attempt, button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, codeBlock, emptyState, h, note, show, table } from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { stripDot } from "../format.js";
import { live } from "../live.js";
import { mayWrite } from "../rights.js";
import { addressType, memberAddresses, withoutPort, zoneFileName, zoneRoute } from "./hosts.js";
import { withFindings } from "./wording.js";

const COLUMNS = [["Address"], ["TSIG key", "wrap"], ["Actions", "act"]];
const NEW_KEY = "Generate a new key";
const NO_KEY = "No key (allow by IP address)";

/** Configuration templates. `key` is a key name or "", and `perMember` repeats a line per member. */
const CONFIG_TEMPLATES = {
  BIND: ({ zone, file, perMember, port, key, algorithm, secret }) => [
    key && `key "${key}" {\n  algorithm ${algorithm};\n  secret "${secret}";\n};`,
    `zone "${zone}" {\n  type secondary;\n  file "${file}";\n  primaries {`,
    perMember((host) => `    ${host} port ${port}${key && ` key "${key}"`};`),
    "  };\n};",
  ],
  Knot: ({ zone, perMember, port, key, algorithm, secret }) => [
    key && `key:\n  - id: ${key}\n    algorithm: ${algorithm}\n    secret: ${secret}`,
    `remote:\n  - id: aspen-${zone}`,
    perMember((host) => `    address: ${host}@${port}`),
    key && `    key: ${key}`,
    `acl:\n  - id: aspen-${zone}\n    remote: aspen-${zone}\n    action: notify`,
    `zone:\n  - domain: ${zone}\n    master: aspen-${zone}\n    acl: aspen-${zone}`,
  ],
  NSD: ({ zone, file, perMember, port, key, algorithm, secret }) => [
    key && `key:\n  name: ${key}\n  algorithm: ${algorithm}\n  secret: "${secret}"`,
    `zone:\n  name: ${zone}\n  zonefile: ${file}`,
    perMember((host) => `  request-xfr: ${host}@${port} ${key || "NOKEY"}`),
    perMember((host) => `  allow-notify: ${host} ${key || "NOKEY"}`),
  ],
};

/** Escape characters that could be special in a configuration file as \DDD (RFC 1035 §5.1). */
function escapeName(name) {
  const escape = (text) => `\\${String(text.charCodeAt(text.length - 1)).padStart(3, "0")}`;
  return name.replace(/\\\D|[^\w./\\-]/g, escape);
}

/** Update some of a zone's settings, and return the updated zone. */
export function updateSettings({ name }, settings) {
  return send("PATCH", zoneRoute(name), { settings }, { repeatable: true });
}

const listTsigKeys = async () => (mayWrite("admin") ? (await json("/v1/tsig-keys")).keys : []);

async function showConfiguration(zone, target, secret) {
  const [address, key = ""] = target.split("#").map(stripDot);
  const algorithm =
    (await listTsigKeys()).find(({ name }) => stripDot(name) === key)?.algorithm ?? "hmac-sha256";
  const program = select(Object.keys(CONFIG_TEMPLATES));
  const lines = h("div");
  const hosts = memberAddresses();
  const perMember = (line) => (hosts.length ? hosts : ["ADDRESS"]).map(line).join("\n");
  const port = live.status?.dns?.port ?? "PORT";
  const values = {
    zone: escapeName(stripDot(zone.name)),
    file: zoneFileName(zone.name),
    perMember,
    port,
    algorithm,
  };
  const draw = () => {
    const text = CONFIG_TEMPLATES[program.value]({
      ...values,
      key: escapeName(key),
      secret: secret ?? "SECRET",
    }).filter(Boolean);
    show(
      lines,
      codeBlock("Add this to the secondary’s configuration:", text.join("\n"), "the configuration"),
    );
  };
  program.addEventListener("change", draw);
  draw();
  const advice = secret ? "The secret won’t be shown again." : "Replace SECRET with the key’s secret.";
  const notes = [
    key && note(badge("warn", advice)),
    note(
      live.status
        ? "Make sure that the secondary can reach these addresses and ports."
        : "Fill in the addresses and ports on which Aspen serves DNS.",
    ),
  ];
  await dialog(`Configuration for ${address}`, [field("Server software", program), lines, notes], {
    wide: true,
  });
}

/** Add or remove a secondary, along with its transfer permission, based on the zone's latest settings. */
async function setSecondary(zone, target, isEnabled) {
  const { settings } = await json(zoneRoute(zone.name));
  const notify = [...settings.notify.filter((entry) => entry !== target), ...(isEnabled ? [target] : [])];
  const grant = (entry) => stripDot(entry.split("#")[1] ?? withoutPort(entry));
  const list = target.includes("#") ? "transfer_keys" : "transfer_acl";
  const otherGrants = settings[list].filter((entry) => stripDot(entry) !== grant(target));
  const isNeeded = notify.some((entry) => grant(entry) === grant(target));
  return updateSettings(zone, { notify, [list]: isNeeded ? [...otherGrants, grant(target)] : otherGrants });
}

async function add(zone, reload) {
  const known = (await listTsigKeys()).map(({ name }) => name);
  let saved;
  const names = new Set([...zone.settings.transfer_keys, ...known].map(stripDot));
  const address = input({ class: "mono", required: true });
  const key = select([...(mayWrite("admin") ? [NEW_KEY] : []), ...names, NO_KEY]);
  const run = async () => {
    const server = address.value.trim();
    if (!addressType(withoutPort(server)))
      throw fieldError(address, "Enter an IP address, such as 192.0.2.7.");
    let name = key.value === NO_KEY ? "" : key.value;
    let secret;
    if (name === NEW_KEY) {
      const start = `${withoutPort(server).replace(/\W+/g, "-")}.${stripDot(zone.name)}`;
      name = `transfer-${start}`;
      for (let number = 2; names.has(name); number += 1) name = `transfer${number}-${start}`;
    }
    const target = name ? `${server}#${name}` : server;
    // Do this first, so that a rejected change leaves no unused key behind.
    saved = await setSecondary(zone, target, true);
    if (key.value === NEW_KEY)
      ({ secret } = await send("PUT", `/v1/tsig-keys/${encodeURIComponent(name)}`, {}));
    return { target, secret };
  };
  const content = [
    field("IP address", address, "For example, 192.0.2.7 or 192.0.2.7:5300."),
    field(
      "TSIG key",
      key,
      "A key authenticates the secondary’s transfers. Only administrators can create keys.",
    ),
  ];
  const added = await dialog("Add secondary", content, { action: "Add", run });
  if (!added) return;
  await showConfiguration(zone, added.target, added.secret);
  await reload();
  notify(...withFindings("Added the secondary. Add an NS record for it so that resolvers query it.", saved));
}

export function secondariesSection(zone, reload) {
  const mayChange = mayWrite("zone", "*");
  const set = async (target, isEnabled) => {
    await setSecondary(zone, target, isEnabled);
    await reload();
    notify(`${isEnabled ? "Added" : "Removed"} ${target.split("#")[0]}.`, {
      undo: () => set(target, !isEnabled),
    });
  };
  const cells = (target) => {
    const [address, key = "none"] = target.split("#").map(stripDot);
    const actionButton = (text, work) =>
      button(text, work, { class: "plain", "aria-label": `${text}: ${address}` });
    const remove = mayChange && actionButton("Remove", () => set(target, false));
    return [address, key, [actionButton("Config", () => showConfiguration(zone, target)), remove]];
  };
  const rows = zone.settings.notify.map(cells);
  const placeholder = emptyState(
    "No secondaries",
    "A secondary is a name server that copies this zone by zone transfer.",
  );
  const addButton = h("button", { onclick: () => attempt(() => add(zone, reload)) }, "Add secondary…");
  return [
    h("h2", null, "Secondaries"),
    rows.length ? table("Secondaries", COLUMNS, rows) : placeholder,
    mayChange
      ? h("p", null, addButton)
      : note("Changing secondaries requires write permission for all zones."),
  ];
}
