// Previews an import using a dry run, and shows its diff, warnings or errors.

import { send } from "../api.js";
import { button, diffList } from "../changes.js";
import { announce, badge, h, loadingState, refocus, show } from "../dom.js";
import { formatCount, pluralize, stripDot, toSentence } from "../format.js";
import { mayReadVariants } from "../rights.js";
import { conflictError, fingerprintOf, sendIf } from "../save.js";
import { zoneRoute } from "./hosts.js";
import { relativeName } from "./records/names.js";
import { displayComments } from "./records/values.js";
import { splitView } from "./views/names.js";
import { callout, findingSentence, furtherWarnings } from "./wording.js";

const IMPORT_TIMEOUT_MS = 1_800_000;
export const FILE_FORMATS = "A zone file, a hosts file, CSV with a header, or Route 53’s JSON.";
const INITIAL_FINDINGS = 4;
const MAX_ATTEMPTS = 3;
/** The ways to handle a signed zone, as `[query parameter, button label, explanation]`. */
const SIGNATURE_OPTIONS = [
  ["drop_dnssec", "Drop signatures", "Unless Aspen has the same key, remove the DS at your registrar first."],
  [
    "presigned",
    "Keep signatures",
    "The zone will be read-only. Import it again before the signatures expire.",
  ],
];

/** Snapshot a file as a request body. It is sent as raw bytes, because the node detects the encoding. */
export async function readZoneFile(file) {
  return new Blob([await file.arrayBuffer()], { type: "text/dns" });
}

function findingList(kind, findings) {
  const prefix = ({ line, record, name }) => {
    if (line) return `Line ${line}: `;
    const owner = name || record?.split(" ")[0];
    return owner ? `${stripDot(owner)}: ` : "";
  };
  const item = (finding) =>
    h("li", { class: "note" }, badge(kind, prefix(finding) + findingSentence(finding)));
  const first = h("ul", null, findings.slice(0, INITIAL_FINDINGS).map(item));
  const rest = h("ul", null, findings.slice(INITIAL_FINDINGS).map(item));
  const more = h("summary", null, `${formatCount(findings.length - INITIAL_FINDINGS)} more`);
  return [first, findings.length > INITIAL_FINDINGS && h("details", null, more, rest)];
}

function diffLines(rrsets, zone) {
  return rrsets.flatMap(({ before, after }) => {
    const values = (set) => [
      ...set.data.map((value) => `${value} (TTL ${set.ttl})`),
      ...(set.disabled ?? []).map((value) => `${value} (disabled)`),
      ...displayComments(set),
    ];
    const missingFrom = (sign, set, other) => {
      const common = new Set(other ? values(other) : []);
      return (set ? values(set) : [])
        .filter((value) => !common.has(value))
        .map((value) => [sign, relativeName(set.name, zone), set.type, value]);
    };
    return [...missingFrom("-", before, after), ...missingFrom("+", after, before)];
  });
}

/** Show the edits that the cluster would make to delegations, given the result of a dry run, if any. */
export function delegationEdits(dryRun) {
  return Object.entries(dryRun?.delegations ?? {}).flatMap(([layer, rrsets]) => [
    h("p", null, `Aspen also changes delegations in ${stripDot(layer)}:`),
    diffList(diffLines(rrsets, splitView(layer).name), `Delegations in ${stripDot(layer)}`),
  ]);
}

export class ImportPreview {
  element = h("div", { class: "review" });
  /** The result of the dry run that is being shown. */
  result = null;
  #requestId = 0;
  #fingerprint = null;

  /**
   * `onResult(result)` is called when the result changes, and returns extra content to show above the diff.
   * `rejection` introduces the list of errors.
   */
  constructor(onResult, rejection = "The zone can’t be imported.") {
    this.rejection = rejection;
    this.onResult = onResult;
  }

  clear(...placeholder) {
    this.result = null;
    this.source = null;
    this.#requestId += 1;
    this.onResult(null);
    show(this.element, placeholder);
  }

  /**
   * Run and show a dry run. `source` describes the request as `{zone, part, query, body}`. With `changesZone`,
   * `run` requires that the zone is still as the dry run found it.
   */
  async preview(source) {
    this.clear(loadingState());
    const requestId = this.#requestId;
    let fingerprint = null;
    const dryRun = async () => {
      if (source.changesZone && mayReadVariants(source.zone))
        fingerprint = await fingerprintOf("records", source.zone);
      return this.#send(send, "/v1/dry-run/", source);
    };
    const result = await dryRun().catch((error) => error);
    if (requestId !== this.#requestId) return;
    this.#fingerprint = fingerprint;
    show(
      this.element,
      result instanceof Error ? this.#renderError(result, source) : this.#renderResult(result, source),
    );
    announce(this.element.firstChild.textContent);
  }

  #renderResult(result, source) {
    this.result = result;
    this.source = source;
    const { removed, added, rrsets, answer, check } = result;
    const removals = removed ? `${pluralize(removed, "record")} to remove, ` : "";
    const summary = `${removals}${pluralize(added, "record")} to add.`;
    const warnings = furtherWarnings(result).filter(({ rule }) => rule !== "signed");
    return [
      h("p", null, rrsets.length ? summary : "The zone already has these records."),
      SIGNATURE_OPTIONS.map(([name, , explanation]) => name in source.query && callout("warn", explanation)),
      this.onResult(result),
      rrsets.length > 0 && diffList(diffLines(rrsets, splitView(answer.zone ?? answer.name).name)),
      delegationEdits(result),
      findingList("warn", [...warnings, ...(check?.findings ?? [])]),
    ];
  }

  /** Run the previewed import. If the zone has changed, show the new diff and throw. */
  async run() {
    const { source, result: reviewed } = this;
    if (!source.changesZone) return this.#send(send, "/v1/", source);
    for (let attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
      try {
        if (this.#fingerprint) return await this.#send(sendIf(this.#fingerprint), "/v1/", source);
      } catch (error) {
        if (error.code !== "changed_since") throw error;
      }
      await this.preview(source);
      // A paste leaves other records alone, so a change to those is no conflict.
      const hasSameEffect = JSON.stringify(this.result?.rrsets) === JSON.stringify(reviewed.rrsets);
      if (source.part !== "/paste" || !hasSameEffect) break;
      // A token for `zone-only:NAME` gets no fingerprint, so the second dry run is its only check.
      if (!this.#fingerprint) return this.#send(send, "/v1/", source);
    }
    throw conflictError("the zone has changed since the preview. Review the new diff");
  }

  #send(sendRequest, apiPrefix, { zone, part, query, body }) {
    const path = zoneRoute(zone, `${part}?${new URLSearchParams(query)}`).replace("/v1/", apiPrefix);
    return sendRequest("POST", path, body, { timeoutMs: IMPORT_TIMEOUT_MS });
  }

  #renderError({ status, body, message }, source) {
    const mistakes = body?.mistakes ?? [];
    const option = ([name, choice, explanation]) => {
      const choose = () => this.preview({ ...source, query: { ...source.query, [name]: true } });
      const onClick = () => choose().then(() => refocus(this.element.querySelector(".difference")));
      return h("p", { class: "choice" }, explanation, button(choice, onClick));
    };
    if (
      mistakes.some(({ rule }) => rule === "signed") &&
      source.part === "/import" &&
      !SIGNATURE_OPTIONS.some(([name]) => source.query[name])
    )
      return [callout("warn", "This zone was signed by another server."), SIGNATURE_OPTIONS.map(option)];
    if (mistakes.length) return [callout("bad", this.rejection), findingList("bad", mistakes)];
    const reason = status ? toSentence(message) : "The node didn’t respond.";
    return callout(
      "bad",
      reason,
      status === 424 && "The server must allow zone transfers (AXFR) to this cluster.",
    );
  }
}
