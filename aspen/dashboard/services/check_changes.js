// The dialogs that start, edit and end a health check. Each change is reviewed before it is saved.
//
// As in aspen/cli/service_checks.py, a name fails over through an ALIAS of the service. When the check ends,
// that ALIAS is replaced by ordinary records, so that the name keeps working.

import { json, send } from "../api.js";
import { diffList, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { h, note, setText } from "../dom.js";
import { fieldError } from "../form.js";
import { pluralize, stripDot, visibleText } from "../format.js";
import { conflictError, save } from "../save.js";
import { addressType, zoneRoute } from "../zones/hosts.js";
import { relativeName, toUnicode } from "../zones/records/names.js";
import { formatTtl } from "../zones/records/values.js";
import { splitView } from "../zones/views/names.js";
import { callout, findingSentence } from "../zones/wording.js";
import { CheckForm, WHEN_ALL_FAIL } from "./check_form.js";

const FIRST_RESULTS_WAIT_MS = 30_000;
const REQUEST_MARGIN_MS = 10_000;
const MAX_LISTED_FAILURES = 10;
const MAX_ALIAS_ADDRESSES = 100; // Of each type. Must match `ALIAS_SERVICE_ADDRESSES`.
const ADDRESS_TYPES = ["A", "AAAA"];
/** The titles of the findings about who sees the addresses. Others may only mean that the service is new. */
const AUDIENCE_WARNINGS = {
  "alias-publishes": "The name publishes a hidden service.",
};

export const checkRoute = (service) => `/v1/checks/${encodeURIComponent(service)}`;
export const checkPage = (service) => `#/services/${service}`;
export const displayName = (name) => toUnicode(stripDot(name));
const seconds = (ms) => `${ms / 1_000}\u00a0s`;
/** What a conflict calls the fields of a check. The others keep their names in the API. */
const LABELS = { addresses: "Address", backups: "Backup", check: "Check", served: "In DNS", aliases: "ALIAS" };
const listFormat = new Intl.ListFormat("en-GB");

/** Describe the settings of a check other than its addresses, as `[name, value]` pairs. */
export function describeCheck(config) {
  const via = Object.entries(config.via).map((pair) => pair.join(" is checked at "));
  return [
    ["Check", visibleText(config.check)],
    config.contains && ["Must contain", visibleText(config.contains)],
    config.insecure && ["Certificate", "Not verified"],
    via.length > 0 && ["Other addresses", via.join(", ")],
    ["Interval", seconds(config.every_ms)],
    config.timeout_ms > 0 && ["Timeout", seconds(config.timeout_ms)],
    ["Leaves after", pluralize(config.failures, "failure")],
    ["Returns after", pluralize(config.successes, "success", "successes")],
    ["If nothing passes", WHEN_ALL_FAIL[config.when_all_fail]],
    ["TTL", formatTtl(config.ttl_s)],
  ].filter(Boolean);
}

export function describeFailoverTime({ config, failover_ms }) {
  const servedMs = Math.ceil(failover_ms / 1_000) * 1_000;
  const cachedMs = servedMs + config.ttl_s * 1_000;
  return `A failed address leaves DNS within ${seconds(servedMs)}, and caches within ${seconds(cachedMs)}.`;
}

/** Return the diff of two configurations as lines for `diffList`. A new check has no `before`. */
function configDiff(before, after) {
  const lines = (config) =>
    [
      ...config.addresses.map((address) => ["Address", address]),
      ...config.backups.map((address) => ["Backup", address]),
      ...describeCheck(config),
    ].map((pair) => pair.join(": "));
  const old = new Set(before ? lines(before) : []);
  const fresh = new Set(lines(after));
  const removed = [...old].filter((line) => !fresh.has(line)).map((line) => ["-", line]);
  return [...removed, ...[...fresh].map((line) => [old.has(line) ? " " : "+", line])];
}

/** Render what saving a check will do. `preview` is the response to its dry run. */
function checkReview(before, preview) {
  const voters = pluralize(preview.voters.length, "voter");
  return [
    h("h3", { class: "diff-title" }, `Service ${preview.service}, checked by ${voters}`),
    diffList(configDiff(before, preview.config), "Changes to the health check"),
    h("p", null, describeFailoverTime(preview)),
  ];
}

const readCheck = (service) => json(checkRoute(service), { allowedStatuses: [404] });

/** Change the configuration of a check from `seen` to `edited`. See `save`. */
function saveCheck(service, seen, edited) {
  const read = async () => (await readCheck(service)).config;
  const subject = { kind: "check", name: service, read, labels: LABELS };
  return save(subject, seen, edited, (sendIfUnchanged, changes, current) =>
    edited
      ? sendIfUnchanged("PUT", checkRoute(service), { ...current, ...changes }, { repeatable: true })
      : sendIfUnchanged("DELETE", checkRoute(service)),
  );
}

function previewCheck(service, config) {
  return send("PUT", `${checkRoute(service)}?dry_run=true`, config, { repeatable: true });
}

async function changeRecords(zone, changes, apiPrefix = "/v1/") {
  const path = zoneRoute(zone, "/records").replace("/v1/", apiPrefix);
  try {
    return await send("POST", path, { changes }, { repeatable: true });
  } catch (error) {
    if (error.code !== "changed_since") throw error;
    throw conflictError("someone else has changed the records of this name. Cancel, and start again");
  }
}

/** Return a change that leaves an RRset as it is, and only requires that it is still as the user saw it. */
function requireUnchanged({ name, type, ttl, data, comments = [] }) {
  return { op: "comment", name, type, comments, expected: { ttl, data, comments } };
}

/**
 * Validate the form of a new check with a dry run, and return the response. If `mayReplace` accepts the status
 * of an existing check with that name, the response has its configuration as `replaced`.
 */
async function previewNewCheck(form, mayReplace = () => false) {
  const config = form.readConfig();
  const service = form.readService();
  const existing = await readCheck(service);
  if (existing.config && !mayReplace(existing))
    throw fieldError(form.service, "a service with this name already has a health check");
  return { ...(await previewCheck(service, config)), replaced: existing.config ?? null };
}

/**
 * Show the form and then the review, until the change is saved or the form is cancelled. `preview()` validates
 * the form, and `review(result)` resolves to true once it has saved. Resolves to the saved preview, or null.
 */
async function editAndReview(title, form, { preview, review, signal }) {
  while (!signal.aborted) {
    const result = await dialog(title, form.element, { action: "Review", run: preview, signal });
    if (!result || signal.aborted) break;
    if (await review(result)) return result;
  }
  return null;
}

/** Ask for a check of a new service, or for changes to the check whose status is `current`. */
export async function editCheck(current, signal) {
  const form = new CheckForm(current?.config, current ? null : "");
  const preview = () => (current ? previewCheck(current.service, form.readConfig()) : previewNewCheck(form));
  const review = (result) => {
    const run = () => saveCheck(result.service, current?.config ?? null, result.config);
    const options = { action: "Save", cancel: "Back", run, signal };
    return dialog("Review the health check", checkReview(current?.config, result), options);
  };
  const title = current ? `Edit the health check of ${current.service}` : "Check addresses";
  const saved = await editAndReview(title, form, { preview, review, signal });
  if (saved) notify(`Saved the health check of ${saved.service}.`);
  return saved?.service;
}

/**
 * Ask how a name should fail over, start the check, and make the name an ALIAS of the new service. `rrsets`
 * are the name's A and AAAA records. Resolves to the service's name, or to undefined if the user cancels.
 */
export async function failOver(zone, name, rrsets, signal) {
  const host = stripDot(name).replace(/^\*/, "www");
  const suggestion = host
    .replace(/[^a-z0-9]+/g, "-")
    .slice(0, 63)
    .replace(/^-|-$/g, "");
  const addresses = rrsets.flatMap(({ data }) => data);
  const form = new CheckForm({ addresses, check: `https://${host}/` }, suggestion);
  // The addresses stay until the leader has copied the service's, so the name has some at all times.
  const aliasChange = ({ names, config }) => [
    ...rrsets.map(requireUnchanged),
    { op: "set", name, type: "ALIAS", ttl: config.ttl_s, data: [names[0]], expected: {} },
  ];

  const preview = async () => {
    // An earlier failover or a failed attempt may have left a check that no name follows.
    const result = await previewNewCheck(form, ({ aliases }) => !aliases.length);
    if (!result.names.length) throw new Error("services have no DNS names, because the node has no origin");
    const { warnings } = await changeRecords(zone, aliasChange(result), "/v1/dry-run/");
    return { ...result, warnings: warnings.filter(({ rule }) => rule in AUDIENCE_WARNINGS) };
  };

  const review = async (result) => {
    const { service, config, names, warnings, replaced } = result;
    const owner = toUnicode(relativeName(name, splitView(zone).name));
    const removed = rrsets.flatMap(({ type, data }) => data.map((address) => ["-", owner, type, address]));
    const longestTtl = Math.max(...rrsets.map(({ ttl }) => ttl));
    const progress = h("p", { class: "quiet", role: "status" });
    const content = [
      h("h3", { class: "diff-title" }, `Zone ${displayName(zone)}`),
      diffList([...removed, ["+", owner, "ALIAS", names[0]]], "Changes to the records"),
      warnings.map((finding) => callout("warn", AUDIENCE_WARNINGS[finding.rule], findingSentence(finding))),
      replaced && callout("warn", `This replaces the health check of ${service}, which no ALIAS follows.`),
      checkReview(replaced, result),
      longestTtl > config.ttl_s &&
        note(`Resolvers may cache the current records for up to ${formatTtl(longestTtl)} after you save.`),
      progress,
    ];
    let stored = replaced;
    const store = async (edited) => {
      await saveCheck(service, stored, edited);
      stored = edited;
    };
    const run = async () => {
      setText(progress, "Waiting for the first results…");
      try {
        await store(config);
        const status = await firstResults(service);
        const hasPassed = status.addresses.some(({ state }) => state === "passing");
        if (!hasPassed && !(await confirmWithoutPassing(name, status))) {
          await store(replaced);
          return false;
        }
        await changeRecords(zone, aliasChange(result)).catch(async (error) => {
          if (error.code === "conflict") await store(replaced);
          throw error;
        });
        return true;
      } finally {
        setText(progress, "");
      }
    };
    const options = { action: "Save", cancel: "Back", run, signal };
    return dialog(`Review the failover of ${displayName(name)}`, content, options);
  };

  const saved = await editAndReview(`Fail over ${displayName(name)}`, form, { preview, review, signal });
  if (saved) notify(`${displayName(name)} now follows the health check of ${saved.service}.`);
  return saved?.service;
}

/** Return the status of a check once the voters have reported their first results. */
function firstResults(service) {
  const timeoutMs = FIRST_RESULTS_WAIT_MS + REQUEST_MARGIN_MS;
  return json(`${checkRoute(service)}?wait_ms=${FIRST_RESULTS_WAIT_MS}`, { timeoutMs });
}

function confirmWithoutPassing(name, { addresses }) {
  const failure = ({ address, last_failure }) =>
    h("li", null, h("code", null, address), `: ${visibleText(last_failure) || "no result yet"}`);
  const isServed = addresses.some(({ in_dns }) => in_dns);
  const effect = isServed ? "gets all primary addresses" : "has no address";
  const content = [
    h("ul", { class: "points" }, addresses.slice(0, MAX_LISTED_FAILURES).map(failure)),
    h("p", null, `The check may be wrong. If you continue, ${displayName(name)} ${effect} until one passes.`),
  ];
  return dialog("No address passes", content, { action: "Save anyway", cancel: "Back", danger: true });
}

/** Return the record changes that replace an ALIAS with A and AAAA records. */
function replaceAlias({ name, target, ttl }, addresses, config) {
  const rrsets = ADDRESS_TYPES.map((type) => {
    const data = addresses.filter((address) => addressType(address) === type).slice(0, MAX_ALIAS_ADDRESSES);
    return { op: "set", name, type, ttl: Math.min(ttl, config.ttl_s), data };
  });
  return [{ op: "delete", name, type: "ALIAS", expected: { ttl, data: [target] } }, ...rrsets.filter(({ data }) => data.length)];
}

const servedAddresses = (addresses) => addresses.filter(({ in_dns }) => in_dns).map(({ address }) => address);

/** Ask whether to end a check, saying what happens to the service's names. Resolves to true if it ended. */
export async function endCheck(service, signal, reason = "") {
  const [{ config, addresses, aliases, names }, { instances }] = await Promise.all([
    json(checkRoute(service), { signal }),
    json(`/v1/services/${service}`, { signal }),
  ]);
  const checkedIds = new Set(addresses.map(({ id }) => id));
  const hasRegistered = instances.some(({ id }) => !checkedIds.has(id));
  const served = servedAddresses(addresses);
  const toReplace = (state) => (hasRegistered || !state.served.length ? [] : state.aliases);
  const seen = { ...config, served, aliases };
  const replaced = toReplace(seen);
  const affected = (aliases.length ? aliases.map(({ name }) => name) : names.slice(0, 1)).map(displayName);
  const subject = listFormat.format(affected) || "The service";

  const diffLines = (alias) => {
    const owner = displayName(alias.name);
    const [, ...rrsets] = replaceAlias(alias, served, config);
    const added = rrsets.flatMap(({ type, data }) => data.map((address) => ["+", owner, type, address]));
    return [["-", owner, "ALIAS", alias.target], ...added];
  };
  let effect = callout("warn", `${subject} will have no addresses.`);
  if (hasRegistered)
    effect = h("p", null, `${subject} will have only the instances that register themselves.`);
  if (replaced.length)
    effect = [
      h("p", null, `${subject} will keep the addresses that are in DNS now, and no longer fail over.`),
      diffList(replaced.flatMap(diffLines), "Changes to the records"),
    ];
  const read = async () => {
    const latest = await readCheck(service);
    if (!latest.config) throw conflictError("someone else has ended this check");
    // The addresses in DNS matter only if they become records.
    const servedNow = latest.aliases.length ? servedAddresses(latest.addresses) : served;
    return { ...latest.config, served: servedNow, aliases: latest.aliases };
  };
  const run = () =>
    save({ kind: "check", name: service, read, labels: LABELS }, seen, null, async (sendIfUnchanged, _, current) => {
      // Change the names first, so that they have addresses at all times.
      for (const alias of toReplace(current))
        await changeRecords(alias.zone, replaceAlias(alias, current.served, current));
      await sendIfUnchanged("DELETE", checkRoute(service));
    });
  const count = pluralize(addresses.length, "address", "addresses");
  const content = [h("p", null, reason, `The voters will stop checking ${count}.`), effect];
  const options = { action: "End check", danger: true, run, signal };
  const hasEnded = await dialog(`End the health check of ${service}?`, content, options);
  if (hasEnded) notify(`Ended the health check of ${service}.`);
  return hasEnded;
}

/** Ask whether to end the check of a service, if it has one that no ALIAS follows. */
export async function offerToEndUnusedCheck(service) {
  const { config, aliases } = await readCheck(service);
  if (config && !aliases.length) await endCheck(service, undefined, "No ALIAS follows this check any more. ");
}
