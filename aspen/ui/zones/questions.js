// A new zone from three questions. Its records appear beside them.

import { json, send } from "../api.js";
import { tell } from "../changes.js";
import { badge, h, note, redraw, setText, show, table } from "../dom.js";
import { check, field, form, input, mistake } from "../form.js";
import { bare } from "../format.js";
import { addressType, asciiName, entries, isHostName, isPrivate, memberAddresses } from "./hosts.js";
import { zonePage, zoneRoute } from "./hosts.js";
import { keep, kept } from "./kept.js";
import { inLetters } from "./records/names.js";
import { sign as signZone } from "./signing.js";
import { plainly } from "./wording.js";

const TTL_S = 3_600;
const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"]];
const HINTS = {
  named: "A name serves only www: the domain itself needs an address.",
  mail: "A name or an address. Without one, others are told that the domain has no mail.",
  servers: "The names by which the internet finds Aspen. Leave it empty to use those shown.",
  own: "Aspen’s public address. Whoever runs Aspen knows it.",
  spf: "The TXT record (SPF) lets only your mail server send for you. Its provider may name another text.",
};

/** The cluster's default name servers, or else those of the zone that was changed last. */
async function usualServers(zones, signal) {
  const { nameservers } = await json("/v1/zone-defaults", { signal });
  if (nameservers.length) return { names: nameservers.map(bare), like: "This cluster’s usual ones." };
  const own = (await zones()).filter((each) => !each.follows);
  for (const { name } of own.sort((a, b) => b.changed_at_ms - a.changed_at_ms).slice(0, 2)) {
    const { records } = await json(zoneRoute(name, "/records?name=@&type=NS"), { signal });
    const names = records.flatMap((set) => set.data.map(bare));
    if (names.every(isHostName)) return { names, like: `The same as for ${bare(name)}.` }; // a catalog's aren't
  }
  return { names: [] };
}

/** The `[name, type, value]` for the answers, the hosts in the zone that need an address, and the `[question, what is
    wrong]`. `addresses(host)` is what was typed for such a host. */
function plan({ domain, web, mail, servers }, addresses) {
  const [records, hosts, wrong] = [[], [], []];
  const point = (name, typed, question) => {
    for (const each of typed)
      if (addressType(each)) records.push([name, addressType(each), each]);
      else wrong.push([question, `“${each}” is not an address such as 192.0.2.80.`]);
  };
  const target = (typed, question) => {
    const host = isHostName(`${typed}.a`) && !typed.includes(".") ? `${typed}.${domain}` : asciiName(typed);
    const name = host === domain ? "@" : host.slice(0, -domain.length - 1);
    if (!isHostName(host)) wrong.push([question, `“${typed}” is not a name such as host.example.net.`]);
    else if (`.${host}`.endsWith(`.${domain}`) && !records.some(([owner]) => owner === name)) {
      hosts.push(host);
      if (!addresses(host).length) wrong.push([host, `${host} needs an address.`]);
      point(name, addresses(host), host);
    }
    return `${host}.`;
  };
  if (web.length === 1 && isHostName(asciiName(web[0])))
    records.push(["www", "CNAME", target(web[0], "web")]);
  else if (web.length) (point("@", web, "web"), records.push(["www", "CNAME", `${domain}.`]));
  const addressed = mail.filter((each) => /^[\d.]+$|:/.test(each));
  point("mail", addressed, "mail");
  const named = mail.filter((each) => !addressed.includes(each)).map((each) => target(each, "mail"));
  const exchanges = [...(addressed.length ? [`mail.${domain}.`] : []), ...named];
  records.push(...exchanges.map((host, at) => ["@", "MX", `${10 * (at + 1)} ${host}`]));
  if (!mail.length) records.push(["@", "MX", "0 ."]); // RFC 7505
  records.push(["@", "TXT", mail.length ? "v=spf1 mx -all" : "v=spf1 -all"]);
  records.push(...servers.map((each) => ["@", "NS", target(each, "servers")]));
  return { records, hosts, wrong };
}

export async function questions({ signal, go, zones }) {
  const [usual, members, draft] = [await usualServers(zones, signal), memberAddresses(), kept("new-zone")];
  const text = (name, value, more) => input({ class: "mono", value: draft[name] ?? value, ...more });
  const controls = {
    domain: text("domain", "", { class: null, required: true, autofocus: true }),
    web: text("web"),
    mail: text("mail"),
    servers: text("servers", usual.names.join(", ")),
  };
  const sign = input({ type: "checkbox", checked: draft.sign ?? true });
  const [preview, hostFields, webHint] = [h("div"), h("div"), h("span")];
  const create = h("button", { type: "submit", class: "primary" });

  const domain = () => asciiName(controls.domain.value).replace(/^www\.(?=.*\.)/, "");
  const planned = () => {
    const name = domain() || "your-domain.example";
    const own = (members.length ? members.slice(0, 3) : [""]).map((_, at) => `ns${at + 1}.${name}`);
    const [web, mail, servers] = ["web", "mail", "servers"].map((each) => entries(controls[each].value));
    const addresses = (host) => {
      controls[host] ??= text(host, members[own.indexOf(host)]);
      return entries(controls[host].value);
    };
    controls.servers.placeholder = own.join(", ");
    return plan({ domain: name, web, mail, servers: servers.length ? servers : own }, addresses);
  };
  const draw = () => {
    const [{ records, hosts }, name] = [planned(), inLetters(domain())];
    setText(create, `Create ${name || "the zone"}`);
    const both = name ? `For ${name} and www.${name}.` : "Such as 192.0.2.80.";
    const isNamed = isHostName(asciiName(controls.web.value));
    setText(webHint, isNamed ? HINTS.named : `${both} Leave it empty if there is none.`);
    const asked = name ? [...new Set(hosts)] : [];
    const hostField = (host) => {
      const isOwn = members.includes(controls[host].value);
      controls[host].field ??= field(`Address of ${inLetters(host)}`, controls[host], isOwn && HINTS.own);
      return controls[host].field;
    };
    redraw(hostFields, asked, () => asked.map(hostField));
    const hidden = records.find(([, type, value]) => type.startsWith("A") && isPrivate(value))?.[2];
    show(preview, [
      h("h2", null, "What will be written"),
      table("Records of the new zone", COLUMNS, records),
      name && hidden && note(badge("warn", `${hidden} is a private address: the internet can’t reach it.`)),
      controls.mail.value && note(HINTS.spf),
      note("@ is the domain itself. You can change all of it later."),
    ]);
  };

  const run = async () => {
    const [{ records, wrong }, name] = [planned(), domain()];
    if (!/^[\w./-]+$/.test(name) || addressType(name))
      wrong.unshift(["domain", "Type a domain such as bakery.example."]);
    if (wrong.length) throw mistake(controls[wrong[0][0]], wrong[0][1]);
    const nameservers = records.filter(([, type]) => type === "NS").map(([, , host]) => host);
    const sets = records.map(([owner, type, value]) => ({ name: owner, type, ttl: TTL_S, data: [value] }));
    const wanted = { name, nameservers, records: sets.filter(({ type }) => type !== "NS") };
    const made = await send("POST", "/v1/zones", wanted).catch((error) => {
      if (error.status === 409 || error.body?.rule === "name") error.control = controls.domain;
      plainly(error);
    });
    keep("new-zone");
    tell(`Created ${inLetters(name)}.`);
    const warn = ({ message }) => tell(`${name} isn’t signed yet. ${message}`, { kind: "warn" });
    if (sign.checked) await signZone(made).catch(warn);
    go(zonePage(made.name, "/registrar"));
  };
  const fields = [
    field("Your domain", controls.domain),
    field("Address of your web server", controls.web, webHint),
    field("Mail server", controls.mail, HINTS.mail),
    field("Name servers", controls.servers, usual.like ?? HINTS.servers),
    hostFields,
    check("Protect it against forged answers (DNSSEC)", sign),
  ];
  const asking = form(fields, create, run);
  asking.addEventListener("input", () => {
    draw();
    const typed = Object.entries(controls).map(([name, { value }]) => [name, value]);
    const shown = Object.fromEntries(typed.filter(([name]) => controls[name].isConnected));
    keep("new-zone", { ...shown, sign: sign.checked });
  });
  draw();
  return [asking, preview];
}
