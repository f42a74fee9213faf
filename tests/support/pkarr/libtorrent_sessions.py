"""Runs libtorrent sessions for `dht_nodes.py`, under Debian's Python.

It reads pickled calls of `Sessions` from standard input, and writes their results to standard output. An
exception ends the process, as does the end of the input.
"""

import hashlib
import pickle
import sys
import time
from collections.abc import Callable, Collection
from typing import Any

import libtorrent as lt

WAIT_S = 15.0
_ALERTS = lt.alert.category_t
_SETTINGS = {
    "enable_dht": True,
    **dict.fromkeys(("enable_lsd", "enable_upnp", "enable_natpmp"), False),
    "alert_mask": _ALERTS.dht_notification | _ALERTS.dht_operation_notification | _ALERTS.status_notification,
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

Address = tuple[str, int]


class Sessions:
    """DHT-only sessions, one for each node."""

    def __init__(self) -> None:
        self._sessions: dict[Address, lt.session] = {}

    def start(self, size: int, has_rate_limits: bool) -> list[Address]:
        """Start nodes that know each other. Each has its own host, except that the first two share one."""
        settings = _SETTINGS if has_rate_limits else _SETTINGS | _NO_RATE_LIMITS
        for number in range(size):
            host = f"127.0.{max(0, number - 1)}.1"
            session = lt.session({**settings, "listen_interfaces": f"{host}:0"})
            self._sessions[host, _port_of(session)] = session
        for address, session in self._sessions.items():
            _introduce(session, self._sessions.keys() - {address}, min(size - 2, 16))
        return list(self._sessions)

    def stop(self, address: Address) -> None:
        self._sessions[address].apply_settings({"enable_dht": False})

    def put(self, address: Address, seed: bytes, public_key: bytes, value: bytes) -> int:
        # libtorrent expects the expanded secret key (RFC 8032 §5.1.5).
        expanded = bytearray(hashlib.sha512(seed).digest())
        expanded[0] &= 248
        expanded[31] = expanded[31] & 63 | 64
        session = self._sessions[address]
        session.dht_put_mutable_item(bytes(expanded), public_key, value, b"")
        alert = _wait(session, lt.dht_put_alert, lambda each: each.public_key == public_key)
        assert alert.num_success > 0, alert.message()
        return alert.seq

    def get(self, address: Address, public_key: bytes) -> tuple[int, bytes, bytes] | None:
        session = self._sessions[address]
        session.dht_get_mutable_item(public_key, b"")
        alert = _wait(
            session, lt.dht_mutable_item_alert, lambda each: each.authoritative and each.key == public_key
        )
        # An unsuccessful lookup ends with an empty item and an arbitrary signature.
        return (alert.seq, alert.signature, alert.item["value"]) if alert.seq > 0 else None


def _port_of(session: lt.session) -> int:
    """Return the UDP port. It differs from `listen_port()` if another socket has that number."""
    tcp = lt.socket_type_t.tcp
    return _wait(session, lt.listen_succeeded_alert, lambda each: each.socket_type != tcp).port


def _introduce(session: lt.session, others: Collection[Address], count: int) -> None:
    """Introduce the other nodes until the routing table has `count` of them."""
    deadline = time.monotonic() + WAIT_S
    repeat_at = 0.0
    known = 0
    while known < count:
        assert time.monotonic() < deadline, f"a node knows only {known} others"
        if time.monotonic() >= repeat_at:  # A node that hasn't started its DHT yet ignores the others.
            repeat_at = time.monotonic() + 1
            for other in others:
                session.add_dht_node(other)
        session.post_dht_stats()
        stats = _wait(session, lt.dht_stats_alert, lambda _: True)
        known = sum(bucket["num_nodes"] for bucket in stats.routing_table)


def _wait(session: lt.session, kind: type, matches: Callable[[Any], bool]) -> Any:
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        time.sleep(0.005)  # `wait_for_alert` returns an alert that libtorrent's thread may move meanwhile.
        for alert in session.pop_alerts():
            if isinstance(alert, kind) and matches(alert):
                return alert
    raise AssertionError(f"libtorrent gave no {kind.__name__}")


def main() -> None:
    sessions = Sessions()
    while sys.stdin.buffer.peek():
        method, arguments = pickle.load(sys.stdin.buffer)
        pickle.dump(getattr(sessions, method)(*arguments), sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
