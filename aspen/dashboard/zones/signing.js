// The DNSSEC tab, which enables signing and tracks its steps (steps.js). `isBrief` shows only the current
// step.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { announce, badge, detailList, h, loadingState, note, redraw, show } from "../dom.js";
import { field, input, labelledCheck } from "../form.js";
import { stripDot, toSentence } from "../format.js";
import { mayWriteIn } from "../rights.js";
import { save } from "../save.js";
import { splitList, zonePage, zoneRoute } from "./hosts.js";
import { describeState, describeSteps, dsSection, needsRegistrar } from "./steps.js";
import { callout, formatDay, formatRelativeTime, isPrivateZone, wordedFor } from "./wording.js";

const POLL_INTERVAL_MS = 10_000; // For each status, the node reads all signatures.
const SIGNING_TIMEOUT_MS = 1_800_000;
const INTRODUCTION =
  "Aspen signs all records and renews the signatures. You add one DS record at your registrar.";
export const NSEC3_LABEL = "Use NSEC3, which makes the zone’s contents harder to list";
/** Actions that require confirmation, as `[title, explanation, button label, request]`. */
const ROLLOVER = [
  "Roll over key",
  "The zone stays signed throughout. In a few hours, this page will show a new DS record for your registrar.",
  "Start rollover",
  ["POST", { step: "rollover" }],
];
const SWITCH_TO_NSEC3 = [
  "Switch to NSEC3",
  "Answers will reveal only hashes of the zone’s names. The zone stays signed, with the same DS record.",
  "Use NSEC3",
  ["POST", { policy: { denial: "nsec3" } }],
];
const SWITCH_TO_NSEC = [
  "Switch to NSEC",
  "Anyone will be able to list the zone’s names. The zone stays signed, with the same DS record.",
  "Use NSEC",
  ["POST", { policy: { denial: "nsec" } }],
];
const CONFIRM_DS = [
  "Confirm the DS record",
  "Aspen will stop waiting for the parent zone. Confirm only if it publishes this DS record and no old one. " +
    "Otherwise, resolvers may reject the zone.",
  "Confirm",
  ["POST", { step: "ds-seen" }],
];
const DISABLE = [
  "Disable DNSSEC",
  "First, you remove the DS record at your registrar. The zone stays signed while the DS may be cached.",
  "Start disabling",
  ["DELETE"],
];
const FORCE_DISABLE = [
  "Disable immediately",
  "Only do this if the DS record has been gone for two days. Otherwise, resolvers will reject the zone.",
  "Disable DNSSEC now",
  ["DELETE", undefined, "?force=true"],
];
const PARENTS_HINT =
  "Aspen asks these servers for the DS record, as in 192.0.2.1:53. If there are none, it finds them in DNS.";
const PAUSED = "The next step is paused until the cluster’s clock has settled.";
const UNSIGNED_ADVICE = " Remove that record at your registrar, or sign the zone with its key.";
const UNCHECKED =
  "Validators reject an unsigned zone if its parent has a DS record. Asking reveals the zone’s name.";
const BOGUS_ADVICE = " Unless another provider still serves the zone, remove that record, or replace it.";
/** The kind and text of the badge for each state of the chain of trust. */
const CHAIN_BADGES = {
  secure: ["well", "The chain of trust is secure."],
  insecure: ["off", "Insecure: validators treat this zone as unsigned."],
  bogus: ["bad", "Bogus: validators reject this zone."],
  unknown: ["off", "The chain of trust is unknown."],
};

function chainNotice({ chain, signed }, checkButton) {
  if (!chain) return checkButton && h("div", { class: "callout chain" }, h("p", null, UNCHECKED), checkButton);
  const { state, reason, since_ms: since } = chain;
  const advice = state === "bogus" && (signed ? BOGUS_ADVICE : UNSIGNED_ADVICE);
  const details = since ? `Since ${formatRelativeTime(since)}, ${reason}.` : toSentence(reason);
  const text = h("p", null, badge(...CHAIN_BADGES[state]), " ", details, advice);
  return h("div", { class: "callout chain" }, text, checkButton);
}

function denialFact({ denial, nsec3param }) {
  return denial && ["Denial of existence", denial === "nsec3" ? `NSEC3 (${nsec3param})` : "NSEC"];
}

function keyFacts(status) {
  const { keys, expires_at_ms: expires, renews_at_ms: renews } = status;
  const key = ({ tag, role, since_ms: since, lifetime_s: lifetimeS }) => {
    const label = role === "csk" ? "Key" : `Key (${role.toUpperCase()})`;
    const expiry = lifetimeS
      ? `expires ${formatDay(Math.max(Date.now(), since + lifetimeS * 1_000))}`
      : "no expiry";
    return [label, `${tag}, ${expiry}`];
  };
  const signatures = expires && ["Signatures", `valid until ${formatDay(expires)}`];
  const renewal = renews && ["Next renewal", formatDay(renews)];
  const parents = status.parent_servers?.length > 0 && ["Parent servers", status.parent_servers.join(", ")];
  return detailList([...keys.map(key), signatures, renewal, denialFact(status), parents]);
}

function stepList(status, steps) {
  const stepNumber = steps.findIndex(({ state }) => state === "now") + 1;
  const needsAction = status.steps.some((step) => needsRegistrar(step, status));
  const progress = needsAction
    ? `Step ${stepNumber} requires your action.`
    : `Step ${stepNumber} completes automatically.`;
  const item = ({ state, title, body }) =>
    h(
      "li",
      { class: `step ${state}`, "aria-current": state === "now" && "step" },
      h("h2", null, title),
      body,
    );
  const lead = h(
    "p",
    { class: "quiet" },
    "DNSSEC lets resolvers detect forged answers. ",
    stepNumber > 0 && progress,
  );
  return h("div", null, lead, h("ol", { class: "steps" }, steps.map(item)));
}

let justSigned = null;

/**
 * Sign a zone. The next DNSSEC view checks the parent zone, because a new domain can skip the initial wait.
 * Without `denial`, the zone keeps NSEC3 if it has used that before.
 */
export async function sign({ name }, denial) {
  await send("POST", zoneRoute(name, "/dnssec"), { policy: { denial } }, { timeoutMs: SIGNING_TIMEOUT_MS });
  justSigned = name;
}

export function mount(root, { zone, signal, reload, isBrief }) {
  const name = stripDot(zone.name);
  const route = zoneRoute(zone.name, "/dnssec");
  const advice = (text) => h("p", null, wordedFor(zone, text));
  let status;
  const currentStage = () => status?.steps.find(({ state }) => state === "now")?.stage;
  const fieldsOf = (seen) => ({ DNSSEC: describeState(seen), "Parent servers": seen.parent_servers });
  const subject = { kind: "signing", name: zone.name, read: () => json(route).then(fieldsOf) };
  /** Send a request, unless the fields of `edited` have changed since the user saw the status `seen`. */
  const change = (seen, edited, [method, body, part = ""]) =>
    save(subject, fieldsOf(seen), edited, (sendIfUnchanged) =>
      sendIfUnchanged(method, route + part, body, { timeoutMs: SIGNING_TIMEOUT_MS }),
    ).then(draw);
  // The zone header also shows the DNSSEC status, so reload the whole page.
  const done = (text) => {
    notify(text);
    return reload();
  };
  const checkParent = async () => {
    const stage = currentStage();
    const wasBogus = status.chain?.state === "bogus";
    const result = await send("POST", route, { step: "check-parent" }, { timeoutMs: SIGNING_TIMEOUT_MS });
    if (actions) actions.checkedAt = Date.now();
    draw(result);
    const notice = root.querySelector(".step .callout:has(button) p") ?? root.querySelector(".chain p");
    const isBogus = status.chain?.state === "bogus";
    if (currentStage() === stage && isBogus === wasBogus) announce(notice?.textContent ?? "Checked.");
    else if (!stage || isBogus || wasBogus) reload();
    else
      done(stage === "settle" ? "The domain is new, so you can add its DS record now." : "Step completed.");
  };
  async function confirmAndRun([title, explanation, action, request]) {
    const seen = status;
    const run = () => change(seen, { DNSSEC: title }, request);
    const options = { action, run, danger: title === FORCE_DISABLE[0], signal };
    if (await dialog(title, advice(explanation), options)) await reload();
  }
  async function editParents() {
    const seen = status;
    const servers = input({ class: "mono", value: seen.parent_servers?.join(", ") });
    const run = () => {
      const parents = splitList(servers.value);
      // Setting a policy also cancels the disabling of DNSSEC, so the state must be unchanged too.
      const edited = { DNSSEC: "Keep enabled", "Parent servers": parents };
      return change(seen, edited, ["POST", { policy: { parents } }]);
    };
    const content = field("Parent servers", servers, PARENTS_HINT);
    if (await dialog("Set parent servers", content, { action: "Save", run, signal }))
      await done("Saved the parent servers.");
  }
  const confirmButton = (choice) => button(`${choice[0]}…`, () => confirmAndRun(choice));
  const confirmDs = () => confirmAndRun(CONFIRM_DS);
  const confirmKey = async () => {
    await change(status, { DNSSEC: "Confirm the new key" }, ["POST", { step: "key-seen" }]);
    await done("Step confirmed.");
  };
  const actions = mayWriteIn(zone, "zone") &&
    !zone.secondary && { checkParent, confirmDs, confirmKey, checkedAt: 0 };
  const signWith = async (denial) => {
    await change(status, { DNSSEC: "Enable" }, ["POST", { policy: { denial } }]);
    justSigned = zone.name;
    await done(`Signed ${name}.`);
  };
  const enableForm = () => {
    const hadNsec3 = Boolean(status.had_nsec3);
    const usesNsec3 = h("input", { type: "checkbox", checked: hadNsec3 });
    const otherDenial = hadNsec3 ? "nsec" : "nsec3";
    const enable = () => signWith(usesNsec3.checked === hadNsec3 ? undefined : otherDenial);
    const submit = button("Enable DNSSEC", enable, { class: "primary" });
    return h("div", null, labelledCheck(NSEC3_LABEL, usesNsec3), h("p", { class: "buttons" }, submit));
  };
  const buttons = () => {
    if (!status.steps.length) return confirmButton(FORCE_DISABLE);
    if (currentStage() === "leave")
      return [button("Keep DNSSEC enabled", () => signWith()), confirmButton(FORCE_DISABLE)];
    const switchDenial = confirmButton(status.denial === "nsec3" ? SWITCH_TO_NSEC : SWITCH_TO_NSEC3);
    const setParents = button("Set parent servers…", editParents);
    return [!currentStage() && confirmButton(ROLLOVER), switchDenial, setParents, confirmButton(DISABLE)];
  };
  const content = () => {
    const scope = zone.catalog ? "all zones" : "this zone";
    const permissionText = `Changing DNSSEC requires write permission for ${scope}.`;
    const readOnlyReason = zone.secondary
      ? "A secondary zone can only be signed by its primary."
      : permissionText;
    const controls = () => (status.signed ? h("p", { class: "buttons" }, buttons()) : enableForm());
    const end = actions ? controls() : note("Read-only access. ", readOnlyReason);
    const block = (title, ...body) => h("div", { class: "step" }, h("h2", null, title), body);
    if (!status.signed) return block("DNSSEC is disabled", advice(INTRODUCTION), end);
    const ds = dsSection(status, zone);
    if (!status.steps.length) {
      const details = !isBrief && h("div", null, detailList([denialFact(status)]), end);
      return [block("Signed", h("p", null, status.next), details), ds];
    }
    const steps = describeSteps(status, actions, zone);
    const { title, body } = steps.find(({ state }) => state === "now") ?? steps.at(-1);
    const all = note(h("a", { href: zonePage(zone.name, "/signing") }, "All steps"));
    const isEarly = currentStage() === "settle" && !status.parent;
    if (isBrief) return [block(isEarly ? "The DS record is not ready yet" : title, body, all), ds];
    const side = block("Keys and signatures", keyFacts(status), end);
    return h("div", { class: "signing" }, h("div", null, stepList(status, steps), ds), side);
  };
  function draw(result) {
    status = result;
    const hasExpired = status.expires_at_ms > 0 && status.expires_at_ms < Date.now();
    const warnings = [...(status.warning_summaries ?? status.warnings), ...(hasExpired ? [status.next] : [])];
    const mayAsk = mayWriteIn(zone, "zone") && (status.chain || !isPrivateZone(zone));
    const checkButton = mayAsk && button("Ask the parent", checkParent, { class: "small" });
    const render = () => [
      warnings.map((warning) => callout("warn", toSentence(warning))),
      status.is_paused && callout("warn", PAUSED),
      !isBrief && chainNotice(status, checkButton),
      content(),
    ];
    redraw(root, [{ ...status, serial: 0 }, actions], render);
  }
  const drawAndCheckParent = (result) => {
    draw(result);
    if (justSigned === zone.name) root.querySelector('[data-key="check-parent"]')?.click();
    justSigned = null;
  };

  show(root, loadingState());
  keepCurrent(root, {
    what: "the DNSSEC status",
    read: () => json(route, { signal }),
    draw: drawAndCheckParent,
    signal,
    intervalMs: POLL_INTERVAL_MS,
  });
}
