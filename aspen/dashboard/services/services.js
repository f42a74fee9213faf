// The Services page, which lists service instances with their health.
//
// Instances are read straight from the key-value store (see aspen/operations/registry.py). One scan then
// returns all instances along with their drain markers. `#/services/NAME` is the page of a health check.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { badge, codeBlock, copyButton, emptyState, h, heading, loadingState, note } from "../dom.js";
import { redraw, rovingFocus, row, setText, show, table } from "../dom.js";
import { input, labelledCheck } from "../form.js";
import { asText, decodeBase64, formatAge, formatCount, pluralize } from "../format.js";
import { restoreKey } from "../keys/store.js";
import { live } from "../live.js";
import { identity, mayWrite, readableResources } from "../rights.js";
import { conflictError } from "../save.js";
import { checkPage, editCheck } from "./check_changes.js";
import * as checkStatus from "./check_status.js";

export const title = "Services";

const PREFIX = "aspen/services/";
const INSTANCE_KEY = /^aspen\/services\/([a-z0-9][a-z0-9_-]*)\/([a-z0-9_][a-z0-9_.:@-]*)(\/drained)?$/;
const SCAN_LIMIT = 10_000;
const MAX_ROWS = 500;
// An instance is stale once this fraction of its lease has passed without a renewal. From then on, the node
// also lets another process take over the registration.
const STALE_FRACTION = 3 / 5;
const COLUMNS = [
  ["Instance", "mono"],
  ["Health"],
  ["Address", "mono wrap"],
  ["Tags", "minor"],
  ["Check output", "wrap"],
  ["Actions", "act"],
];
const HEALTH_BADGES = {
  passing: "well",
  failing: "bad",
  stale: "warn",
  drained: "off",
  standby: "off",
  pending: "off",
};
// The leader writes each health-checked address as an instance with this owner. Its `passing` means "in DNS",
// and its output tells the state (see `build_instance` in aspen/services/checks/core/decision.py).
const CHECK_OWNER = "aspen-check";
const HEALTH_BY_CHECK_OUTPUT = new Map([
  ["", "passing"],
  ["passing, but not in use", "standby"],
  ["waiting for a majority of the voters", "pending"],
]);

function parseValue(value) {
  try {
    return JSON.parse(asText(decodeBase64(value))) ?? {};
  } catch {
    return {}; // Other clients can write arbitrary data under this prefix.
  }
}

/** Read the instances that the token may see, including drained ones that are not currently registered. */
async function readInstances(signal) {
  const scan = (path) => json(`${path}&limit=${SCAN_LIMIT}&consistency=stale`, { signal });
  const scans = readableResources("service").map((name) =>
    scan(`/v1/kv?prefix=${PREFIX}${name && `${name}/`}`),
  );
  const [{ leases }, ...pages] = await Promise.all([scan("/v1/leases?after=0"), ...scans]);
  const leasesById = new Map(leases.map((item) => [item.lease, item]));
  const found = new Map();
  for (const entry of pages.flatMap((page) => page.entries)) {
    const [, service, id, isDrainMarker] = INSTANCE_KEY.exec(atob(entry.key)) ?? [];
    const path = `${service}/${id}`;
    const registration = parseValue(entry.value);
    if (isDrainMarker) found.set(path, { service, id, path, ...found.get(path), drained: registration });
    else if (service && Array.isArray(registration.addresses))
      found.set(path, { service, id, path, registration, entry, lease: leasesById.get(entry.lease) });
  }
  return { instances: [...found.values()].map(describeInstance), more: pages.some((page) => page.more) };
}

function describeInstance({ registration, entry, lease, drained, ...names }) {
  const { addresses = [], port, tags = [], passing = true, output, ttl_s = 5 } = registration ?? {};
  const isChecked = registration?.owner === CHECK_OWNER && !entry.lease;
  const isRenewed = entry?.lease && !(lease?.remaining_ms < lease?.ttl_ms * (1 - STALE_FRACTION));
  const isStale = Boolean(registration) && !isChecked && !isRenewed;
  const ageMs = Date.now() - drained?.at_ms;
  const isByCurrentUser = drained?.by === identity.principal;
  const by = drained?.by && `drained by ${isByCurrentUser ? "you" : drained.by}`;
  const details = [
    registration ? output : "not registered",
    isStale && (entry.lease ? "lease is not being renewed" : "no lease"),
    by && `${by} ${ageMs < 120_000 ? "just now" : formatAge(ageMs)}`,
  ];
  const withPort = (host) => {
    if (!port) return host;
    return /:/.test(host) ? `[${host}]:${port}` : `${host}:${port}`;
  };
  let health = passing ? "passing" : "failing";
  if (isChecked) health = HEALTH_BY_CHECK_OUTPUT.get(output ?? "") ?? "failing";
  if (isStale) health = "stale";
  if (drained) health = "drained";
  return {
    ...names,
    health,
    isChecked,
    inDns: passing && !drained,
    address: addresses.map(withPort).join(" "),
    tags: [tags].flat().join(" "),
    details: details.filter(Boolean).join("; "),
    ttl_s,
    staleEntry: isStale && { value: entry.value, ttl_ms: lease?.ttl_ms ?? 0, revision: entry.mod_revision },
  };
}

function showRegisterHelp() {
  const line = `aspen service register web --address 192.0.2.7 --port 80 --check tcp --addr ${location.origin}`;
  dialog("Register a service", [
    codeBlock("Run this command on the service’s machine, with its name, address and port:", line),
    h("p", null, "The instance stays in DNS while the command runs and the port accepts connections."),
    note("On a remote machine, set --addr to a reachable address of this node and add --token."),
  ]);
}

export function mount(root, { signal, query, go, rest }) {
  if (rest && identity.admin) return checkStatus.mount(root, { signal, go, rest: rest.toLowerCase() });
  const place = h("div", null, loadingState());
  const total = h("span", { class: "quiet", role: "status" });
  const label = "Filter by service, address or tag";
  const searchInput = input({
    type: "search",
    placeholder: label,
    "aria-label": label,
    value: query.get("q") ?? rest,
  });
  const problemsOnly = input({ type: "checkbox" });
  const controls = [searchInput, labelledCheck("Problems only", problemsOnly), total];
  const filter = h("div", { class: "filter", oninput: draw }, controls);
  const mayChange = readableResources("service").filter((name) => mayWrite("service", name));
  const register = mayChange.length > 0 && button("Register a service…", showRegisterHelp);
  const startCheck = async () => {
    const service = await editCheck(null, signal);
    if (service) go(checkPage(service));
  };
  const check = identity.admin && button("Check addresses…", startCheck);
  const permissionNote = note();
  const state = "DNS returns all instances that are healthy and not drained.";
  show(root, heading(title, state, check, register), filter, place, permissionNote);
  const refresh = rovingFocus(place, "button");
  let all = null;
  let more = false;
  const load = keepCurrent(place, {
    what: "the services",
    read: () => readInstances(signal),
    draw: (found) => {
      ({ instances: all, more } = found);
      draw();
    },
    signal,
  });

  function draw() {
    if (!all) return;
    const words = searchInput.value.toLowerCase().split(/\s+/);
    const matches = (item) =>
      words.every((word) => `${item.path} ${item.address} ${item.tags}`.toLowerCase().includes(word));
    const isHealthy = ({ health }) => health === "passing" || health === "standby";
    const found = all.filter((item) => matches(item) && !(problemsOnly.checked && isHealthy(item)));
    const services = Map.groupBy(all, (item) => item.service);
    const shown = found.slice(0, MAX_ROWS);
    let summary = `${pluralize(services.size, "service")}, ${pluralize(all.length, "instance")}`;
    if (more) summary += " and more";
    setText(total, shown.length < all.length ? `${summary} (${formatCount(shown.length)} shown)` : summary);
    filter.hidden = !all.length;
    const groups = [...Map.groupBy(shown, (item) => item.service)].map(([name, instances]) => {
      const members = services.get(name);
      const inDns = members.filter((item) => item.inDns).length;
      const isChecked = members.some((item) => item.isChecked);
      const failing = members.filter((item) => item.inDns && item.health === "failing").length;
      return { name, instances, size: members.length, inDns, failing, isChecked };
    });
    redraw(place, [groups, filter.hidden, live.status?.dns], () => {
      if (!all.length)
        return emptyState("No services registered", "Instances appear here when they register.");
      if (!found.length) return emptyState("No matching instances");
      const box = table("Instances by service", COLUMNS, [], { class: "services" });
      box.querySelector("tbody").replaceWith(...groups.map(group));
      return box;
    });
    refresh();
    const readOnly = [...services.keys()].filter((name) => !mayWrite("service", name));
    const which = readOnly.length < services.size ? readOnly.join(", ") : "these services";
    setText(
      permissionNote,
      readOnly.length ? `Read-only access to ${which}. Draining requires write permission.` : "",
    );
  }

  function group({ name, instances, size, inDns, failing, isChecked }) {
    const origin = live.status?.dns?.origins[0];
    const domain = origin && `${name}.service.${origin}`.replace(/\.+$/, "");
    const copy = domain && copyButton(domain, `the name of ${name}`);
    copy?.setAttribute("data-key", name);
    const counts = `${inDns} of ${size} in DNS${failing ? `, but ${failing} failing` : ""}`;
    const state = h("span", { class: inDns > failing ? "quiet" : "bad" }, counts);
    const linkProperties = {
      href: checkPage(name),
      "aria-label": `Health check of ${name}`,
      "data-key": `${name} check`,
    };
    const parts = [
      [h("strong", null, name), " ", state, " "],
      isChecked && identity.admin && h("a", linkProperties, "Health check"),
      domain && h("code", null, domain, " ", copy),
    ];
    const head = h("tr", null, h("th", { colspan: COLUMNS.length, scope: "rowgroup" }, parts));
    return h("tbody", null, head, instances.map(instance));
  }

  function instance(target) {
    const { service, id, health, address, tags, details } = target;
    const actionButton = (text, work, key = target.path) =>
      button(text, work, { class: "small", "aria-label": `${text} ${service} ${id}`, "data-key": key });
    const buttons = mayWrite("service", service) && [
      target.staleEntry && [actionButton("Remove", () => remove(target), `${target.path}/remove`), " "],
      health === "drained"
        ? actionButton("Undrain", () => drain(target, false))
        : actionButton("Drain", () => confirmDrain(target)),
    ];
    return row(COLUMNS, [
      id,
      badge(HEALTH_BADGES[health], health),
      address,
      tags || null,
      details || null,
      buttons,
    ]);
  }

  async function confirmDrain(target) {
    await load(); // Another instance may have just failed.
    const serving = all.filter((item) => item.service === target.service && item.inDns);
    const isLast = serving.length === 1 && serving[0].path === target.path;
    const hasBackup = all.some((item) => item.service === target.service && item.health === "standby");
    const effect = h(
      "p",
      null,
      "The service will have no addresses in DNS until an instance recovers or is undrained.",
    );
    const options = { action: `Drain ${target.id}`, danger: true, signal };
    const question = `Drain the last healthy instance of ${target.service}?`;
    if (!isLast || hasBackup || (await dialog(question, effect, options))) await drain(target, true);
  }

  async function drain(target, drained) {
    await send("PATCH", `/v1/services/${target.path}`, { drained }, { repeatable: drained });
    await load();
    const isAvailable = (item) => item.inDns || (item.health === "standby" && item.path !== target.path);
    const hasOthers = all.some((item) => item.service === target.service && isAvailable(item));
    const effect = hasOthers ? "use other instances" : "get no address";
    const current = all.find((item) => item.path === target.path);
    const drainedText = `is drained. New clients will ${effect} within ${pluralize(target.ttl_s, "second")}.`;
    let text = current?.inDns ? "is back in DNS." : "will return to DNS once it is healthy.";
    if (current?.isChecked) text = "is no longer drained."; // The leader has yet to decide whether to serve it.
    if (drained) text = drainedText;
    notify(`${target.service} / ${target.id} ${text}`, { undo: current && (() => drain(target, !drained)) });
  }

  async function remove({ service, id, path, staleEntry }) {
    const conflict = conflictError(`${service} / ${id} has changed or is alive again, so nothing was removed`);
    // Renewing a lease doesn't change the key's revision, so the condition alone would miss that.
    const { instances } = await readInstances();
    if (!instances.some((item) => item.path === path && item.staleEntry)) throw conflict;
    await send("DELETE", `/v1/kv/${PREFIX}${path}?if_mod_revision=${staleEntry.revision}`).catch((error) => {
      throw error.status === 409 ? conflict : error;
    });
    await load();
    const undo = async () => {
      await restoreKey(PREFIX + path, staleEntry, 0);
      await load();
      notify(`Restored ${service} / ${id}.`);
    };
    notify(`Removed ${service} / ${id}. It will reappear if it registers again.`, { undo });
  }
}
