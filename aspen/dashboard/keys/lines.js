// Computes a line diff of two values, in the format that `diffList` renders.

import { asText, decodeBase64, formatSize } from "../format.js";

const CONTEXT_LINES = 2;
// A changed line longer than MAX_LINE_CHARS is trimmed to the change and CONTEXT_CHARS on each side.
const MAX_LINE_CHARS = 160;
const CONTEXT_CHARS = 30;
// Above this table size, all lines between the first and last change are treated as changed.
const MAX_LCS_CELLS = 1_000_000;

/** Split a base64 value (null for a missing key) into lines. An empty or binary value gets a placeholder. */
function valueLines(value) {
  if (value === null) return [];
  const bytes = decodeBase64(value);
  if (!bytes.length) return ["(empty)"];
  return asText(bytes)?.split(/\r?\n/) ?? [`(${formatSize(bytes.length)} of binary data)`];
}

/** Return the lengths of the common prefix and suffix of two arrays or strings. They never overlap. */
function commonEnds(a, b) {
  const limit = Math.min(a.length, b.length);
  let start = 0;
  let end = 0;
  while (start < limit && a[start] === b[start]) start++;
  while (start + end < limit && a.at(-1 - end) === b.at(-1 - end)) end++;
  return [start, end];
}

/** Diff two lists of lines using their longest common subsequence. */
function diffLines(oldLines, newLines) {
  if (oldLines.length * newLines.length > MAX_LCS_CELLS)
    return [...withSign("-", oldLines), ...withSign("+", newLines)];
  const common = Array.from({ length: oldLines.length + 1 }, () => new Uint16Array(newLines.length + 1));
  for (let i = oldLines.length - 1; i >= 0; i--)
    for (let j = newLines.length - 1; j >= 0; j--)
      common[i][j] =
        oldLines[i] === newLines[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  const lines = [];
  let i = 0;
  let j = 0;
  while (i < oldLines.length || j < newLines.length) {
    if (oldLines[i] === newLines[j]) {
      lines.push([" ", oldLines[i++]]);
      j++;
    } else if (i < oldLines.length && common[i + 1][j] === common[i][j]) lines.push(["-", oldLines[i++]]);
    else lines.push(["+", newLines[j++]]);
  }
  return lines;
}

const withSign = (sign, lines) => lines.map((line) => [sign, line]);

/** If the diff replaces a single long line, trim both versions to the part that differs. */
function trimLongLine(lines) {
  if (lines.length !== 2 || lines[0][0] === lines[1][0] || lines[0][1].length <= MAX_LINE_CHARS) return lines;
  const [start, end] = commonEnds(lines[0][1], lines[1][1]).map((length) =>
    Math.max(0, length - CONTEXT_CHARS),
  );
  const trim = (text) => `${start ? "…" : ""}${text.slice(start, text.length - end)}${end ? "…" : ""}`;
  return lines.map(([sign, text]) => [sign, trim(text)]);
}

export function diffValues(before, after) {
  const oldLines = valueLines(before);
  const newLines = valueLines(after);
  const [start, end] = commonEnds(oldLines, newLines);
  // Two different binary values of the same size have the same placeholder.
  if (start === 1 && oldLines.length + newLines.length === 2 && before !== after)
    return [
      ["-", oldLines[0]],
      ["+", newLines[0]],
    ];
  const middle = trimLongLine(
    diffLines(oldLines.slice(start, oldLines.length - end), newLines.slice(start, newLines.length - end)),
  );
  const lines = [
    ...withSign(" ", oldLines.slice(0, start)),
    ...middle,
    ...withSign(" ", oldLines.slice(oldLines.length - end)),
  ];
  const isNearChange = (index) =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(([sign]) => sign !== " ");
  return lines.flatMap((line, index) => {
    if (isNearChange(index)) return [line];
    return index && isNearChange(index - 1) ? [[" ", "…"]] : [];
  });
}
