"""Encryption of the TLS and DNSSEC private keys that are stored in the replicated settings."""

from __future__ import annotations

from typing import Final

import nacl.exceptions
import nacl.secret

from aspen.errors import CertificateError
from aspen.identity import ClusterSecret, ClusterSecrets

_CONTEXT: Final = "aspen 2026 private keys in settings v1"


class KeyEncryptor:
    """Encrypts and decrypts private keys, using a key derived from the cluster secret."""

    def __init__(self, secrets: ClusterSecrets) -> None:
        self._secrets = secrets

    def seal(self, name: str, value: bytes) -> bytes:
        """Encrypt `value` and bind it to the setting `name`. A random nonce makes each result different."""
        return bytes(_aead(self._secrets.current).encrypt(value, aad=name.encode()))

    def open(self, name: str, sealed: bytes) -> bytes:
        """Decrypt the value of the setting `name`.

        Raises `CertificateError` if it was encrypted with an unknown cluster secret or for another setting.
        """
        for secret in self._secrets.all:
            if (value := _decrypt(secret, name, sealed)) is not None:
                return value
        raise CertificateError(f"the setting {name} was encrypted with another cluster secret")

    def needs_reencryption(self, name: str, sealed: bytes) -> bool:
        """Return True if the value is encrypted with a secret that is still accepted but is not current."""
        other_secrets = self._secrets.all[1:]
        uses_other_secret = any(_decrypt(secret, name, sealed) is not None for secret in other_secrets)
        return uses_other_secret and _decrypt(self._secrets.current, name, sealed) is None


def _aead(secret: ClusterSecret) -> nacl.secret.Aead:
    return nacl.secret.Aead(secret.derive(_CONTEXT))


def _decrypt(secret: ClusterSecret, name: str, sealed: bytes) -> bytes | None:
    try:
        return _aead(secret).decrypt(sealed, aad=name.encode())
    except nacl.exceptions.CryptoError, nacl.exceptions.ValueError, nacl.exceptions.TypeError:
        return None
