"""The stored format of the secrets that cluster members use to create and verify DNS cookies."""

from __future__ import annotations

from typing import Final

import msgspec

SECRET_BYTES: Final = 16


class CookieSecrets(msgspec.Struct, frozen=True, array_like=True):
    """The value of the replicated setting `dns/cookie-secret`. Only `current` is used to create cookies."""

    current: bytes
    next: bytes
    previous: bytes = b""
    rolled_at_ms: int = 0

    def __post_init__(self) -> None:
        in_use = (self.current, self.next, self.previous or self.current)  # `previous` may be empty.
        if any(len(secret) != SECRET_BYTES for secret in in_use):
            raise ValueError(f"a cookie secret must be {SECRET_BYTES} bytes long")

    def rotate(self, new_secret: bytes, now_ms: int) -> CookieSecrets:
        """Return the secrets after a rotation, in which `next` becomes current."""
        return CookieSecrets(current=self.next, next=new_secret, previous=self.current, rolled_at_ms=now_ms)
