// Names as people type and read them, and as the API has them: absolute, in small letters, in ASCII.

import { bare } from "../../format.js";

const LABELS = /(?:\\.|[^.\\])+/g;

/** A label in Punycode (RFC 3492 §6.2) as its letters. Browsers offer only the other direction. */
function decoded(label) {
  const cut = label.lastIndexOf("-");
  const [points, digits] = [[...label.slice(4, Math.max(cut, 4))], [...label.slice(cut + 1)]];
  for (let point = 128, at = 0, bias = 72, damp = 700; digits.length; at++, damp = 2) {
    let delta = 0;
    for (let weight = 1, k = 36; ; k += 36) {
      const digit = (parseInt(digits.shift() ?? "-", 36) + 26) % 36;
      const least = Math.min(Math.max(k - bias, 1), 26);
      delta += digit * weight;
      if (!(digit >= least)) break;
      weight *= 36 - least;
    }
    const length = points.length + 1;
    [point, at] = [point + Math.floor((at + delta) / length), (at + delta) % length];
    if (!(point <= 0x10ffff)) return label;
    points.splice(at, 0, String.fromCodePoint(point));
    delta = Math.floor(delta / damp);
    delta += Math.floor(delta / length);
    for (bias = 0; delta > 455; bias += 36) delta = Math.floor(delta / 35);
    bias += Math.floor((36 * delta) / (delta + 38));
  }
  return encoded(points.join("")) === label ? points.join("") : label;
}

function encoded(label) {
  return /^[ -~]*$/.test(label) ? label : (URL.parse(`http://${label}`)?.hostname ?? label);
}

/** `xn--bcher-kva` → `bücher`. */
export function inLetters(name) {
  return name.replace(/(?<=^|[. ])xn--[a-z0-9-]+/g, decoded);
}

/** A name as it is written within its zone. */
export function within(name, zone) {
  if (name === zone) return "@";
  return name.endsWith(`.${zone}`) ? name.slice(0, -zone.length - 1) : name;
}

/** The same, as people read it. */
export const nameIn = (zone, name) => inLetters(within(name, zone.name));

/** The name that was typed for a record, with or without that of the zone. */
export function ownerOf(typed, zone) {
  const name = typed.trim().toLowerCase().replace(LABELS, encoded);
  if (name === "" || name === "@") return zone;
  if (name === "." || name !== bare(name)) return name;
  return within(`${name}.`, zone) === `${name}.` && zone !== "." ? `${name}.${zone}` : `${name}.`;
}

/** The name that was typed as a value. Nobody needs to know of final dots: one with a dot in it is complete, unless
    the zone `has` it. */
export function targetOf(given, zone, has) {
  const typed = given.replace(/^https?:\/\/([^/]+)\/?$/i, "$1"); // as copied from a browser's address bar
  if (typed === "" || typed.endsWith(".")) return typed.replace(LABELS, encoded);
  const own = ownerOf(typed, zone);
  return typed.includes(".") && !has(own) ? `${typed.replace(LABELS, encoded)}.` : own;
}

/** Sorts a name behind those above it, and `host-2` before `host-10`. */
export function orderOf(name) {
  const labels = name.replace(/\d+/g, (digits) => digits.padStart(10, "0")).match(LABELS) ?? [];
  return labels.reverse().join("\x01");
}
