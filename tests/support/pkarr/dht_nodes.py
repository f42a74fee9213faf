"""A BitTorrent DHT on loopback, with one libtorrent session per node."""

import hashlib
import sys
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import permutations
from typing import Any

import pytest
from nacl.signing import SigningKey

from tests.support.waiting import wait_until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    _reason = "libtorrent has no build for Python 3.14" if sys.version_info >= (3, 14) else None
    lt: Any = pytest.importorskip("libtorrent", reason=_reason)

HOST = "127.0.0.1"
WAIT_S = 15.0
_SETTINGS = {
    "enable_dht": True,
    **dict.fromkeys(("enable_lsd", "enable_upnp", "enable_natpmp"), False),
    "dht_bootstrap_nodes": "",
    # Allow one routing table entry per address. Two nodes share the address that the tests query from, so no
    # node adds the test client, which never responds and would cause timeouts.
    "dht_restrict_routing_ips": True,
    "dht_restrict_search_ips": False,
    "dht_prefer_verified_node_ids": False,
    "dht_enforce_node_id": False,
    "dht_ignore_dark_internet": False,
}
_NO_RATE_LIMITS = {"dht_block_ratelimit": 1_000_000, "dht_upload_rate_limit": 10_000_000}


class Node:
    """A DHT-only libtorrent session. Each node has its own address, except that the first two share one."""

    def __init__(self, number: int, has_rate_limits: bool) -> None:
        self.host = f"127.0.{max(0, number - 1)}.1"
        mask = lt.alert.category_t.dht_notification | lt.alert.category_t.dht_operation_notification
        settings = _SETTINGS if has_rate_limits else _SETTINGS | _NO_RATE_LIMITS
        self.session = lt.session({**settings, "listen_interfaces": f"{self.host}:0", "alert_mask": mask})
        wait_until(self.session.listen_port, "libtorrent listens", WAIT_S, 0.005)

    def __str__(self) -> str:
        return "{}:{}".format(*self.address)

    @property
    def address(self) -> tuple[str, int]:
        return self.host, int(self.session.listen_port())

    def put(self, seed: bytes, value: bytes) -> int:
        """Publish a value. libtorrent signs it and increments the sequence number, which is returned."""
        # libtorrent expects the expanded secret key (RFC 8032 §5.1.5).
        expanded = bytearray(hashlib.sha512(seed).digest())
        expanded[0] &= 248
        expanded[31] = expanded[31] & 63 | 64
        public_key = bytes(SigningKey(seed).verify_key)
        self.session.dht_put_mutable_item(bytes(expanded), public_key, value, b"")
        alert = self._wait(lt.dht_put_alert, lambda each: bytes(each.public_key) == public_key)
        assert alert.num_success > 0, alert.message()
        return int(alert.seq)

    def get(self, public_key: bytes) -> tuple[int, bytes, bytes] | None:
        """Return the sequence number, signature and value stored under a key, or None."""
        self.session.dht_get_mutable_item(public_key, b"")
        alert = self._wait(
            lt.dht_mutable_item_alert, lambda each: each.authoritative and bytes(each.key) == public_key
        )
        # An unsuccessful lookup ends with an empty item and an arbitrary signature.
        return (alert.seq, alert.signature, alert.item) if alert.item and alert.seq > 0 else None

    def wait_for_others(self, count: int) -> None:
        """Wait until the routing table has `count` nodes."""
        known = 0
        while known < count:
            self.session.post_dht_stats()
            stats = self._wait(lt.dht_stats_alert, lambda _: True)
            known = sum(bucket["num_nodes"] for bucket in stats.routing_table)

    def _wait(self, kind: type, matches: Any) -> Any:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            self.session.wait_for_alert(200)
            for alert in self.session.pop_alerts():
                if isinstance(alert, kind) and matches(alert):
                    return alert
        raise AssertionError(f"libtorrent gave no {kind.__name__}")


@contextmanager
def running(size: int = 10, *, has_rate_limits: bool = False) -> Iterator[list[Node]]:
    """Yield `size` nodes that have all been introduced to each other."""
    nodes = [Node(number, has_rate_limits) for number in range(size)]
    try:
        for node, other in permutations(nodes, 2):
            node.session.add_dht_node(other.address)
        for node in nodes:
            node.wait_for_others(min(size - 2, 16))
        yield nodes
    finally:
        for node in nodes:
            node.session.pause()
        nodes.clear()
