"""Encrypts the private keys that are stored in the replicated settings: those of TLS and of DNSSEC."""

from __future__ import annotations

from typing import Final

import nacl.exceptions
import nacl.secret

from aspen.errors import CertificateError
from aspen.identity import ClusterSecret, ClusterSecrets

_CONTEXT: Final = "aspen 2026 private keys in settings v1"


class Box:
    """Encrypts the private keys in the replicated settings, with a key derived from the cluster secret."""

    def __init__(self, cookies: ClusterSecrets) -> None:
        self._cookies = cookies

    def seal(self, name: str, value: bytes) -> bytes:
        """Encrypt `value` for the setting `name`. The result differs each time."""
        return bytes(_aead(self._cookies.current).encrypt(value, aad=name.encode()))

    def open(self, name: str, sealed: bytes) -> bytes:
        """Decrypt a value. Raises `CertificateError` if it was sealed with another cluster secret, or for
        another setting."""
        for cookie in self._cookies.all:
            if (value := _opened(cookie, name, sealed)) is not None:
                return value
        raise CertificateError(f"the setting {name} was sealed with another cluster secret")

    def is_old(self, name: str, sealed: bytes) -> bool:
        """Whether it was sealed with an older cluster secret that is still accepted."""
        opens = any(_opened(cookie, name, sealed) is not None for cookie in self._cookies.all[1:])
        return opens and _opened(self._cookies.current, name, sealed) is None


def _aead(cookie: ClusterSecret) -> nacl.secret.Aead:
    return nacl.secret.Aead(cookie.derive(_CONTEXT))


def _opened(cookie: ClusterSecret, name: str, sealed: bytes) -> bytes | None:
    try:
        return _aead(cookie).decrypt(sealed, aad=name.encode())
    except (nacl.exceptions.CryptoError, nacl.exceptions.ValueError, nacl.exceptions.TypeError):
        return None
