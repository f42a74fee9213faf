"""Who may publish packets, how often, and how many there may be.

The limit by address is checked before anything of a request is read, so that a flood costs little. All else
is checked after the signature, since otherwise anyone could use up the limit of another's key, and invalid
packets could use up the limit for all clients together.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from aspen.base.ratelimit import Guard, Rate, RateLimiter, peer_of, retry_after
from aspen.base.z32 import decode_key, encode_key
from aspen.errors import HttpError
from aspen.http.server.forwarded import ClientAddress, Network
from aspen.http.server.service import Request
from aspen.limits import PKARR_WATCHES_PER_CLIENT, RATE_LIMIT_PEERS
from aspen.pkarr.relay.capacity import KeyAdmission
from aspen.state.settings import LmdbSettings

_LISTS: Final = "pkarr/"
DENIED: Final = _LISTS + "denied/"
ALLOWED: Final = _LISTS + "allowed/"
"""Settings of the whole cluster: these prefixes and a key's z-base-32; the value is a reason."""
LIMITS: Final = ("put_per_address", "put_per_key", "put_in_all", "get_per_address", "watches")


@dataclass(frozen=True, slots=True)
class PublishRules:
    """Settings of this node."""

    put_per_address: Rate
    put_per_key: Rate
    put_in_all: Rate
    get_per_address: Rate
    limit_loopback: bool
    """Whether rates are limited for clients on this machine too."""
    trusted_proxies: Sequence[Network]
    denied: frozenset[bytes]
    allowed: frozenset[bytes]
    """If there are any, here or in the cluster's settings, other keys are refused."""


class PublishPolicy:
    """Every check raises `HttpError`: 403, 429 or 507."""

    def __init__(self, rules: PublishRules, settings: LmdbSettings, admission: KeyAdmission) -> None:
        self._rules = rules
        self._settings = settings
        self.admission = admission
        self.addresses = ClientAddress(rules.trusted_proxies)
        self._puts = RateLimiter(rules.put_per_address)
        self._keys = RateLimiter(rules.put_per_key)
        self._all = RateLimiter(rules.put_in_all, 1)
        self._gets = RateLimiter(rules.get_per_address)
        self._watches: Guard[object] = Guard(sys.maxsize, PKARR_WATCHES_PER_CLIENT)  # listeners limit all
        self.limited: Counter[str] = Counter()
        """Requests refused for coming too often, by the limit they exceeded, of `LIMITS`."""

    def client_of(self, request: Request) -> str | None:
        """The client that a request counts for; None if it isn't limited."""
        return self.client_at(self.addresses.of(request))

    def client_at(self, address: str) -> str | None:
        """The same for an address that `addresses` has returned."""
        if ":" in address:
            peer, is_loopback = _known(address)
        else:  # An IPv4 address needs no parsing.
            peer = address
            is_loopback = address.startswith("127.")
        return None if is_loopback and not self._rules.limit_loopback else peer

    def limit_puts(self, client: str | None) -> None:
        """Count a PUT for its client. Call it before reading the body."""
        if client is not None and not self._puts.rate.unlimited:
            self._take(self._puts, client, "put_per_address", "packets from your address")

    def limit_gets(self, client: str | None) -> None:
        if client is not None and not self._gets.rate.unlimited:
            self._take(self._gets, client, "get_per_address", "lookups from your address")

    def has_lists(self) -> bool:
        """Whether keys are allowed by a list, or the cluster's settings deny some."""
        return bool(self._rules.allowed) or self._settings.any_under(_LISTS)

    def check(
        self,
        public_key: bytes,
        *,
        adds_key: bool = False,
        address: str | None = None,
        writer: str | None = None,
        has_lists: bool = True,
    ) -> None:
        """Whether packets may be published under a key. Without `has_lists` that takes no read.

        `adds_key`: there is none yet, so there must be room for one more from `address`. `writer`: the
        client whose packet is about to be written, which counts for the limits by key and for all clients.
        """
        self._check_lists(public_key, has_lists)
        if adds_key:
            self.admission.check(address)
        if writer is not None:
            self._take(self._keys, public_key, "put_per_key", "packets under this key")
            self._take(self._all, None, "put_in_all", "packets from all clients together")

    def _check_lists(self, public_key: bytes, has_lists: bool) -> None:
        rules, settings = self._rules, self._settings
        if public_key in rules.denied:
            raise HttpError(403, "denied", "this relay accepts no packets under this key")
        if not has_lists:
            return
        z32 = encode_key(public_key)
        if (reason := settings.get(DENIED + z32)) is not None:
            text = reason.decode("utf-8", "replace")
            raise HttpError(403, "denied", text or "this relay accepts no packets under this key")
        is_restricted = bool(rules.allowed) or settings.any_under(ALLOWED)
        if is_restricted and public_key not in rules.allowed and settings.get(ALLOWED + z32) is None:
            raise HttpError(403, "not_allowed", "this relay accepts packets only under the keys on its list")

    def allowed_keys(self) -> frozenset[bytes]:
        """The keys on this node's allow list and on the cluster's."""
        listed = self._settings.under(ALLOWED)
        return self._rules.allowed | {decode_key(name.removeprefix(ALLOWED)) for name in listed}

    @contextmanager
    def watching(self, request: Request) -> Iterator[None]:
        """Inside, the client has one more stream open. Their number is limited."""
        watch = object()
        if not self._watches.admit(watch, self.client_of(request)):
            self.limited["watches"] += 1
            raise _too_often(f"{PKARR_WATCHES_PER_CLIENT} streams to your address are open", 1)
        try:
            yield
        finally:
            self._watches.release(watch)

    def _take(self, limiter: RateLimiter, peer: str | bytes | None, name: str, what: str) -> None:
        wait_s = limiter.take(peer, time.monotonic())
        if wait_s > 0:
            self.limited[name] += 1
            raise _too_often(f"too many {what}: {limiter.rate.per_s:g} a second are taken", wait_s)


@lru_cache(RATE_LIMIT_PEERS)
def _known(address: str) -> tuple[str, bool]:
    """The client that an address counts for, and whether it is this machine."""
    return peer_of(address), ip_address(address).is_loopback


def _too_often(reason: str, wait_s: float) -> HttpError:
    return HttpError(429, "rate_limited", reason, headers={"Retry-After": retry_after(wait_s)})
