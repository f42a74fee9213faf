"""One member's packets, as seen by DNS, the pkarr relay, watchers and the leader, with a manual clock."""

from types import SimpleNamespace
from typing import Any

from aspen.cluster.duties import PacketExpiry
from aspen.dns.answer.packet_answers import Outcome, find_answer
from aspen.dns.wire.name import name_from_text
from aspen.state.commands import Command
from aspen.state.packets.commands import PacketOutcome, PacketResult
from aspen.state.packets.events import LmdbPacketEvents
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import LmdbPackets, LmdbRecords, PacketClock, PacketRetention, SnapshotRecords
from tests.support.state.one_member import OneMember
from tests.support.state.signed_packets import KEY


class State(OneMember):
    """Packet state for tests. `life` sets `retention_ms` and `strict_ttl`. The default key is Alice's."""

    def __init__(self, store: Any = None) -> None:
        super().__init__(store)
        self.now_ms = self.reads = 0
        self.packets = LmdbPackets(self.store)
        self.is_overdue = OverduePackets(SimpleNamespace(get=self._alices), lambda: self.now_ms).claim_refresh
        """Takes Alice's packet for that of any key, and counts its `reads`."""

    def _alices(self, _key: bytes) -> Any:
        self.reads += 1
        return self.packets.get(KEY)

    def _cutoff_ms(self, lifetime_ms: int) -> int:
        return max(0, self.now_ms - lifetime_ms)

    def _clock(self, **life: Any) -> PacketClock:
        return PacketClock(lambda: self.now_ms, lambda: self._cutoff_ms(PacketRetention(**life).retention_ms))

    def do(self, command: Command, time_ms: int = 0) -> Any:
        self.time_ms = time_ms
        return self.apply(command)

    def expect(self, command: Command, outcome: str, timestamp_us: int, *, seen: bool | None = None) -> None:
        """Apply a command, and check its result and whether it changed what DNS serves."""
        assert self.do(command) == PacketResult(PacketOutcome[outcome], timestamp_us)
        assert seen in (None, bool(self.dns_changed))

    def answers(self, **life: Any) -> bytes | None:
        """Return the key's DNS answers, checking that the pkarr relay agrees on its expiry."""
        clock = self._clock(**life)
        answers = LmdbRecords(
            self.store, clock, strict_ttl=PacketRetention(**life).strict_ttl
        ).packet_answers(KEY)
        if (stored := self.packets.get(KEY)) is not None and not stored.tombstone:
            assert PacketRetention(**life).is_expired(stored, clock) is (answers is None)
        return answers

    def has_address(self, name: str, **life: Any) -> bool:
        answers = self.answers(**life)
        relative = name_from_text(name)[:-1] if name else b""
        return answers is not None and find_answer(answers, relative, 1).outcome is Outcome.SUCCESS

    def moment(self, **life: Any) -> Any:
        """Provide the reader that a UDP worker would use."""
        return SnapshotRecords(self.store, self._clock(**life))

    def renewed_after_ms(self, **life: Any) -> int:
        return PacketRetention(**life).min_renewal_interval_ms(self.packets.get(KEY))

    def expiry(self, packets_ms: int, tombstones_ms: int) -> Any:
        """Set up the periodic leader task that expires packets."""
        return PacketExpiry(self, self.packets, self._cutoff_ms, lambda: (packets_ms, tombstones_ms))

    def page(self, from_index: int, limit: int) -> tuple[list[tuple[Any, ...]], bool] | None:
        """Return a page of changes and whether more follow, or None if some changes were lost.

        Each change has its index, type, timestamp and keys.
        """
        page = LmdbPacketEvents(self.store).page(from_index, limit)
        return page and ([(at, kind.name, us, *keys) for at, kind, us, keys in page.events], page.more)

    def events(self, from_index: int = 0) -> list[tuple[Any, ...]]:
        return [(index, kind, *keys) for index, kind, _, *keys in self.page(from_index, 99)[0]]

    def count(self) -> int:
        """Return the number of packets, each of which has one entry in the age index."""
        with self.store.read() as txn:
            ages = txn.stat(self.store.tables["packets_by_age"])["entries"]
        assert ages == self.packets.count()
        return ages
