// Guided setup, which builds a new zone from a domain name, a web server and a mail server, or the reverse
// zones of a network. The node reads all names (parse.js).

import { json, send } from "../api.js";
import { notify } from "../changes.js";
import { badge, h, note, redraw, setText, show, table } from "../dom.js";
import { field, fieldError, form, input, labelledCheck } from "../form.js";
import { stripDot, toSentence } from "../format.js";
import { addressType, isHostName, isPrivate, memberAddresses, splitList } from "./hosts.js";
import { zonePage, zoneRoute } from "./hosts.js";
import { loadFormDraft, saveFormDraft } from "./kept.js";
import { parseInput } from "./parse.js";
import { findingText, warningList } from "./records/findings.js";
import { relativeName, toUnicode } from "./records/names.js";
import { delegationEdits } from "./review.js";
import { NSEC3_LABEL, sign as signZone } from "./signing.js";
import { viewsField } from "./views/private.js";
import { findingSentence, furtherWarnings } from "./wording.js";

const TTL_S = 3_600;
const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"]];
const ZONE_COLUMNS = [
  ["Reverse zone", "mono wrap"],
  ["Network", "mono"],
];
const PREVIEW_DELAY_MS = 200;
const EXAMPLE_DOMAIN = "your-domain.example";
const HINTS = {
  domain: "For example, bakery.example. For reverse DNS, enter a network such as 192.0.2.0/24.",
  apex: "@ is the zone apex (the domain itself). You can edit all records later.",
  reverse: "When you save an A or AAAA record in this network, Aspen offers its PTR record.",
  fullServerName: "Enter the full names of the name servers, such as ns1.bakery.example.",
  webHostName: "A host name applies only to www. For the zone apex, add an ALIAS record later.",
  mail: "A host name or IP address. Leave empty to publish a null MX record (no mail).",
  servers: "The host names for the NS records. Leave empty to use the names shown.",
  memberAddress: "The public IP address of this cluster. Ask your administrator if you are unsure.",
  spf: "The SPF (TXT) record lets only your mail server send mail. Your provider may need another value.",
};

/** Return true if a text is meant as an address, although it may not be a valid one. */
const isAddress = (text) => /^([\d.]+|[\da-f.]*:[\da-f:.]*)$/i.test(text);

/** Return the cluster's default name servers, or else those of a recently modified primary zone. */
async function defaultNameServers(zones, signal) {
  const { nameservers } = await json("/v1/zone-defaults", { signal });
  if (nameservers.length)
    return { names: nameservers.map(stripDot), hint: "The cluster’s default name servers." };
  const own = (await zones()).filter((item) => !item.secondary);
  for (const { name } of own.sort((a, b) => b.changed_at_ms - a.changed_at_ms).slice(0, 2)) {
    const { records } = await json(zoneRoute(name, "/records?name=@&type=NS"), { signal });
    const names = records.flatMap((set) => set.data.map(stripDot));
    // A catalog zone has no real name servers.
    if (names.every(isHostName)) return { names, hint: `Copied from ${stripDot(name)}.` };
  }
  return { names: [] };
}

/** Return the zones that the domain field stands for, as `{name, network}`. The setup adds `www` itself. */
async function readZones(text, signal) {
  const { zones } = await parseInput({ zone: text.trim() || EXAMPLE_DOMAIN }, signal);
  return zones.map((zone) => ({ ...zone, name: zone.name.replace(/^www\.(?=.*\..*\.)/, "") }));
}

/** Return the node's reading of each host name, as a map from the typed text to `{data, error}`. */
async function readHosts(zone, texts, signal) {
  const typed = texts.map((data) => ({ name: "@", type: "NS", data }));
  const { records } = await parseInput({ zone, records: typed }, signal);
  return new Map(texts.map((text, index) => [text, records[index]]));
}

/**
 * Compute the records of the zone from the form input. `readings` comes from `readHosts`, and
 * `addresses(host)` returns the addresses entered for a host.
 *
 * Returns `records` as `[name, type, value]`, `hosts` in the zone that need an address, and `errors` as
 * `[field name, message]`.
 */
function planRecords(zone, { web, mail, servers }, readings, addresses) {
  const records = [];
  const hosts = [];
  const errors = [];
  const addAddresses = (name, entered, fieldName) => {
    for (const item of entered)
      if (addressType(item)) records.push([name, addressType(item), item]);
      else errors.push([fieldName, `“${item}” is not a valid IP address.`]);
  };
  const target = (entered, fieldName) => {
    const { data, error } = readings.get(entered);
    const absolute = data.toLowerCase();
    const name = relativeName(absolute, zone.name);
    const isInZone = name !== absolute;
    if (error) errors.push([fieldName, error]);
    else if (isInZone && zone.network) errors.push([fieldName, HINTS.fullServerName]);
    else if (isInZone && !records.some(([owner]) => owner === name)) {
      const host = stripDot(absolute);
      hosts.push(host);
      if (!addresses(host).length) errors.push([host, `Enter an address for ${host}.`]);
      addAddresses(name, addresses(host), host);
    }
    return absolute || entered;
  };
  if (web.length === 1 && !isAddress(web[0])) records.push(["www", "CNAME", target(web[0], "web")]);
  else if (web.length) {
    addAddresses("@", web, "web");
    records.push(["www", "CNAME", zone.name]);
  }
  const mailAddresses = mail.filter(isAddress);
  addAddresses("mail", mailAddresses, "mail");
  const mailHosts = mail.filter((item) => !isAddress(item)).map((item) => target(item, "mail"));
  const exchanges = [...(mailAddresses.length ? [`mail.${zone.name}`] : []), ...mailHosts];
  records.push(...exchanges.map((host, index) => ["@", "MX", `${10 * (index + 1)} ${host}`]));
  if (!zone.network) {
    if (!mail.length) records.push(["@", "MX", "0 ."]); // Null MX (RFC 7505).
    records.push(["@", "TXT", mail.length ? "v=spf1 mx -all" : "v=spf1 -all"]);
  }
  if (!servers.length) errors.push(["servers", HINTS.fullServerName]);
  records.push(...servers.map((item) => ["@", "NS", target(item, "servers")]));
  return { records, hosts, errors };
}

/** Return the body of the request that creates the first zone of a plan. */
function newZone({ zones: [{ name }], records, views }) {
  const nameservers = records.filter(([, type]) => type === "NS").map(([, , host]) => host);
  const sets = records.map(([owner, type, value]) => ({ name: owner, type, ttl: TTL_S, data: [value] }));
  return { name, nameservers, records: sets.filter(({ type }) => type !== "NS"), settings: { views } };
}

/** Return the dry run of the new zone, and its warnings. Any error is reported when it is created. */
async function review(plan, signal) {
  const options = { signal, repeatable: true };
  const result = await send("POST", "/v1/dry-run/zones", newZone(plan), options).catch(() => null);
  if (!result) return {};
  const inZone = result.check.findings.map((finding) => findingText(plan.zones[0], finding));
  return { dryRun: result, warnings: [...inZone, ...furtherWarnings(result).map(findingSentence)] };
}

function previewOf({ zones, records, views, warnings, dryRun }, isNamed, hasMail) {
  const privateAddress = records.find(([, type, value]) => type.startsWith("A") && isPrivate(value))?.[2];
  const zoneRows = zones.map(({ name, network }) => [stripDot(name), network]);
  return [
    h("h2", null, "Preview"),
    zones[0].network && table("Reverse zones", ZONE_COLUMNS, zoneRows),
    table("Records of the new zone", COLUMNS, records),
    isNamed &&
      !views.length &&
      privateAddress &&
      note(badge("warn", `${privateAddress} is a private address and is not reachable from the internet.`)),
    delegationEdits(dryRun),
    warningList(warnings.map((text) => [text])),
    hasMail && note(HINTS.spf),
    note(zones[0].network ? HINTS.reverse : HINTS.apex),
  ].map((part) => part || null);
}

export async function guidedSetup({ signal, go, zones: allZones, query }) {
  const defaults = await defaultNameServers(allZones, signal);
  const members = memberAddresses();
  const draft = query.has("domain") ? { domain: query.get("domain") } : loadFormDraft("new-zone");
  const text = (name, value, more) => input({ class: "mono", value: draft[name] ?? value, ...more });
  const controls = {
    domain: text("domain", "", { class: null, required: true, autofocus: true }),
    web: text("web"),
    mail: text("mail"),
    servers: text("servers", defaults.names.join(", ")),
    views: text("views"),
  };
  const sign = input({ type: "checkbox", checked: draft.sign ?? true });
  const usesNsec3 = input({ type: "checkbox", checked: draft.usesNsec3 ?? false, disabled: !sign.checked });
  const preview = h("div");
  const hostFields = h("div");
  const webHint = h("span");
  const serversHint = h("span");
  const create = h("button", { type: "submit", class: "primary" }, "Create the zone");
  const siteFields = h(
    "div",
    null,
    field("Web server address", controls.web, webHint),
    field("Mail server", controls.mail, HINTS.mail),
  );
  let shownWarnings = [];
  let planCount = 0;

  /** Creating the zone passes no signal, because it continues when the user leaves the page. */
  const makePlan = async (planSignal) => {
    const zones = await readZones(controls.domain.value, planSignal);
    const [zone] = zones;
    const ownServers = (members.length ? members.slice(0, 3) : [""]).map(
      (_, index) => `ns${index + 1}.${stripDot(zone.name)}`,
    );
    const suggested = zone.network ? [] : ownServers;
    const entered = (name) => splitList(controls[name].value);
    const answers = {
      web: zone.network ? [] : entered("web"),
      mail: zone.network ? [] : entered("mail"),
      servers: entered("servers").length ? entered("servers") : suggested,
    };
    const addresses = (host) => {
      controls[host] ??= text(host, members[suggested.indexOf(host)]);
      return splitList(controls[host].value);
    };
    const readings = await readHosts(zone.name, Object.values(answers).flat(), planSignal);
    const views = entered("views");
    const plan = { zones, views, suggested, answers, ...planRecords(zone, answers, readings, addresses) };
    return { ...plan, warnings: [], ...(plan.errors.length ? {} : await review(plan, planSignal)) };
  };
  const hostField = (host) => {
    const hint = members.includes(controls[host].value) && HINTS.memberAddress;
    controls[host].field ??= field(`IP address of ${toUnicode(host)}`, controls[host], hint);
    return controls[host].field;
  };
  const draw = (plan) => {
    const { zones, suggested, answers, hosts, warnings } = plan;
    const name = controls.domain.value.trim() && toUnicode(stripDot(zones[0].name));
    setText(create, `Create ${zones.length > 1 ? `${zones.length} reverse zones` : name || "the zone"}`);
    siteFields.hidden = Boolean(zones[0].network);
    const addressHint = name ? `Used for ${name} and www.${name}.` : "For example, 192.0.2.80.";
    const isNamed = answers.web.length === 1 && !isAddress(answers.web[0]);
    setText(webHint, isNamed ? HINTS.webHostName : `${addressHint} Leave empty if there is no website.`);
    setText(serversHint, defaults.hint ?? (zones[0].network ? HINTS.fullServerName : HINTS.servers));
    controls.servers.placeholder = suggested.join(", ");
    const hostsToShow = name ? [...new Set(hosts)] : [];
    redraw(hostFields, hostsToShow, () => hostsToShow.map(hostField));
    show(preview, previewOf(plan, Boolean(name), answers.mail.length > 0));
    shownWarnings = warnings;
  };
  const refresh = async () => {
    const number = ++planCount;
    const plan = await makePlan(signal).catch((error) => error);
    if (number !== planCount || signal.aborted) return;
    if (!(plan instanceof Error)) return draw(plan);
    setText(create, "Create the zone");
    show(preview, h("h2", null, "Preview"), note(toSentence(plan.message)));
  };

  const createZones = async (plan) => {
    const request = newZone(plan);
    if (plan.zones.length === 1) return [await send("POST", "/v1/zones", request)];
    const { nameservers, settings } = request;
    const body = { network: controls.domain.value.trim(), nameservers, settings };
    return (await send("POST", "/v1/reverse-zones", body)).created;
  };
  const rethrowAtDomain = (error) => {
    if (error.status === 409 || error.body?.rule === "name") error.control = controls.domain;
    throw error;
  };
  const run = async () => {
    const plan = await makePlan().catch(rethrowAtDomain);
    const hasUnseenWarning = plan.warnings.some((warning) => !shownWarnings.includes(warning));
    draw(plan);
    if (plan.errors.length) throw fieldError(controls[plan.errors[0][0]], plan.errors[0][1]);
    if (hasUnseenWarning) throw new Error("not created yet. Review the warnings in the preview first");
    const created = await createZones(plan).catch(rethrowAtDomain);
    if (!created.length) throw fieldError(controls.domain, "all reverse zones of this network already exist");
    saveFormDraft("new-zone");
    const names = created.map(({ name }) => toUnicode(stripDot(name)));
    notify(`Created ${names.length === 1 ? names[0] : `${names.length} reverse zones`}.`);
    for (const zone of sign.checked ? created : []) {
      const warn = ({ message }) =>
        notify(`Could not sign ${stripDot(zone.name)}. ${toSentence(message)}`, { kind: "warn" });
      await signZone(zone, usesNsec3.checked ? "nsec3" : undefined).catch(warn);
    }
    const list = `#/zones?q=${encodeURIComponent(controls.domain.value.trim())}`;
    go(plan.zones.length > 1 ? list : zonePage(created[0].name, plan.views.length ? "" : "/registrar"));
  };
  const fields = [
    field("Domain name or network", controls.domain, HINTS.domain),
    siteFields,
    field("Name servers", controls.servers, serversHint),
    hostFields,
    await viewsField(controls.views, signal),
    labelledCheck("Enable DNSSEC", sign),
    labelledCheck(NSEC3_LABEL, usesNsec3),
  ];
  const formElement = form(fields, create, run);
  let timer = 0;
  formElement.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(refresh, PREVIEW_DELAY_MS);
    const entered = Object.entries(controls).map(([name, { value }]) => [name, value]);
    const shown = Object.fromEntries(entered.filter(([name]) => controls[name].isConnected));
    saveFormDraft("new-zone", { ...shown, sign: sign.checked, usesNsec3: usesNsec3.checked });
    usesNsec3.disabled = !sign.checked;
  });
  await refresh();
  return [formElement, preview];
}
