"""Verifies the signed zones after a replica was damaged, and signs those with a fault again.

A node signs from its own replica, and the others store the result unverified. A signature over damaged data
therefore reaches all members, and survives the repair of the node that made it.

Any member can do this work, so a change of leader doesn't affect it. A file makes it start again after a
restart.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from itertools import chain
from pathlib import Path

import structlog

from aspen.base import limits
from aspen.base.files import replace_file
from aspen.base.tasks import Pace
from aspen.dns.dnssec.verify import Fault, ZoneVerifier
from aspen.dns.wire.name import name_to_text
from aspen.errors import ProposalError
from aspen.state.ports import Consistency
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.backlog import zone_backlog
from aspen.zones.edit.commit import ZoneCommitter

log = structlog.get_logger("aspen.dnssec")


class SignatureVerification:
    def __init__(self, changes: ZoneCommitter, marker: Path) -> None:
        """The file `marker` exists while a request is open."""
        self._changes = changes
        self._marker = marker
        self._is_requested = asyncio.Event()
        self._remaining: set[bytes] | None = None
        """The zones that the latest request still has to verify. None until they have been listed."""
        self.backlog = zone_backlog("verification of signatures")
        """The zones that couldn't be verified or signed."""
        if marker.exists():
            self._is_requested.set()

    def request(self) -> None:
        """Verify all signed zones, as soon as this node is current and not quarantined."""
        self._remaining = None
        self._is_requested.set()
        with suppress(OSError):  # The request holds even if the disk can't record it.
            replace_file(self._marker, b"")

    async def run_forever(self) -> None:
        while True:
            await self._is_requested.wait()
            await asyncio.sleep(limits.WORK_RETRY_MS / 1_000)
            with suppress(ProposalError):
                await self._changes.proposer.barrier(Consistency.CONSISTENT)
                await self._verify_remaining()

    async def _verify_remaining(self) -> None:
        if self._remaining is None:
            self._remaining = set(self._changes.zones.signed())
            self.backlog.keep_only(self._remaining)
        remaining = self._remaining
        pace = Pace()
        for apex in filter(self.backlog.may_attempt, sorted(remaining)):
            with self.backlog.attempt(apex):
                if (fault := await self._find_fault(apex, pace)) is not None:
                    log.warning("signatures_invalid", zone=name_to_text(apex), reason=str(fault))
                    await self._changes.signing.sign_again(apex)
                remaining.remove(apex)
                self.backlog.mark_done(apex)
            if self._remaining is not remaining:
                return  # A new request starts over.
        if not remaining:
            self._is_requested.clear()
            self._marker.unlink(missing_ok=True)
            log.info("signatures_verified")

    async def _find_fault(self, apex: bytes, pace: Pace) -> Fault | None:
        with self._changes.zones.reading(apex) as zone:
            if zone is None:
                return None
            now_s = int(self._changes.now_s())
            versions = [zone, *(VariantZone(zone, variant.view) for variant in zone.variants)]
            faults = chain.from_iterable(ZoneVerifier(version, now_s).faults() for version in versions)
            async with aclosing(pace.batches(faults, limits.ZONE_CHECK_NAMES)) as batches:
                async for batch in batches:
                    for fault in filter(None, batch):
                        return fault
        return None
