// The form that shows which answer a client at a given address gets.

import { json } from "../../api.js";
import { announce, h, note, show, table } from "../../dom.js";
import { field, fieldError, form, input, select } from "../../form.js";
import { stripDot } from "../../format.js";
import { addressType, asciiName } from "../hosts.js";
import { toUnicode } from "../records/names.js";
import { formatTtl } from "../records/values.js";

/** The record types to offer, with their numbers, by which the response identifies them. */
const TYPES = { A: 1, AAAA: 28, CNAME: 5, MX: 15, TXT: 16, SRV: 33, PTR: 12, NS: 2, HTTPS: 65, CAA: 257 };
const TYPE_NAMES = new Map(Object.entries({ ...TYPES, DNAME: 39 }).map(([name, number]) => [number, name]));
const WITHOUT_RECORDS = {
  0: "The name has no records of this type.",
  3: "The name doesn’t exist (NXDOMAIN).",
  5: "The query is refused: the name is in no zone that this client may query.",
};
const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL", "minor"]];

function describeViews(address, views) {
  if (!views.length) return `${address} is in no view, so it sees the zones themselves.`;
  const [first, ...others] = views.map(({ view, network }) => `${view} (${network})`);
  const fallback = others.length
    ? ` For zones without a variant there, it gets ${others.join(", then ")}.`
    : "";
  return `${address} is in the view ${first}.${fallback}`;
}

function answerTable({ Status: status, Answer: records = [] }) {
  if (!records.length)
    return note(WITHOUT_RECORDS[status] ?? `The query fails with response code ${status}.`);
  const cells = ({ name, type, data, TTL: ttl }) => [
    toUnicode(stripDot(name)),
    TYPE_NAMES.get(type) ?? `TYPE${type}`,
    data,
    formatTtl(ttl),
  ];
  return table("Answer", COLUMNS, records.map(cells));
}

function stepList(steps) {
  const items = steps.map(({ text }) => h("li", null, text));
  return h("div", null, h("h3", null, "How the answer was found"), h("ol", { "aria-label": "Steps" }, items));
}

export function lookupSection(signal) {
  const address = input({ class: "mono", placeholder: "10.0.0.7" });
  const name = input({ class: "mono", placeholder: "www.example.com" });
  const type = select(Object.keys(TYPES));
  const result = h("div");
  const run = async () => {
    show(result);
    const client = address.value.trim();
    if (!addressType(client)) throw fieldError(address, "Enter an IPv4 or IPv6 address");
    if (!name.value.trim()) throw fieldError(name, "Enter a domain name");
    const query = new URLSearchParams({
      address: client,
      name: `${asciiName(name.value)}.`,
      type: type.value,
    });
    const { views, response, steps } = await json(`/v1/query-as?${query}`, { signal });
    const lead = h("p", { class: "lead" }, describeViews(client, views));
    show(result, lead, answerTable(response), steps && stepList(steps));
    announce(result.textContent);
  };
  const fields = [field("Client address", address), field("Domain name", name), field("Type", type)];
  const lookUp = form(h("div", { class: "side-by-side" }, fields), h("button", null, "Look up"), run);
  return h("section", { class: "view-lookup" }, h("h2", null, "What does an address see?"), lookUp, result);
}
