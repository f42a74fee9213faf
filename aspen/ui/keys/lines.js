// The difference between two values, as lines for `difference` of changes.js.

import { asText, octets, size } from "../format.js";

const CONTEXT = 2; // unchanged lines beside a change
const [WIDTH, MARGIN] = [160, 30]; // characters: of a line that is shown whole; beside a change in a longer one
const CELLS = 1_000_000; // of the table that finds common lines; beyond, all between the first and last change differ

/** A value (base64; null for none) as its lines, or as one that describes it. */
export function linesOf(value) {
  if (value === null) return [];
  const bytes = octets(value);
  return bytes.length
    ? (asText(bytes)?.split(/\r?\n/) ?? [`(${size(bytes.length)} that aren’t text)`])
    : ["(empty)"];
}

/** How many items two lists or texts share at their start, and how many more at their end. */
function shared(one, other) {
  const most = Math.min(one.length, other.length);
  let [start, end] = [0, 0];
  while (start < most && one[start] === other[start]) start++;
  while (start + end < most && one.at(-1 - end) === other.at(-1 - end)) end++;
  return [start, end];
}

/** By the longest common subsequence. */
function compared(old, now) {
  if (old.length * now.length > CELLS) return [...signed("-", old), ...signed("+", now)];
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--)
    for (let j = now.length - 1; j >= 0; j--)
      common[i][j] =
        old[i] === now[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  const lines = [];
  for (let [i, j] = [0, 0]; i < old.length || j < now.length;) {
    if (old[i] === now[j]) (lines.push([" ", old[i++]]), j++);
    else if (i < old.length && common[i + 1][j] === common[i][j]) lines.push(["-", old[i++]]);
    else lines.push(["+", now[j++]]);
  }
  return lines;
}

const signed = (sign, lines) => lines.map((line) => [sign, line]);

/** One long line that replaces another shows only the part that differs. */
function narrowed(lines) {
  if (lines.length !== 2 || lines[0][0] === lines[1][0] || lines[0][1].length <= WIDTH) return lines;
  const [start, end] = shared(lines[0][1], lines[1][1]).map((many) => Math.max(0, many - MARGIN));
  const part = (text) => `${start ? "…" : ""}${text.slice(start, text.length - end)}${end ? "…" : ""}`;
  return lines.map(([sign, text]) => [sign, part(text)]);
}

export function changedLines(before, after) {
  const [old, now] = [linesOf(before), linesOf(after)];
  const [start, end] = shared(old, now);
  // Two files of one size have the same description.
  if (start === 1 && old.length + now.length === 2 && before !== after)
    return [
      ["-", old[0]],
      ["+", now[0]],
    ];
  const middle = narrowed(compared(old.slice(start, old.length - end), now.slice(start, now.length - end)));
  const lines = [...signed(" ", old.slice(0, start)), ...middle, ...signed(" ", old.slice(old.length - end))];
  const isNear = (at) =>
    lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(([sign]) => sign !== " ");
  return lines.flatMap((line, at) => (isNear(at) ? [line] : at && isNear(at - 1) ? [[" ", "…"]] : []));
}
