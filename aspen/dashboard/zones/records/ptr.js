// The PTR changes that a dry run offers for changed addresses. Each is made only if the user ticks it.

import { send } from "../../api.js";
import { badge, h, note } from "../../dom.js";
import { input, labelledCheck } from "../../form.js";
import { pluralize, stripDot } from "../../format.js";
import { zoneRoute } from "../hosts.js";
import { toUnicode } from "./names.js";

const MAX_NOTES = 3;

const offerKey = ({ name, before, after }) => JSON.stringify([name, before, after]);
const isPossible = ({ status }) => ["ready", "taken"].includes(status);
const hostList = (hosts) => hosts.map((host) => toUnicode(stripDot(host))).join(", ");

function describe({ address, status, before, after }) {
  const added = hostList(after.filter((host) => !before.includes(host)));
  const removed = hostList(before.filter((host) => !after.includes(host)));
  const record = h("code", null, `${address} → ${added || removed}`);
  if (!added) return ["Delete the PTR record ", record];
  if (!removed) return ["Add the PTR record ", record];
  const remark = status === "taken" ? `this takes it away from ${removed}` : `it was ${removed}`;
  return ["Set the PTR record ", record, " ", h("span", { class: "quiet" }, `(${remark})`)];
}

/** The change is conditional, so it never overwrites a PTR record that the user hasn't seen. */
function recordChange({ name, ttl, before, after }) {
  const target = { name, type: "PTR", expected: { ttl, data: before } };
  return after.length
    ? { op: "set", ...target, ttl, data: after }
    : { op: "delete", ...target, data: before };
}

export class PtrOffers {
  /** True if the last `save` left some of the chosen changes unmade. */
  hasFailed = false;
  #offers = [];
  #chosenKeys = new Set();

  /** `onToggle` is called when the user ticks or unticks an offer. */
  constructor(onToggle = () => {}) {
    this.onToggle = onToggle;
  }

  /** Replace the offers. A tick remains only on an offer that is unchanged. */
  update(offers) {
    const keys = new Set(offers.filter(isPossible).map(offerKey));
    this.#offers = offers;
    this.#chosenKeys = new Set([...this.#chosenKeys].filter((key) => keys.has(key)));
  }

  get possible() {
    return this.#offers.filter(isPossible);
  }

  get chosen() {
    return this.possible.filter((offer) => this.#chosenKeys.has(offerKey(offer)));
  }

  toJSON() {
    return [this.#offers, [...this.#chosenKeys]];
  }

  render() {
    const { possible } = this;
    // Most clusters host no reverse zone for their addresses, which is only worth a note beside an offer.
    const isWorthNoting = (offer) =>
      !isPossible(offer) && (offer.status !== "no-zone" || possible.length > 0);
    const impossible = this.#offers.filter(isWorthNoting);
    const notes = [
      impossible
        .slice(0, MAX_NOTES)
        .map(({ address, reason }) => note(`The PTR record of ${address} stays as it is: ${reason}.`)),
      impossible.length > MAX_NOTES &&
        note(
          `The same goes for ${pluralize(impossible.length - MAX_NOTES, "more address", "more addresses")}.`,
        ),
    ];
    if (!possible.length) return notes;
    const boxes = [];
    const checkbox = (label, offers, key) => {
      const keys = offers.map(offerKey);
      const onchange = ({ target }) => {
        for (const item of keys) this.#chosenKeys[target.checked ? "add" : "delete"](item);
        for (const refresh of boxes) refresh();
        this.onToggle();
      };
      const box = input({ type: "checkbox", "data-key": key, onchange });
      boxes.push(() => (box.checked = keys.every((item) => this.#chosenKeys.has(item))));
      boxes.at(-1)();
      return labelledCheck(label, box);
    };
    const ready = possible.filter(({ status }) => status === "ready");
    const all = ready.length < possible.length ? "All that don’t affect another name" : "All";
    return h(
      "fieldset",
      { class: "ptr-offers" },
      h("legend", null, "Also update reverse DNS"),
      ready.length > 1 && checkbox(all, ready, "all PTR"),
      possible.map((offer) => checkbox(describe(offer), [offer], `${offer.address} PTR`)),
      possible.map(({ warning }) => warning && note(badge("warn", `${warning}.`))),
      notes,
    );
  }

  /** Make the chosen changes, one request for each zone. Returns a report, empty if none are chosen. */
  async save(offers = this.chosen) {
    const failures = [];
    let savedCount = 0;
    for (const [zone, inZone] of Map.groupBy(offers, (offer) => offer.zone)) {
      try {
        await send("POST", zoneRoute(zone, "/records"), { changes: inZone.map(recordChange) });
        savedCount += inZone.length;
      } catch ({ message }) {
        failures.push(`Could not update the PTR records in ${stripDot(zone)}: ${message}.`);
      }
    }
    this.hasFailed = failures.length > 0;
    const saved = savedCount ? [`Updated ${pluralize(savedCount, "PTR record")}.`] : [];
    return [...saved, ...failures].join(" ");
  }
}
