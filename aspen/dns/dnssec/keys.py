"""DNSSEC signing keys, and their DNSKEY and DS records (RFC 4034 §2, §5).

Aspen generates ECDSA P-256 (RFC 6605) and Ed25519 (RFC 8080) keys. RSA with SHA-256 or SHA-512 (RFC 5702)
and ECDSA P-384 are supported for zones whose keys were imported.

ECDSA uses deterministic nonces (RFC 6979) where OpenSSL supports them, so the same data always gets the same
signature.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from enum import IntEnum
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.serialization import load_der_private_key

# This many loaded RSA keys are cached, so that they aren't validated again whenever a zone's key set changes.
_DNSSEC_RSA_KEYS: Final = 64

RSASHA256: Final = 8
RSASHA512: Final = 10
ECDSAP256SHA256: Final = 13
ECDSAP384SHA384: Final = 14
ED25519: Final = 15
ALGORITHMS: Final = {
    RSASHA256: "RSASHA256",
    RSASHA512: "RSASHA512",
    ECDSAP256SHA256: "ECDSAP256SHA256",
    ECDSAP384SHA384: "ECDSAP384SHA384",
    ED25519: "ED25519",
}
"""The mnemonics of the supported algorithms (RFC 8624), by number."""
RSA_ALGORITHMS: Final = frozenset({RSASHA256, RSASHA512})

# The values of the DNSKEY flags field: a plain zone key, and a zone key with the SEP flag.
ZONE_KEY: Final = 256
SECURE_ENTRY_POINT: Final = 257
# Offsets in DNSKEY RDATA, after the flags and protocol fields.
DNSKEY_ALGORITHM_OFFSET: Final = 3
DNSKEY_PUBLIC_KEY_OFFSET: Final = 4

RANDOM_BYTES: Final = 64
"""The input size of `new_secret`. The extra bits make the modulo bias negligible (FIPS 186-5 A.2.1)."""

_PROTOCOL: Final = 3
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_P384_ORDER: Final = int(
    "FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFC7634D81F4372DDF581A0DB248B0A77AECEC196ACCC52973", 16
)
_RSASHA512_MIN_BITS: Final = 1_024  # RFC 5702 §2.2
_DIGEST_SHA256: Final = 2
_DS_DIGEST_TYPE_OFFSET: Final = 3
_DIGESTS: Final = {1: hashlib.sha1, _DIGEST_SHA256: hashlib.sha256, 4: hashlib.sha384}


class Role(IntEnum):
    """The role of a key, as a bit mask. A combined signing key (CSK) has both roles."""

    KSK = 1
    """The key-signing key signs the DNSKEY RRset. The parent's DS record refers to it."""
    ZSK = 2
    """The zone-signing key signs all other RRsets."""
    CSK = 3


class StoredKey(msgspec.Struct, frozen=True, array_like=True):
    """A private key in its stored form."""

    secret: bytes
    """The ECDSA scalar or Ed25519 seed, or an RSA key in PKCS #8 format."""
    algorithm: int = ECDSAP256SHA256
    role: Role = Role.CSK
    since_s: int = 0
    """The Unix time at which the key came into use, or 0 if it was imported."""


def as_zsk(key: StoredKey) -> StoredKey:
    """Return the same key as a ZSK, so that its DNSKEY record lacks the SEP flag."""
    return msgspec.structs.replace(key, role=Role.ZSK)


def _ecdsa_scheme(digest: hashes.HashAlgorithm) -> ec.ECDSA:
    try:
        return ec.ECDSA(digest, deterministic_signing=True)
    except UnsupportedAlgorithm:  # OpenSSL before 3.2 only has random nonces, which are equally valid.
        return ec.ECDSA(digest)


class EcdsaParameters(NamedTuple):
    curve: ec.EllipticCurve
    order: int
    number_bytes: int
    """The size of a private key, of a coordinate, and of each half of a signature."""
    scheme: ec.ECDSA


ECDSA_ALGORITHMS: Final = {
    ECDSAP256SHA256: EcdsaParameters(ec.SECP256R1(), _P256_ORDER, 32, _ecdsa_scheme(hashes.SHA256())),
    ECDSAP384SHA384: EcdsaParameters(ec.SECP384R1(), _P384_ORDER, 48, _ecdsa_scheme(hashes.SHA384())),
}


def new_secret(random: bytes, algorithm: int = ECDSAP256SHA256) -> bytes:
    """Derive an ECDSA or Ed25519 private key from `RANDOM_BYTES` random bytes."""
    # An ECDSA private key is a number from 1 to the order minus 1. Any 32 bytes are a valid Ed25519 seed.
    parameters = ECDSA_ALGORITHMS[ECDSAP256SHA256 if algorithm == ED25519 else algorithm]
    scalar = int.from_bytes(random, "big") % (parameters.order - 1) + 1
    return scalar.to_bytes(parameters.number_bytes, "big")


class ZoneKey:
    """A loaded private key that can sign, together with its DNSKEY record."""

    __slots__ = ("algorithm", "dnskey", "role", "sign", "stored", "tag")

    def __init__(self, stored: StoredKey) -> None:
        self.stored = stored
        self.algorithm = stored.algorithm
        self.role = stored.role
        public, self.sign = _LOADERS[stored.algorithm](stored.secret)
        flags = SECURE_ENTRY_POINT if stored.role & Role.KSK else ZONE_KEY
        self.dnskey = flags.to_bytes(2, "big") + bytes((_PROTOCOL, stored.algorithm)) + public
        """The RDATA of the key's DNSKEY record."""
        self.tag = key_tag(self.dnskey)


Sign = Callable[[bytes], bytes]


def _load_ecdsa(parameters: EcdsaParameters, secret: bytes) -> tuple[bytes, Sign]:
    """Return the public key in DNSKEY format (RFC 6605 §4) and a signing function."""
    curve, order, size, scheme = parameters
    scalar = int.from_bytes(secret, "big")
    if scalar >= order:
        raise ValueError("the private key is too large for the curve")
    private = ec.derive_private_key(scalar, curve)
    public = private.public_key().public_numbers()

    def sign(data: bytes) -> bytes:
        r, s = decode_dss_signature(private.sign(data, scheme))
        return r.to_bytes(size, "big") + s.to_bytes(size, "big")

    return public.x.to_bytes(size, "big") + public.y.to_bytes(size, "big"), sign


def _load_ed25519(secret: bytes) -> tuple[bytes, Sign]:
    """Return the public key in DNSKEY format (RFC 8080 §3) and a signing function (§4)."""
    private = Ed25519PrivateKey.from_private_bytes(secret)
    return private.public_key().public_bytes_raw(), private.sign


# Validating an RSA key takes about 100 ms, and keys are reloaded at every stage of a key rollover.
@lru_cache(_DNSSEC_RSA_KEYS)
def _load_rsa(digest: type[hashes.SHA256 | hashes.SHA512], secret: bytes) -> tuple[bytes, Sign]:
    """Return the public key in DNSKEY format (RFC 3110 §2) and a signing function (§3)."""
    private = load_der_private_key(secret, None)
    if not isinstance(private, RSAPrivateKey):
        raise ValueError("not an RSA key")
    if digest is hashes.SHA512 and private.key_size < _RSASHA512_MIN_BITS:
        raise ValueError("the key is too short for SHA-512")
    numbers = private.public_key().public_numbers()
    exponent = numbers.e.to_bytes((numbers.e.bit_length() + 7) // 8, "big")
    modulus = numbers.n.to_bytes((numbers.n.bit_length() + 7) // 8, "big")
    public = bytes((len(exponent),)) + exponent + modulus
    return public, lambda data: private.sign(data, PKCS1v15(), digest())


_LOADERS: Final[dict[int, Callable[[bytes], tuple[bytes, Sign]]]] = {
    RSASHA256: partial(_load_rsa, hashes.SHA256),
    RSASHA512: partial(_load_rsa, hashes.SHA512),
    ECDSAP256SHA256: partial(_load_ecdsa, ECDSA_ALGORITHMS[ECDSAP256SHA256]),
    ECDSAP384SHA384: partial(_load_ecdsa, ECDSA_ALGORITHMS[ECDSAP384SHA384]),
    ED25519: _load_ed25519,
}


def key_bits(key: ZoneKey) -> int:
    """Return the size of a key's modulus or curve."""
    public = key.dnskey[DNSKEY_PUBLIC_KEY_OFFSET:]
    if key.algorithm in RSA_ALGORITHMS:
        # An RSA key consists of the exponent's length, the exponent, and the modulus (RFC 3110 §2).
        exponent_bytes = public[0]
        return 8 * len(public[1 + exponent_bytes :])
    if key.algorithm in ECDSA_ALGORITHMS:
        return ECDSA_ALGORITHMS[key.algorithm].curve.key_size
    return 8 * len(public)


def key_tag(dnskey: bytes) -> int:
    """Compute the key tag of a DNSKEY record (RFC 4034 appendix B)."""
    # Sum the RDATA as big-endian 16-bit words, and fold the carry back in.
    total = sum(octet if index % 2 else octet << 8 for index, octet in enumerate(dnskey))
    carry = total >> 16
    return (total + carry) & 0xFFFF


def build_ds(apex: bytes, dnskey: bytes, digest_type: int = _DIGEST_SHA256) -> bytes:
    """Build the RDATA of the DS record for a key. The default digest is SHA-256 (RFC 4509)."""
    digest = _DIGESTS[digest_type](apex + dnskey).digest()
    algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
    return key_tag(dnskey).to_bytes(2, "big") + bytes((algorithm, digest_type)) + digest


def ds_matches_key(ds: bytes, apex: bytes, dnskey: bytes) -> bool:
    """Return True if a DS record, with any supported digest type, matches a key."""
    digest_type = ds[_DS_DIGEST_TYPE_OFFSET]
    return digest_type in _DIGESTS and ds == build_ds(apex, dnskey, digest_type)
