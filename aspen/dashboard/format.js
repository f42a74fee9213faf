// Formatting of numbers, times, keys and bytes.

const COUNT_FORMAT = new Intl.NumberFormat("en");
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Format a number with thousands separators. */
export function formatCount(value) {
  return !Number.isFinite(value) ? "–" : COUNT_FORMAT.format(value);
}

/** Format a count with its noun, as in "1 zone" or "2 zones". */
export function pluralize(number, singular, plural = `${singular}s`) {
  return `${formatCount(number)} ${number === 1 ? singular : plural}`;
}

/** Return the text of an error or finding. Not all of them have a `summary`. */
export const summaryOf = ({ summary, reason }) => summary ?? reason;

/** Turn an API message into a sentence. A leading DNS name or address is not capitalized. */
export function toSentence(text) {
  return text.replace(/^[a-z](?=[a-z’']*[ ,])/, (first) => first.toUpperCase()).replace(/(?<![.?!])$/, ".");
}

/** Remove the trailing dot from a DNS name. */
export function stripDot(name) {
  return name.replace(/(?<=[^\\])\.$/, "");
}

/** Format a number with about three digits, as in 0.4, 12.5, 980 or 1.24 k. */
export function formatCompact(value) {
  if (!Number.isFinite(value)) return "–";
  for (const [size, unit] of [
    [1e9, " G"],
    [1e6, " M"],
    [1e3, " k"],
  ]) {
    if (value >= size) return `${(value / size).toPrecision(3)}${unit}`;
  }
  if (value >= 100 || Number.isInteger(value)) return String(Math.round(value));
  return value >= 10 ? value.toFixed(1) : value.toFixed(2).replace(/0$/, "");
}

/** Format a byte count, as in 1.5 KiB. */
export function formatSize(octets) {
  if (octets === undefined || octets === null) return "–";
  for (const [unit, name] of [
    [2 ** 30, "GiB"],
    [2 ** 20, "MiB"],
    [2 ** 10, "KiB"],
  ]) {
    if (octets >= unit) return `${(octets / unit).toFixed(1).replace(/\.0$/, "")} ${name}`;
  }
  return octets === 1 ? "1 byte" : `${octets} bytes`;
}

/** Format a latency given in seconds, as in 25 µs, 1.4 ms or 2.1 s. */
export function formatLatency(seconds) {
  if (!Number.isFinite(seconds)) return "–";
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  if (seconds < 1) return `${(seconds * 1e3).toPrecision(seconds < 0.1 ? 2 : 3)} ms`;
  return `${seconds.toPrecision(2)} s`;
}

/** Format a duration using a single unit. */
export function formatDuration(ms) {
  if (ms < 1_000) return `${Math.round(ms)} ms`;
  if (ms < 10_000) return `${(ms / 1_000).toFixed(1)} s`;
  for (const [unit, name] of [
    [86_400_000, "d"],
    [3_600_000, "h"],
    [60_000, "min"],
  ]) {
    if (ms >= 2 * unit) return `${Math.floor(ms / unit)} ${name}`;
  }
  return `${Math.round(ms / 1_000)} s`;
}

/** Format an age, as in "5 min ago". A negative age means "never". */
export function formatAge(ms) {
  if (ms < 0) return "never";
  return ms < 1_000 ? "now" : `${formatDuration(ms)} ago`;
}

/** Format a Unix timestamp in milliseconds as local date and time. */
export function formatDateTime(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return "invalid time";
  const pad = (number) => String(number).padStart(2, "0");
  const day = `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  return `${day} ${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

/** Decode base64 to bytes. */
export function decodeBase64(base64) {
  return Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
}

/** Decode bytes as text. Returns null unless they are valid UTF-8 without control characters. */
export function asText(bytes) {
  try {
    const text = UTF8.decode(bytes);
    return /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f-\u009f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Format a key (a string with one character per byte) for display, escaping unprintable bytes as \xNN. */
export function keyText(key) {
  const bytes = Uint8Array.from(key, (char) => char.charCodeAt(0));
  const text = asText(bytes);
  if (text !== null)
    return text.replace(/[\n\r\t\u2028\u2029\u202a-\u202e\u2066-\u2069]/g, (char) => escapeChar(char));
  return [...bytes]
    .map((octet) => (octet > 32 && octet < 127 ? String.fromCharCode(octet) : hex(octet, "\\x")))
    .join("");
}

/** Escape the control characters in a user's text, except line breaks and tabs, so that they are visible. */
export function visibleText(text) {
  return text.replace(/(?![\n\t])[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, (char) => escapeChar(char));
}

function escapeChar(char) {
  return [...new TextEncoder().encode(char)].map((octet) => hex(octet, "\\x")).join("");
}

function hex(octet, prefix = "") {
  return prefix + octet.toString(16).padStart(2, "0");
}

/** Percent-encode a key for a URL path. */
export function keyPath(key) {
  return [...key]
    .map((char) => (/[A-Za-z0-9._~/:@-]/.test(char) ? char : hex(char.charCodeAt(0), "%").toUpperCase()))
    .join("");
}

/** Percent-encode a key for a URL query. */
export function keyQuery(key) {
  return keyPath(key).replaceAll("/", "%2F");
}

/** Decode a percent-encoded key. */
export function keyFromUrl(path) {
  return path.replace(/%([0-9A-Fa-f]{2})/g, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
}

/** Convert text to a key by encoding it as UTF-8. */
export function keyFromText(text) {
  return String.fromCharCode(...new TextEncoder().encode(text));
}

/** Format up to `maxBytes` bytes as a hex dump, 16 per line. */
export function hexDump(bytes, maxBytes = 4_096) {
  const lines = [];
  for (let offset = 0; offset < Math.min(bytes.length, maxBytes); offset += 16) {
    const chunk = [...bytes.slice(offset, offset + 16)];
    const hexColumn = chunk.map((octet) => hex(octet)).join(" ");
    const textColumn = chunk
      .map((octet) => (octet > 31 && octet < 127 ? String.fromCharCode(octet) : "·"))
      .join("");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${hexColumn.padEnd(47)}  ${textColumn}`);
  }
  if (bytes.length > maxBytes) lines.push(`… ${formatCount(bytes.length - maxBytes)} more`);
  return lines.join("\n");
}
