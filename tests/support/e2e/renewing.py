"""Simulates endpoints that keep re-signing and republishing the same records."""

from contextlib import AbstractContextManager
from functools import partial

from aspen.pkarr.core.packet import MESSAGE_START, SIGNATURE_BYTES, SignedPacket
from tests.support.e2e.clients import Published, now_us, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.load import in_background
from tests.support.waiting import wait_until

SMALL_JOURNAL = {
    "PKARR_RENEWAL_BATCH_MS": 5,
    "RENEWAL_MERGE_MIN_ROWS": 24,
    "RENEWAL_MERGE_STEPS": 4,
    "RENEWAL_MERGE_MIN_STEPS": 2,
}
"""Limits that keep a node merging its renewal journal most of the time."""
ENDPOINTS = 8


def renewed(packet: Published) -> Published:
    again = SignedPacket.sign(packet.identity, packet.payload[MESSAGE_START:], now_us())
    return Published(packet.identity, again.payload, packet.texts)


def journal_rows(node: NodeProcess) -> int:
    prefix = 'aspen_store_table_entries{table="packet_renewals"} '
    lines = node.request("GET", "/metrics").body.decode().splitlines()
    return next(int(float(line.removeprefix(prefix))) for line in lines if line.startswith(prefix))


def wait_deferring(node: NodeProcess) -> None:
    """Wait until the feature level has been raised and the node writes renewals to its journal."""
    packet = sign("probe=1")
    wait_until(lambda: node.put(renewed(packet)) and journal_rows(node), f"{node} defers renewals")


class Renewer:
    """Renews a few packets through one node, and remembers the last acknowledged one of each."""

    def __init__(self, node: NodeProcess) -> None:
        wait_deferring(node)
        self._node = node
        self._count = 0
        self.acknowledged = [sign(f"n={number}") for number in range(ENDPOINTS)]
        assert all(node.put(packet).status == 204 for packet in self.acknowledged)

    def running(self) -> AbstractContextManager[None]:
        return in_background(*[partial(self._renew, number) for number in range(ENDPOINTS)])

    def wait_for(self, renewals: int) -> None:
        target = self._count + renewals
        wait_until(lambda: self._count >= target, f"{renewals} more renewals", 60)

    def check(self, node: NodeProcess) -> None:
        """Check that the node has each acknowledged renewal or a later one, with a valid signature."""
        for packet in self.acknowledged:
            payload = node.request("GET", packet.path).body
            SignedPacket(packet.identity.endpoint_id, payload)
            assert payload[SIGNATURE_BYTES:] >= packet.payload[SIGNATURE_BYTES:]

    def _renew(self, number: int) -> None:
        packet = renewed(self.acknowledged[number])
        if self._node.put(packet).status == 204:
            self.acknowledged[number] = packet
            self._count += 1
