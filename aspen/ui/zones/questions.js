// Guided setup, which builds a new zone from a domain name, a web server and a mail server.

import { json, send } from "../api.js";
import { notify } from "../changes.js";
import { badge, h, note, redraw, setText, show, table } from "../dom.js";
import { field, fieldError, form, input, labelledCheck } from "../form.js";
import { stripDot } from "../format.js";
import { addressType, asciiName, isHostName, isPrivate, memberAddresses, splitList } from "./hosts.js";
import { zonePage, zoneRoute } from "./hosts.js";
import { loadFormDraft, saveFormDraft } from "./kept.js";
import { toUnicode } from "./records/names.js";
import { sign as signZone } from "./signing.js";
import { rethrowWithoutCliHint } from "./wording.js";

const TTL_S = 3_600;
const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"]];
const HINTS = {
  webHostName: "A host name applies only to www. For the zone apex, add an ALIAS record later.",
  mail: "A host name or IP address. Leave empty to publish a null MX record (no mail).",
  servers: "The host names for the NS records. Leave empty to use the names shown.",
  memberAddress: "The public IP address of this cluster. Ask your administrator if you are unsure.",
  spf: "The SPF (TXT) record lets only your mail server send mail. Your provider may need another value.",
};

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

/**
 * Compute the new zone from the form input. `addresses(host)` returns the addresses entered for a host.
 *
 * Returns `records` as `[name, type, value]`, `hosts` in the zone that need an address, and `errors` as
 * `[field name, message]`.
 */
function planRecords({ domain, web, mail, servers }, addresses) {
  const records = [];
  const hosts = [];
  const errors = [];
  const addAddresses = (name, entered, fieldName) => {
    for (const item of entered)
      if (addressType(item)) records.push([name, addressType(item), item]);
      else errors.push([fieldName, `“${item}” is not a valid IP address.`]);
  };
  const target = (entered, fieldName) => {
    const host =
      isHostName(`${entered}.a`) && !entered.includes(".") ? `${entered}.${domain}` : asciiName(entered);
    const name = host === domain ? "@" : host.slice(0, -domain.length - 1);
    if (!isHostName(host)) errors.push([fieldName, `“${entered}” is not a valid host name.`]);
    else if (`.${host}`.endsWith(`.${domain}`) && !records.some(([owner]) => owner === name)) {
      hosts.push(host);
      if (!addresses(host).length) errors.push([host, `Enter an address for ${host}.`]);
      addAddresses(name, addresses(host), host);
    }
    return `${host}.`;
  };
  if (web.length === 1 && isHostName(asciiName(web[0])))
    records.push(["www", "CNAME", target(web[0], "web")]);
  else if (web.length) {
    addAddresses("@", web, "web");
    records.push(["www", "CNAME", `${domain}.`]);
  }
  const mailAddresses = mail.filter((item) => /^[\d.]+$|:/.test(item));
  addAddresses("mail", mailAddresses, "mail");
  const mailHosts = mail.filter((item) => !mailAddresses.includes(item)).map((item) => target(item, "mail"));
  const exchanges = [...(mailAddresses.length ? [`mail.${domain}.`] : []), ...mailHosts];
  records.push(...exchanges.map((host, index) => ["@", "MX", `${10 * (index + 1)} ${host}`]));
  if (!mail.length) records.push(["@", "MX", "0 ."]); // Null MX (RFC 7505).
  records.push(["@", "TXT", mail.length ? "v=spf1 mx -all" : "v=spf1 -all"]);
  records.push(...servers.map((item) => ["@", "NS", target(item, "servers")]));
  return { records, hosts, errors };
}

export async function guidedSetup({ signal, go, zones }) {
  const defaults = await defaultNameServers(zones, signal);
  const members = memberAddresses();
  const draft = loadFormDraft("new-zone");
  const text = (name, value, more) => input({ class: "mono", value: draft[name] ?? value, ...more });
  const controls = {
    domain: text("domain", "", { class: null, required: true, autofocus: true }),
    web: text("web"),
    mail: text("mail"),
    servers: text("servers", defaults.names.join(", ")),
  };
  const sign = input({ type: "checkbox", checked: draft.sign ?? true });
  const preview = h("div");
  const hostFields = h("div");
  const webHint = h("span");
  const create = h("button", { type: "submit", class: "primary" });

  const domain = () => asciiName(controls.domain.value).replace(/^www\.(?=.*\.)/, "");
  const currentPlan = () => {
    const name = domain() || "your-domain.example";
    const own = (members.length ? members.slice(0, 3) : [""]).map((_, index) => `ns${index + 1}.${name}`);
    const [web, mail, servers] = ["web", "mail", "servers"].map((item) => splitList(controls[item].value));
    const addresses = (host) => {
      controls[host] ??= text(host, members[own.indexOf(host)]);
      return splitList(controls[host].value);
    };
    controls.servers.placeholder = own.join(", ");
    return planRecords({ domain: name, web, mail, servers: servers.length ? servers : own }, addresses);
  };
  const draw = () => {
    const { records, hosts } = currentPlan();
    const name = toUnicode(domain());
    setText(create, `Create ${name || "the zone"}`);
    const addressHint = name ? `Used for ${name} and www.${name}.` : "For example, 192.0.2.80.";
    const isNamed = isHostName(asciiName(controls.web.value));
    setText(webHint, isNamed ? HINTS.webHostName : `${addressHint} Leave empty if there is no website.`);
    const hostsToShow = name ? [...new Set(hosts)] : [];
    const hostField = (host) => {
      const isMemberAddress = members.includes(controls[host].value);
      controls[host].field ??= field(
        `IP address of ${toUnicode(host)}`,
        controls[host],
        isMemberAddress && HINTS.memberAddress,
      );
      return controls[host].field;
    };
    redraw(hostFields, hostsToShow, () => hostsToShow.map(hostField));
    const privateAddress = records.find(([, type, value]) => type.startsWith("A") && isPrivate(value))?.[2];
    show(preview, [
      h("h2", null, "Preview"),
      table("Records of the new zone", COLUMNS, records),
      name &&
        privateAddress &&
        note(badge("warn", `${privateAddress} is a private address and is not reachable from the internet.`)),
      controls.mail.value && note(HINTS.spf),
      note("@ is the zone apex (the domain itself). You can edit all records later."),
    ]);
  };

  const run = async () => {
    const { records, errors } = currentPlan();
    const name = domain();
    if (!/^[\w./-]+$/.test(name) || addressType(name))
      errors.unshift(["domain", "Enter a domain name, such as bakery.example."]);
    if (errors.length) throw fieldError(controls[errors[0][0]], errors[0][1]);
    const nameservers = records.filter(([, type]) => type === "NS").map(([, , host]) => host);
    const sets = records.map(([owner, type, value]) => ({ name: owner, type, ttl: TTL_S, data: [value] }));
    const request = { name, nameservers, records: sets.filter(({ type }) => type !== "NS") };
    const created = await send("POST", "/v1/zones", request).catch((error) => {
      if (error.status === 409 || error.body?.rule === "name") error.control = controls.domain;
      rethrowWithoutCliHint(error);
    });
    saveFormDraft("new-zone");
    notify(`Created ${toUnicode(name)}.`);
    const warn = ({ message }) => notify(`Could not sign ${name}. ${message}`, { kind: "warn" });
    if (sign.checked) await signZone(created).catch(warn);
    go(zonePage(created.name, "/registrar"));
  };
  const fields = [
    field("Domain name", controls.domain),
    field("Web server address", controls.web, webHint),
    field("Mail server", controls.mail, HINTS.mail),
    field("Name servers", controls.servers, defaults.hint ?? HINTS.servers),
    hostFields,
    labelledCheck("Enable DNSSEC", sign),
  ];
  const formElement = form(fields, create, run);
  formElement.addEventListener("input", () => {
    draw();
    const entered = Object.entries(controls).map(([name, { value }]) => [name, value]);
    const shown = Object.fromEntries(entered.filter(([name]) => controls[name].isConnected));
    saveFormDraft("new-zone", { ...shown, sign: sign.checked });
  });
  draw();
  return [formElement, preview];
}
