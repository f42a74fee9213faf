// What to enter where a domain was registered: its name servers, and its key.

import { json } from "../api.js";
import { crumbs, h, heading, note, show } from "../dom.js";
import { bare } from "../format.js";
import { live } from "../live.js";
import { isPrivate, zonePage, zoneRoute } from "./hosts.js";
import { inLetters } from "./records/names.js";
import { mount as signing } from "./signing.js";
import { toCopy } from "./steps.js";
import { outlook, plainly } from "./wording.js";

const FOREIGN = [
  "These came with the import.",
  "If they are your old provider’s, change the NS records first.",
];

/** What keeps the internet from using these name servers, in one box: its reader may have to pass it on. */
function obstacles(servers, fields) {
  const [port, hidden] = [live.status?.dns?.port ?? 53, fields.map(([, value]) => value).find(isPrivate)];
  const found = [
    hidden && `The internet can’t reach ${hidden}.`,
    port !== 53 && `Port 53 must lead to this node’s port ${port}.`,
    servers.length < 2 && "Most registrars want a second name server (a member or a secondary).",
  ].filter(Boolean);
  return found.length > 0 && outlook("warn", "First ask whoever runs Aspen.", found.join(" "));
}

/** The zone of this cluster that a zone lies in, if the token may know it. */
async function zoneAbove(name, signal) {
  const path = `/v1/zones?for=${encodeURIComponent(name.replace(/^(\\.|[^.])*\./, "") || ".")}`;
  const { zones } = await json(path, { signal }).catch((error) =>
    error.status === 403 ? {} : plainly(error),
  );
  return zones?.find((each) => each.name !== name && !each.follows)?.name;
}

export async function mount(root, given, { signal, go, query }) {
  const zone = await json(zoneRoute(given), { signal });
  const [name, page] = [inLetters(bare(zone.name)), zonePage(zone.name)];
  const read = async (owner, ...types) => {
    const { records } = await json(zoneRoute(given, `/records?name=${encodeURIComponent(owner)}`), {
      signal,
    });
    return records.filter(({ type }) => types.includes(type)).flatMap((set) => set.data);
  };
  const [servers, fields] = [await read("@", "NS"), []];
  for (const [at, host] of servers.entries()) {
    const glue = `.${host}`.endsWith(`.${zone.name}`) ? await read(host, "A", "AAAA") : [];
    fields.push([`Server ${at + 1}`, bare(host)], ...glue.map((each) => [`Address ${at + 1}`, each]));
  }
  const key = h("div");
  const above = await zoneAbove(zone.name, signal);
  const inside = () => [
    h("h2", null, "No registrar is needed"),
    h(
      "p",
      null,
      `${name} lies in `,
      h("a", { href: zonePage(above) }, inLetters(bare(above))),
      ", a zone here.",
    ),
  ];
  const first = [
    h("h2", null, "Name servers"),
    query.has("imported") && outlook("warn", ...FOREIGN),
    h("p", null, `Sign in where you registered ${name}, look for “Name servers”, and enter:`),
    toCopy(fields),
    fields.length > servers.length && note("Registrars call the addresses “glue records” or “host names”."),
    !zone.presigned &&
      note("If the registrar lists a key (DS) of an earlier provider, remove that two days before."),
    obstacles(servers, fields),
  ];
  const onward = h("a", { class: "button", href: page }, "Go to the records");
  const top = [crumbs(["Zones", "#/zones"], [name, page]), heading("At your registrar", null, onward)];
  show(root, top, h("div", { class: "halves" }, h("div", { class: "step" }, above ? inside() : first), key));
  return signing(key, { zone, signal, reload: () => go(location.hash), isBrief: true });
}
