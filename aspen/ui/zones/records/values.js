// The values of records: the fields of each type, texts without their quotes, and times in words.

import { asText, counted, keyTyped } from "../../format.js";
import { inLetters } from "./names.js";

const number = (label, usual) => ({ label, kind: "number", usual });
const short = (label, usual) => ({ label, kind: "short", usual });
const name = (label, example) => ({ label, kind: "name", example });
const text = (label, example) => ({ label, kind: "text", example });
const words = (label, example) => ({ label, kind: "words", example });

/** Type → what it is for, and its fields. The last field takes the rest of the data. */
export const TYPES = {
  A: ["IPv4 address", words("IPv4 address", "192.0.2.1")],
  AAAA: ["IPv6 address", words("IPv6 address", "2001:db8::1")],
  CNAME: ["other name", name("Stands for", "pages.hosting.example")],
  MX: ["mail server", number("Priority", "10"), name("Mail server", "mail.provider.example")],
  TXT: ["text", text("Text", "v=spf1 mx -all")],
  NS: ["name server", name("Name server", "ns1.provider.example")],
  SRV: ["service", number("Priority", "10"), number("Weight", "0"), number("Port"), name("Server")],
  CAA: ["certificates", number("Flags", "0"), short("Tag", "issue"), text("Issuer", "letsencrypt.org")],
  PTR: ["name of an address", name("Name of the host", "www.example.com")],
  ALIAS: ["copied addresses", name("Addresses of")],
  HTTPS: ["web service", number("Priority", "1"), short("Server", "."), words("Options", "alpn=h2")],
  TLSA: ["TLS key", number("Usage", "3"), number("Selector", "1"), number("Matching", "1"), words("Digest")],
  SSHFP: ["SSH key", number("Algorithm", "4"), number("Digest type", "2"), words("Fingerprint")],
  DS: ["subzone’s key", number("Key tag"), number("Algorithm", "13"), number("Hash", "2"), words("Digest")],
};
export const SINGLE = ["CNAME", "ALIAS", "SOA", "DNAME"]; // a name has one such record
const SOA_NUMBERS = ["Serial", "Refresh", "Retry", "Expire", "Negative TTL"].map((label) => number(label));
const STRINGS = /"((?:\\.|[^"\\])*)"/g;
const STRING_OCTETS = 255;
const UNITS = { day: 86_400, h: 3_600, min: 60, s: 1 };

/** Data that is written as octets (RFC 3597) has no fields. */
export function fieldsOf(type, data = "") {
  if (type === "SOA") return [name("First name server"), name("Contact"), ...SOA_NUMBERS];
  return (!data.startsWith("\\#") && TYPES[type]?.slice(1)) || [words("Data", "as in a zone file")];
}

function quoted(plain) {
  const escape = (char) => `\\${/["\\]/.test(char) ? char : String(char.charCodeAt(0)).padStart(3, "0")}`;
  const strings = keyTyped(plain).match(new RegExp(`.{1,${STRING_OCTETS}}`, "gs")) ?? [""];
  return strings.map((each) => `"${each.replace(/[^ -~]|["\\]/g, escape)}"`).join(" ");
}

/** A text without quotes and escapes, if typing that gives the same record again. */
function unquoted(data) {
  const escaped = [...data.matchAll(STRINGS)].map((found) => found[1]).join("");
  const octets = escaped.replace(/\\(\d{3}|.)/g, (_, code) => (code[1] ? String.fromCharCode(code) : code));
  const plain = asText(Uint8Array.from(octets, (char) => char.charCodeAt(0)));
  return plain && !/^[\s"(]|\s$|\p{C}/u.test(plain) && quoted(plain) === data ? plain : data;
}

/** What stands in the fields for a record's data. */
export function split(type, data) {
  const parts = data.split(" ");
  return fieldsOf(type, data).map(({ kind }, at, fields) => {
    const part = at === fields.length - 1 ? parts.slice(at).join(" ") : (parts[at] ?? "");
    return kind === "text" ? unquoted(part) : kind === "name" ? inLetters(part) : part;
  });
}

/** The data for what was typed; `absolute` completes a name. A text that begins with a quote is as in a zone file. */
export function joined(fields, typed, absolute) {
  const part = ({ kind }, at) => {
    const given = typed[at].trim();
    if (kind === "name") return absolute(given);
    if (kind !== "text" || /^(\(?\s*"|$)/.test(given)) return given.replaceAll("\n", " ");
    return quoted(given.replaceAll("\n", ""));
  };
  return fields.map(part).join(" ").trim();
}

/** Data as people read it. */
export function shown(type, data) {
  return type === "TXT" ? unquoted(data) : inLetters(data);
}

/** A TTL, exactly: 5 min, 1 h, 90 s. */
export function lasting(seconds) {
  const unit = Object.keys(UNITS).find((each) => seconds > 0 && seconds % UNITS[each] === 0) ?? "s";
  return counted(seconds / UNITS[unit], unit, unit === "day" ? "days" : unit);
}
