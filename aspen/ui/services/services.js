// Registered services, and their instances: which are in DNS, and why others aren't. Instances are read as the keys
// that they are (aspen/operations/registry.py), since one request then has all of them, with who drained one and when.

import { json, send } from "../api.js";
import { button, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, command, copier, empty, failed, h, heading, loading, note } from "../dom.js";
import { redraw, roving, row, setText, show, table } from "../dom.js";
import { check, input } from "../form.js";
import { ago, asText, count, counted, octets } from "../format.js";
import { restore } from "../keys/store.js";
import { live } from "../live.js";
import { holder, mayWrite, readable } from "../rights.js";

export const title = "Services";

const PREFIX = "aspen/services/";
const KEY = /^aspen\/services\/([a-z0-9-]+)\/([a-z0-9-]+)(\/drained)?$/;
const [READ, SHOWN] = [10_000, 500]; // keys and leases of one request; rows
const SILENT = 3 / 5; // of its lease without a renewal: from then on a node lets another process have it, too
const COLUMNS = [
  ["Instance", "mono"],
  ["Health"],
  ["Address", "mono wrap"],
  ["Tags", "minor"],
  ["What its check says", "wrap"],
  ["Change", "act"],
];
const HEALTH = { passing: "well", failing: "bad", silent: "warn", drained: "off" };

function parsed(value) {
  try {
    return JSON.parse(asText(octets(value))) ?? {};
  } catch {
    return {}; // other programs may write anything there
  }
}

/** The instances that the token may read. One that is drained is among them even while it isn't registered. */
async function read(signal) {
  const ask = (path) => json(`${path}&limit=${READ}&consistency=stale`, { signal });
  const scans = readable("service").map((name) => ask(`/v1/kv?prefix=${PREFIX}${name && `${name}/`}`));
  const [{ leases }, ...pages] = await Promise.all([ask("/v1/leases?after=0"), ...scans]);
  const [known, found] = [new Map(leases.map((each) => [each.lease, each])), new Map()];
  for (const entry of pages.flatMap((page) => page.entries)) {
    const [, service, id, drains] = KEY.exec(atob(entry.key)) ?? [];
    const [path, told] = [`${service}/${id}`, parsed(entry.value)];
    if (drains) found.set(path, { service, id, path, ...found.get(path), drained: told });
    else if (service && Array.isArray(told.addresses))
      found.set(path, { service, id, path, told, entry, lease: known.get(entry.lease) });
  }
  return { instances: [...found.values()].map(described), more: pages.some((page) => page.more) };
}

function described({ told, entry, lease, drained, ...names }) {
  const { addresses = [], port, tags = [], passing = true, output, ttl_s = 5 } = told ?? {};
  const isSilent = Boolean(told) && (!entry.lease || lease?.remaining_ms < lease?.ttl_ms * (1 - SILENT));
  const since = Date.now() - drained?.at_ms;
  const isOwn = drained?.by === (holder.admin ? holder.name.replace("_", " ") : `token ${holder.name}`);
  const by = drained?.by && `drained by ${isOwn ? "you" : drained.by}`;
  const said = [
    told ? output : "not registered at the moment",
    isSilent && (entry.lease ? "its machine has stopped renewing it" : "no machine renews it"),
    by && `${by} ${since < 120_000 ? "just now" : ago(since)}`,
  ];
  const place = (host) => (!port ? host : /:/.test(host) ? `[${host}]:${port}` : `${host}:${port}`);
  return {
    ...names,
    health: drained ? "drained" : isSilent ? "silent" : passing ? "passing" : "failing",
    inDns: passing && !drained,
    address: addresses.map(place).join(" "),
    tags: [tags].flat().join(" "),
    said: said.filter(Boolean).join("; "),
    ttl_s,
    silent: isSilent && { value: entry.value, ttl_ms: lease?.ttl_ms ?? 0 },
  };
}

function explainRegistering() {
  const line = `aspen service register web --address 192.0.2.7 --port 80 --check tcp --addr ${location.origin}`;
  dialog("Register a service", [
    command("A service registers itself. Run this on its machine, with its name, address and port:", line),
    h("p", null, "While this runs and the port answers, the instance is listed here and is in DNS."),
    note("On another machine, give --addr an address of this node that it reaches, and a --token."),
  ]);
}

export function mount(root, { signal, query }) {
  const [place, total] = [h("div", null, loading()), h("span", { class: "quiet", role: "status" })];
  const label = "Find a service, address or tag";
  const find = input({ type: "search", placeholder: label, "aria-label": label, value: query.get("q") });
  const troubled = input({ type: "checkbox" });
  const controls = [find, check("Only with problems", troubled), total];
  const filter = h("div", { class: "filter", oninput: draw }, controls);
  const mayChange = readable("service").filter((name) => mayWrite("service", name));
  const register = mayChange.length > 0 && button("Register a service…", explainRegistering);
  const why = note();
  const state = "DNS has every instance that is healthy and not drained.";
  show(root, heading(title, state, register), filter, place, why);
  const refresh = roving(place, "button");
  let [all, more, newest] = [null, false, null];

  async function load() {
    const reading = (newest = read(signal));
    try {
      const found = await reading;
      if (newest === reading) ({ instances: all, more } = found);
      draw();
    } catch (error) {
      if (!all && !signal.aborted) show(place, failed("The services can’t be read", error, load));
    } finally {
      if (newest === reading) newest = null;
    }
  }

  function draw() {
    if (!all) return;
    const words = find.value.toLowerCase().split(/\s+/);
    const has = (each) => words.every((word) => `${each.path} ${each.address} ${each.tags}`.includes(word));
    const found = all.filter((each) => has(each) && !(troubled.checked && each.health === "passing"));
    const [services, shown] = [Map.groupBy(all, (each) => each.service), found.slice(0, SHOWN)];
    const many = `${counted(services.size, "service")}, ${counted(all.length, "instance")}${more ? " and more" : ""}`;
    setText(total, shown.length < all.length ? `${count(shown.length)} shown of ${many}` : many);
    filter.hidden = !all.length;
    const groups = [...Map.groupBy(shown, (each) => each.service)].map(([name, instances]) => {
      const own = services.get(name);
      return { name, instances, size: own.length, inDns: own.filter((each) => each.inDns).length };
    });
    redraw(place, [groups, filter.hidden, live.status?.dns], () => {
      if (!all.length)
        return empty("No services are registered", "Those that machines register appear here.");
      if (!found.length) return empty("No instance matches");
      const box = table("Instances by service", COLUMNS, [], { class: "services" });
      box.querySelector("tbody").replaceWith(...groups.map(group));
      return box;
    });
    refresh();
    const locked = [...services.keys()].filter((name) => !mayWrite("service", name));
    const which = locked.length < services.size ? locked.join(", ") : "these services";
    setText(why, locked.length ? `You may read ${which}. Draining needs the right to write.` : "");
  }

  function group({ name, instances, size, inDns }) {
    const origin = live.status?.dns?.origins[0];
    const domain = origin && `${name}.service.${origin}`.replace(/\.+$/, "");
    const copy = domain && copier(domain, `the name of ${name}`);
    copy?.setAttribute("data-key", name);
    const state = h("span", { class: inDns ? "quiet" : "bad" }, `${inDns} of ${size} in DNS`);
    const parts = [h("strong", null, name), " ", state, " ", domain && h("code", null, domain, " ", copy)];
    const head = h("tr", null, h("th", { colspan: COLUMNS.length, scope: "rowgroup" }, parts));
    return h("tbody", null, head, instances.map(instance));
  }

  function instance(one) {
    const { service, id, health, address, tags, said } = one;
    const act = (text, work, key = one.path) =>
      button(text, work, { class: "small", "aria-label": `${text} ${service} ${id}`, "data-key": key });
    const buttons = mayWrite("service", service) && [
      one.silent && [act("Remove", () => remove(one), `${one.path}/remove`), " "],
      health === "drained" ? act("Put back", () => drain(one, false)) : act("Drain", () => ask(one)),
    ];
    return row(COLUMNS, [id, badge(HEALTH[health], health), address, tags || null, said || null, buttons]);
  }

  async function ask(one) {
    await load(); // another instance may have just failed
    const left = all.filter((each) => each.service === one.service && each.inDns);
    const isLast = left.length === 1 && left[0].path === one.path;
    const effect = h("p", null, "DNS will have no address for it until an instance is put back or recovers.");
    const options = { action: `Drain ${one.id}`, danger: true, signal };
    if (!isLast || (await dialog(`Drain the last healthy instance of ${one.service}?`, effect, options)))
      await drain(one, true);
  }

  async function drain(one, drained) {
    await send("PATCH", `/v1/services/${one.path}`, { drained }, { repeatable: drained });
    await load();
    const others = all.some((each) => each.service === one.service && each.inDns);
    const effect = others ? "go elsewhere" : "find no address";
    const now = all.find((each) => each.path === one.path);
    const out = `is drained. New clients ${effect} within ${counted(one.ttl_s, "second")}; old ones may finish.`;
    const text = drained ? out : now?.inDns ? "is in DNS again." : "returns to DNS once it is healthy.";
    tell(`${one.service} / ${one.id} ${text}`, { undo: now && (() => drain(one, !drained)) });
  }

  async function remove({ service, id, path, silent }) {
    await send("DELETE", `/v1/services/${path}`);
    await load();
    const undo = async () => {
      await restore(PREFIX + path, silent, 0);
      await load();
      tell(`${service} / ${id} is registered again.`);
    };
    tell(`${service} / ${id} is removed. It returns if its machine registers it again.`, { undo });
  }

  live.follow(() => newest || load(), signal);
}
