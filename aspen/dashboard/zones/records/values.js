// Parses and formats record data: the fields of each type, TXT quoting, and TTLs.
//
// The API lists disabled records separately. The dashboard keeps them in `data` with a prefix, so that
// disabling a record is an edit like any other.

import { asText, keyFromText, pluralize, visibleText } from "../../format.js";
import { toUnicode } from "./names.js";

const number = (label, defaultValue) => ({ label, kind: "number", defaultValue });
const short = (label, defaultValue) => ({ label, kind: "short", defaultValue });
const name = (label, example) => ({ label, kind: "name", example });
const text = (label, example) => ({ label, kind: "text", example });
const words = (label, example) => ({ label, kind: "words", example });

/** For each record type: a description, followed by its fields. The last field takes the remaining data. */
export const TYPES = {
  A: ["IPv4 address", words("IPv4 address", "192.0.2.1")],
  AAAA: ["IPv6 address", words("IPv6 address", "2001:db8::1")],
  CNAME: ["canonical name", name("Target", "pages.hosting.example")],
  MX: ["mail server", number("Priority", "10"), name("Mail server", "mail.provider.example")],
  TXT: ["text", text("Text", "v=spf1 mx -all")],
  NS: ["name server", name("Name server", "ns1.provider.example")],
  SRV: ["service", number("Priority", "10"), number("Weight", "0"), number("Port"), name("Target")],
  CAA: ["allowed CAs", number("Flags", "0"), short("Tag", "issue"), text("Value", "letsencrypt.org")],
  PTR: ["reverse lookup", name("Host name", "www.example.com")],
  ALIAS: ["flattened alias", name("Target", "shop.hosting.example")],
  HTTPS: ["service binding", number("Priority", "1"), short("Target", "."), words("Parameters", "alpn=h2")],
  TLSA: ["DANE", number("Usage", "3"), number("Selector", "1"), number("Match type", "1"), words("Digest")],
  SSHFP: ["SSH key", number("Algorithm", "4"), number("Digest type", "2"), words("Fingerprint")],
  DS: [
    "delegation signer",
    number("Key tag"),
    number("Algorithm", "13"),
    number("Digest type", "2"),
    words("Digest"),
  ],
};
/** A name can have only one record of these types. */
export const SINGLETON_TYPES = ["CNAME", "ALIAS", "SOA", "DNAME"];
const SOA_NUMBERS = ["Serial", "Refresh", "Retry", "Expire", "Negative TTL"].map((label) => number(label));
const QUOTED_STRING = /"((?:\\.|[^"\\])*)"/g;
const DISABLED_PREFIX = "\0";
const MAX_STRING_BYTES = 255;
const UNITS = { day: 86_400, h: 3_600, min: 60, s: 1 };

export const isDisabled = (data) => data.startsWith(DISABLED_PREFIX);
export const plainRdata = (data) => (isDisabled(data) ? data.slice(DISABLED_PREFIX.length) : data);
export const disabledRdata = (data) => DISABLED_PREFIX + data;

/** Convert an RRset from the format of the API. */
export function fromApi({ data, disabled = [], comments = [], as_sent: _, ...set }) {
  return { ...set, data: [...data, ...disabled.map(disabledRdata)], comments };
}

/** Convert the content of an RRset to the format of the API. */
export function toApi({ ttl, data, comments }) {
  const disabled = data.filter(isDisabled).map(plainRdata);
  return { ttl, data: data.filter((item) => !isDisabled(item)), disabled, comments };
}

/** Return the editor fields for a type. Data in the generic format of RFC 3597 gets a single field. */
export function fieldsForType(type, data = "") {
  if (type === "SOA")
    return [name("Primary name server"), name("Contact", "dns@example.com"), ...SOA_NUMBERS];
  return (!data.startsWith("\\#") && TYPES[type]?.slice(1)) || [words("Data", "zone file syntax")];
}

function quoteText(plain) {
  const escape = (char) => `\\${/["\\]/.test(char) ? char : String(char.charCodeAt(0)).padStart(3, "0")}`;
  const strings = keyFromText(plain).match(new RegExp(`.{1,${MAX_STRING_BYTES}}`, "gs")) ?? [""];
  return strings.map((item) => `"${item.replace(/[^ -~]|["\\]/g, escape)}"`).join(" ");
}

/** Remove quotes and escapes from a text, but only if quoting it again yields the same data. */
function unquoteText(data) {
  const escaped = [...data.matchAll(QUOTED_STRING)].map((match) => match[1]).join("");
  const octets = escaped.replace(/\\(\d{3}|.)/g, (_, code) => (code[1] ? String.fromCharCode(code) : code));
  const plain = asText(Uint8Array.from(octets, (char) => char.charCodeAt(0)));
  return plain && !/^[\s"(]|\s$|\p{C}/u.test(plain) && quoteText(plain) === data ? plain : data;
}

/** Split record data into the values of its editor fields. */
export function splitRdata(type, data) {
  const parts = data.split(" ");
  return fieldsForType(type, data).map(({ kind }, index, fields) => {
    const part = index === fields.length - 1 ? parts.slice(index).join(" ") : (parts[index] ?? "");
    if (kind === "text") return unquoteText(part);
    return kind === "name" ? toUnicode(part) : part;
  });
}

/** Join field values into record data. Text that starts with a quote is taken as zone file syntax. */
export function joinRdata(fields, values) {
  const part = ({ kind }, index) => {
    const value = values[index].trim();
    if (kind !== "text" || /^(\(?\s*"|$)/.test(value)) return value.replaceAll("\n", " ");
    return quoteText(value.replaceAll("\n", ""));
  };
  return fields.map(part).join(" ").trim();
}

/** Format record data for display. */
export function displayRdata(type, data) {
  if (isDisabled(data)) return `${displayRdata(type, plainRdata(data))} (disabled)`;
  return type === "TXT" ? unquoteText(data) : toUnicode(data);
}

/** Format the comments of an RRset for display, as in a zone file. */
export function displayComments({ comments = [] }) {
  return comments.map(({ content, account }) => visibleText(`; ${content}${account ? ` (${account})` : ""}`));
}

/** Format a TTL in the largest unit that divides it exactly, as in 5 min, 1 h or 90 s. */
export function formatTtl(seconds) {
  const unit = Object.keys(UNITS).find((item) => seconds > 0 && seconds % UNITS[item] === 0) ?? "s";
  return pluralize(seconds / UNITS[unit], unit, unit === "day" ? "days" : unit);
}
