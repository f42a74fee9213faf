// Polls the services for servers that fail their health check. The header and the overview share the result.

import { json } from "../api.js";
import { live } from "../live.js";
import { mayRead, readableResources } from "../rights.js";

/** @typedef {{name: string, healthy: number, failing: string[]}} Service */
/** @typedef {{addresses: string[], drained: boolean, health: string | undefined}} Instance */

const REFRESH_MS = 10_000;

/**
 * Summarize one service, for a token that may not list them all.
 * @param {string} name
 */
async function readService(name) {
  /** @type {{instances: Instance[]}} */
  const { instances } = await json(`/v1/services/${encodeURIComponent(name)}?consistency=stale`);
  const active = instances.filter(({ drained }) => !drained);
  if (active.some(({ health }) => !health)) return { name };
  return {
    name,
    healthy: active.filter(({ health }) => health === "passing").length,
    failing: active.filter(({ health }) => health === "failing").map(({ addresses }) => addresses[0]),
  };
}

async function readFailing() {
  /** @type {Service[]} */
  const services = mayRead("service")
    ? (await json("/v1/services?consistency=stale")).services
    : await Promise.all([...new Set(readableResources("service"))].map(readService));
  if (services.some(({ failing }) => !failing)) throw new Error("the node runs an older version");
  return services.filter(({ failing }) => failing.length);
}

/** Dispatches "change" after each poll. */
class ServiceFailures extends EventTarget {
  /** @type {Service[] | null} The readable services that have a failing server. It is null at first. */
  services = null;
  /** @type {Error | null} */
  error = null;

  start() {
    live.repeat(REFRESH_MS, async () => {
      try {
        this.services = await readFailing();
        this.error = null;
      } catch (error) {
        this.services = [];
        this.error = /** @type {Error} */ (error);
      }
      this.dispatchEvent(new Event("change"));
    });
  }
}

export const serviceFailures = new ServiceFailures();
