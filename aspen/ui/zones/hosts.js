// Domains and addresses as people type them, and the addresses of this cluster's members.

import { bare } from "../format.js";
import { live } from "../live.js";

const IPV4 = /^((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(\.(?!$)|$)){4}$/;
const PRIVATE = /^(10\.|127\.|169\.254\.|192\.168\.|172\.(1[6-9]|2\d|3[01])\.|::1$|f[cd]..:|fe80:)/i;

export const zonePage = (name, part = "") => `#/zones/${encodeURIComponent(name)}${part}`;
const inPath = (name) => (name === "." ? "..." : encodeURIComponent(name)); // browsers remove a single dot
export const zoneRoute = (name, part = "") => `/v1/zones/${inPath(name)}${part}`;
export const fileName = (name) => `${bare(name).replace(/[^\w.-]/g, "_")}.zone`;

/** "Bücher.example", also as a URL → "xn--bcher-kva.example". */
export function asciiName(typed) {
  const name = bare(typed.trim().replace(/^https?:\/\/([^/]*).*/i, "$1")).toLowerCase();
  return /[^ -~]/.test(name) && URL.canParse(`http://${name}`) ? new URL(`http://${name}`).hostname : name;
}

export function isHostName(name) {
  return /^([\w-]{1,63}\.)+[a-z][\w-]{0,62}$/.test(name);
}

/** "A" or "AAAA"; null if it is no address. */
export function addressType(text) {
  if (IPV4.test(text)) return "A";
  return /^[\da-f:.]+$/i.test(text) && URL.canParse(`http://[${text}]`) ? "AAAA" : null;
}

export function isPrivate(address) {
  return addressType(address) !== null && PRIVATE.test(address);
}

/** The entries of a list that was typed with commas or spaces. */
export function entries(text) {
  return text.split(/[\s,;]+/).filter(Boolean);
}

/** "[2001:db8::1]:53" → "2001:db8::1". */
export function withoutPort(server) {
  return addressType(server) ? server : server.replace(/:\d+$/, "").replace(/^\[|\]$/g, "");
}

/** One address of each member, a public one if it has any; of this page's host if the token may not know them. */
export function memberAddresses() {
  const best = ({ addresses }) => {
    const all = addresses.map(withoutPort).filter(addressType);
    return all.find((each) => !isPrivate(each)) ?? all[0] ?? [];
  };
  const found = [...new Set(live.status?.members.flatMap(best))];
  return found.length ? found : [withoutPort(location.hostname)].filter(addressType);
}
