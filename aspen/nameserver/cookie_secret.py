"""Reads and rotates the DNS cookie secret, which all members share through the replicated settings.

RFC 7873 §7.1 limits the use of a secret to 26 hours, and the leader rotates ours every 24. `CookieSecrets`
also holds the next and the previous secret, so a member that lags by one rotation still accepts all valid
cookies.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import lru_cache
from typing import Final

import structlog

from aspen.base.files import DECODE_ERRORS
from aspen.dns.wire.cookie_secrets import SECRET_BYTES, CookieSecrets
from aspen.dns.wire.cookies import CookieMaker
from aspen.state.ports import Proposer
from aspen.state.setting_kinds import Setting, msgpack_codec
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.dns.cookies")

# The cookie secret is rotated at this interval. RFC 7873 §7.1 allows up to 26 hours.
_DNS_COOKIE_SECRET_MS: Final = 86_400_000
# The leader checks at this interval whether the secret is due for rotation.
_DNS_COOKIE_CHECK_MS: Final = 1_000

COOKIE_SECRETS: Final = Setting("dns/cookie-secret", msgpack_codec(CookieSecrets))


def read_cookie_maker(settings: LmdbSettings) -> CookieMaker | None:
    """Return a cookie maker for the stored secrets, or None if they are missing or can't be decoded."""
    try:
        stored = COOKIE_SECRETS.get(settings)
        return None if stored is None else CookieMaker(stored)
    except (ValueError, *DECODE_ERRORS) as error:
        log.error("cookie_secret_unreadable", error=str(error))
        return None


def cluster_cookies(stored: LmdbSettings, generation: Callable[[], int]) -> Callable[[], CookieMaker | None]:
    """Return a function that gives the current cookie maker, reloading it whenever `generation()` changes."""
    # The generation is only the cache key: a new value misses the cache and reloads the secrets.
    read = lru_cache(1)(lambda _generation: read_cookie_maker(stored))
    return lambda: read(generation())


class CookieSecretRotation:
    """The periodic leader task that creates and rotates the cookie secret."""

    name = "dns_cookie_secret"
    interval_ms = _DNS_COOKIE_CHECK_MS

    def __init__(self, proposer: Proposer, settings: LmdbSettings) -> None:
        self._proposer = proposer
        self._settings = settings

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Propose new secrets if there are none or a rotation is due. Raises `ProposalError`.

        The result is always False, which tells the scheduler that the task needn't run again immediately.
        """
        maker = read_cookie_maker(self._settings)
        next_secret = secrets.token_bytes(SECRET_BYTES)
        if maker is None:
            value = CookieSecrets(secrets.token_bytes(SECRET_BYTES), next_secret, rolled_at_ms=now_ms)
        # `abs` also triggers a rotation if the clock has been set back a long way.
        elif abs(now_ms - maker.secrets.rolled_at_ms) >= _DNS_COOKIE_SECRET_MS:
            value = maker.secrets.rotate(next_secret, now_ms)
        else:
            return False
        await self._proposer.propose(COOKIE_SECRETS.put(value))
        return False
