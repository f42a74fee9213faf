// The page of one zone: its head, its tabs, and the tab that is open. It follows the zone as others change it.

import { json } from "../api.js";
import { badge, crumbs, empty, failed, h, heading, loading, redraw, show, tabLinks } from "../dom.js";
import { bare } from "../format.js";
import { live } from "../live.js";
import { zoneRoute } from "./hosts.js";
import { menu, restorer } from "./menu.js";
import { Draft } from "./records/draft.js";
import { mountHistory } from "./records/history.js";
import { inLetters, ownerOf } from "./records/names.js";
import { Records } from "./records/records.js";
import { Saving } from "./records/saving.js";
import * as settings from "./settings.js";
import * as signing from "./signing.js";
import { needsRegistrar } from "./steps.js";
import { openUpdates } from "./wording.js";

const TABS = { "": "Records", history: "History", signing: "Signing", settings: "Settings" };
const AT_REGISTRAR = {
  join: "key not at the registrar yet",
  submit: "new key not at the registrar yet",
  leave: "key to be removed at the registrar",
};

function badges(zone, status) {
  const { follows, signed } = zone;
  const { enabled } = zone.settings;
  const waits = status?.steps.find((step) => needsRegistrar(step, status));
  const following = follows && `follows ${follows.primaries.join(", ")}`;
  return [
    follows?.expired ? badge("bad", "expired") : enabled ? badge("well", "online") : badge("off", "disabled"),
    following && badge(follows.error ? "warn" : "well", following, follows.error),
    signed && waits && badge("warn", `signed, ${AT_REGISTRAR[waits.stage]}`),
    signed ? !waits && badge("well", "signed") : badge("off", "not signed"),
    openUpdates(zone),
  ];
}

/** `rest` is `NAME[/TAB]`. */
export async function mount(root, { signal: leaving, go, rest, query }) {
  const [escaped, part = ""] = rest.split("/");
  const [name, tab] = [ownerOf(decodeURIComponent(escaped), "."), Object.hasOwn(TABS, part) ? part : ""];
  const path = zoneRoute(name);
  const href = (each) => `#/zones/${escaped}${each && `/${each}`}`;
  const head = heading(inLetters(bare(name)));
  const [state, actions] = [head.querySelector(".state"), head.querySelector(".buttons")];
  const links = Object.entries(TABS).map(([each, text]) => [text, href(each)]);
  const tabs = tabLinks(`Parts of ${bare(name)}`, links, href(tab));
  const body = h("div", null, loading());
  show(root, crumbs(["Zones", "#/zones"]), head, tabs, body);
  let opened = new AbortController();

  /** Read the zone, and open the tab anew. */
  async function reload() {
    opened.abort();
    const signal = AbortSignal.any([leaving, (opened = new AbortController()).signal]);
    const read = () => json(`${path}?consistency=stale`, { signal });
    const element = h("div");
    const place = (...content) => {
      const hadFocus = body.contains(document.activeElement);
      show(body, content);
      if (hadFocus) head.firstChild.focus({ preventScroll: true });
    };
    let [zone, draft, saving, status, isAsking] = [];
    const drawHead = () => {
      show(state, badges(zone, status));
      redraw(actions, [zone.settings, zone.signed, zone.follows?.primaries], () =>
        menu(zone, { go, reload }),
      );
    };
    const follow = async () => {
      saving?.draw(); // a right may have ended
      if (isAsking) return;
      isAsking = true;
      try {
        Object.assign(zone, await read());
        drawHead();
        await draft?.follow(zone);
      } catch (error) {
        if (error.status === 404) reload(); // the header tells of other failures
      }
      isAsking = false;
    };
    try {
      zone = await read();
      tabs.hidden = false;
      drawHead();
      // Without an answer, the head says only that the zone is signed.
      if (zone.signed)
        json(`${path}/dnssec`, { signal }).then(
          (answer) => ((status = answer), drawHead()),
          () => {},
        );
      if (tab === "signing" || tab === "settings") {
        place(element);
        await { signing, settings }[tab].mount(element, { zone, signal, go, query, reload });
      } else {
        draft = new Draft(zone, signal);
        let records = null;
        saving = new Saving(draft, tab === "" && ((wanted) => records.add(wanted)));
        place(element, saving.dock.element);
        if (tab === "history") mountHistory(element, draft);
        else records = new Records(element, draft, { query, signal });
        await draft.load();
      }
      live.follow(follow, signal);
    } catch (error) {
      const back = error.status === 404 && (await restorer(name, reload));
      if (signal.aborted) return;
      const missing =
        error.status === 404 && empty("There is no such zone", "It may have been deleted.", back);
      // Unsaved changes can still be seen, copied and discarded.
      saving ??= new Saving(new Draft({ name, settings: {} }, signal));
      [tabs.hidden, actions.drawn] = [!zone, null];
      if (!zone) (show(state), show(actions));
      place(missing || failed("The zone can’t be read", error, reload), saving.dock.element);
    }
  }
  await reload();
}
