// The New zone page. A zone is created by guided setup (questions.js), from a file, or by zone transfer.
// Consuming a catalog zone (catalog.js) creates many zones at once.

import { notify } from "../changes.js";
import { breadcrumbs, emptyState, h, heading, loadingState, note, setText, show, tabLinks } from "../dom.js";
import { field, fieldError, form, input, labelledCheck } from "../form.js";
import { stripDot } from "../format.js";
import { mayWrite } from "../rights.js";
import { fromCatalog } from "./catalog.js";
import { addressType, splitList, withoutPort, zonePage } from "./hosts.js";
import { loadFormDraft, saveFormDraft } from "./kept.js";
import { parseZone } from "./parse.js";
import { guidedSetup } from "./questions.js";
import { FILE_FORMATS, ImportPreview, readZoneFile } from "./review.js";
import { transferKey } from "./tsig.js";
import { viewsField } from "./views/private.js";

const SOURCES = [
  ["Guided setup", "#/zones/new", guidedSetup],
  ["Zone file", "#/zones/new/file", fromFile],
  ["Zone transfer", "#/zones/new/server", fromServer],
  ["Catalog zone", "#/zones/new/catalog", fromCatalog],
];

export async function mount(root, context) {
  const top = [breadcrumbs(["Zones", "#/zones"]), heading("New zone")];
  if (!mayWrite("zone", "*"))
    return show(root, top, emptyState("Creating a zone requires write permission for all zones"));
  const [, href, render] = SOURCES.find(([, item]) => item === `#/zones/${context.rest}`) ?? SOURCES[0];
  const halves = h("div", { class: "halves new-zone" }, loadingState());
  show(root, top, tabLinks("Source of the records", SOURCES, href), halves);
  show(halves, await render(context));
  return halves.querySelector("[autofocus]")?.focus();
}

/**
 * Create a two-step form. Its button first previews the import from `source()`, and then creates the zone.
 */
function importForm(fields, source, go) {
  const submit = h("button", { type: "submit", class: "primary" });
  const label = (result) =>
    setText(submit, result ? `Create ${stripDot(review.source.zone)}` : "Preview records");
  const review = new ImportPreview(label);
  const formElement = form(fields, submit, async () => {
    if (!review.result) return review.preview(await source());
    const isPrivate = "views" in review.source.query;
    const created = await review.run();
    const name = created.zone ?? created.name;
    saveFormDraft("new-copy");
    notify(`Created ${stripDot(name)}.`);
    return go(zonePage(name, created.secondary || isPrivate ? "" : "/registrar?imported"));
  });
  const clear = () => review.clear(note("The records appear here before the zone is created."));
  formElement.addEventListener("input", clear);
  clear();
  return [formElement, h("div", null, h("h2", null, "Preview"), review.element)];
}

/** Guess the domain of a zone file from its SOA owner, its $ORIGIN, or its file name. */
async function guessDomain(file) {
  // Unlike `Blob.text`, a `FileReader` honors the byte-order mark of UTF-16.
  const start = await new Promise((resolve) => {
    const reader = new FileReader();
    reader.addEventListener("loadend", () => resolve(reader.result ?? ""));
    reader.readAsText(file.slice(0, 65_536));
  });
  const match = /^([\w.-]+)\.\s[^;\r\n]*\bSOA\b/im.exec(start) ?? /^\$ORIGIN\s+([\w.-]+)\./im.exec(start);
  const fromFileName = file.name.replace(/^db\.|(\.(zone|db|txt|hosts|signed|csv|tsv|json|list|conf))+$/gi, "");
  return match?.[1] ?? (fromFileName.includes(".") ? stripDot(fromFileName) : "");
}

/** Return the query parameters of an import that creates a zone. */
function importQuery(viewsControl) {
  const views = splitList(viewsControl.value);
  return views.length ? { replace: false, views: views.join(",") } : { replace: false };
}

async function fromFile({ go, signal }) {
  const file = input({ type: "file", required: true });
  const domain = input({ required: true });
  const views = input({ class: "mono" });
  const fields = [
    field("Zone file", file, FILE_FORMATS),
    field("Domain name", domain),
    await viewsField(views, signal),
  ];
  const source = async () => {
    const body = await readZoneFile(file.files[0]);
    return { zone: await parseZone(domain.value, domain), part: "/import", query: importQuery(views), body };
  };
  let guess = "";
  file.addEventListener("change", async () => {
    if (!file.files.length) return;
    if ([guess, ""].includes(domain.value)) domain.value = guess = await guessDomain(file.files[0]);
    if (domain.value) file.form.requestSubmit();
    else domain.focus();
  });
  return importForm(fields, source, go);
}

async function fromServer({ go, signal }) {
  const draft = loadFormDraft("new-copy");
  const domain = input({ required: true, value: draft.domain });
  const server = input({ class: "mono", required: true, value: draft.server });
  const views = input({ class: "mono", value: draft.views });
  const key = transferKey();
  const importOnce = input({ type: "radio", name: "zone-type", checked: true });
  const asSecondary = input({ type: "radio", name: "zone-type" });
  const modes = [
    labelledCheck("Primary zone: import once, then edit here", importOnce),
    labelledCheck("Secondary zone: keep in sync with that server", asSecondary),
  ];
  const fields = [
    field("Domain name", domain),
    field("Server address", server, "For example, 192.0.2.9 or 192.0.2.9:5300."),
    h("fieldset", { "aria-label": "Zone type" }, modes),
    await viewsField(views, signal),
    key.element,
  ];
  for (const item of [domain, server, views])
    item.addEventListener("input", () =>
      saveFormDraft("new-copy", { domain: domain.value, server: server.value, views: views.value }),
    );
  const source = async () => {
    const zone = await parseZone(domain.value, domain);
    const address = server.value.trim();
    if (!addressType(withoutPort(address))) throw fieldError(server, "Enter an IP address, not a host name.");
    const [from] = await key.primaries([address]);
    if (!asSecondary.checked) return { zone, part: "/import", query: { ...importQuery(views), from } };
    // The zone may be a secondary zone already, and an empty list would then make it public.
    const settings = splitList(views.value).length ? { views: splitList(views.value) } : {};
    return { zone, part: "/primaries", query: {}, body: { primaries: [from], settings }, changesZone: true };
  };
  return importForm(fields, source, go);
}
