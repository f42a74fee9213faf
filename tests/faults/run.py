"""Inject random faults into a cluster of real nodes, and check what its clients saw.

    python tests/faults/run.py --seconds 60 --seed 1 --faults kill,stop,partition

The brief faults are kill (-9), stop (SIGSTOP), transfer (of leadership), disk (full), fsync (fails),
partition, delay and loss. Episodes last up to 40 s and affect one node at a time: clock (jumps ahead or
back), full, slow and hung (disks), and join (of a new node). Faults that this machine doesn't allow are
skipped, and the reason is printed.

Clients use keys, packets, leases and a signed zone, and query DNS on every node. With --workload keys, five
clients use every key-value command. The seed determines the fault schedule and the clients' choices. Process
timing is real, however, so a run can't be replayed exactly.
"""

import argparse
import asyncio
import random
import time
from collections import Counter
from functools import partial
from pathlib import Path

import aspen
from tests.support.faults import checker, service_checks
from tests.support.faults.availability import OUTAGE_S
from tests.support.faults.key_history import KeyHistory
from tests.support.faults.namespaces import move_inside
from tests.support.faults.nemesis import FIRST_ROUND_S, Nemesis
from tests.support.faults.scenarios import STORIES
from tests.support.faults.service_checks import ServiceChecks
from tests.support.faults.testbed import FAULTS, Testbed
from tests.support.faults.workload import Workload


async def run_with_faults(
    bed: Testbed, nemesis: Nemesis, seconds: float, *clients: Workload | KeyHistory | ServiceChecks
) -> checker.Verdicts:
    """Inject faults, heal the cluster, stop the clients, and check the nodes."""
    injection = asyncio.create_task(nemesis.run())
    await asyncio.wait([injection], timeout=seconds)
    if injection.done():
        injection.result()  # the task only ends by failing, so this raises
    injection.cancel()
    await asyncio.gather(injection, return_exceptions=True)
    print(f"\n{'at':>7}  {'fault':<10} {'held':>6}  what")
    for began_s, fault, held_s, what in sorted(nemesis.injected):
        print(f"{began_s:6.1f}s  {fault:<10} {held_s:5.1f}s  {what}")
    print(f"faults: {listed(Counter(fault for _, fault, _, _ in nemesis.injected))}")
    await asyncio.to_thread(bed.heal)
    await nemesis.finish_join()
    healed = time.monotonic()
    problem = await asyncio.to_thread(checker.converges, bed)
    print(f"healed: waited {time.monotonic() - healed:.1f} s for all nodes to be level")
    await asyncio.gather(*(each.stop() for each in clients))
    return {
        "converges": problem or await asyncio.to_thread(checker.converges, bed),
        "no node ended by itself": "; ".join(nemesis.ended_alone) or None,
        "new nodes join": "; ".join(nemesis.failed_joins) or None,
        "same state": None if problem else await asyncio.to_thread(checker.same_state, bed),
    }


async def mixed(bed: Testbed, nemesis: Nemesis, options: argparse.Namespace) -> checker.Verdicts:
    workload = Workload(bed.nodes, options.seed + 0.5, options.reads)
    checks = ServiceChecks(bed, options.seed + 0.25)
    await checks.start()
    workload.start(options.clients, options.publishers)
    found = await run_with_faults(bed, nemesis, options.seconds, workload, checks)
    print(f"clients: {listed(workload.outcomes)}")
    print(f"names: {listed(checks.names.outcomes)}")
    print(f"leases: {listed(checks.leases.outcomes)}")
    print(f"longest write outage with a healthy majority: {checks.outages.describe(nemesis.began_s)}")
    found[f"no write outage over {OUTAGE_S:g} s"] = checks.outages.problem(nemesis.began_s)
    if found["converges"]:
        return found
    await workload.read_all()
    found |= await checks.verdicts(workload.packets)
    return found | {
        "linearizable": checker.linearizable(workload.history.operations),
        "revisions follow time": checker.revisions_in_order(workload.told),
        "silent without sync": checker.no_ack_without_sync(workload.told, nemesis.without_sync),
        "writes got through": None if workload.outcomes["write ok"] else "no write was ever acknowledged",
    }


async def keys(bed: Testbed, nemesis: Nemesis, options: argparse.Namespace) -> checker.Verdicts:
    history = KeyHistory(bed, options.seed, options.clients, reads=options.reads)
    async with history.running():
        found = await run_with_faults(bed, nemesis, options.seconds, history)
        print(f"clients: {listed(Counter(f'{one.kind} {one.outcome}' for one in history.told))}")
        return found if found["converges"] else found | await history.verdicts()


def listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"


def run(options: argparse.Namespace, no_namespaces: str | None, base: Path) -> bool:
    def granted(name: str, fault: str) -> bool:
        if fault in bed.missing:
            print(f"skipped: {name}: {bed.missing[fault]}", flush=True)
        return fault not in bed.missing

    print(f"faults: seed {options.seed}, {options.nodes} nodes, {options.seconds:g} s", flush=True)
    times_ms = {"MIN": options.election_ms, "MAX": 2 * options.election_ms}
    settings = {f"ASPEN_ELECTION_TIMEOUT_{end}_MS": str(time_ms) for end, time_ms in times_ms.items()}
    settings["ASPEN_PROFILE"] = "lan"
    settings["ASPEN_HASH_CHECK_INTERVAL_SECS"] = "5"  # Scans must run into the faults, and find nothing.
    bed = Testbed(base, options.nodes, options.seed, no_namespaces, **settings, **service_checks.SETTINGS)
    for node in bed:
        node.tree = options.source
    try:
        bed.start()
        print(f"the nodes run {options.source or Path(aspen.__file__).parent}", flush=True)
        for name in options.stories:
            story, fault = STORIES[name]
            if granted(name, fault):
                story(bed)
                print(f"ok      {story.__doc__}", flush=True)
        faults = [each for each in options.faults if granted(each, each)]
        nemesis = Nemesis(bed, random.Random(options.seed), faults, options.seconds)
        workload = keys if options.workload == "keys" else mixed
        if not options.seconds:
            return checker.show({"no store was found damaged": checker.no_damage_found(bed)})
        return checker.show(asyncio.run(workload(bed, nemesis, options)))
    finally:
        bed.end()


def names(text: str) -> list[str]:
    return [name for name in text.split(",") if name]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add(
        "--seconds",
        type=float,
        default=FIRST_ROUND_S,
        help="duration of random faults; 0 runs only scenarios",
    )
    add("--seed", type=int, default=1)
    add("--nodes", type=int, default=3)
    add("--election-ms", type=int, default=150, help="minimum election timeout")
    add("--workload", default="mixed", choices=["mixed", "keys"], help="mixed: all kinds of data")
    add("--clients", type=int, help="number of clients (default: 8, or 5 with --workload keys)")
    add("--publishers", type=int, default=2)
    add(
        "--reads",
        default="consistent",
        choices=["consistent", "stale"],
        help="stale reads must fail the check",
    )
    add("--faults", type=names, default=FAULTS, help="separated by commas; all by default")
    add("--stories", type=names, default=[], help=f"scenarios to run first: {', '.join(STORIES)}")
    add("--source", metavar="FOLDER", type=lambda text: Path(text).resolve(), help="run another checkout")
    add("--keep", metavar="FOLDER", type=Path, help="leave data and logs here")
    options = parser.parse_args()
    if unknown := ({*options.faults} - {*FAULTS}) | ({*options.stories} - {*STORIES}):
        parser.error(f"no such fault or story: {', '.join(sorted(unknown))}")
    if options.clients is None:
        options.clients = 5 if options.workload == "keys" else 8
    if not 1 <= options.clients <= 10:
        parser.error("--clients is 1 to 10: with more, a key's history can't be judged in time")
    return checker.exit_code(partial(run, options, move_inside()), options.keep)


if __name__ == "__main__":
    raise SystemExit(main())
