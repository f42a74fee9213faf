// Times and the node's reasons, for people who use no command line.

import { badge, h } from "../dom.js";
import { sentence } from "../format.js";

/** A reason without its last part, if that names a command or an option. */
export function plain(reason) {
  if (reason.startsWith("$INCLUDE is")) return "The file names another one ($INCLUDE): put its lines here.";
  const [before, command] = reason.split(/(`aspen | --[a-z])/);
  return sentence(command ? before.replace(/([.,:;] [^.,:;]*| until you )$/, "") : reason);
}

/** Throws an error again, with a `plain` message. */
export function plainly(error) {
  throw error.reason ? Object.assign(error, { message: plain(error.reason) }) : error;
}

export function day(ms) {
  const year = new Date(ms).getFullYear() === new Date().getFullYear() ? undefined : "numeric";
  return new Date(ms).toLocaleDateString("en-GB", { day: "numeric", month: "long", year });
}

/** "today at 13:47", "11 January at 09:00". */
export function when(ms) {
  const isDay = (ahead) => day(Date.now() + ahead * 86_400_000) === day(ms);
  const near = ["yesterday", "today", "tomorrow"].find((_, at) => isDay(at - 1));
  return `${near ?? day(ms)} at ${new Date(ms).toLocaleTimeString("en-GB", { timeStyle: "short" })}`;
}

/** What matters, in a box: a badge, and more text. */
export function outlook(kind, title, ...more) {
  return h("p", { class: "outlook" }, badge(kind, title), " ", more);
}

/** The badge of a zone that accepts unsigned updates from everywhere. */
export function openUpdates({ warnings }) {
  const isOpen = warnings.some(({ rule }) => rule === "open-updates");
  return isOpen && badge("bad", "open to unsigned updates");
}
