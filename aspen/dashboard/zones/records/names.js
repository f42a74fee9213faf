// Converts DNS names between their display form and the API's form: absolute, lower-case ASCII.

import { stripDot } from "../../format.js";

const LABELS = /(?:\\.|[^.\\])+/g;

/**
 * Decode a Punycode label (RFC 3492 §6.2). Browsers only provide the encoder. The numbers are the Punycode
 * parameters from §5, and the bias adaptation is from §6.1. An invalid label is returned unchanged.
 */
function decodeLabel(label) {
  const delimiter = label.lastIndexOf("-");
  const points = [...label.slice(4, Math.max(delimiter, 4))];
  const digits = [...label.slice(delimiter + 1)];
  for (let point = 128, position = 0, bias = 72, damp = 700; digits.length; position++, damp = 2) {
    let delta = 0;
    for (let weight = 1, k = 36; ; k += 36) {
      const digit = (parseInt(digits.shift() ?? "-", 36) + 26) % 36;
      const threshold = Math.min(Math.max(k - bias, 1), 26);
      delta += digit * weight;
      if (!(digit >= threshold)) break;
      weight *= 36 - threshold;
    }
    const length = points.length + 1;
    point = point + Math.floor((position + delta) / length);
    position = (position + delta) % length;
    if (!(point <= 0x10ffff)) return label;
    points.splice(position, 0, String.fromCodePoint(point));
    delta = Math.floor(delta / damp);
    delta += Math.floor(delta / length);
    for (bias = 0; delta > 455; bias += 36) delta = Math.floor(delta / 35);
    bias += Math.floor((36 * delta) / (delta + 38));
  }
  return encodeLabel(points.join("")) === label ? points.join("") : label;
}

function encodeLabel(label) {
  return /^[ -~]*$/.test(label) ? label : (URL.parse(`http://${label}`)?.hostname ?? label);
}

/** Decode the Punycode labels in a name: `xn--bcher-kva` becomes `bücher`. */
export function toUnicode(name) {
  return name.replace(/(?<=^|[. ])xn--[a-z0-9-]+/g, decodeLabel);
}

/** Return a name relative to its zone, or "@" for the apex. */
export function relativeName(name, zone) {
  if (name === zone) return "@";
  return name.endsWith(`.${zone}`) ? name.slice(0, -zone.length - 1) : name;
}

/** Return the relative name in Unicode. `zone` is a zone object. */
export const displayNameIn = (zone, name) => toUnicode(relativeName(name, zone.name));

/**
 * Convert a name, with or without the zone name, to an absolute name. This is for finding records. The name
 * under which a record is saved comes from the node (reading.js).
 */
export function parseOwner(text, zone) {
  const name = text.trim().toLowerCase().replace(LABELS, encodeLabel);
  if (name === "" || name === "@") return zone;
  if (name === "." || name !== stripDot(name)) return name;
  return relativeName(`${name}.`, zone) === `${name}.` && zone !== "." ? `${name}.${zone}` : `${name}.`;
}

/** Return a key that sorts names after their parents, and `host-2` before `host-10`. */
export function sortKey(name) {
  const labels = name.replace(/\d+/g, (digits) => digits.padStart(10, "0")).match(LABELS) ?? [];
  return labels.reverse().join("\x01");
}
