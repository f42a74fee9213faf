// Actions on many records at once. They only change the draft, so the save bar shows their diff.

import { notify } from "../../changes.js";
import { dialog } from "../../dialog.js";
import { copyText, h, note } from "../../dom.js";
import { fieldError } from "../../form.js";
import { pluralize } from "../../format.js";
import { readTtl, ttlField } from "./editor.js";
import { relativeName } from "./names.js";
import { disabledRdata, isDisabled, plainRdata } from "./values.js";

/** Ask for a TTL, and give it to the RRsets of the rows that `currentRows()` returns. */
export function setTtls(draft, currentRows) {
  const ttlInput = ttlField(draft.zone.settings.default_ttl_s);
  const about = note(
    "The TTL applies to all records with the same name and type. You can review the changes before saving.",
  );
  const run = () => {
    const ttl = readTtl(ttlInput);
    if (ttl === null) throw fieldError(null, "enter the TTL in seconds");
    for (const { set } of currentRows()) draft.put(set, { ttl });
    draft.persist();
  };
  const title = `Set the TTL of ${pluralize(currentRows().length, "record")}`;
  return dialog(title, [h("div", { class: "editor" }, ttlInput), about], { action: "Set TTL", run });
}

export function setDisabled(draft, rows, shouldDisable) {
  const convert = (data) => (shouldDisable ? disabledRdata(plainRdata(data)) : plainRdata(data));
  for (const [set, chosen] of Map.groupBy(rows, (row) => row.set)) {
    const indexes = new Set(chosen.map(({ at }) => at));
    draft.put(set, { data: set.data.map((data, index) => (indexes.has(index) ? convert(data) : data)) });
  }
  draft.persist();
}

/** Copy records as lines of a zone file. Their names are relative, so they can be pasted into any zone. */
export async function copyRecords(draft, rows) {
  const line = ({ set, data }) => {
    const fields = [relativeName(set.name, draft.zone.name), set.ttl, "IN", set.type, plainRdata(data)];
    return `${isDisabled(data) ? ";aspen-disabled " : ""}${fields.join("\t")}\n`;
  };
  const lines = rows.filter(({ data }) => data).map(line);
  const isCopied = await copyText(lines.join(""), document.activeElement);
  if (!isCopied) throw new Error("the browser refused access to the clipboard");
  notify(`Copied ${pluralize(lines.length, "record")}. To add them to a zone, choose “Paste records” there.`);
}
