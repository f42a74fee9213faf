// The secondaries of a zone: other name servers that copy it, each with a TSIG key and the lines that it needs.

import { json, send } from "../api.js";
import { attempt, button, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, command, empty, h, note, show, table } from "../dom.js";
import { field, input, mistake, select } from "../form.js";
import { bare } from "../format.js";
import { live } from "../live.js";
import { mayWrite } from "../rights.js";
import { addressType, fileName, memberAddresses, withoutPort, zoneRoute } from "./hosts.js";

const COLUMNS = [["Address"], ["Key (TSIG)", "wrap"], ["Change", "act"]];
const [NEW, NONE] = ["A new key", "No key: trust its address"];

/** The configuration of each program. `key` is a name or "", and `each` makes lines for every member. */
const PROGRAMS = {
  BIND: ({ zone, file, each, port, key, algorithm, secret }) => [
    key && `key "${key}" {\n  algorithm ${algorithm};\n  secret "${secret}";\n};`,
    `zone "${zone}" {\n  type secondary;\n  file "${file}";\n  primaries {`,
    each((host) => `    ${host} port ${port}${key && ` key "${key}"`};`),
    "  };\n};",
  ],
  Knot: ({ zone, each, port, key, algorithm, secret }) => [
    key && `key:\n  - id: ${key}\n    algorithm: ${algorithm}\n    secret: ${secret}`,
    `remote:\n  - id: aspen-${zone}`,
    each((host) => `    address: ${host}@${port}`),
    key && `    key: ${key}`,
    `acl:\n  - id: aspen-${zone}\n    remote: aspen-${zone}\n    action: notify`,
    `zone:\n  - domain: ${zone}\n    master: aspen-${zone}\n    acl: aspen-${zone}`,
  ],
  NSD: ({ zone, file, each, port, key, algorithm, secret }) => [
    key && `key:\n  name: ${key}\n  algorithm: ${algorithm}\n  secret: "${secret}"`,
    `zone:\n  name: ${zone}\n  zonefile: ${file}`,
    each((host) => `  request-xfr: ${host}@${port} ${key || "NOKEY"}`),
    each((host) => `  allow-notify: ${host} ${key || "NOKEY"}`),
  ],
};

/** A name with \DDD (RFC 1035 §5.1) for each character that could mean something in a configuration. */
function spelled(name) {
  const escape = (text) => `\\${String(text.charCodeAt(text.length - 1)).padStart(3, "0")}`;
  return name.replace(/\\\D|[^\w./\\-]/g, escape);
}

/** Change some settings. Gives the zone as it is afterwards. */
export function configure({ name }, settings) {
  return send("PATCH", zoneRoute(name), { settings }, { repeatable: true });
}

const knownKeys = async () => (mayWrite("admin") ? (await json("/v1/tsig-keys")).keys : []);

async function showLines(zone, target, secret) {
  const [address, key = ""] = target.split("#").map(bare);
  const algorithm = (await knownKeys()).find(({ name }) => bare(name) === key)?.algorithm ?? "hmac-sha256";
  const [program, lines, hosts] = [select(Object.keys(PROGRAMS)), h("div"), memberAddresses()];
  const each = (line) => (hosts.length ? hosts : ["ADDRESS"]).map(line).join("\n");
  const port = live.status?.dns?.port ?? "PORT";
  const values = { zone: spelled(bare(zone.name)), file: fileName(zone.name), each, port, algorithm };
  const draw = () => {
    const text = PROGRAMS[program.value]({ ...values, key: spelled(key), secret: secret ?? "SECRET" }).filter(
      Boolean,
    );
    show(lines, command("Add this to its configuration:", text.join("\n"), "the lines"));
  };
  program.addEventListener("change", draw);
  draw();
  const advice = secret ? "The secret is shown only now." : "Put the key’s secret in place of SECRET.";
  const notes = [
    key && note(badge("warn", advice)),
    note(
      live.status ? "Check that it reaches these addresses and ports." : "Fill in where Aspen answers DNS.",
    ),
  ];
  await dialog(`Lines for ${address}`, [field("Its program", program), lines, notes], { wide: true });
}

/** Enter a secondary, or with `isWanted` false take it out, in the settings as they are now. */
async function enter(zone, target, isWanted) {
  const { settings } = await json(zoneRoute(zone.name));
  const notify = [...settings.notify.filter((each) => each !== target), ...(isWanted ? [target] : [])];
  const grant = (each) => bare(each.split("#")[1] ?? withoutPort(each));
  const list = target.includes("#") ? "transfer_keys" : "transfer_acl";
  const others = settings[list].filter((each) => bare(each) !== grant(target));
  const isNeeded = notify.some((each) => grant(each) === grant(target));
  return configure(zone, { notify, [list]: isNeeded ? [...others, grant(target)] : others });
}

async function add(zone, reload) {
  const known = (await knownKeys()).map(({ name }) => name);
  const names = new Set([...zone.settings.transfer_keys, ...known].map(bare));
  const address = input({ class: "mono", required: true });
  const key = select([...(mayWrite("admin") ? [NEW] : []), ...names, NONE]);
  const run = async () => {
    const server = address.value.trim();
    if (!addressType(withoutPort(server))) throw mistake(address, "Type an address such as 192.0.2.7.");
    let [name, secret] = [key.value === NONE ? "" : key.value];
    if (name === NEW) {
      const start = `${withoutPort(server).replace(/\W+/g, "-")}.${bare(zone.name)}`;
      name = `transfer-${start}`;
      for (let number = 2; names.has(name); number += 1) name = `transfer${number}-${start}`;
    }
    const target = name ? `${server}#${name}` : server;
    await enter(zone, target, true); // first, so that a refusal leaves no key behind
    if (key.value === NEW) ({ secret } = await send("PUT", `/v1/tsig-keys/${encodeURIComponent(name)}`, {}));
    return { target, secret };
  };
  const content = [
    field("Its address", address, "Such as 192.0.2.7, or with a port: 192.0.2.7:5300."),
    field("Key (TSIG)", key, "With a key, only this server can copy the zone. Admins make new ones."),
  ];
  const added = await dialog("Add a secondary", content, { action: "Add it", run });
  if (!added) return;
  await showLines(zone, added.target, added.secret);
  await reload();
  tell("Added the secondary. Resolvers ask it once an NS record names it.");
}

export function secondaries(zone, reload) {
  const mayChange = mayWrite("zone", "*");
  const set = async (target, isWanted) => {
    await enter(zone, target, isWanted);
    await reload();
    tell(`${isWanted ? "Added" : "Removed"} ${target.split("#")[0]}.`, {
      undo: () => set(target, !isWanted),
    });
  };
  const cells = (target) => {
    const [address, key = "none"] = target.split("#").map(bare);
    const act = (text, work) => button(text, work, { class: "plain", "aria-label": `${text}: ${address}` });
    const remove = mayChange && act("Remove", () => set(target, false));
    return [address, key, [act("Its lines", () => showLines(zone, target)), remove]];
  };
  const rows = zone.settings.notify.map(cells);
  const none = empty("There are none", "A secondary is another name server that keeps a copy of this zone.");
  const more = h("button", { onclick: () => attempt(() => add(zone, reload)) }, "Add a secondary…");
  return [
    h("h2", null, "Secondaries"),
    rows.length ? table("Secondaries", COLUMNS, rows) : none,
    mayChange ? h("p", null, more) : note("Changing secondaries needs the right to write all zones."),
  ];
}
