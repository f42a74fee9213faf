"""Files with the keys of signed zones: BIND's pairs `K….private` and `K….key`, which PowerDNS and others
write and read, too, and PEM, as Knot keeps them."""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from aspen.dns.dnssec.keys import (
    ALGORITHMS,
    ECDSAP256SHA256,
    ED25519,
    RSASHA256,
    SECURE_ENTRY_POINT,
    ZONE_KEY,
    Role,
    StoredKey,
    ZoneKey,
)
from aspen.errors import InputError

_RSA_FIELDS: Final = {
    "Modulus": "n",
    "PublicExponent": "e",
    "PrivateExponent": "d",
    "Prime1": "p",
    "Prime2": "q",
    "Exponent1": "dmp1",
    "Exponent2": "dmq1",
    "Coefficient": "iqmp",
}
_P256: Final = bytes.fromhex("06082a8648ce3d030107")
_EC_KEY: Final = bytes.fromhex("02010104")
"""The version of an ECPrivateKey and the tag of the number that follows (RFC 5915 §3)."""
_FLAGS: Final = re.compile(r"\sDNSKEY\s+([0-9]+)\s", re.IGNORECASE)
_UNREADABLE: Final = (ValueError, TypeError, UnsupportedAlgorithm)
"""TypeError: the key is encrypted."""
_UNKNOWN: Final = f"the key's algorithm is none of {', '.join(ALGORITHMS.values())}"


def read_key(text: str, public: str = "", role: Role = Role.KSK) -> StoredKey:
    """The key in a `.private` or PEM file. `public` is the content of the `.key` file beside it, which says
    whether the key is a KSK or a ZSK; otherwise it has this `role`. Raises `InputError`."""
    flags = _FLAGS.search(public)
    if flags is not None:
        role = {SECURE_ENTRY_POINT: Role.KSK, ZONE_KEY: Role.ZSK}.get(int(flags[1]), role)
    key = _read_pem(text) if "-----BEGIN" in text else _read_private(text)
    stored = StoredKey(*key, role)
    check_key(stored)
    return stored


def check_key(key: StoredKey) -> None:
    """Raises `InputError` for octets that aren't a private key."""
    if key.algorithm not in ALGORITHMS:
        raise InputError(_UNKNOWN)
    try:
        ZoneKey(key)
    except _UNREADABLE:
        raise InputError(f"not a private key of algorithm {key.algorithm}") from None


def with_roles(keys: list[StoredKey]) -> tuple[StoredKey, ...]:
    """The keys of a zone: a CSK, or a KSK and a ZSK. Raises `InputError`."""
    roles = sorted(key.role for key in keys)
    if roles in ([Role.KSK], [Role.CSK]):
        return (StoredKey(keys[0].secret, keys[0].algorithm),)
    if roles != [Role.KSK, Role.ZSK]:
        raise InputError("a zone has one KSK and one ZSK, or one key for both: finish a rollover first")
    if keys[0].algorithm != keys[1].algorithm:
        raise InputError("the KSK and the ZSK must have the same algorithm")
    return tuple(keys)


def _read_private(text: str) -> tuple[bytes, int]:
    fields = dict(re.findall(r"^(\w+): *(\S+)", text, re.MULTILINE))
    algorithm = fields.get("Algorithm", "")
    if not algorithm:
        raise InputError("neither a .private file nor PEM")
    if algorithm not in map(str, ALGORITHMS):
        raise InputError(_UNKNOWN)
    try:
        if algorithm != str(RSASHA256):
            return base64.b64decode(fields["PrivateKey"], validate=True), int(algorithm)
        numbers = {
            name: int.from_bytes(base64.b64decode(fields[field], validate=True), "big")
            for field, name in _RSA_FIELDS.items()
        }
        public = rsa.RSAPublicNumbers(numbers.pop("e"), numbers.pop("n"))
        return _pkcs8(rsa.RSAPrivateNumbers(**numbers, public_numbers=public).private_key()), RSASHA256
    except (KeyError, ValueError):
        raise InputError(f"not a private key of algorithm {algorithm}") from None


def _read_pem(text: str) -> tuple[bytes, int]:
    der = _der_of(text)
    if _P256 in der and (at := der.find(_EC_KEY)) >= 0:
        # GnuTLS, and so Knot, writes 33 octets for half of all keys, which OpenSSL refuses.
        size, secret = der[at + len(_EC_KEY) :][:1], der[at + len(_EC_KEY) + 1 :]
        number = secret[: int.from_bytes(size, "big")].lstrip(b"\0")
        if len(secret) < int.from_bytes(size, "big") or not 0 < len(number) <= 32:
            raise InputError("the PEM file is damaged")
        return number.rjust(32, b"\0"), ECDSAP256SHA256
    try:
        key = serialization.load_pem_private_key(text.encode(), None)
    except _UNREADABLE:
        raise InputError("the PEM file has no private key, or it is encrypted") from None
    if isinstance(key, rsa.RSAPrivateKey):
        return _pkcs8(key), RSASHA256
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return key.private_bytes_raw(), ED25519
    raise InputError(_UNKNOWN)


def _der_of(text: str) -> bytes:
    """The first key in a PEM file; empty if it can't be read."""
    body = re.search(r"-----BEGIN [A-Z ]*PRIVATE KEY-----([A-Za-z0-9+/=\s]+)-----END", text)
    try:
        return b"" if body is None else base64.b64decode("".join(body[1].split()), validate=True)
    except ValueError:
        return b""


def new_rsa_secret() -> bytes:
    """The secret of a new RSA key, which follows one that was imported."""
    return _pkcs8(rsa.generate_private_key(65_537, 2_048))


def _pkcs8(key: rsa.RSAPrivateKey) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def private_file(key: StoredKey) -> str:
    """The content of a `.private` file."""
    if key.algorithm == RSASHA256:
        private = serialization.load_der_private_key(key.secret, None)
        assert isinstance(private, rsa.RSAPrivateKey)  # `check_key` has seen it
        numbers = private.private_numbers()
        values = {field: getattr(numbers, name, 0) for field, name in _RSA_FIELDS.items()}
        values |= {"Modulus": numbers.public_numbers.n, "PublicExponent": numbers.public_numbers.e}
        fields = {field: value.to_bytes((value.bit_length() + 7) // 8) for field, value in values.items()}
    else:
        fields = {"PrivateKey": key.secret}
    lines = [f"{field}: {base64.b64encode(value).decode()}\n" for field, value in fields.items()]
    since = datetime.fromtimestamp(max(key.since_s, 1), UTC).strftime("%Y%m%d%H%M%S")
    lines += [f"{event}: {since}\n" for event in ("Created", "Publish", "Activate")]
    head = f"Private-key-format: v1.3\nAlgorithm: {key.algorithm} ({ALGORITHMS[key.algorithm]})\n"
    return head + "".join(lines)
