// New zone: from a few questions (questions.js), from a file, or from another server.

import { send } from "../api.js";
import { tell } from "../changes.js";
import { crumbs, empty, h, heading, loading, note, setText, show, tabLinks } from "../dom.js";
import { check, field, form, input, mistake, select } from "../form.js";
import { bare } from "../format.js";
import { mayWrite } from "../rights.js";
import { addressType, asciiName, withoutPort, zonePage } from "./hosts.js";
import { keep, kept } from "./kept.js";
import { questions } from "./questions.js";
import { bytesOf, Review } from "./review.js";

const WAYS = [
  ["A few questions", "#/zones/new", questions],
  ["A file", "#/zones/new/file", fromFile],
  ["Another server", "#/zones/new/server", fromServer],
];
const ALGORITHMS = ["sha256", "sha512", "sha384", "sha224", "sha1"].map((each) => `hmac-${each}`);

export async function mount(root, context) {
  const top = [crumbs(["Zones", "#/zones"]), heading("New zone")];
  if (!mayWrite("zone", "*")) return show(root, top, empty("This needs the right to write all zones"));
  const [, href, make] = WAYS.find(([, each]) => each === `#/zones/${context.rest}`) ?? WAYS[0];
  const halves = h("div", { class: "halves new-zone" }, loading());
  show(root, top, tabLinks("Where its records come from", WAYS, href), halves);
  show(halves, await make(context));
  return halves.querySelector("[autofocus]")?.focus();
}

/** A form whose button first shows the records that `source()` leads to, and then creates the zone. */
function importing(fields, source, go) {
  const submit = h("button", { type: "submit", class: "primary" });
  const label = (found) => setText(submit, found ? `Create ${review.source.zone}` : "Show the records");
  const review = new Review(label);
  const asking = form(fields, submit, async () => {
    if (!review.found) return review.look(await source());
    const made = await review.run();
    const name = made.zone ?? made.name;
    keep("new-copy");
    tell(`Created ${bare(name)}.`);
    return go(zonePage(name, made.follows ? "" : "/registrar?imported"));
  });
  const clear = () => review.clear(note("You see the records here before the zone is created."));
  asking.addEventListener("input", clear);
  clear();
  return [asking, h("div", null, h("h2", null, "What will be written"), review.element)];
}

/** The domain that a file is probably for: the owner of its SOA, its origin, or its own name. */
async function domainOf(file) {
  const start = (await file.slice(0, 65_536).text()).replace(/[\0\ufeff\ufffd]/g, ""); // UTF-16, too
  const named = /^([\w.-]+)\.\s[^;\r\n]*\bSOA\b/im.exec(start) ?? /^\$ORIGIN\s+([\w.-]+)\./im.exec(start);
  const own = file.name.replace(/^db\.|(\.(zone|db|txt|hosts|signed))+$/gi, "");
  return named?.[1] ?? (own.includes(".") ? bare(own) : "");
}

function fromFile({ go }) {
  const [file, domain] = [input({ type: "file", required: true }), input({ required: true })];
  const hint = "As BIND reads it. Most providers call it “Export”.";
  const fields = [field("Zone file", file, hint), field("Your domain", domain)];
  const source = async () => {
    const body = await bytesOf(file.files[0]);
    return { zone: asciiName(domain.value), part: "/import", query: { replace: false }, body };
  };
  let guess = "";
  file.addEventListener("change", async () => {
    if (!file.files.length) return;
    if ([guess, ""].includes(domain.value)) domain.value = guess = await domainOf(file.files[0]);
    if (domain.value) file.form.requestSubmit();
    else domain.focus();
  });
  return importing(fields, source, go);
}

function fromServer({ go }) {
  const draft = kept("new-copy");
  const domain = input({ required: true, value: draft.domain });
  const server = input({ class: "mono", required: true, value: draft.server });
  const [key, secret] = [input({ class: "mono" }), input({ type: "password" })];
  const algorithm = select(ALGORITHMS);
  const [once, follow] = [true, false].map((checked) => input({ type: "radio", name: "way", checked }));
  const ways = [
    check("Copy it once, and edit it here", once),
    check("Follow that server, and edit it there (secondary)", follow),
  ];
  const keyFields = [
    field("Name of the key", key, "A key that this cluster has needs no secret. Admins add new ones."),
    mayWrite("admin") && [field("Secret", secret), field("Algorithm", algorithm)],
  ];
  const fields = [
    field("Your domain", domain),
    field("Address of the other server", server, "Such as 192.0.2.9, or with a port: 192.0.2.9:5300."),
    h("fieldset", { "aria-label": "How to take the zone" }, ways),
    h("details", null, h("summary", null, "The server wants a key (TSIG)"), keyFields),
  ];
  for (const each of [domain, server])
    each.addEventListener("input", () => keep("new-copy", { domain: domain.value, server: server.value }));
  let added = null; // so that a mistyped secret can be corrected, but no other key is replaced
  const source = async () => {
    const [zone, address, name] = [asciiName(domain.value), server.value.trim(), key.value.trim()];
    if (!addressType(withoutPort(address))) throw mistake(server, "Type its address, not its name.");
    if (secret.value) {
      if (!name) throw mistake(key, "The secret needs the name of its key.");
      const path = `/v1/tsig-keys/${encodeURIComponent(name)}?replace=${added === name}`;
      await send("PUT", path, { algorithm: algorithm.value, secret: secret.value.trim() });
      added = name;
    }
    const from = name ? `${address}#${name}` : address;
    if (follow.checked) return { zone, part: "/primaries", query: {}, body: { primaries: [from] } };
    return { zone, part: "/import", query: { replace: false, from } };
  };
  return importing(fields, source, go);
}
