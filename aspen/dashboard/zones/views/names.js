// The names of variants, such as `example.com..internal`.
//
// In a zone object, `name` is always the apex, against which record names are resolved. For a variant, `view`
// is set as well. Requests, links and permissions must use `fullName`, or they would affect the public zone.

import { stripDot } from "../../format.js";
import { toUnicode } from "../records/names.js";

const WITH_VIEW = /^((?:\\.|[^\\])*?)\.\.([^.\\]+)\.?$/;

/** Split `ZONE[..VIEW]` into `{name, view}`. Mirrors aspen/dns/zones/variant_name.py. */
export function splitView(text) {
  const [, name, view] = WITH_VIEW.exec(text) ?? [];
  return view ? { name: `${name}.`, view: view.toLowerCase() } : { name: text };
}

/** Return the name by which the API knows a zone or variant. */
export const fullName = ({ name, view }) => (view ? `${name}.${view}` : name);

/** Return the name of a zone or variant for display. */
export const displayFullName = (zone) => toUnicode(stripDot(fullName(zone)));

/** Convert a zone or variant from the format of the API, in which `name` includes the view. */
export const zoneFromApi = (response) => ({ ...response, name: splitView(response.name).name });
