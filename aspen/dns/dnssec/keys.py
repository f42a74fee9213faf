"""Keys that sign zones: ECDSA P-256 with SHA-256 (RFC 6605) and Ed25519 (RFC 8080), with their DNSKEY and DS
records (RFC 4034 §2, §5). RSA with SHA-256 (RFC 5702) is for keys that were made elsewhere.

A nonce is derived from key and data (RFC 6979): the same data has the same signature.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from enum import IntEnum
from functools import lru_cache
from typing import Final

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.serialization import load_der_private_key

from aspen.limits import DNSSEC_RSA_KEYS

RSASHA256: Final = 8
ECDSAP256SHA256: Final = 13
ED25519: Final = 15
ALGORITHMS: Final = {RSASHA256: "RSASHA256", ECDSAP256SHA256: "ECDSAP256SHA256", ED25519: "ED25519"}
"""By their names (RFC 8624)."""
ZONE_KEY: Final = 256
SECURE_ENTRY_POINT: Final = 257
"""Flags of a DNSKEY: the key signs the zone; with SEP, the parent's DS refers to it."""
RANDOM_BYTES: Final = 48
"""What `new_secret` takes: 128 bits more than the order, so that no number is likelier (FIPS 186-5 A.2.1)."""

_PROTOCOL: Final = 3
_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_NUMBER_BYTES: Final = 32
_DIGEST_SHA256: Final = 2
_DIGESTS: Final = {1: hashlib.sha1, _DIGEST_SHA256: hashlib.sha256, 4: hashlib.sha384}


class Role(IntEnum):
    """What a key signs. A CSK has both roles."""

    KSK = 1
    """The DNSKEY RRset. The parent's DS refers to it."""
    ZSK = 2
    """All other RRsets."""
    CSK = 3


class StoredKey(msgspec.Struct, frozen=True, array_like=True):
    """A private key."""

    secret: bytes
    """32 octets: for ECDSA a number, for Ed25519 the seed. For RSA the key in PKCS #8."""
    algorithm: int = ECDSAP256SHA256
    role: Role = Role.CSK
    since_s: int = 0
    """Since when it has been in use."""


def as_zsk(key: StoredKey) -> StoredKey:
    """The same key without the SEP flag."""
    return msgspec.structs.replace(key, role=Role.ZSK)


def _scheme() -> ec.ECDSA:
    try:
        return ec.ECDSA(hashes.SHA256(), deterministic_signing=True)
    except UnsupportedAlgorithm:  # OpenSSL before 3.2: its nonces are random, and validators don't mind
        return ec.ECDSA(hashes.SHA256())


_SCHEME: Final = _scheme()


def new_secret(random: bytes) -> bytes:
    """A private key for any algorithm, made of `RANDOM_BYTES` random octets."""
    return (int.from_bytes(random, "big") % (_ORDER - 1) + 1).to_bytes(_NUMBER_BYTES, "big")


class ZoneKey:
    """A private key that is ready to sign, with its DNSKEY record."""

    __slots__ = ("algorithm", "dnskey", "role", "sign", "stored", "tag")

    def __init__(self, stored: StoredKey) -> None:
        self.stored = stored
        self.algorithm = stored.algorithm
        self.role = stored.role
        public, self.sign = _OPEN[stored.algorithm](stored.secret)
        flags = SECURE_ENTRY_POINT if stored.role & Role.KSK else ZONE_KEY
        self.dnskey = flags.to_bytes(2, "big") + bytes((_PROTOCOL, stored.algorithm)) + public
        """RDATA."""
        self.tag = key_tag(self.dnskey)


Sign = Callable[[bytes], bytes]


def _open_ecdsa(secret: bytes) -> tuple[bytes, Sign]:
    """The public key as a DNSKEY has it (RFC 6605 §4), and what signs."""
    private = ec.derive_private_key(int.from_bytes(secret, "big"), ec.SECP256R1())
    public = private.public_key().public_numbers()

    def sign(data: bytes) -> bytes:
        r, s = decode_dss_signature(private.sign(data, _SCHEME))
        return r.to_bytes(_NUMBER_BYTES, "big") + s.to_bytes(_NUMBER_BYTES, "big")

    return public.x.to_bytes(_NUMBER_BYTES, "big") + public.y.to_bytes(_NUMBER_BYTES, "big"), sign


def _open_ed25519(secret: bytes) -> tuple[bytes, Sign]:
    """RFC 8080 §3, §4."""
    private = Ed25519PrivateKey.from_private_bytes(secret)
    return private.public_key().public_bytes_raw(), private.sign


@lru_cache(DNSSEC_RSA_KEYS)  # checking a key takes a tenth of a second, at each step of a rollover
def _open_rsa(secret: bytes) -> tuple[bytes, Sign]:
    """RFC 3110 §2, §3."""
    private = load_der_private_key(secret, None)
    if not isinstance(private, RSAPrivateKey):
        raise ValueError("not an RSA key")
    numbers = private.public_key().public_numbers()
    exponent = numbers.e.to_bytes((numbers.e.bit_length() + 7) // 8, "big")
    modulus = numbers.n.to_bytes((numbers.n.bit_length() + 7) // 8, "big")
    public = bytes((len(exponent),)) + exponent + modulus
    return public, lambda data: private.sign(data, PKCS1v15(), hashes.SHA256())


_OPEN: Final[dict[int, Callable[[bytes], tuple[bytes, Sign]]]] = {
    RSASHA256: _open_rsa,
    ECDSAP256SHA256: _open_ecdsa,
    ED25519: _open_ed25519,
}


def key_tag(dnskey: bytes) -> int:
    """RFC 4034 appendix B."""
    total = sum(octet if index & 1 else octet << 8 for index, octet in enumerate(dnskey))
    return (total + (total >> 16)) & 0xFFFF


def ds_of(apex: bytes, dnskey: bytes, digest_type: int = _DIGEST_SHA256) -> bytes:
    """RDATA of the DS that the parent needs: by default with a SHA-256 digest (RFC 4509)."""
    digest = _DIGESTS[digest_type](apex + dnskey).digest()
    return key_tag(dnskey).to_bytes(2, "big") + bytes((dnskey[3], digest_type)) + digest


def refers_to(ds: bytes, apex: bytes, dnskey: bytes) -> bool:
    """Whether a DS is for this key, by any digest."""
    return ds[3] in _DIGESTS and ds == ds_of(apex, dnskey, ds[3])
