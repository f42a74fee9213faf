// Signing of a zone: one button, and then its steps (steps.js). With `isBrief`, only the present step.

import { json, send } from "../api.js";
import { button, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { facts, failed, h, loading, note, redraw, say, show } from "../dom.js";
import { bare } from "../format.js";
import { mayWriteIn } from "../rights.js";
import { zonePage, zoneRoute } from "./hosts.js";
import { keyFields, needsRegistrar, stepsOf } from "./steps.js";
import { day, outlook, plain, plainly } from "./wording.js";

const AGAIN_MS = 20_000;
const PATIENCE_MS = 1_800_000;
const WHAT = "Aspen signs all records and renews the signatures. You give one key to your registrar.";
/** What asks first: its title, what it means, its button, and its request. */
const EXCHANGE = [
  "Exchange the key",
  "The zone stays protected. In some hours you give the new key to your registrar; this page says when.",
  "Begin the exchange",
  ["POST", { step: "rollover" }],
];
const STOP = [
  "Stop signing",
  "First you remove the key at your registrar. The zone stays signed until no cache has that key.",
  "Begin to stop",
  ["DELETE"],
];
const FORCE = [
  "Stop at once",
  "Do this only if your registrar has had no key (DS) for two days. Otherwise visitors are locked out.",
  "Stop signing now",
  ["DELETE", undefined, "?force=true"],
];

function keyFacts({ keys, expires_at_ms: expires, renews_at_ms: renews }) {
  const key = ({ tag, role, since_ms: since, lifetime_s: life }) => [
    role === "csk" ? "Key" : `Key (${role.toUpperCase()})`,
    `${tag}, ${life ? `until ${day(Math.max(Date.now(), since + life * 1_000))}` : "without an end"}`,
  ];
  const signatures = expires && ["Signatures", `valid until ${day(expires)}`];
  return facts([...keys.map(key), signatures, renews && ["Next renewal", day(renews)]]);
}

function stepList(status, steps) {
  const at = steps.findIndex(({ state }) => state === "now") + 1;
  const isYours = status.steps.some((step) => needsRegistrar(step, status));
  const left = isYours ? `One thing is left for you to do: step ${at}.` : `Step ${at} goes on by itself.`;
  const item = ({ state, title, body }) =>
    h(
      "li",
      { class: `step ${state}`, "aria-current": state === "now" && "step" },
      h("h2", null, title),
      body,
    );
  const lead = h("p", { class: "quiet" }, "Signed answers can’t be forged. ", at > 0 && left);
  return h("div", null, lead, h("ol", { class: "steps" }, steps.map(item)));
}

let justSigned = null;

/** Sign a zone. The page that shows its signing next asks the parent zone, since a new domain needn't wait. */
export async function sign({ name }) {
  await send("POST", zoneRoute(name, "/dnssec"), {}, { patience: PATIENCE_MS }).catch(plainly);
  justSigned = name;
}

export async function mount(root, { zone, signal, reload, isBrief }) {
  const [name, route] = [bare(zone.name), zoneRoute(zone.name, "/dnssec")];
  let status;
  const present = () => status?.steps.find(({ state }) => state === "now")?.stage;
  const change = (method, body, part = "") =>
    send(method, route + part, body, { patience: PATIENCE_MS }).then(draw, plainly);
  const done = (text) => (tell(text), reload()); // the zone's head says how signing stands, too
  const look = async () => {
    const [stage, found] = [present(), await send("POST", route, { step: "look" })];
    actions.askedAt = Date.now();
    draw(found);
    if (present() === stage) say(root.querySelector(".outlook:has(button) p")?.textContent ?? "Asked.");
    else done(stage === "settle" ? "The domain is new, so its key is ready." : "This step is done.");
  };
  const take = (step) => change("POST", { step }).then(() => done("Aspen goes on."));
  const actions = mayWriteIn(zone, "zone") && !zone.follows && { look, take, askedAt: 0 };
  const signing = () => sign(zone).then(() => done(`${name} is signed.`));
  const asking = ([title, means, action, request]) => {
    const options = { action, run: () => change(...request), danger: title === FORCE[0], signal };
    return button(`${title}…`, async () => (await dialog(title, h("p", null, means), options)) && reload());
  };
  const buttons = () => {
    if (!status.signed) return button(`Sign ${name}`, signing, { class: "primary" });
    if (!status.steps.length) return asking(FORCE);
    if (present() === "leave") return [button("Keep signing", signing), asking(FORCE)];
    return [!present() && asking(EXCHANGE), asking(STOP)];
  };
  const content = () => {
    const right = `Signing needs the right to write ${zone.catalog ? "all zones" : "it"}.`;
    const why = zone.follows ? "Only its primary can sign it." : right;
    const end = actions ? h("p", { class: "buttons" }, buttons()) : note("You may read this zone. ", why);
    const block = (title, ...body) => h("div", { class: "step" }, h("h2", null, title), body);
    if (!status.signed) return block("Protect it against forged answers (DNSSEC)", h("p", null, WHAT), end);
    const ds = status.ds && [h("p", null, "Your registrar needs this key (DS):"), keyFields(status)];
    if (!status.steps.length) return block("Signed", h("p", null, plain(status.next)), ds, !isBrief && end);
    const steps = stepsOf(status, actions);
    const { title, body } = steps.find(({ state }) => state === "now") ?? steps.at(-1);
    const all = note(h("a", { href: zonePage(zone.name, "/signing") }, "All steps"));
    const isEarly = present() === "settle" && !status.parent;
    if (isBrief) return block(isEarly ? "The key for your registrar comes later" : title, body, all);
    const side = block("Key and signatures", keyFacts(status), end);
    return h("div", { class: "signing" }, stepList(status, steps), side);
  };
  function draw(found) {
    status = found;
    const hasExpired = status.expires_at_ms > 0 && status.expires_at_ms < Date.now();
    const warnings = [...status.warnings, ...(hasExpired ? [status.next] : [])];
    const make = () => [warnings.map((each) => outlook("warn", plain(each))), content()];
    redraw(root, [{ ...status, serial: 0 }, actions], make);
  }
  const read = () => json(route, { signal }).then(draw);
  const begin = () => read().catch((error) => show(root, failed("The signing can’t be read", error, begin)));

  show(root, loading());
  // If this fails, the header's banner says why.
  const again = setInterval(() => !document.hidden && present() && read().catch(() => {}), AGAIN_MS);
  signal.addEventListener("abort", () => clearInterval(again));
  await begin();
  if (justSigned === zone.name) root.querySelector('[data-key="look"]')?.click();
  justSigned = null;
}
