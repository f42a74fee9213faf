"""Notices when the pkarr relay keeps refusing publishers, and reports that as a problem.

Refusals are *sustained* if they have occurred in many of the last minute's seconds. A burst is thus no
problem, however large it is, and a problem ends within a minute of its cause.

Refusing strangers is the relay's job, so these don't count:

- a client that repeats one key,
- a key that the relay wouldn't admit anyway, unless it has a stored packet and so was admitted before,
- a denied key.

On an open relay, a stranger with many keys can't be told from a fleet behind one address. Every problem
therefore names an address, which the operator can block.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import lmdb

from aspen.base import limits
from aspen.base.networks import ProxyPeer
from aspen.base.ratelimit import keep_latest
from aspen.cluster.health import codes
from aspen.cluster.health.report import Code, Observation
from aspen.errors import HttpError, PacketError, StorageError
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.intake import Put
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.state.packets.table import LmdbPackets

# Refused publishers are a problem if there were some in this many seconds of the window.
PKARR_REFUSING_SECONDS: Final = 15
PKARR_REFUSAL_WINDOW_S: Final = 60
# Refusals are tracked for at most this many clients.
_PKARR_REFUSED_CLIENTS: Final = 1_024

_PER_ADDRESS: Final = "put_per_address"
_CODES: Final = {
    _PER_ADDRESS: codes.PUBLISHERS_LIMITED,
    "put_in_all": codes.PUBLISHING_OVERLOADED,
    "full": codes.PACKET_STORE_FULL,
    "not_allowed": codes.PUBLISHERS_LOCKED_OUT,
    "no_right": codes.PUBLISHERS_LOCKED_OUT,
}
"""The problem for each exceeded rate limit, or else for each error code."""


@dataclass(frozen=True, slots=True)
class _Series:
    """The recent refusals with one cause. All fields but `seconds` describe the latest."""

    seconds: tuple[int, ...]
    """The last seconds in which there was a refusal, oldest first."""
    code: Code
    address: str
    public_key: bytes

    def is_sustained(self, now_s: int) -> bool:
        has_enough = len(self.seconds) == PKARR_REFUSING_SECONDS
        return has_enough and now_s - self.seconds[0] < PKARR_REFUSAL_WINDOW_S


class Refusals:
    def __init__(self, policy: PublishPolicy, packets: LmdbPackets) -> None:
        self._policy = policy
        self._packets = packets
        self._series: dict[tuple[str, str | None], _Series] = {}
        """By the name of the problem and, for the limit per address, by client."""

    def note(self, put: Put, key_untrusted: str, error: HttpError) -> None:
        cause = str(error.details.get("limit", error.code))
        code = _CODES.get(cause)
        if code is None:
            return
        client = put.client if cause == _PER_ADDRESS else None
        series = self._series.get((code.name, client))
        now_s = _now_s()
        if series is not None and series.seconds[-1] == now_s:
            return
        try:
            public_key = parse_key(key_untrusted)
            is_repeat = series is not None and series.public_key == public_key
            if is_repeat or not self._is_welcome(public_key, code):
                return
        except PacketError, StorageError, lmdb.Error:  # The client must still get its own error.
            return
        seconds = (*(series.seconds if series else ()), now_s)[-PKARR_REFUSING_SECONDS:]
        shown = codes.PROXY_UNTRUSTED if cause == _PER_ADDRESS and self._is_from_proxy(put) else code
        series = _Series(seconds, shown, client or put.address, public_key)
        keep_latest(self._series, (code.name, client), series, _PKARR_REFUSED_CLIENTS)

    def _is_welcome(self, public_key: bytes, code: Code) -> bool:
        """Return True if the operator presumably wants this key's packets."""
        if code is codes.PUBLISHERS_LOCKED_OUT:
            stored = self._packets.get(public_key)
            return stored is not None and not stored.tombstone and not self._policy.is_denied(public_key)
        if code is codes.PUBLISHERS_LIMITED:  # This limit is checked before the lists.
            try:
                self._policy.check_open(public_key)
                self._policy.check(public_key)
            except HttpError:
                return False
        return True

    def _is_from_proxy(self, put: Put) -> bool:
        """Return True if a request has a proxy's header, from which its client couldn't be taken."""
        return isinstance(self._policy.addresses.socket_address(put.request, expects_proxy=False), ProxyPeer)

    def problems(self) -> Iterator[Observation]:
        now_s = _now_s()
        addresses: dict[Code, list[str]] = {}
        for series in self._series.values():
            if series.is_sustained(now_s):
                addresses.setdefault(series.code, []).append(series.address)
        for code, refused in addresses.items():
            listed = ", ".join(sorted(refused)[: limits.PROBLEM_EXAMPLES])
            if len(refused) > limits.PROBLEM_EXAMPLES:
                listed += f" and {len(refused) - limits.PROBLEM_EXAMPLES} more"
            is_per_address = code in (codes.PUBLISHERS_LIMITED, codes.PROXY_UNTRUSTED)
            yield Observation(code, f"{'they come' if is_per_address else 'the latest came'} from {listed}")


def _now_s() -> int:
    return int(time.monotonic())
