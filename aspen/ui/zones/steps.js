// The steps of signing, of a key's exchange, and of becoming unsigned, in words (`steps` of GET …/dnssec).

import { button } from "../changes.js";
import { aside, badge, copier, facts, h, note } from "../dom.js";
import { bare, sentence } from "../format.js";
import { when } from "./wording.js";

const ALGORITHMS = { 8: "RSA with SHA-256", 13: "ECDSA P-256 with SHA-256", 15: "Ed25519" };
/** The title of each stage, and the one it has when it is done. */
const TITLES = {
  settle: ["Caches forget the unsigned answers", "Caches have forgotten the unsigned answers"],
  join: ["Give this key to your registrar", "Your registrar has the key"],
  presign: ["The new key signs, too", "The new key is made"],
  publish: ["Resolvers learn the new key", "Resolvers know the new key"],
  submit: ["Give the new key to your registrar", "Your registrar has the new key"],
  resign: ["Caches forget the old key’s signatures"],
  withdraw: ["Caches forget the old key"],
  leave: ["Remove the key at your registrar"],
};
const AT_PARENT = { join: "and enter:", submit: "remove the old one, and enter:", leave: "and remove it." };
const BLIND = /doesn't answer|aren't found|has no address|doesn't serve/;

const p = (...text) => h("p", null, text);

/** `[label, value, what it means]`, each with a button that copies the value. */
export function toCopy(fields, ...below) {
  const pair = ([label, value, means]) => {
    const shown = h("span", { class: "mono" }, value, means && aside(means));
    return [label, [shown, copier(value, label.toLowerCase(), "small")]];
  };
  return h("div", { class: "to-copy" }, facts(fields.map(pair)), below);
}

export function keyFields({ zone, ds, dnskey }) {
  const [tag, algorithm, type, ...digest] = ds.split(" ");
  const [flags, , , ...key] = dnskey.split(" ");
  const other = (label, text, what) => h("span", null, label, copier(text, what));
  const fields = [
    ["Key tag", tag],
    ["Algorithm", algorithm, ALGORITHMS[algorithm]],
    ["Digest type", type, "SHA-256"],
    ["Digest", digest.join("")],
  ];
  const line = other("All in one line:", `${zone} IN DS ${ds}`, "all in one line");
  const whole = other(`The public key (DNSKEY, flags ${flags}):`, key.join(""), "the public key");
  return toCopy(fields, h("p", { class: "note" }, line, whole));
}

/** Whether a step waits for somebody to tell the registrar. */
export function needsRegistrar(step, { parent }) {
  return step.state === "now" && step.stage in AT_PARENT && !step.until_ms && !parent;
}

/** What the present step says. `actions` has `look`, `take(step)` and `askedAt`; readers have none. */
function present(step, status, actions) {
  const { stage, until_ms: until, waits_for: lacks } = step;
  const ask = actions && button("Ask now", actions.look, { class: "small", "data-key": "look" });
  const asked = actions.askedAt ? ` Asked ${when(actions.askedAt)}. ` : " ";
  const waits = (kind, title, text) =>
    h("div", { class: "outlook" }, p(badge(kind, title), asked, text), ask);
  const goOn = (why, name) =>
    actions && button(`${why}: go on`, () => actions.take(name), { class: "plain" });
  if (needsRegistrar(step, status)) {
    const title = BLIND.test(lacks) ? "Aspen can’t ask the registry." : "Waiting for your registrar.";
    const [server, fault] = lacks.split(/\.? (.*)/);
    const told = fault?.replace(/it$/, "the key").replace("'", "’");
    const seen = lacks && (server === "its" ? "Its servers aren’t found." : `The server ${server} ${told}.`);
    const where = `Sign in where you registered ${bare(status.zone)}, look for “DNSSEC” or “DS record”, `;
    return [
      p(where, AT_PARENT[stage]),
      status.ds && keyFields(status),
      stage === "join" && note("A domain that moves here: do this two days after changing its name servers."),
      waits(lacks.includes("refuse") ? "bad" : "warn", title, `${seen} Aspen asks again within an hour.`),
      BLIND.test(lacks) && stage !== "leave" && goOn("My registrar shows this key", "ds-seen"),
    ];
  }
  if (stage in AT_PARENT && !until)
    return p(`Aspen does this in ${bare(status.parent)}, once that is signed.`);
  const other = stage === "publish" && !until && goOn("It has the new key", "key-seen");
  if (lacks) return [waits("warn", "Waiting for another server.", sentence(lacks)), other];
  const ends = until ? `The wait lasts until ${when(until)}. ` : "Aspen is finding out how long to wait. ";
  if (stage in AT_PARENT) return p("That is done, but caches still have the old key. ", ends);
  if (stage !== "settle" || status.parent) return p(ends, "You needn’t do anything.");
  if (status.keys.some((key) => !key.since_ms))
    return p(ends, `If your registrar has key ${status.key_tag} already, leave it there.`);
  const answer = actions.askedAt
    ? "The registry wasn’t reached, or didn’t say that this one is new."
    : "Aspen can ask the registry whether this one is new.";
  return [
    p(ends, "Come back then for the key: entered earlier, it would lock some visitors out."),
    actions && waits("off", "A new domain needn’t wait.", answer),
  ];
}

/** All steps as `{state, title, body}`. */
export function stepsOf(status, actions) {
  const steps = status.steps.map((step) => ({
    state: step.state,
    title: TITLES[step.stage].at(step.state === "done" ? -1 : 0),
    body: step.state === "now" && present(step, status, actions),
  }));
  const [{ stage }] = status.steps;
  if (stage === "leave") return [...steps, { state: "later", title: "Done: the zone is unsigned" }];
  if (stage !== "settle") return [...steps, { state: "later", title: "Done: the old key is removed" }];
  const needsParent = status.next.includes("zone secure");
  const state = steps.at(-1).state === "done" && !needsParent ? "done" : "later";
  const rest = needsParent ? `Sign ${bare(status.parent)}, too. ` : "";
  const renewed = note(rest, "Signatures are renewed by themselves.");
  return [
    {
      state: "done",
      title: "All records are signed",
      body: note("New records are signed as you save them."),
    },
    ...steps,
    { state, title: "Done: resolvers refuse forged answers", body: renewed },
  ];
}
