// The router, which opens the page named by the URL fragment.
//
// A page is a module that exports `title` and `mount(element, context)`, which may be async. The context
// contains:
//
//   signal    aborted when the user leaves the page
//   go(hash)  navigates to another page, unless the user has already left
//   rest      the path after the page's name
//   query     the query as URLSearchParams
//   escaped   the raw query string
//
// A page that exports no `shortcut` gets the next digit.
// The page's h1 receives the focus and becomes the document title.

import * as access from "./access/page.js";
import * as audit from "./audit/audit.js";
import * as cluster from "./cluster/cluster.js";
import { emptyState, errorState, h, heading, show } from "./dom.js";
import { startHeader } from "./header.js";
import * as keys from "./keys/keys.js";
import { live } from "./live.js";
import * as overview from "./overview/page.js";
import * as packets from "./packets/packets.js";
import { clusterProblems } from "./problems.js";
import * as queries from "./queries/page.js";
import { identity, mayRead, readableResources } from "./rights.js";
import * as search from "./search.js";
import * as services from "./services/services.js";
import * as zones from "./zones/list.js";

/** For each page: its module, its link in the header, and a check that the token may open it. */
const PAGES = {
  overview: [
    overview,
    "#/overview",
    () => identity.admin || identity.read.length + identity.write.length > 0,
  ],
  queries: [queries, "#/queries", queries.mayOpen],
  zones: [zones, "#/zones", () => readableResources("zone").length > 0],
  services: [services, "#/services", () => readableResources("service").length > 0],
  keys: [keys, "#/keys/", () => readableResources("key").length > 0],
  packets: [packets, "#/packets", () => mayRead("packets")],
  cluster: [cluster, "#/cluster", () => mayRead("cluster")],
  access: [access, "#/access", () => mayRead("admin")],
  audit: [audit, "#/audit", audit.mayOpen],
  search: [search, null, () => identity.name !== ""],
};

const main = document.querySelector("main");
const nav = document.getElementById("nav");
let pageController = new AbortController();
let openedIdentity = null;

function go(hash) {
  if (location.hash === hash) openPage(true);
  else location.hash = hash;
}

/** On a phone, the navigation bar scrolls sideways. */
function centerCurrentLink() {
  const link = nav.querySelector("[aria-current]");
  if (link) nav.scrollLeft = link.offsetLeft - (nav.clientWidth - link.clientWidth) / 2;
}

async function openPage(takesFocus) {
  const navPages = Object.values(PAGES).filter(([, href, mayOpen]) => href && mayOpen());
  const [, path, escaped = ""] = /^#?\/?([^?]*)(?:\?(.*))?$/.exec(location.hash);
  const [name, ...rest] = path.split("/");
  const redirect = path === "" && navPages[0]?.[1];
  if (redirect) {
    history.replaceState(null, "", redirect);
    return openPage(takesFocus);
  }
  const [page, , mayOpen] = Object.hasOwn(PAGES, name) ? PAGES[name] : [];
  let digit = 0;
  const link = ([{ title, shortcut = ++digit }, href]) =>
    h("a", { href, "aria-current": title === page?.title && "page", "data-shortcut": shortcut }, title);
  show(nav, navPages.map(link));
  centerCurrentLink();

  openedIdentity = JSON.stringify(identity);
  pageController.abort();
  const { signal } = (pageController = new AbortController());
  const root = h("div", { class: `view-${name}` });
  // A page may render its title late, or replace it.
  const titleObserver = new MutationObserver(() => {
    const title = root.querySelector("h1");
    document.title = `${title?.textContent ?? page?.title} · Aspen`;
    if (takesFocus && [document.body, main].includes(document.activeElement))
      title?.focus({ preventScroll: true });
  });
  titleObserver.observe(root, { childList: true, subtree: true });
  signal.addEventListener("abort", () => titleObserver.disconnect());
  show(main, root);
  if (takesFocus) {
    main.focus();
    window.scrollTo(0, 0);
  }

  const showPlaceholder = (title, ...details) => show(root, heading(title), emptyState(...details));
  if (!identity.name) return showPlaceholder("Aspen", "Nothing to show yet", "See the message above.");
  if (identity.user && !identity.admin && !identity.read.length && !identity.write.length) {
    const groups = identity.user.groups.join(", ");
    const advice = `Ask an administrator for access.${groups && ` Your groups are: ${groups}.`}`;
    return showPlaceholder("No access", `You are signed in as ${identity.name}, without permissions`, advice);
  }
  if (!page) return showPlaceholder("Page not found", "Choose a page from the navigation bar");
  if (!mayOpen())
    return showPlaceholder(page.title, `The ${identity.principal} has no permission to view this page`);
  const query = new URLSearchParams(escaped);
  const goUnlessLeft = (hash) => signal.aborted || go(hash);
  try {
    return await page.mount(root, { signal, go: goUnlessLeft, rest: rest.join("/"), query, escaped });
  } catch (error) {
    const details = errorState("Could not load this page", error, () => openPage(true));
    return signal.aborted || show(root, heading(page.title), details);
  }
}

/** Reopen the page for new permissions. If the session has merely expired, keep the page and its input. */
function reopenIfIdentityChanged() {
  if (openedIdentity === null || (identity.name && openedIdentity !== JSON.stringify(identity)))
    openPage(false);
}

startHeader(go);
window.addEventListener("hashchange", () => openedIdentity !== null && openPage(true));
live.subscribe(reopenIfIdentityChanged);
clusterProblems.start();
live.start();
