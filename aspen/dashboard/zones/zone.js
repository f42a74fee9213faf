// The page of one zone, with its header and tabs. It polls the zone to pick up changes made by others.

import { json } from "../api.js";
import { keepCurrent } from "../current.js";
import {
  badge,
  breadcrumbs,
  emptyState,
  errorState,
  h,
  heading,
  loadingState,
  redraw,
  show,
  tabLinks,
} from "../dom.js";
import { stripDot } from "../format.js";
import { zoneRoute } from "./hosts.js";
import { restoreButton, variantMenu, zoneMenu } from "./menu.js";
import { zoneWarnings } from "./overdue.js";
import { Draft } from "./records/draft.js";
import { FailoverNames } from "./records/failover.js";
import { mountHistory } from "./records/history.js";
import { parseOwner, toUnicode } from "./records/names.js";
import { Records } from "./records/records.js";
import { SaveController } from "./records/saving.js";
import * as settings from "./settings.js";
import * as signing from "./signing.js";
import { needsRegistrar } from "./steps.js";
import { fullName, splitView, zoneFromApi } from "./views/names.js";
import { listViewNames, viewPicker } from "./views/picker.js";
import { privateBadge } from "./views/private.js";
import { asciiAside, openUpdatesBadge } from "./wording.js";

const TABS = { "": "Records", history: "History", signing: "DNSSEC", settings: "Settings" };
/** A variant shares the keys and settings of its zone. */
const VARIANT_TABS = { "": TABS[""], history: TABS.history };
const DNSSEC_REFRESH_MS = 60_000; // For each status, the node reads all signatures.
const REGISTRAR_STATUS = {
  join: "DS not yet published",
  submit: "new DS not yet published",
  leave: "DS removal pending",
};

function signedBadge(status) {
  if (status?.chain?.state === "bogus") return badge("bad", "signed, but bogus", status.chain.reason);
  const pendingStep = status?.steps.find((step) => needsRegistrar(step, status));
  if (pendingStep) return badge("warn", `signed, ${REGISTRAR_STATUS[pendingStep.stage]}`);
  return badge("well", "signed");
}

function unsignedBadge(status) {
  if (status?.chain?.state === "bogus") return badge("bad", "unsigned, and bogus", status.chain.reason);
  return badge("off", "unsigned");
}

function badges(zone, status) {
  const { secondary, signed } = zone;
  const { enabled } = zone.settings;
  const secondaryLabel = secondary && `secondary of ${secondary.primaries.join(", ")}`;
  const availability = enabled ? badge("well", "active") : badge("off", "disabled");
  return [
    secondary?.expired ? badge("bad", "expired") : availability,
    privateBadge(zone),
    secondaryLabel && badge(secondary.error ? "warn" : "well", secondaryLabel, secondary.error),
    signed ? signedBadge(status) : unsignedBadge(status),
    openUpdatesBadge(zone),
  ];
}

/** Mount the page. `rest` has the form `NAME[..VIEW][/TAB]`. */
export async function mount(root, { signal: pageSignal, go, rest, query }) {
  const [escaped, part = ""] = rest.split("/");
  const { name: entered, view } = splitView(decodeURIComponent(escaped));
  const name = parseOwner(entered, ".");
  const tabTitles = view ? VARIANT_TABS : TABS;
  const tab = Object.hasOwn(tabTitles, part) ? part : "";
  const path = zoneRoute(fullName({ name, view }));
  const href = (tabName) => `#/zones/${escaped}${tabName && `/${tabName}`}`;
  const head = heading([toUnicode(stripDot(name)), view && h("mark", null, `..${view}`), asciiAside(name)]);
  const state = head.querySelector(".state");
  const actions = head.querySelector(".buttons");
  const links = Object.entries(tabTitles).map(([tabName, text]) => [text, href(tabName)]);
  const tabs = tabLinks(`Sections of ${stripDot(name)}`, links, href(tab));
  const body = h("div", null, loadingState());
  const warnings = zoneWarnings(fullName({ name, view }), pageSignal);
  show(root, breadcrumbs(["Zones", "#/zones"]), head, warnings, tabs, body);
  let tabController = new AbortController();

  /** Reload the zone and remount the current tab. */
  async function reload() {
    tabController.abort();
    const signal = AbortSignal.any([pageSignal, (tabController = new AbortController()).signal]);
    const read = () => json(`${path}?consistency=stale`, { signal }).then(zoneFromApi);
    const element = h("div");
    const showBody = (...content) => {
      const hadFocus = body.contains(document.activeElement);
      show(body, content);
      if (hadFocus) head.firstChild.focus({ preventScroll: true });
    };
    let zone;
    let draft;
    let failover;
    let saveController;
    let status;
    let viewNames = [];
    const drawHead = () => {
      show(state, badges(zone, status), failover?.badge());
      const menuState = [zone.settings, zone.signed, zone.secondary?.primaries, zone.variants, zone.exists];
      redraw(actions, [menuState, viewNames], () => [
        viewPicker(zone, viewNames, { go, suffix: tab === "history" ? "/history" : "" }),
        view ? variantMenu(zone, { reload }) : zoneMenu(zone, { go, reload }),
      ]);
    };
    const poll = async () => {
      try {
        const [latest, names] = await Promise.all([read(), listViewNames(signal)]);
        for (const field of Object.keys(zone)) delete zone[field]; // The node omits those that don't apply.
        Object.assign(zone, latest);
        viewNames = names;
        drawHead();
        await draft?.refresh(zone);
        await failover?.poll();
      } catch (error) {
        if (error.status !== 404) throw error;
        reload();
      }
    };
    try {
      [zone, viewNames] = await Promise.all([read(), listViewNames(signal)]);
      tabs.hidden = false;
      drawHead();
      // If this request fails, the header keeps the last status, or just shows "signed" or "unsigned".
      if (!view)
        keepCurrent(state, {
          what: "the DNSSEC status",
          read: () => json(`${path}/dnssec`, { signal }).catch(() => status),
          draw: (response) => {
            status = response;
            drawHead();
          },
          signal,
          intervalMs: DNSSEC_REFRESH_MS,
        });
      if (tab === "signing" || tab === "settings") {
        showBody(element);
        await { signing, settings }[tab].mount(element, { zone, signal, go, query, reload });
      } else {
        draft = new Draft(zone, signal);
        failover = new FailoverNames(draft);
        failover.addEventListener("change", drawHead);
        let records = null;
        saveController = new SaveController(draft, tab === "" && ((target) => records.add(target)));
        showBody(element, saveController.saveBar.element);
        if (tab === "history") mountHistory(element, draft);
        else records = new Records(element, draft, { query, signal, go, failover });
        await draft.load();
      }
      const failure = h("div");
      element.before(failure);
      keepCurrent(failure, { what: "the zone", read: poll, draw: () => redraw(failure, null, () => null), signal });
    } catch (error) {
      const restore = error.status === 404 && !view && (await restoreButton(name, reload));
      if (signal.aborted) return;
      const missingTitle = view ? "Zone or view not found" : "Zone not found";
      const missing = error.status === 404 && emptyState(missingTitle, "It may have been deleted.", restore);
      // Keep the save bar, so that unsaved changes can still be viewed, copied or discarded.
      saveController ??= new SaveController(new Draft({ name, view, settings: {} }, signal));
      tabs.hidden = !zone;
      actions.renderedState = null;
      if (!zone) {
        show(state);
        show(actions);
      }
      showBody(
        missing || errorState("Could not load the zone", error, reload),
        saveController.saveBar.element,
      );
    }
  }
  await reload();
}
