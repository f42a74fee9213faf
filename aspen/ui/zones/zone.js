// The page of one zone, with its header and tabs. It polls the zone to pick up changes made by others.

import { json } from "../api.js";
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
import { live } from "../live.js";
import { zoneRoute } from "./hosts.js";
import { restoreButton, zoneMenu } from "./menu.js";
import { Draft } from "./records/draft.js";
import { mountHistory } from "./records/history.js";
import { parseOwner, toUnicode } from "./records/names.js";
import { Records } from "./records/records.js";
import { SaveController } from "./records/saving.js";
import * as settings from "./settings.js";
import * as signing from "./signing.js";
import { needsRegistrar } from "./steps.js";
import { asciiAside, openUpdatesBadge } from "./wording.js";

const TABS = { "": "Records", history: "History", signing: "DNSSEC", settings: "Settings" };
const REGISTRAR_STATUS = {
  join: "DS not yet published",
  submit: "new DS not yet published",
  leave: "DS removal pending",
};

function badges(zone, status) {
  const { secondary, signed } = zone;
  const { enabled } = zone.settings;
  const pendingStep = status?.steps.find((step) => needsRegistrar(step, status));
  const secondaryLabel = secondary && `secondary of ${secondary.primaries.join(", ")}`;
  const availability = enabled ? badge("well", "active") : badge("off", "disabled");
  return [
    secondary?.expired ? badge("bad", "expired") : availability,
    secondaryLabel && badge(secondary.error ? "warn" : "well", secondaryLabel, secondary.error),
    signed && pendingStep && badge("warn", `signed, ${REGISTRAR_STATUS[pendingStep.stage]}`),
    signed ? !pendingStep && badge("well", "signed") : badge("off", "unsigned"),
    openUpdatesBadge(zone),
  ];
}

/** Mount the page. `rest` has the form `NAME[/TAB]`. */
export async function mount(root, { signal: pageSignal, go, rest, query }) {
  const [escaped, part = ""] = rest.split("/");
  const name = parseOwner(decodeURIComponent(escaped), ".");
  const tab = Object.hasOwn(TABS, part) ? part : "";
  const path = zoneRoute(name);
  const href = (tabName) => `#/zones/${escaped}${tabName && `/${tabName}`}`;
  const head = heading([toUnicode(stripDot(name)), asciiAside(name)]);
  const state = head.querySelector(".state");
  const actions = head.querySelector(".buttons");
  const links = Object.entries(TABS).map(([tabName, text]) => [text, href(tabName)]);
  const tabs = tabLinks(`Sections of ${stripDot(name)}`, links, href(tab));
  const body = h("div", null, loadingState());
  show(root, breadcrumbs(["Zones", "#/zones"]), head, tabs, body);
  let tabController = new AbortController();

  /** Reload the zone and remount the current tab. */
  async function reload() {
    tabController.abort();
    const signal = AbortSignal.any([pageSignal, (tabController = new AbortController()).signal]);
    const read = () => json(`${path}?consistency=stale`, { signal });
    const element = h("div");
    const showBody = (...content) => {
      const hadFocus = body.contains(document.activeElement);
      show(body, content);
      if (hadFocus) head.firstChild.focus({ preventScroll: true });
    };
    let zone;
    let draft;
    let saveController;
    let status;
    let isPolling;
    const drawHead = () => {
      show(state, badges(zone, status));
      redraw(actions, [zone.settings, zone.signed, zone.secondary?.primaries], () =>
        zoneMenu(zone, { go, reload }),
      );
    };
    const poll = async () => {
      saveController?.draw(); // The token may have lost a permission.
      if (isPolling) return;
      isPolling = true;
      try {
        Object.assign(zone, await read());
        drawHead();
        await draft?.refresh(zone);
      } catch (error) {
        if (error.status === 404) reload(); // The header reports other failures.
      }
      isPolling = false;
    };
    try {
      zone = await read();
      tabs.hidden = false;
      drawHead();
      // If this request fails, the header just shows "signed".
      if (zone.signed)
        json(`${path}/dnssec`, { signal }).then(
          (response) => {
            status = response;
            drawHead();
          },
          () => {},
        );
      if (tab === "signing" || tab === "settings") {
        showBody(element);
        await { signing, settings }[tab].mount(element, { zone, signal, go, query, reload });
      } else {
        draft = new Draft(zone, signal);
        let records = null;
        saveController = new SaveController(draft, tab === "" && ((target) => records.add(target)));
        showBody(element, saveController.saveBar.element);
        if (tab === "history") mountHistory(element, draft);
        else records = new Records(element, draft, { query, signal, go });
        await draft.load();
      }
      live.subscribe(poll, signal);
    } catch (error) {
      const restore = error.status === 404 && (await restoreButton(name, reload));
      if (signal.aborted) return;
      const missing =
        error.status === 404 && emptyState("Zone not found", "It may have been deleted.", restore);
      // Keep the save bar, so that unsaved changes can still be viewed, copied or discarded.
      saveController ??= new SaveController(new Draft({ name, settings: {} }, signal));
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
