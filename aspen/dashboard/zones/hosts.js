// Helpers for zone URLs, for parsing domain names and addresses, and for the addresses of cluster members.

import { stripDot } from "../format.js";
import { live } from "../live.js";

const IPV4 = /^((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(\.(?!$)|$)){4}$/;
const PRIVATE = /^(10\.|127\.|169\.254\.|192\.168\.|172\.(1[6-9]|2\d|3[01])\.|::1$|f[cd]..:|fe80:)/i;

export const zonePage = (name, suffix = "") => `#/zones/${encodeURIComponent(name)}${suffix}`;
// Browsers remove a "." path segment, so the API also accepts "..." for the root zone.
const encodeZoneName = (name) => (name === "." ? "..." : encodeURIComponent(name));
export const zoneRoute = (name, suffix = "") => `/v1/zones/${encodeZoneName(name)}${suffix}`;
export const zoneFileName = (name) => `${stripDot(name).replace(/[^\w.-]/g, "_")}.zone`;

/**
 * Convert a domain name or URL to lower-case ASCII: "Bücher.example" becomes "xn--bcher-kva.example". This is
 * for finding zones. The name under which a zone is created comes from the node (parse.js).
 */
export function asciiName(text) {
  const host = withoutPort(text.trim().replace(/^https?:\/\/(?:[^/?#]*@)?([^/?#]*).*/i, "$1"));
  const name = stripDot(host).toLowerCase();
  return /[^ -~]/.test(name) && URL.canParse(`http://${name}`) ? new URL(`http://${name}`).hostname : name;
}

export const isReverseZone = (name) => /(^|\.)(in-addr|ip6)\.arpa\.?$/.test(name);

export function isHostName(name) {
  return /^([\w-]{1,63}\.)+[a-z][\w-]{0,62}$/.test(name);
}

/** Return "A" or "AAAA" for an IP address, or null for anything else. */
export function addressType(text) {
  if (IPV4.test(text)) return "A";
  return /^[\da-f:.]+$/i.test(text) && URL.canParse(`http://[${text}]`) ? "AAAA" : null;
}

export function isPrivate(address) {
  return addressType(address) !== null && PRIVATE.test(address);
}

/** Split a list separated by commas, semicolons or whitespace. */
export function splitList(text) {
  return text.split(/[\s,;]+/).filter(Boolean);
}

/** Remove the port from a server address: "[2001:db8::1]:53" becomes "2001:db8::1". */
export function withoutPort(server) {
  return addressType(server) ? server : server.replace(/:\d+$/, "").replace(/^\[|\]$/g, "");
}

/**
 * Return one address per member, preferring public ones. Falls back to this page's host if none are known.
 */
export function memberAddresses() {
  const preferredAddress = ({ addresses }) => {
    const all = addresses.map(withoutPort).filter(addressType);
    return all.find((address) => !isPrivate(address)) ?? all[0] ?? [];
  };
  const unique = [...new Set(live.status?.members.flatMap(preferredAddress))];
  return unique.length ? unique : [withoutPort(location.hostname)].filter(addressType);
}
