"""Node identities and the cluster secret.

A node's identity is an Ed25519 key pair (RFC 8032). The public key is the node's *endpoint ID*, and is
written in z-base-32.

The cluster secret (the `cluster_secret` setting) is shared by all nodes. A separate key is derived from it
for each purpose, using BLAKE3's `derive_key` with a context string. Exposing one derived key, such as the
gossip topic, therefore reveals nothing about another, such as the handshake key.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import blake3
import nacl.exceptions
import nacl.signing

from aspen.base.decoding import NotText, decode_text
from aspen.base.files import create_file, read_bounded, sync_directory
from aspen.base.limits import SECRET_FILE_BYTES
from aspen.base.z32 import decode_key, encode_key
from aspen.errors import ConfigError, IdentityError

Address = tuple[str, int]
"""A host and a port."""
EndpointId = bytes
"""A node's 32-byte Ed25519 public key."""

SEED_BYTES: Final = 32
_HEX_KEY_CHARS: Final = 64
SECRET_MIN_CHARS: Final = 8
# These secrets appear in documentation and examples. They are rejected because they are public.
EXAMPLE_SECRETS: Final = frozenset(
    {
        "aspen",
        "aspen-cookie",
        "aspen-cookie-unsafe-change-me",
        "change-me",
        "changeme",
        "cookie",
        "default-cookie",
        "my-cluster-secret",
        "production-cluster-secret",
        "secret",
        "shared-cluster-secret",
    }
)


@dataclass(frozen=True, slots=True)
class Identity:
    """An Ed25519 key pair. Its `repr` shows only the public key."""

    signing_key: nacl.signing.SigningKey
    endpoint_id: EndpointId

    def __repr__(self) -> str:
        return f"Identity({self.z32})"

    @property
    def z32(self) -> str:
        return encode_key(self.endpoint_id)

    @property
    def seed(self) -> bytes:
        """The 32-byte secret seed (RFC 8032 §5.1.5)."""
        return bytes(self.signing_key)

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of `message`."""
        return bytes(self.signing_key.sign(message).signature)

    @classmethod
    def generate(cls) -> Identity:
        return cls.from_seed(os.urandom(SEED_BYTES))

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        if len(seed) != SEED_BYTES:
            raise IdentityError(f"a secret key must be {SEED_BYTES} bytes, not {len(seed)}")
        signing_key = nacl.signing.SigningKey(seed)
        return cls(signing_key, bytes(signing_key.verify_key))

    @classmethod
    def from_hex(cls, text: str) -> Identity:
        """Create an identity from a seed written as 64 hexadecimal digits."""
        try:
            return cls.from_seed(bytes.fromhex(text.strip()))
        except ValueError, IdentityError:
            raise IdentityError("a secret key must be 64 hexadecimal digits") from None

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Load a key file that contains 64 hexadecimal digits. Raises `IdentityError`."""
        try:
            return cls.from_hex(decode_text(read_bounded(path, SECRET_FILE_BYTES)))
        except OSError as error:
            raise IdentityError(f"can't read the key file {path}: {error.strerror}") from None
        except (IdentityError, NotText) as error:
            raise IdentityError(f"{path}: {error}") from None

    def save(self, path: Path) -> None:
        """Durably write the key to a new file with mode 0600.

        Raises `FileExistsError` rather than overwriting an existing file.
        """
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        create_file(path, self.seed.hex().encode() + b"\n")
        sync_directory(path.parent)

    @classmethod
    def load_or_create(cls, path: Path) -> Identity:
        """Load the identity from `path`, or generate and save one if the file does not exist."""
        if path.exists():
            return cls.load(path)
        identity = cls.generate()
        identity.save(path)
        return identity


def parse_endpoint_id(text_untrusted: str) -> EndpointId:
    """Parse an endpoint ID written as 52 z-base-32 characters or 64 hexadecimal digits."""
    text = text_untrusted.strip()
    if len(text) == _HEX_KEY_CHARS:
        try:
            return bytes.fromhex(text)
        except ValueError:
            raise IdentityError("an endpoint ID of 64 characters must be hexadecimal") from None
    return decode_key(text)


def format_address(address: Address) -> str:
    """Format an address as `host:port`, or as `[host]:port` for IPv6."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def verify(endpoint_id: EndpointId, message: bytes, signature: bytes) -> bool:
    """Return True if `signature` is a valid Ed25519 signature of `message` by this key."""
    try:
        nacl.signing.VerifyKey(endpoint_id).verify(message, signature)
    except nacl.exceptions.CryptoError, ValueError, TypeError:
        return False
    return True


class ClusterSecret:
    """The cluster secret. This class never exposes it, and provides only keys derived from it."""

    __slots__ = ("_secret",)

    def __init__(self, text: str) -> None:
        """Validate the secret. Raises `ConfigError` if it is empty, too short or a well-known example."""
        cleaned = text.strip()
        if not cleaned:
            raise ConfigError(
                "the cluster secret is empty: set ASPEN_CLUSTER_SECRET to the same text on every node"
            )
        if cleaned.lower() in EXAMPLE_SECRETS:
            raise ConfigError("the cluster secret is an example from the documentation: choose another one")
        if len(cleaned) < SECRET_MIN_CHARS:
            raise ConfigError(f"the cluster secret is shorter than {SECRET_MIN_CHARS} characters")
        self._secret = cleaned.encode()

    def __repr__(self) -> str:
        return "ClusterSecret(…)"

    def derive(self, context: str) -> bytes:
        """Derive a 32-byte key for one purpose, identified by a globally unique `context` (BLAKE3 §6.2)."""
        return blake3.blake3(self._secret, derive_key_context=context).digest()

    def authenticator(self, context: str) -> Callable[[bytes], bytes]:
        """Return a function that computes 32-byte keyed BLAKE3 MACs with the key derived for `context`."""
        key = self.derive(context)
        return lambda message: blake3.blake3(message, key=key).digest()


Authenticator = Callable[[bytes], bytes]
"""A function that computes the MAC of a message."""


class ClusterSecrets:
    """The current cluster secret, plus any others that are accepted during a rotation.

    All components of a node share one instance, so they all see a change immediately.
    """

    def __init__(self, *secrets: ClusterSecret) -> None:
        self.change(*secrets)

    def change(self, current: ClusterSecret, *accepted: ClusterSecret) -> None:
        self.all: tuple[ClusterSecret, ...] = (current, *accepted)
        """All accepted secrets, starting with the current one."""

    @property
    def current(self) -> ClusterSecret:
        return self.all[0]

    @classmethod
    def of(cls, texts: Iterable[str]) -> ClusterSecrets:
        """Create the secrets from strings, of which the first is the current one. Raises `ConfigError`."""
        return cls(*map(ClusterSecret, texts))

    def authenticators(self, context: str) -> Authenticators:
        return Authenticators(self, context)


class Authenticators(Sequence[Authenticator]):
    """A sequence with one authenticator per cluster secret, starting with the current secret.

    The sequence updates itself when the secrets are rotated.
    """

    def __init__(self, secrets: ClusterSecrets, context: str) -> None:
        self._secrets = secrets
        self._context = context
        self._cached_for: tuple[ClusterSecret, ...] = ()
        self._cached: tuple[Authenticator, ...] = ()

    def __len__(self) -> int:
        return len(self._up_to_date())

    def __getitem__(self, index: Any) -> Any:
        return self._up_to_date()[index]

    def _up_to_date(self) -> tuple[Authenticator, ...]:
        # A rotation replaces the tuple `all`, so comparing identities is enough to detect one.
        if self._cached_for is not self._secrets.all:
            self._cached_for = self._secrets.all
            self._cached = tuple(secret.authenticator(self._context) for secret in self._cached_for)
        return self._cached


def fingerprint(data: bytes) -> str:
    """Return a short hash that identifies `data` and is safe to log."""
    return hashlib.blake2b(data, digest_size=6).hexdigest()
