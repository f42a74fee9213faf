"""The secrets that all members make and know DNS cookies by, as they are stored."""

from __future__ import annotations

from typing import Final

import msgspec

SECRET_BYTES: Final = 16


class CookieSecrets(msgspec.Struct, frozen=True, array_like=True):
    """The setting `dns/cookie-secret`: what all members make and know cookies by."""

    current: bytes
    next: bytes
    previous: bytes = b""
    rolled_at_ms: int = 0

    def __post_init__(self) -> None:
        in_use = (self.current, self.next, self.previous or self.current)
        if any(len(secret) != SECRET_BYTES for secret in in_use):
            raise ValueError(f"a cookie secret is {SECRET_BYTES} octets")

    def rolled(self, fresh: bytes, now_ms: int) -> CookieSecrets:
        """The next secret taken into use, and `fresh` made known."""
        return CookieSecrets(self.next, fresh, self.current, now_ms)
