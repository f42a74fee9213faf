"""Zone transfer components in isolation.

Unlike a real node, they let a test control the clock and the Raft term, and see why an IXFR was abandoned.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock, patch

from aspen.cluster.health.checks import SECONDARY_ZONES
from aspen.cluster.health.endpoints import group_by_check
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.answer.transfer import plan_transfer, transfer_messages
from aspen.dns.wire.message import parse_query
from aspen.dns.zones.zone import MemoryZone
from aspen.errors import NoLeader
from aspen.node.zones import check_secondary_zones
from aspen.operations.zone_data import ChangeChannel
from aspen.state.zones.commands import Author
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.primary import notify
from aspen.zones.primary.notify import Notifier, NotifyRecorder
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.secondary.refresh import ZoneRefresher
from aspen.zones.secondary.transfer_client import TransferClient, parse_primary
from tests.support.state.zone_world import ZoneMember

APEX = b"\4zone\7example\0"


async def take(address: str, *keys: Any, since: Any = None, late_s: int = 0) -> tuple[str, list[Any]]:
    """Transfer the zone. Return the transfer kind and the records, or the diffs since the SOA `since`."""
    client = TransferClient({key.name: key for key in keys}, lambda: time.time() - late_s)
    async with client.transfer(APEX, parse_primary(address), since) as transfer:
        if transfer.reader.form.value == "AXFR":
            return "AXFR", [record async for batch in transfer.batches() for record in batch]
        await transfer.finish()
        return transfer.reader.form.value, transfer.reader.differences


def transfer_of(records: list[Any], query: bytes, room: int) -> list[bytes]:
    """Return the AXFR messages of a possibly invalid zone, leaving `room` octets for a signature."""
    zone = MemoryZone(APEX, records)
    zone.walk_served = zone.walk
    _, planned = plan_transfer(zone, None, DnsTransport.TCP)
    return [*filter(None, transfer_messages(query, parse_query(query), planned, room))]


class Leader(ZoneMember):
    """A member that is the leader in `term`, or a follower while `term` is None."""

    term: int | None = 1

    def __init__(self) -> None:
        super().__init__()
        self.looked = asyncio.Event()

    def start(self, part: Any) -> None:
        self.wake = part.on_progress
        self.close = part.close
        part.start()

    def leading_term(self) -> int | None:
        self.looked.set()
        return self.term

    async def look(self) -> None:
        """Wake the component and wait until it checks for due work."""
        self.looked.clear()
        self.wake()
        await self.looked.wait()


class NotifyingLeader(Leader):
    """A leader that sends NOTIFY messages."""

    def begin(self, *keys: Any, delay_ms: int = 5, retry_min_ms: int = 60_000) -> None:
        """Start the notifier. The limits stay patched until `patch.stopall`."""
        patch.multiple(notify, NOTIFY_DELAY_MS=delay_ms, NOTIFY_RETRY_MIN_MS=retry_min_ms).start()
        known = {key.name: key for key in keys}
        self.start(notifier := Notifier(self.zones, known, self.leading_term, time.time, ()))
        self.sent_and_answered = lambda: (notifier.sent, notifier.answered)
        self.tasks = asyncio.all_tasks()

    async def tell(self) -> None:
        """Make the notifier scan the zones, and wait for all tasks that it starts."""
        async with asyncio.timeout(30):
            await self.look()
            while begun := asyncio.all_tasks() - self.tasks:
                await asyncio.wait(begun)


class RefreshingLeader(Leader):
    """A leader that refreshes secondary zones."""

    def __init__(self) -> None:
        super().__init__()
        self.refuses: list[type] = []  # command types that fail once with NoLeader
        transfers = Mock(wraps=TransferClient({}, time.time))
        secondaries = SecondaryZoneAdmin(ZoneCommitter(self, self.zones), transfers)
        self.follow = partial(secondaries.make_secondary, author=Author("a test", ChangeChannel.PYTHON))
        self.unfollow = secondaries.promote
        self.asked = transfers.transfer
        self.notified = NotifyRecorder(self, self.zones).record
        refresher = ZoneRefresher(
            self.zones,
            self,
            transfers,
            self.leading_term,
            lambda: self.time_ms,
            lambda life_ms: self.time_ms - life_ms,
        )
        self.results = refresher.results
        self.start(refresher)

    async def propose(self, command: Any) -> Any:
        if type(command) in self.refuses:
            self.refuses.remove(type(command))
            raise NoLeader("none is known")
        return await super().propose(command)

    def copy(self) -> Any:
        return next(zone for zone in self.zones.secondary_zones() if zone.apex == APEX)

    def health_reason(self, later_ms: int = 0) -> str | None:
        """Return the reason why the health check is degraded, if it is."""
        problems = check_secondary_zones(self.zones, self.time_ms + later_ms)
        [check] = group_by_check(problems, [SECONDARY_ZONES], str)
        assert (check.name, check.status.name == "DEGRADED") == ("secondary_zones", bool(check.reason))
        return check.reason

    async def run_until(self, condition: Callable[[], Any]) -> None:
        """Run the refresher until the condition is true and the refresh that caused it has finished."""
        async with asyncio.timeout(30):
            while not condition():
                await self.look()
            await self.look()

    async def wait_for_serial(self, serial: int) -> None:
        await self.run_until(lambda: self.zones.existing(APEX).serial == serial)

    async def wait_for_error(self, reason: str) -> None:
        await self.run_until(lambda: reason in self.copy().state.error)

    async def polls_after(self, seconds: int) -> bool:
        """Advance the clock and return True if that triggers a request to a primary."""
        refreshes = (task for task in asyncio.all_tasks() if task.get_name() == "refresh of a zone")
        # a refresh still running would schedule the next one from the new time
        await asyncio.gather(*refreshes)
        asked = self.asked.call_count
        self.time_ms += seconds * 1_000
        for _ in range(2):
            await self.look()
        return self.asked.call_count > asked
