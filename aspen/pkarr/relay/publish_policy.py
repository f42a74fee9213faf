"""The pkarr relay's publishing policy: allow and deny lists, rate limits, and the capacity check.

The per-address rate limit is checked first, so that a flood is cheap for the node process to reject. All
other checks run after the signature has been verified. Otherwise, anyone could exhaust the rate limit of
someone else's key, and invalid packets could exhaust the global rate limit.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from aspen.base.limits import PKARR_WATCHES_PER_CLIENT, RATE_LIMIT_PEERS
from aspen.base.networks import Networks
from aspen.base.ratelimit import ConcurrencyLimiter, Rate, RateLimiter, rate_limit_key, retry_after
from aspen.base.z32 import decode_key, encode_key
from aspen.errors import HttpError
from aspen.http.server.exchange import Request
from aspen.http.server.forwarded import ClientAddressResolver
from aspen.pkarr.relay.capacity import KeyAdmission
from aspen.state.setting_kinds import TEXT, Description, SettingKind
from aspen.state.settings import LmdbSettings

_LISTS_PREFIX: Final = "pkarr/"
DENIED: Final = SettingKind[str](
    _LISTS_PREFIX + "denied/", TEXT, audit=Description("denied_key", lambda reason: {"reason": reason})
)
ALLOWED: Final = SettingKind[str](
    _LISTS_PREFIX + "allowed/", TEXT, audit=Description("allowed_key", lambda reason: {"reason": reason})
)
"""The cluster's lists. Each maps a key in z-base-32 to the reason, which only operators see."""
LIMITS: Final = ("put_per_address", "put_per_key", "put_in_all", "get_per_address", "watches")
_DENIED_MESSAGE: Final = "this key is on the pkarr relay's deny list"
_CLOSED_MESSAGE: Final = (
    "this pkarr relay accepts packets only with a token in its URL, or for allowed keys: its operator can "
    "run `aspen token create NAME --write relay`, allow this key, or set pkarr.open_publishing"
)


@dataclass(frozen=True, slots=True)
class PublishRules:
    """The parts of the policy that come from this node's configuration."""

    put_per_address: Rate
    put_per_key: Rate
    put_in_all: Rate
    """The limit on the total rate of PUTs from all clients."""
    get_per_address: Rate
    limit_loopback: bool
    """If True, the rate limits also apply to clients on this machine."""
    trusted_proxies: Networks
    denied: frozenset[bytes]
    allowed: frozenset[bytes]
    """If this set or the cluster's allow list is non-empty, only the listed keys may publish."""
    is_open: bool
    """If False, clients may publish only with a token or for the listed keys, even if there are none."""
    is_open_to_readers: bool


class PublishPolicy:
    """Enforces the policy. A failed check raises `HttpError` with status 403, 429 or 507."""

    def __init__(self, rules: PublishRules, settings: LmdbSettings, admission: KeyAdmission) -> None:
        self._settings = settings
        self.admission = admission
        self.addresses = ClientAddressResolver(rules.trusted_proxies)
        # The total number of streams is limited by the listeners, so only the per-client limit applies here.
        self._watches: ConcurrencyLimiter[object] = ConcurrencyLimiter(sys.maxsize, PKARR_WATCHES_PER_CLIENT)
        self.limited: Counter[str] = Counter()
        """Counts rate-limited requests by the limit that they exceeded (see `LIMITS`)."""
        self.use_rules(rules)

    def use_rules(self, rules: PublishRules) -> None:
        """Enforce other rules. The rate limits start counting afresh."""
        self.rules = rules
        self._address_put_limiter = RateLimiter(rules.put_per_address)
        self._key_put_limiter = RateLimiter(rules.put_per_key)
        self._global_put_limiter = RateLimiter(rules.put_in_all, peers=1)
        self._address_get_limiter = RateLimiter(rules.get_per_address)

    def client_for_request(self, request: Request) -> str | None:
        """Return the rate limit key for a request's client, or None if the client is exempt."""
        return self.client_for_address(self.addresses.from_request(request))

    def client_for_address(self, address: str) -> str | None:
        """Return the rate limit key for an address from `self.addresses`, or None if it is exempt."""
        if ":" in address:
            peer, is_loopback = _classify_address(address)
        else:  # An IPv4 address needs no parsing.
            peer = address
            is_loopback = address.startswith("127.")
        return None if is_loopback and not self.rules.limit_loopback else peer

    def limit_puts(self, client: str | None) -> None:
        """Count a PUT against its client's rate limit. Call this before reading the body."""
        if client is not None and not self._address_put_limiter.rate.unlimited:
            self._consume(self._address_put_limiter, client, "put_per_address", "packets from your address")

    def limit_gets(self, client: str | None) -> None:
        if client is not None and not self._address_get_limiter.rate.unlimited:
            self._consume(self._address_get_limiter, client, "get_per_address", "lookups from your address")

    def has_lists(self) -> bool:
        """Return True if this node has an allow list, or the cluster has an allow list or a deny list."""
        return bool(self.rules.allowed) or self._settings.any_under(_LISTS_PREFIX)

    def check_open(self, public_key: bytes) -> None:
        """Raise `HttpError` if publishing is closed for a key. Unlike the lists, this spares DHT lookups."""
        rules = self.rules
        if rules.is_open or public_key in rules.allowed:
            return
        if not ALLOWED.exists(self._settings, encode_key(public_key)):
            raise HttpError(403, "not_allowed", _CLOSED_MESSAGE)

    def check(
        self,
        public_key: bytes,
        *,
        adds_key: bool = False,
        address: str | None = None,
        writer: str | None = None,
        has_lists: bool = True,
        has_token: bool = False,
    ) -> None:
        """Raise `HttpError` unless a packet may be published for a key.

        If `adds_key` is set, the key is new, and the store must have room for another key from `address`.
        If `writer` is set, that client's packet is about to be written, and counts against the per-key and
        global rate limits. Passing `has_lists=False` skips reading the cluster's lists. A relay token
        overrides the allow list.
        """
        if public_key in self.rules.denied or (has_lists and self.is_denied(public_key)):
            raise HttpError(403, "denied", _DENIED_MESSAGE)
        if has_lists and not has_token:
            self._check_allowed(public_key)
        if adds_key:
            self.admission.check(address)
        if writer is not None:
            self._consume(self._key_put_limiter, public_key, "put_per_key", "packets under this key")
            self._consume(self._global_put_limiter, None, "put_in_all", "packets from all clients together")

    def is_denied(self, public_key: bytes) -> bool:
        return public_key in self.rules.denied or DENIED.exists(self._settings, encode_key(public_key))

    def _check_allowed(self, public_key: bytes) -> None:
        rules = self.rules
        settings = self._settings
        is_restricted = bool(rules.allowed) or settings.any_under(ALLOWED.prefix)
        if not is_restricted or public_key in rules.allowed:
            return
        if not ALLOWED.exists(settings, encode_key(public_key)):
            raise HttpError(403, "not_allowed", "this key is not on the pkarr relay's allow list")

    def allowed_keys(self) -> frozenset[bytes]:
        """Return the union of this node's allow list and the cluster's."""
        return self.rules.allowed | set(map(decode_key, ALLOWED.keys(self._settings)))

    @contextmanager
    def watching(self, request: Request) -> Iterator[None]:
        """Count a watch stream against its client's limit for the duration of the context."""
        watch = object()
        if not self._watches.admit(watch, self.client_for_request(request)):
            self.limited["watches"] += 1
            reason = f"your address already has {PKARR_WATCHES_PER_CLIENT} open streams"
            raise _rate_limit_error("watches", reason, wait_s=1)
        try:
            yield
        finally:
            self._watches.release(watch)

    def _consume(
        self, limiter: RateLimiter, peer: str | bytes | None, limit_name: str, description: str
    ) -> None:
        wait_s = limiter.take(peer, time.monotonic())
        if wait_s > 0:
            self.limited[limit_name] += 1
            reason = f"too many {description}: the limit is {limiter.rate.per_s:g} per second"
            raise _rate_limit_error(limit_name, reason, wait_s)


@lru_cache(RATE_LIMIT_PEERS)
def _classify_address(address: str) -> tuple[str, bool]:
    """Return the rate limit key for an address, and whether it is a loopback address."""
    return rate_limit_key(address), ip_address(address).is_loopback


def _rate_limit_error(limit_name: str, reason: str, wait_s: float) -> HttpError:
    headers = {"Retry-After": retry_after(wait_s)}
    return HttpError(429, "rate_limited", reason, headers=headers, details={"limit": limit_name})
