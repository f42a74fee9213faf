// An import, shown before it is made: the node's dry run with its difference, warnings or mistakes.

import { send } from "../api.js";
import { button, difference } from "../changes.js";
import { badge, h, loading, note, refocus, say, show } from "../dom.js";
import { bare, count, counted } from "../format.js";
import { zoneRoute } from "./hosts.js";
import { within } from "./records/names.js";
import { outlook, plain, plainly } from "./wording.js";

const PATIENCE_MS = 1_800_000;
const REMARKS = 4; // shown at first
/** What can become of another server's signatures: the parameter, its button, and what it means. */
const SIGNATURES = [
  ["drop_dnssec", "Leave them out", "Unless Aspen has the same key, remove it (DS) at your registrar first."],
  ["presigned", "Keep them", "The zone can’t be edited here; import it again before its signatures expire."],
];

/** A file as the body of an import: its bytes as they are now, since the node knows their encodings. */
export async function bytesOf(file) {
  return new Blob([await file.arrayBuffer()], { type: "text/dns" });
}

function remarks(kind, all) {
  const place = ({ line, name }) => (line ? `Line ${line}: ` : name ? `${bare(name)}: ` : "");
  const item = (each) => h("li", { class: "note" }, badge(kind, place(each) + plain(each.reason)));
  const [first, rest] = [all.slice(0, REMARKS), all.slice(REMARKS)].map((some) =>
    h("ul", null, some.map(item)),
  );
  const more = h("summary", null, `${count(all.length - REMARKS)} more`);
  return [first, all.length > REMARKS && h("details", null, more, rest)];
}

function lines(rrsets, zone) {
  return rrsets.flatMap(({ before, after }) => {
    const isTimed = before && after && before.ttl !== after.ttl;
    const only = (sign, set, other) =>
      (set?.data ?? [])
        .filter((value) => isTimed || !other?.data.includes(value))
        .map((value) => [
          sign,
          within(set.name, zone),
          set.type,
          isTimed ? `${value} (TTL ${set.ttl})` : value,
        ]);
    return [...only("-", before, after), ...only("+", after, before)];
  });
}

export class Review {
  element = h("div", { class: "review" });
  /** The dry run's answer, while it is shown. */
  found = null;
  #round = 0;

  /** `changed(found)` hears of each new `found`, and returns what else to show above the difference. */
  constructor(changed) {
    this.changed = changed;
  }

  clear(...instead) {
    [this.found, this.source] = [null, null];
    this.#round += 1;
    this.changed(null);
    show(this.element, instead);
  }

  /** `source` is `{zone, part, query, body}` of the request. */
  async look(source) {
    this.clear(loading());
    const round = this.#round;
    const found = await this.#send("/v1/dry-run/", source).catch((error) => error);
    if (round !== this.#round) return;
    show(this.element, found instanceof Error ? this.#refusal(found, source) : this.#result(found, source));
    say(this.element.firstChild.textContent);
  }

  #result(found, source) {
    [this.found, this.source] = [found, source];
    const { removed, added, rrsets, answer, check } = found;
    const sum = `${removed ? `${counted(removed, "record")} to remove, ` : ""}${counted(added, "record")} to add.`;
    const warnings = (answer.warnings ?? []).filter(({ rule }) => rule !== "signed");
    return [
      h("p", null, rrsets.length ? sum : "The zone has these records already."),
      SIGNATURES.map(([name, , means]) => name in source.query && outlook("warn", means)),
      this.changed(found),
      rrsets.length > 0 && difference(lines(rrsets, answer.zone ?? answer.name)),
      remarks("warn", [...warnings, ...(check?.findings ?? [])]),
    ];
  }

  /** Make the import that is shown. */
  run() {
    return this.#send("/v1/", this.source).catch(plainly);
  }

  #send(start, { zone, part, query, body }) {
    const path = zoneRoute(zone, `${part}?${new URLSearchParams(query)}`).replace("/v1/", start);
    return send("POST", path, body, { patience: PATIENCE_MS });
  }

  #refusal({ status, body, message }, source) {
    const mistakes = body?.mistakes ?? [];
    const way = ([name, choice, means]) => {
      const choose = () => this.look({ ...source, query: { ...source.query, [name]: true } });
      const pressed = () => choose().then(() => refocus(this.element.querySelector(".difference")));
      return h("p", { class: "choice" }, means, button(choice, pressed));
    };
    if (mistakes.some(({ rule }) => rule === "signed") && !SIGNATURES.some(([name]) => source.query[name]))
      return [outlook("warn", "The zone has signatures of another server."), SIGNATURES.map(way)];
    if (mistakes.length) return [outlook("bad", "This can’t be imported."), remarks("bad", mistakes)];
    const why = status ? plain(message) : "The node didn’t answer.";
    return outlook("bad", why, status === 424 && "It must allow zone transfers (AXFR) to this cluster.");
  }
}
