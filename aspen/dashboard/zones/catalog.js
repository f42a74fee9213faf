// Consuming another server's catalog zone: the form that starts it, and its status on the Settings tab.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { h, note, table } from "../dom.js";
import { field, fieldError, form, input } from "../form.js";
import { formatCount, pluralize, stripDot } from "../format.js";
import { mayWrite } from "../rights.js";
import { save } from "../save.js";
import { addressType, splitList, withoutPort, zonePage, zoneRoute } from "./hosts.js";
import { parseZone } from "./parse.js";
import { transferKey } from "./tsig.js";
import { callout } from "./wording.js";

const COLUMNS = [["Zone", "wrap"], ["State"], ["Reason", "wrap"]];
const COUNTS = { pending: "pending", failed: "failed", clashes: "clashing", detached: "detached" };

/** Create the form of the New zone page. */
export function fromCatalog({ go }) {
  const domain = input({ required: true });
  const servers = input({ class: "mono", required: true });
  const key = transferKey();
  const fields = [
    field("Catalog zone name", domain),
    field("Server addresses", servers, "Comma-separated, for example 192.0.2.9, 192.0.2.10:5300."),
    key.element,
  ];
  const run = async () => {
    const addresses = splitList(servers.value);
    if (!addresses.every((address) => addressType(withoutPort(address))))
      throw fieldError(servers, "Enter IP addresses, not host names.");
    const primaries = await key.primaries(addresses);
    const name = await parseZone(domain.value, domain);
    const read = async () => (await json(zoneRoute(name), { allowedStatuses: [404] })).consumer;
    await save({ kind: "zone", name, read }, null, { primaries }, (sendIfUnchanged, body) =>
      sendIfUnchanged("POST", zoneRoute(name, "/consumer"), body, { timeoutMs: 0 }),
    );
    notify(`Consuming ${stripDot(name)}.`);
    return go(zonePage(name, "/settings"));
  };
  const submit = h("button", { type: "submit", class: "primary" }, "Consume catalog");
  const explanation = note(
    "Each zone that the catalog lists becomes a secondary zone, and is deleted when it leaves the catalog. " +
      "Zones that already exist are left alone.",
  );
  return [form(fields, submit, run), explanation];
}

async function confirmRemovals({ name, consumer }) {
  const zones = pluralize(consumer.held, "zone");
  const content = h("p", null, "Zones that have left the catalog stop being served immediately.");
  const read = async () => (await json(zoneRoute(name))).consumer;
  const subject = { kind: "records", name, read, labels: { held: "Zones to delete" } };
  const run = () =>
    save(subject, { held: consumer.held }, null, (sendIfUnchanged) =>
      sendIfUnchanged("POST", zoneRoute(name, "/consumer/removals")),
    );
  if (await dialog(`Delete ${zones}?`, content, { action: `Delete ${zones}`, run, danger: true }))
    notify(`Deleting ${zones}.`);
}

/** Render the section of the Settings tab. */
export function catalogSection(zone, reload) {
  const { serial, members, error, held, notes } = zone.consumer;
  const route = zoneRoute(zone.name, "/consumer");
  const stop = async () => {
    const fieldsOf = ({ consumer, secondary }) => ({ primaries: consumer ? secondary.primaries : [] });
    const read = () => json(zoneRoute(zone.name)).then(fieldsOf);
    const subject = { kind: "zone", name: zone.name, read, labels: { primaries: "Consumed from" } };
    await save(subject, fieldsOf(zone), { primaries: [] }, (sendIfUnchanged) => sendIfUnchanged("DELETE", route));
    await reload();
    const undo = () => send("POST", route, {}).then(reload);
    notify(`Stopped consuming ${stripDot(zone.name)}. Its members remain as secondary zones.`, { undo });
  };
  const counts = Object.entries(COUNTS)
    .filter(([name]) => zone.consumer[name])
    .map(([name, label]) => `${formatCount(zone.consumer[name])} ${label}`);
  const summary = [`${pluralize(members, "member")} listed`, ...counts].join(", ");
  const rows = notes.map((entry) => [stripDot(entry.zone), entry.state, entry.reason]);
  const buttons = [
    held > 0 && !error && button("Confirm removals…", () => confirmRemovals(zone)),
    button("Stop consuming", stop),
  ];
  return [
    h("h2", null, "Consumed catalog"),
    h("p", null, serial === null ? "The catalog hasn’t been processed yet." : `${summary}.`),
    error && callout("bad", "The catalog isn’t being processed.", error),
    held > 0 && callout("warn", `The removal of ${pluralize(held, "zone")} must be confirmed.`),
    rows.length > 0 && table("Catalog members", COLUMNS, rows),
    mayWrite("zone", "*") && h("p", { class: "buttons" }, buttons),
  ];
}
