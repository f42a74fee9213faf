"""Kill a web server while one other thing is wrong, and check that failover doesn't fail silently.

    python tests/faults/failover.py --seed 1 --faults acl,full

Within 30 seconds, each name must have lost the dead address on every node. A node that the fault has left
behind may answer SERVFAIL instead. A name that the fault concerns may instead be reported, with the true
reason, by `aspen health`, `aspen zone check` and the metric. The working address must never leave DNS. After
the repair, all names must follow their targets, and all nodes must be healthy.

The seed determines the order of the faults, and for each of them its form, the node, the server and the
timing. A fault gets the same choices if it is run alone. Process timing is real, so replays aren't exact.
"""

import argparse
import random
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.faults import failover_oracle as oracle
from tests.support.failover.background import repeating
from tests.support.failover.faults import FAULTS
from tests.support.failover.site import SERVERS, SETTINGS, Site
from tests.support.faults import checker
from tests.support.faults.namespaces import move_inside
from tests.support.faults.testbed import Testbed
from tests.support.releases import PREVIOUS_RELEASE, extract

LEAD_S = (-1.5, 3.0)
"""The range of the time by which a fault precedes the server's death. The checks need 2 s to notice that."""


def fail_over(site: Site, kind: str, rng: random.Random, *, hold: bool) -> None:
    """Run one round, which starts and ends with a healthy site. Raises `Violation`."""
    doomed, survivor = rng.sample(SERVERS, 2)
    lead_s = rng.uniform(*LEAD_S)
    fault = FAULTS[kind](site, rng)
    with repeating(partial(oracle.require_in_dns, site, survivor), oracle.POLL_S):
        fault.prepare()
        with ExitStack() as repairs:
            if lead_s >= 0:
                description = fault.inject(repairs)
                time.sleep(lead_s)
            site.kill_server(doomed)
            killed_s = time.monotonic()
            if lead_s < 0:
                time.sleep(-lead_s)
                description = fault.inject(repairs)
            print(f"{kind}: {description}; {doomed} dies at {lead_s:+.1f} s", flush=True)
            outcomes = oracle.require_rule(site, fault, killed_s, hold=hold)
            print(f"  after {time.monotonic() - killed_s:.1f} s: {dict(outcomes)}", flush=True)
        # The server stays dead at first, because a name that is stuck would be right again once it is back.
        oracle.require_recovery(site)
        site.start_server(doomed)
        oracle.require_recovery(site)
    print(f"  after {time.monotonic() - killed_s:.1f} s: recovered", flush=True)


def run(options: argparse.Namespace, no_namespaces: str | None, base: Path) -> bool:
    kinds = random.Random(options.seed).sample(options.faults, len(options.faults))
    first_tree = options.source
    if "upgrade" in kinds:
        kinds.sort(key=lambda kind: kind != "upgrade")  # The cluster starts as the release.
        first_tree = base / "release"
        extract(PREVIOUS_RELEASE.commit, first_tree)
    bed = Testbed(base, 3, options.seed, no_namespaces, **SETTINGS)
    try:
        if bed.missing:
            print(f"skipped: {'; '.join(set(bed.missing.values()))}")
            return False
        site = Site(bed, base, options.source)
        with site.running(first_tree):
            oracle.require_recovery(site)
            for kind in kinds:
                fail_over(site, kind, random.Random(f"{options.seed} {kind}"), hold=options.hold)
    except oracle.Violation as violation:
        print(f"  FAILED with seed {options.seed}: {violation}")
        return False
    finally:
        bed.end()
    return True


def absolute_path(text: str) -> Path:
    return Path(text).resolve()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--seed", type=int, default=1)
    add("--faults", type=lambda text: text.split(","), default=",".join(FAULTS), help="default: %(default)s")
    add("--hold", action="store_true", help="keep each fault for 30 s, even if the rule holds earlier")
    add("--source", metavar="FOLDER", type=absolute_path, help="run another checkout")
    add("--keep", metavar="FOLDER", type=absolute_path, help="leave the logs here")
    options = parser.parse_args()
    if unknown := set(options.faults) - set(FAULTS):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}")
    return checker.exit_code(partial(run, options, move_inside()), options.keep)


if __name__ == "__main__":
    raise SystemExit(main())
