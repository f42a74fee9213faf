"""Which packets are to be looked for elsewhere: those served after their TTL, once in that time."""

import pytest

from aspen.identity import Identity
from aspen.limits import DHT_CACHE_ENTRIES, PKARR_CACHE_MAX_MS, PKARR_CACHE_MIN_MS
from aspen.pkarr.core.records import build_message
from aspen.state.packets.overdue import OverduePackets
from aspen.state.packets.table import PacketRecord

ALICE = Identity.from_seed(bytes(32))
SEEN_MS = 1_700_000_000_000


class Packets:
    """Has the same under every key."""

    def __init__(self, *records: str) -> None:
        payload = bytes(72) + build_message(ALICE.endpoint_id, records)
        self.stored: PacketRecord | None = PacketRecord(b"", 1, SEEN_MS, not records, b"", payload)
        self.reads = 0

    def get(self, public_key: bytes) -> PacketRecord | None:
        self.reads += 1
        return self.stored


@pytest.mark.parametrize(
    ("records", "ttl_ms"),
    [
        (("@ 30 A 192.0.2.1",), PKARR_CACHE_MIN_MS),
        (("@ 3600 A 192.0.2.1", "a 7200 A 192.0.2.1"), 3_600_000),
        (("@ 604800 A 192.0.2.1",), PKARR_CACHE_MAX_MS),
    ],
)
def test_a_packet_is_due_once_in_its_ttl(records, ttl_ms):
    packets, due_ms = Packets(*records), []
    overdue = OverduePackets(packets, lambda: now_ms)
    for now_ms in range(SEEN_MS, SEEN_MS + 3 * ttl_ms + 2, ttl_ms // 10):
        if overdue.is_due(ALICE.endpoint_id):
            due_ms.append(now_ms - SEEN_MS)
    assert (due_ms, packets.reads) == ([ttl_ms, 2 * ttl_ms, 3 * ttl_ms], 4)


def test_what_is_not_served_is_never_due():
    packets = Packets()
    overdue = OverduePackets(packets, lambda: SEEN_MS + 2 * PKARR_CACHE_MAX_MS)
    assert not overdue.is_due(ALICE.endpoint_id)
    packets.stored = None
    assert not overdue.is_due(ALICE.endpoint_id)


def test_memory_is_bounded():
    packets = Packets("@ A 192.0.2.1")
    overdue = OverduePackets(packets, lambda: SEEN_MS)
    for number in (*range(DHT_CACHE_ENTRIES + 1), 1, 0):
        overdue.is_due(number.to_bytes(32, "big"))
    assert packets.reads == DHT_CACHE_ENTRIES + 2, "only the oldest is read again"
