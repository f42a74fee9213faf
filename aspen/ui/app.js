// Which page is open: the part of the URL behind # says it.
//
// A page is a module with `title` and `mount(element, {signal, go, rest, query, escaped})`, which may be async.
// `signal` ends when the page is left, `go(hash)` opens another until then, `rest` is the address behind the page's
// name, `query` its URLSearchParams and `escaped` their text. The page's h1 gets the focus and names the browser's tab.

import * as cluster from "./cluster/cluster.js";
import { empty, failed, h, heading, show } from "./dom.js";
import { startHeader } from "./header.js";
import * as keys from "./keys/keys.js";
import { live } from "./live.js";
import * as packets from "./packets/packets.js";
import { holder, mayRead, readable } from "./rights.js";
import * as search from "./search.js";
import * as services from "./services/services.js";
import * as zones from "./zones/list.js";

/** Each page, its address in the header, and whether the token may read anything of it. */
const PAGES = {
  zones: [zones, "#/zones", () => readable("zone").length > 0],
  services: [services, "#/services", () => readable("service").length > 0],
  keys: [keys, "#/keys/", () => readable("key").length > 0],
  packets: [packets, "#/packets", () => mayRead("packets")],
  cluster: [cluster, "#/cluster", () => mayRead("cluster")],
  search: [search, null, () => holder.name !== ""],
};

const main = document.querySelector("main");
let leaving = new AbortController();
let openedFor = null;

function go(hash) {
  if (location.hash === hash) open(true);
  else location.hash = hash;
}

async function open(takesFocus) {
  const listed = Object.values(PAGES).filter(([, href, mayOpen]) => href && mayOpen());
  const [, path, escaped = ""] = /^#?\/?([^?]*)(?:\?(.*))?$/.exec(location.hash);
  const [name, ...rest] = path.split("/");
  const moved = { "": listed[0]?.[1], peers: "#/cluster/load" }[name];
  if (moved) return (history.replaceState(null, "", moved), open(takesFocus));
  const [page, , mayOpen] = Object.hasOwn(PAGES, name) ? PAGES[name] : [];
  const isOtherHolder = openedFor !== null && JSON.parse(openedFor).name !== holder.name;
  if (isOtherHolder && page && !mayOpen() && listed.length) return go(listed[0][1]);
  const link = ([{ title }, href], at) =>
    h("a", { href, "aria-current": title === page?.title && "page", "data-shortcut": at + 1 }, title);
  show(document.getElementById("nav"), listed.map(link));

  openedFor = JSON.stringify(holder);
  leaving.abort();
  const { signal } = (leaving = new AbortController());
  const root = h("div", { class: `view-${name}` });
  // A page may draw its title later, or anew.
  const titled = new MutationObserver(() => {
    const title = root.querySelector("h1");
    document.title = `${title?.textContent ?? page?.title} · Aspen`;
    if (takesFocus && [document.body, main].includes(document.activeElement))
      title?.focus({ preventScroll: true });
  });
  titled.observe(root, { childList: true, subtree: true });
  signal.addEventListener("abort", () => titled.disconnect());
  show(main, root);
  if (takesFocus) (main.focus(), window.scrollTo(0, 0));

  const instead = (title, ...why) => show(root, heading(title), empty(...why));
  if (!holder.name) return instead("Aspen", "Nothing can be shown yet", "The line above says why.");
  if (!page) return instead("There is no such page", "Choose one of those at the top");
  if (!mayOpen()) return instead(page.title, `The token ${holder.name} may not read this page`);
  const query = new URLSearchParams(escaped);
  const onward = (hash) => signal.aborted || go(hash);
  try {
    return await page.mount(root, { signal, go: onward, rest: rest.join("/"), query, escaped });
  } catch (error) {
    const why = failed("This page can’t be shown", error, () => open(true));
    return signal.aborted || show(root, heading(page.title), why);
  }
}

/** A token that ends leaves the page as it is, so that nothing that was typed is lost. */
function openForHolder() {
  if (openedFor === null || (holder.name && openedFor !== JSON.stringify(holder))) open(false);
}

startHeader(go);
window.addEventListener("hashchange", () => openedFor !== null && open(true));
live.follow(openForHolder);
live.start();
