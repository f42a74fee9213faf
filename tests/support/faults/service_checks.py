"""Runs the clients of names and leases and turns what they saw into verdicts."""

import asyncio
import random
import time
from collections.abc import Sequence
from contextlib import closing

from aspen.state.store.durable_root import STORE_SYNC_MS
from tests.support.faults import checker
from tests.support.faults.availability import OUTAGE_S, HealthyTime, Outages
from tests.support.faults.leases import Leases
from tests.support.faults.names import KEYS, KINDS, KV_PREFIX, RECORDS, WRITE_PAUSE_S, Names
from tests.support.faults.signed_zone import SignedZone
from tests.support.faults.testbed import FaultyNode, Testbed
from tests.support.faults.workload import Connections, PublishedKey

SETTINGS = {
    "ASPEN_DNS_SERVER_KV_PREFIX": KV_PREFIX,
    # The leader checks for expired packets after a tenth of the shorter of this time and the retention, at
    # least once a minute. A check each second falls into every clock jump. Nothing here makes a tombstone.
    "ASPEN_PKARR_TOMBSTONE_SECS": "10",
}
PROBLEMS_SHOWN = 3
RESIGN_S = 30.0
"""After the faults, the cluster has this long to replace signatures that a wrong clock has made."""


class ServiceChecks:
    """The DNS and lease checks of one run. Use it from a single event loop."""

    def __init__(self, bed: Testbed, seed: float) -> None:
        rng = random.Random(seed)
        self._bed = bed
        self._zone = SignedZone(bed.leader())
        self._clock = HealthyTime(bed)
        self._stopping = asyncio.Event()
        self.outages = Outages(self._clock, KINDS)
        self.names = Names(bed, self.outages, rng)
        self.leases = Leases(bed, self._clock, rng)

    async def start(self) -> None:
        """Write the first names, which every node must answer throughout, and start the clients."""
        self.leases.grant_long_lease()
        for kind in KINDS:
            problem = await self._write_eventually(kind, self._bed.leader())
            assert problem is None, problem
        self._bed.wait_caught_up()
        await asyncio.sleep(2 * STORE_SYNC_MS / 1_000)  # after kill -9, a node starts from its last sync
        self.names.all_current_as_of_s = time.monotonic()
        stopping = self._stopping
        clients = [self.names.keep_asking_joiners(stopping)]
        for node in self._bed:
            clients += [self.names.keep_writing(kind, node, stopping) for kind in KINDS]
            clients.append(self.names.keep_looking_up(node, stopping))
            clients.append(self.names.keep_fetching_packets(node, stopping))
            clients.append(self.leases.hold(node, stopping))
        self._clients = asyncio.gather(*clients)
        self._ticking = asyncio.create_task(self._clock.run())

    async def stop(self) -> None:
        """Let every client finish its current operation."""
        self._stopping.set()
        for kind in KINDS:
            self.outages.end(kind)
        try:
            await asyncio.wait_for(self._clients, checker.CONVERGE_S)
        except TimeoutError:
            self.leases.overdue.append(f"a lease had not ended {checker.CONVERGE_S:g} s after the last fault")
        if self._ticking.done():
            self._ticking.result()  # the task only ends by failing, so this raises
        self._ticking.cancel()

    async def _write_eventually(self, kind: str, node: FaultyNode) -> str | None:
        """Retry a write for as long as an outage may last. Return the last error if it never succeeds."""
        deadline_s = time.monotonic() + OUTAGE_S
        with closing(Connections()) as connections:
            while error := await self.names.write(kind, node, connections):
                if time.monotonic() > deadline_s:
                    return f"{node} refuses: {error}"
                await asyncio.sleep(WRITE_PAUSE_S)
        return None

    async def verdicts(self, packets: dict[str, PublishedKey]) -> checker.Verdicts:
        """Call once the nodes have converged. `packets` are those of other clients."""
        refusals = await asyncio.gather(*(self._write_eventually(RECORDS, node) for node in self._bed))
        self._bed.wait_caught_up()
        self.leases.check_long_lease()
        return {
            "no acknowledged key lost": summary(self._lost_keys()),
            "no acknowledged packet lost": checker.packets_everywhere(
                self._bed, self.names.packets | packets
            ),
            "no acknowledged record of the signed zone lost": summary(self._lost_records()),
            "signatures validate at the true time": summary(self._invalid_signatures()),
            "the signed zone accepts changes again": summary([each for each in refusals if each]),
            "no packet expired early": summary(self.names.expired),
            "no lease ended early": summary(self.leases.early),
            "no lease long overdue": summary(self.leases.overdue),
            "no wrong NXDOMAIN": summary(self.names.wrong_denials),
        }

    def _lost_keys(self) -> list[str]:
        lost = []
        for node in self._bed:
            stored = {f"/v1/kv/{key.decode()}" for key, _ in checker.scan(node)}
            lost += [
                f"{node} lacks {name.path}" for name in self.names.of_kind(KEYS) if name.path not in stored
            ]
        return lost

    def _lost_records(self) -> list[str]:
        domains = [name.domain for name in self.names.of_kind(RECORDS)]
        return [
            f"{node} lacks {domain}" for node in self._bed for domain in self._zone.missing(node, domains)
        ]

    def _invalid_signatures(self) -> list[str]:
        """Validate the signatures on one node. Another check verifies that all nodes have the same state."""
        deadline_s = time.monotonic() + RESIGN_S
        while (invalid := self._zone.invalid(self._bed.nodes[0])) and time.monotonic() < deadline_s:
            time.sleep(RESIGN_S / 10)
        return invalid


def summary(problems: Sequence[str]) -> str | None:
    """Summarize the first few problems and the number of remaining ones."""
    more = len(problems) - PROBLEMS_SHOWN
    return "; ".join(problems[:PROBLEMS_SHOWN]) + (f"; and {more} more" if more > 0 else "") or None
