// Compares IP addresses and networks, for filtering and sorting in the browser.
//
// An address is represented as its IP version followed by its bits, and a network as the same text cut off
// after the prefix. An address is thus in a network if it starts with it, and addresses sort as strings.

import { addressType } from "./hosts.js";

const IPV6_GROUPS = 8;
const IPV4_IN_TEXT = /(?<![\d.])\d+\.\d+\.\d+\.\d+(?!\.?\d)/g;
const IPV6_IN_TEXT = /(?<=ip6:|[=,"\s])[\da-f]*:[\da-f:.]+/gi;

const toBits = (numbers, width) => numbers.map((number) => number.toString(2).padStart(width, "0")).join("");

function ipv6Groups(text) {
  const compressed = new URL(`http://[${text}]`).hostname.slice(1, -1); // This has no dotted IPv4 part.
  const [head, tail = []] = compressed.split("::").map((part) => part.split(":").filter(Boolean));
  const zeros = Array(IPV6_GROUPS - head.length - tail.length).fill("0");
  return [...head, ...zeros, ...tail].map((group) => parseInt(group, 16));
}

/** Parse an address in any spelling, or return null. */
export function parseAddress(text) {
  const type = addressType(text);
  if (type === "A") return `4${toBits(text.split(".").map(Number), 8)}`;
  return type && `6${toBits(ipv6Groups(text), 16)}`;
}

/** Return the name of a valid address's PTR record. */
export function reverseName(text) {
  if (addressType(text) === "A") return `${text.split(".").reverse().join(".")}.in-addr.arpa`;
  const nibbles = ipv6Groups(text).flatMap((group) => [...group.toString(16).padStart(4, "0")]);
  return `${nibbles.reverse().join(".")}.ip6.arpa`;
}

/** Parse a network in CIDR notation or a single address, or return null. */
export function parseNetwork(text) {
  const [, addressText, prefixLength] = /^(.*?)(?:\/(\d{1,3}))?$/.exec(text);
  const address = parseAddress(addressText);
  if (!address || prefixLength === undefined) return address;
  const length = 1 + Number(prefixLength);
  return length <= address.length ? address.slice(0, length) : null;
}

/** Return the addresses that occur in a text, such as an SPF policy. */
export function addressesIn(text) {
  const candidates = [IPV4_IN_TEXT, IPV6_IN_TEXT].flatMap((pattern) => text.match(pattern) ?? []);
  return candidates.map(parseAddress).filter(Boolean);
}
