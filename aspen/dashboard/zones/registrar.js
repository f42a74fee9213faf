// The Registrar setup page, which lists the name servers, glue records and DS record for a delegation. A
// reverse zone has no registrar: the provider of its addresses delegates it. Nor has a private zone.

import { json } from "../api.js";
import { keepCurrent } from "../current.js";
import { breadcrumbs, h, heading, loadingState, note, redraw, show } from "../dom.js";
import { stripDot } from "../format.js";
import { live } from "../live.js";
import { isPrivate, zonePage, zoneRoute } from "./hosts.js";
import { parseInput } from "./parse.js";
import { toUnicode } from "./records/names.js";
import { mount as signing } from "./signing.js";
import { copyableFields } from "./steps.js";
import { callout, delegationTitle, isPrivateZone } from "./wording.js";

const REFRESH_MS = 4_000;
const IMPORTED_NS_WARNING = [
  "These name servers were imported.",
  "If they belong to your previous provider, change the NS records first.",
];

/** List the problems that would break the delegation, in one box that is easy to pass to an administrator. */
function delegationWarnings(servers, fields) {
  const port = live.status?.dns?.port ?? 53;
  const privateAddress = fields.map(([, value]) => value).find(isPrivate);
  const problems = [
    privateAddress && `${privateAddress} is not reachable from the internet.`,
    port !== 53 && `Port 53 must be forwarded to this node’s port ${port}.`,
    servers.length < 2 && "Most registrars require a second name server (a member or a secondary).",
  ].filter(Boolean);
  return problems.length > 0 && callout("warn", "Check with your administrator first.", problems.join(" "));
}

function privateInstructions(name) {
  return [
    h("h2", null, "No delegation needed"),
    h("p", null, `${name} is a private zone. Have your resolvers forward it to the cluster.`),
  ];
}

/** Explain how resolvers come to use the reverse zone of a network. */
function reverseInstructions(network, fields) {
  if (isPrivate(network.split("/")[0]))
    return [
      h("h2", null, "No delegation needed"),
      h("p", null, `${network} is a private network. Have your resolvers forward this zone to the cluster.`),
    ];
  const isClassless = /\.\d+\/(2[5-9]|3\d)$/.test(network);
  return [
    h("h2", null, "Name servers"),
    h("p", null, `Ask the provider or registry that assigned ${network} to delegate the zone to:`),
    copyableFields(fields),
    isClassless && note("The provider must also add a CNAME record for each address (RFC 2317)."),
  ];
}

/** Return the name of the parent zone, if this cluster is its primary and the token may read it. */
async function findParentZone(name, signal) {
  const path = `/v1/zones?for=${encodeURIComponent(name.replace(/^(\\.|[^.])*\./, "") || ".")}`;
  const { zones } = await json(path, { signal }).catch((error) =>
    error.status === 403 ? {} : Promise.reject(error),
  );
  return zones?.find((item) => item.name !== name && !item.secondary)?.name;
}

/** An origin can be signed without having a zone. For any other name, this fails like a missing zone. */
async function mountOrigin(root, originName, { signal, go }) {
  const { zone: name } = await json(zoneRoute(originName, "/dnssec"), { signal });
  const panel = h("div");
  show(root, heading(`DNSSEC of ${toUnicode(stripDot(name))}`, "The origin of services and pkarr keys."), panel);
  return signing(panel, { zone: { name, settings: { views: [] } }, signal, reload: () => go(location.hash) });
}

async function readDelegation(zoneName, signal) {
  const zone = await json(zoneRoute(zoneName), { signal });
  const read = async (owner, ...types) => {
    const { records } = await json(zoneRoute(zoneName, `/records?name=${encodeURIComponent(owner)}`), {
      signal,
    });
    return records.filter(({ type }) => types.includes(type)).flatMap((set) => set.data);
  };
  const servers = await read("@", "NS");
  const fields = [];
  for (const [index, host] of servers.entries()) {
    const glue = `.${host}`.endsWith(`.${zone.name}`) ? await read(host, "A", "AAAA") : [];
    fields.push(
      [`Server ${index + 1}`, stripDot(host)],
      ...glue.map((item) => [`Address ${index + 1}`, item]),
    );
  }
  const parentZone = await findParentZone(zone.name, signal);
  const [{ network }] = (await parseInput({ zone: zone.name }, signal)).zones;
  return { servers, fields, parentZone, network, isPresigned: zone.presigned, isInternal: isPrivateZone(zone) };
}

function instructions(name, { servers, fields, parentZone, network, isPresigned, isInternal }, query) {
  const parentNotice = () => [
    h("h2", null, network ? "No provider is involved" : "No registrar setup needed"),
    h(
      "p",
      null,
      `${name} is a subdomain of `,
      h("a", { href: zonePage(parentZone) }, toUnicode(stripDot(parentZone))),
      ", which this cluster hosts.",
    ),
  ];
  const registrarInstructions = [
    h("h2", null, "Name servers"),
    query.has("imported") && callout("warn", ...IMPORTED_NS_WARNING),
    h("p", null, `Sign in to the registrar of ${name} and enter these name servers:`),
    copyableFields(fields),
    fields.length > servers.length &&
      note("Registrars call these addresses “glue records” or “host records”."),
    !isPresigned &&
      note("If the registrar has a DS record from a previous provider, remove it two days beforehand."),
    delegationWarnings(servers, fields),
  ];
  const publicInstructions = network ? reverseInstructions(network, fields) : registrarInstructions;
  if (parentZone) return parentNotice();
  return isInternal ? privateInstructions(name) : publicInstructions;
}

export async function mount(root, zoneName, { signal, go, query }) {
  const zone = await json(zoneRoute(zoneName), { signal, allowedStatuses: [404] });
  if (zone.error) return mountOrigin(root, zoneName, { signal, go });
  const name = toUnicode(stripDot(zone.name));
  const page = zonePage(zone.name);
  const panel = h("div", { class: "step" }, loadingState());
  const dnssecPanel = h("div");
  const recordsLink = h("a", { class: "button", href: page }, "View records");
  const top = [
    breadcrumbs(["Zones", "#/zones"], [name, page]),
    heading(delegationTitle(zone), null, recordsLink),
  ];
  show(root, top, h("div", { class: "halves" }, h("div", null, panel), dnssecPanel));
  keepCurrent(panel, {
    what: "the name servers",
    read: () => readDelegation(zoneName, signal),
    draw: (delegation) => redraw(panel, delegation, () => instructions(name, delegation, query)),
    signal,
    intervalMs: REFRESH_MS,
  });
  return signing(dnssecPanel, { zone, signal, reload: () => go(location.hash), isBrief: true });
}
