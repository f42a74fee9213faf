"""A primary over zones in memory, with a proposer that remembers; used by tests of transfer and update."""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import dns.zone
from dns_zones import MemoryZones
from one_member import OneMember

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.primary.primary import Primary
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import Record
from aspen.dns.wire.tsig import ALGORITHMS, TsigKey
from aspen.dns.zones.zone import MemoryZone, ZoneSettings
from aspen.state.zones.commands import ZoneResult, ZoneStatus

KEY = TsigKey(name_from_text("transfer.example."), ALGORITHMS["hmac-sha256"], bytes(range(32)))
OPEN = ZoneSettings(transfer_acl=("127.0.0.0/8", "::1"), update_acl=("127.0.0.0/8",))
HEAD = """
@ 300 SOA ns1 hostmaster {serial} 3600 600 86400 300
@ 300 NS ns1
@ 300 NS ns2.elsewhere.example.
ns1 300 A 192.0.2.1
"""


def records_of(text: str, origin: str) -> list[Record]:
    """The records of a master file, read by dnspython."""
    zone = dns.zone.from_text(text, origin=origin, relativize=False, check_origin=False)
    return [
        Record(name.to_wire(), rdataset.rdtype, rdataset.ttl, rdata.to_wire())
        for name, rdataset in zone.iterate_rdatasets()
        for rdata in rdataset
    ]


@dataclass
class Step:
    """A difference between two serials."""

    removed: Sequence[Record]
    added: Sequence[Record]


class RememberingZone(MemoryZone):
    """A zone in memory that knows how it came to be what it is."""

    def __init__(
        self,
        text: str,
        origin: str = "zone.example.",
        serial: int = 1,
        settings: ZoneSettings = OPEN,
        history: dict[int, list[Step]] | None = None,
        more: Sequence[Record] = (),
    ) -> None:
        records = [*records_of(HEAD.format(serial=serial) + text, origin), *more]
        super().__init__(name_from_text(origin), records, settings)
        self.history = history or {}

    def all(self) -> list[tuple[bytes, int, int, bytes]]:
        """Every record: owner, type, TTL, data."""
        return [
            (owner, rrtype, rrset.ttl, rdata)
            for owner, node in self.walk()
            for rrtype, rrset in node.items()
            for rdata in rrset.rdatas
        ]

    def differences(self, serial: int) -> list[Step] | None:
        return self.history.get(serial)


class RecordingProposer(OneMember):
    """Remembers what is proposed, and answers with what it is told instead of applying it."""

    barrier_error: Exception | None = None

    def __init__(self, outcome: Any = None, gate: asyncio.Event | None = None) -> None:
        super().__init__()
        self.outcome, self.gate = outcome or ZoneResult(ZoneStatus.DONE, 2), gate
        self.commands: list[Any] = []
        self.barriers: list[Any] = []

    async def propose(self, command: Any) -> Any:
        self.commands.append(command)
        if self.gate is not None:
            await self.gate.wait()
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome

    async def barrier(self, consistency: Any) -> None:
        self.barriers.append(consistency)
        if self.barrier_error is not None:
            raise self.barrier_error


class NoRecords:
    def packet_answers(self, public_key: bytes) -> bytes | None:
        return None


def make_primary(
    *zones: MemoryZone,
    proposer: RecordingProposer | None = None,
    keys: Sequence[TsigKey] = (KEY,),
    now_s: Callable[[], float] | None = None,
    **options: Any,
) -> Primary:
    held = MemoryZones(zones)
    view = View.build(NoRecords(), DnsSettings(), held)
    named = {key.name: key for key in keys}
    return Primary(held, named, proposer or RecordingProposer(), lambda: view, now_s or time.time, **options)


async def streamed(primary: Primary, query: bytes) -> list[bytes]:
    """The messages with which it answers by TCP."""
    sent: list[bytes] = []

    async def send(message: bytes) -> None:
        sent.append(message)

    await primary.stream(query, ("127.0.0.1", 1), send)
    return sent
