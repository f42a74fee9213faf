// Describes the steps of enabling DNSSEC, rolling over a key, and disabling DNSSEC (`steps` in GET …/dnssec).

import { button } from "../changes.js";
import { aside, badge, copyButton, detailList, h, note } from "../dom.js";
import { stripDot, toSentence } from "../format.js";
import { isReverseZone } from "./hosts.js";
import { formatRelativeTime, isPrivateZone, wordedFor } from "./wording.js";

const ALGORITHMS = {
  8: "RSA with SHA-256",
  10: "RSA with SHA-512",
  13: "ECDSA P-256 with SHA-256",
  14: "ECDSA P-384 with SHA-384",
  15: "Ed25519",
};
/** The title of each stage, optionally followed by its title once completed. */
const TITLES = {
  settle: ["Wait for unsigned answers to expire from caches", "Unsigned answers have expired from caches"],
  join: ["Add the DS record at your registrar", "The DS record is published"],
  presign: ["Sign with the new key as well", "The new key is generated"],
  publish: ["Publish the new key", "The new key is published"],
  submit: ["Replace the DS record at your registrar", "The new DS record is published"],
  resign: ["Wait for old signatures to expire from caches"],
  withdraw: ["Wait for the old key to expire from caches"],
  leave: ["Remove the DS record at your registrar"],
};
const REGISTRAR_INSTRUCTIONS = {
  join: "add this DS record:",
  submit: "replace the old DS record with this one:",
  leave: "remove the DS record.",
};

const p = (...text) => h("p", null, text);

/** Render `[label, value, explanation]` fields, each with a Copy button. */
export function copyableFields(fields, ...below) {
  const pair = ([label, value, explanation]) => {
    const shown = h("span", { class: "mono" }, value, explanation && aside(explanation));
    return [label, [shown, copyButton(value, label.toLowerCase(), "small")]];
  };
  return h("div", { class: "to-copy" }, detailList(fields.map(pair)), below);
}

function dsFields({ zone, ds, dnskey }) {
  const [tag, algorithm, type, ...digest] = ds.split(" ");
  const [flags, , , ...key] = dnskey.split(" ");
  const other = (label, text, what) => h("span", null, label, copyButton(text, what));
  const fields = [
    ["Key tag", tag],
    ["Algorithm", algorithm, ALGORITHMS[algorithm]],
    ["Digest type", type, "SHA-256"],
    ["Digest", digest.join("")],
  ];
  const line = other("Full DS record:", `${zone} IN DS ${ds}`, "the full DS record");
  const publicKey = other(`Public key (DNSKEY, flags ${flags}):`, key.join(""), "the public key");
  return copyableFields(fields, h("p", { class: "note" }, line, publicKey));
}

/** Say what to do with the DS record while no step asks for it. */
function dsAdvice({ steps, parent }, zone) {
  if (parent) return `Aspen maintains this record in ${stripDot(parent)}.`;
  const isEarly = steps.some(({ stage, state }) => state === "later" && stage in REGISTRAR_INSTRUCTIONS);
  if (!isEarly) return wordedFor(zone, "This is the record that your registrar needs.");
  return badge("warn", wordedFor(zone, "Don’t give this record to your registrar until a step asks for it."));
}

/** Render the DS record with its own heading, unless there is none or the current step shows it. */
export function dsSection(status, zone) {
  if (!status.ds || status.steps.some((step) => needsRegistrar(step, status))) return null;
  const content = [p(dsAdvice(status, zone)), dsFields(status)];
  return h("section", { class: "step", "aria-label": "DS record" }, h("h2", null, "DS record"), content);
}

/** Return true if the step requires a change at the registrar. */
export function needsRegistrar(step, { parent }) {
  return step.state === "now" && step.stage in REGISTRAR_INSTRUCTIONS && !step.until_ms && !parent;
}

function describeParentProblem({ parent_problem: problem, parent_server: server, waits_for: waitsFor }) {
  if (problem === "no-servers") return "Its name servers can’t be found.";
  const article = !server || server === "the resolver" ? "" : "the server ";
  if (problem === "no-ds") return toSentence(`${article}${stripDot(server)} doesn’t have the DS record`);
  return waitsFor && toSentence(article + waitsFor);
}

function whereToChangeDs(zone) {
  if (isPrivateZone(zone)) return "In the parent zone, or in the trust anchors of your resolvers, ";
  if (isReverseZone(zone.name)) return "Ask the provider of these addresses to ";
  return `Sign in to the registrar of ${stripDot(zone.name)}, open its DNSSEC settings, and `;
}

/**
 * Describe the current step. `actions` is `{checkParent, confirmDs, confirmKey, checkedAt}`, or false if the
 * zone is read-only.
 */
function describeCurrentStep(step, status, actions, zone) {
  const { stage, until_ms: until, waits_for: waitsFor } = step;
  const checkButton =
    actions && button("Check now", actions.checkParent, { class: "small", "data-key": "check-parent" });
  const lastChecked = actions.checkedAt ? ` Last checked ${formatRelativeTime(actions.checkedAt)}. ` : " ";
  const waitNotice = (kind, title, text) =>
    h("div", { class: "callout" }, p(badge(kind, title), lastChecked, text), checkButton);
  const confirmButton = (label, work) => actions && button(label, work, { class: "plain" });
  const confirmDsButton =
    stage !== "leave" && confirmButton("Confirm that the DS record is published…", actions.confirmDs);
  if (needsRegistrar(step, status)) {
    const isUnreachable = ["no-servers", "unreachable"].includes(step.parent_problem);
    const title = isUnreachable
      ? "Can’t query the parent zone."
      : wordedFor(zone, "Waiting for your registrar.");
    return [
      p(whereToChangeDs(zone), REGISTRAR_INSTRUCTIONS[stage]),
      status.ds && dsFields(status),
      stage === "join" &&
        !isPrivateZone(zone) &&
        note("If you are migrating the domain, wait two days after changing its name servers."),
      waitNotice(
        status.chain?.state === "bogus" ? "bad" : "warn",
        title,
        `${describeParentProblem(step)} Aspen will check again within an hour.`,
      ),
      confirmDsButton,
    ];
  }
  if (stage in REGISTRAR_INSTRUCTIONS && !until)
    return p(`Aspen updates the DS record in ${stripDot(status.parent)} once that zone is signed.`);
  if (step.parent_problem)
    return [
      waitNotice("warn", "The parent zone must confirm its change again.", describeParentProblem(step)),
      confirmDsButton,
    ];
  const other =
    stage === "publish" &&
    !until &&
    confirmButton("Confirm that the server has the new key", actions.confirmKey);
  if (waitsFor) return [waitNotice("warn", "Waiting for another server.", toSentence(waitsFor)), other];
  const waitText = until ? `Waiting until ${formatRelativeTime(until)}. ` : "Determining how long to wait. ";
  if (stage in REGISTRAR_INSTRUCTIONS)
    return p("The parent zone is updated, but the old DS record may still be cached. ", waitText);
  if (status.chain?.state === "bogus") return p(waitText);
  if (stage !== "settle" || status.parent || status.chain?.state === "secure") return p(waitText, "No action is needed.");
  if (status.keys.some((key) => !key.since_ms))
    return p(
      waitText,
      wordedFor(zone, `If your registrar already has a DS record for key ${status.key_tag}, `),
      "leave it in place.",
    );
  const answer = actions.checkedAt
    ? "The parent zone was unreachable, or didn’t confirm that this domain is new."
    : "Aspen can check the parent zone to see whether this domain is new.";
  return [
    p(
      waitText,
      "Adding the DS record earlier would make validation fail for some resolvers.",
    ),
    actions && !isPrivateZone(zone) && waitNotice("off", "A new domain can skip this wait.", answer),
  ];
}

/** Summarize the state on which a user's decision about the zone's signing depends. */
export function describeState({ signed, key_tag: keyTag, denial, steps }) {
  if (!signed) return ["Disabled"];
  const current = steps.filter(({ state }) => state === "now").map(({ stage }) => TITLES[stage][0]);
  return [`Signed with key ${keyTag}`, denial.toUpperCase(), ...current];
}

/** Return all steps as `{state, title, body}`. */
export function describeSteps(status, actions, zone) {
  const steps = status.steps.map((step) => ({
    state: step.state,
    title: wordedFor(zone, TITLES[step.stage].at(step.state === "done" ? -1 : 0)),
    body: step.state === "now" && describeCurrentStep(step, status, actions, zone),
  }));
  const [{ stage }] = status.steps;
  if (stage === "leave") return [...steps, { state: "later", title: "Done: the zone is unsigned" }];
  if (stage !== "settle") return [...steps, { state: "later", title: "Done: the old key is removed" }];
  const needsParent = status.needs_signed_parent;
  const isBogus = status.chain?.state === "bogus";
  const state = steps.at(-1).state === "done" && !needsParent && !isBogus ? "done" : "later";
  const parentAdvice = needsParent ? `Sign the parent zone ${stripDot(status.parent)} as well. ` : "";
  const renewalNote = note(parentAdvice, "Signatures are renewed automatically.");
  return [
    {
      state: "done",
      title: "All records are signed",
      body: note("New records are signed as you save them."),
    },
    ...steps,
    { state, title: "Done: resolvers validate the zone", body: renewalNote },
  ];
}
