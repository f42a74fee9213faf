// Manages a zone's secondaries, and generates their BIND, Knot or NSD configuration.

import { json, send } from "../api.js";
import { attempt, button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, codeBlock, emptyState, h, note, show, table } from "../dom.js";
import { field, fieldError, input, labelledCheck, select } from "../form.js";
import { stripDot } from "../format.js";
import { live } from "../live.js";
import { mayWrite } from "../rights.js";
import { conflictError, save } from "../save.js";
import { allZones, usesKey } from "./all.js";
import { addressType, memberAddresses, withoutPort, zoneFileName, zoneRoute } from "./hosts.js";
import { withFindings } from "./wording.js";

const COLUMNS = [["Address"], ["TSIG key", "wrap"], ["Actions", "act"]];
const DNS_PORT = "53";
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

/** Return what lets a secondary transfer the zone, as the name of a setting and the entry in it. */
function permissionOf(target) {
  const [server, key] = target.split("#");
  return key ? ["transfer_keys", stripDot(key)] : ["transfer_acl", withoutPort(server)];
}

function isSameServer(a, b) {
  const endpoint = (target) => {
    const [server] = target.toLowerCase().split("#");
    const port = (!addressType(server) && /:(\d+)$/.exec(server)?.[1]) || DNS_PORT;
    return `${withoutPort(server)} ${port}`;
  };
  return endpoint(a) === endpoint(b);
}

/** Return the name of the key that is generated for a secondary. A `number` avoids names that are taken. */
function generatedKeyName(zone, server, number = "") {
  return `transfer${number}-${withoutPort(server).replace(/\W+/g, "-")}.${stripDot(zone.name)}`;
}

function hasGeneratedKey(zone, target) {
  const [server, key = ""] = target.split("#").map(stripDot);
  return key.replace(/^transfer\d+/, "transfer") === generatedKeyName(zone, server);
}

/** Save the settings that `edit(current)` returns. Other entries of the lists stay, whoever has added them. */
function editSettings({ name }, edit) {
  const subject = { kind: "zone", name, read: async () => (await json(zoneRoute(name))).settings };
  return save(subject, {}, {}, (sendIfUnchanged, _, current) =>
    sendIfUnchanged("PATCH", zoneRoute(name), { settings: edit(current) }, { repeatable: true }),
  );
}

const keyRoute = (name) => `/v1/tsig-keys/${encodeURIComponent(name)}`;

async function add(zone, reload) {
  const known = (await listTsigKeys()).map(({ name }) => name);
  const names = new Set([...zone.settings.transfer_keys, ...known].map(stripDot));
  const address = input({ class: "mono", required: true });
  const key = select([...(mayWrite("admin") ? [NEW_KEY] : []), ...names, NO_KEY]);
  const run = async () => {
    const server = address.value.trim();
    if (!addressType(withoutPort(server)))
      throw fieldError(address, "Enter an IP address, such as 192.0.2.7.");
    const isNewKey = key.value === NEW_KEY;
    let name = key.value === NO_KEY ? "" : key.value;
    if (isNewKey) {
      name = generatedKeyName(zone, server);
      for (let number = 2; names.has(name); number += 1) name = generatedKeyName(zone, server, number);
    }
    const target = name ? `${server}#${name}` : server;
    const [list, entry] = permissionOf(target);
    // Do this first, so that a rejected change leaves no unused key behind.
    const saved = await editSettings(zone, (current) => {
      if (current.notify.some((other) => isSameServer(other, target)))
        throw fieldError(address, "This server is already a secondary of the zone.");
      const isAllowed = current[list].map(stripDot).includes(entry);
      return { notify: [...current.notify, target], ...(!isAllowed && { [list]: [...current[list], entry] }) };
    });
    const { secret } = isNewKey ? await send("PUT", `${keyRoute(name)}?replace=false`, {}) : {};
    return { target, secret, saved };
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
  const text = "Added the secondary. Add an NS record for it so that resolvers query it.";
  notify(...withFindings(text, added.saved));
}

/** Delete a key unless a zone still uses it, and return a sentence that says which happened. */
async function deleteUnusedKey(key) {
  const user = (await allZones()).find((zone) => usesKey(zone, key));
  if (user) return `Its key stays, because ${stripDot(user.name)} uses it.`;
  await send("DELETE", keyRoute(key), undefined, { allowedStatuses: [404] });
  return "Deleted its key.";
}

/**
 * Ask whether to remove a secondary. Nothing records whether its transfer permission came with it, so that is
 * withdrawn by default only if it is for a key that was generated for this secondary.
 */
async function remove(zone, target, reload) {
  const [address] = target.split("#");
  const [list, entry] = permissionOf(target);
  const othersIn = (settings) => settings.notify.filter((other) => other !== target);
  const isShared = (settings) => othersIn(settings).some((other) => permissionOf(other)[1] === entry);
  const mayWithdraw = zone.settings[list].map(stripDot).includes(entry) && !isShared(zone.settings);
  const isGenerated = hasGeneratedKey(zone, target);
  const deletesKey = isGenerated && mayWrite("admin");
  const withdraw = input({ type: "checkbox", checked: mayWithdraw && isGenerated });
  const how = list === "transfer_keys" ? `with the key ${entry}` : `from ${entry}`;
  const label = `Stop allowing transfers ${how}${deletesKey ? ", and delete that key" : ""}`;
  const content = [
    h("p", null, "Aspen will no longer notify this server of changes. Remove its NS record first."),
    mayWithdraw && labelledCheck(label, withdraw),
  ];
  const run = () =>
    editSettings(zone, (current) => {
      if (!current.notify.includes(target))
        throw conflictError("someone else has changed or removed this secondary");
      const kept = current[list].filter((other) => stripDot(other) !== entry);
      return { notify: othersIn(current), ...(withdraw.checked && !isShared(current) && { [list]: kept }) };
    });
  if (!(await dialog(`Remove the secondary ${address}?`, content, { action: "Remove", danger: true, run })))
    return;
  await reload();
  try {
    const keyReport = deletesKey && withdraw.checked ? await deleteUnusedKey(entry) : "";
    notify(`Removed ${address}. ${keyReport}`.trim());
  } catch ({ message }) {
    notify(`Removed ${address}, but not its key: ${message}.`, { kind: "warn" });
  }
}

export function secondariesSection(zone, reload) {
  const mayChange = mayWrite("zone", "*");
  const cells = (target) => {
    const [address, key = "none"] = target.split("#").map(stripDot);
    const actionButton = (text, work) =>
      button(text, work, { class: "plain", "aria-label": `${text}: ${address}` });
    const removeButton = mayChange && actionButton("Remove", () => remove(zone, target, reload));
    return [address, key, [actionButton("Config", () => showConfiguration(zone, target)), removeButton]];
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
