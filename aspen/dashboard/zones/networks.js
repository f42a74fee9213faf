// Finds the reverse zones of the network or address in the filter of the zone list.

import { json } from "../api.js";
import { h } from "../dom.js";
import { pluralize, toSentence } from "../format.js";
import { parseNetwork } from "./addresses.js";

export class NetworkFilter {
  #text = "";
  #result = null;

  /** `onResult` is called when `find` has something new to return. */
  constructor(onResult, signal) {
    Object.assign(this, { onResult, signal });
  }

  /** Return `{network, zones, missing}` or `{error}`. It is null until known, and for any other text. */
  find(entered) {
    const text = entered.trim();
    if (text === this.#text) return this.#result;
    this.#text = text;
    this.#result = null;
    if (parseNetwork(text)) this.#request(text);
    return null;
  }

  async #request(text) {
    const query = new URLSearchParams({ network: text, consistency: "stale" });
    const result = await json(`/v1/reverse-zones?${query}`, { signal: this.signal }).catch(({ message }) => ({
      error: message,
    }));
    if (text !== this.#text || this.signal.aborted) return;
    this.#result = result;
    this.onResult();
  }

  /** Say which zones of the network are missing, and link to the page that creates them. */
  notice(result, mayCreate) {
    if (result?.error) return h("p", { class: "lead quiet" }, toSentence(result.error));
    if (!result?.missing.length || !mayCreate) return null;
    const { missing } = result;
    const network = missing.length === 1 ? missing[0].network : result.network;
    const link = h("a", { href: `#/zones/new?domain=${encodeURIComponent(network)}` }, "Create");
    link.append(missing.length === 1 ? " it" : " them");
    const count = missing.length === 1 ? "its reverse zone" : pluralize(missing.length, "reverse zone");
    return h("p", { class: "lead" }, `${network} lacks ${count}. `, link);
  }
}
