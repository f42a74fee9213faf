// The filter of the record table. A row must match every term.
//
// Users delete what a filter finds, so a term that denotes one thing matches only that thing: an address, a
// network, a record type or a full name. Any other term matches a part of a name, value or comment.

import { stripDot } from "../../format.js";
import { parseNetwork } from "../addresses.js";
import { parseOwner } from "./names.js";
import { TYPES } from "./values.js";

const TERM = /"[^"]*"|\S+/g;
const QUOTED = /^"(.*)"$/;
const NAME_PREFIX = "name:";
const START_OF_IPV4 = /^(\d+\.){2,3}$/;

/** Return true if `part` occurs in `text`, at its start or after a character that matches `boundary`. */
function occursAfter(boundary, text, part) {
  for (let at = text.indexOf(part); at >= 0; at = text.indexOf(part, at + 1))
    if (at === 0 || boundary.test(text[at - 1])) return true;
  return false;
}

function wholeTerm(text, zoneName) {
  const owner = parseOwner(text, zoneName);
  const spellings = [text, `${text}.`];
  const matches = (row) =>
    row.set.name === owner || (row.text.includes(text) && spellings.includes(row.value.toLowerCase()));
  return { matches, description: `the whole name or value “${text}”` };
}

function fullNameTerm(name) {
  const mentions = (value) => value.toLowerCase().split(" ").includes(name);
  const matches = (row) => row.set.name === name || (row.text.includes(name) && row.values.some(mentions));
  return { matches, description: `the name ${stripDot(name)} and records that point to it` };
}

/** Return `{matches(row), description}`. Only a term that matches exactly has a description. */
function parseTerm(entered, zoneName, typeCounts) {
  const text = entered.toLowerCase();
  const quoted = QUOTED.exec(text)?.[1];
  if (quoted) return wholeTerm(quoted, zoneName);
  if (text.startsWith(NAME_PREFIX)) {
    const part = text.slice(NAME_PREFIX.length);
    return { matches: (row) => row.text.includes(part) && row.names.some((name) => name.includes(part)) };
  }
  const network = parseNetwork(text);
  if (network) {
    const isInNetwork = (address) => address.startsWith(network);
    const description = `the ${text.includes("/") ? "network" : "address"} ${text}`;
    return { matches: (row) => row.addresses.some(isInNetwork), description };
  }
  const type = entered.toUpperCase();
  if (typeCounts.get(type) || Object.hasOwn(TYPES, entered))
    return {
      matches: (row) => row.type === type,
      description: `the type ${type} (for names, use name:${text})`,
    };
  const owner = parseOwner(text, zoneName);
  if (text === "@") return { matches: (row) => row.set.name === owner };
  const isFullName = `.${parseOwner(text, ".")}`.endsWith(`.${zoneName}`);
  if (isFullName) return fullNameTerm(owner);
  if (START_OF_IPV4.test(text)) return { matches: (row) => occursAfter(/\D/, row.text, text) };
  return { matches: (row) => row.text.includes(text) };
}

/**
 * Compile the text of the filter and the type from the drop-down list. Returns `matches(row)`, `isEmpty`, and
 * a `description` of the terms that match exactly.
 */
export function compileFilter(text, selectedType, zoneName, typeCounts) {
  const terms = (text.match(TERM) ?? []).map((term) => parseTerm(term, zoneName, typeCounts));
  if (selectedType) terms.unshift({ matches: (row) => row.type === selectedType });
  const descriptions = terms.flatMap(({ description }) => description ?? []);
  const matches = terms.length === 1 ? terms[0].matches : (row) => terms.every((term) => term.matches(row));
  const description = descriptions.length ? `Matching ${descriptions.join(", and ")}.` : "";
  return { matches, isEmpty: !terms.length, description };
}
