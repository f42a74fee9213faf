"""Reads and writes DNSSEC private key files.

Two formats can be read: BIND's `K….private` and `K….key` pairs, which PowerDNS and others also use, and PEM,
which Knot uses. Keys are written in BIND's format.
"""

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
    DNSKEY_ALGORITHM_OFFSET,
    ECDSA_ALGORITHMS,
    ECDSAP256SHA256,
    ECDSAP384SHA384,
    ED25519,
    RSA_ALGORITHMS,
    RSASHA256,
    SECURE_ENTRY_POINT,
    ZONE_KEY,
    Role,
    StoredKey,
    ZoneKey,
)
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.text.presentation import parse_rdata
from aspen.dns.text.tokens import parse_name, split_words
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.errors import InputError

# The fields of an RSA key in a `.private` file, and their names in the `cryptography` package.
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
_CURVE_OIDS: Final = {
    ECDSAP256SHA256: bytes.fromhex("06082a8648ce3d030107"),
    ECDSAP384SHA384: bytes.fromhex("06052b81040022"),
}
_EC_KEY_PREFIX: Final = bytes.fromhex("02010104")
"""The DER of an ECPrivateKey's version field, followed by the tag of its private key field (RFC 5915 §3)."""
_DNSKEY_RECORD: Final = re.compile(
    r"^[ \t]*([^;\s]+)[^;\n]*?[ \t]DNSKEY[ \t]+([^(\n]*(?:\([^)]*\))?)", re.IGNORECASE | re.MULTILINE
)
"""Matches the record in a `.key` file. The groups are its owner and its data, which may be in parentheses."""
_ROLES_BY_FLAGS: Final = {SECURE_ENTRY_POINT: Role.KSK, ZONE_KEY: Role.ZSK}
_LOAD_ERRORS: Final = (ValueError, TypeError, UnsupportedAlgorithm)
"""The errors raised for a key that can't be loaded. TypeError means that it is encrypted."""
_UNSUPPORTED_ALGORITHM: Final = f"the key's algorithm must be one of {', '.join(ALGORITHMS.values())}"


def read_key(
    text: str,
    public: str = "",
    role: Role = Role.KSK,
    *,
    apex: bytes | None = None,
    rsa_algorithm: int = RSASHA256,
) -> StoredKey:
    """Parse the contents of a `.private` or PEM file. Raises `InputError`.

    `public` is the contents of the matching `.key` file, whose flags determine whether the key is a KSK or a
    ZSK. Without it, the key gets the given `role`. If `apex` is given, the file must be for that zone.

    An RSA key in PEM doesn't state its algorithm. Without a `.key` file, it gets `rsa_algorithm`.
    """
    dnskey = None
    if public:
        dnskey = _read_dnskey(public, apex)
        flags = int.from_bytes(dnskey[:2], "big")
        if flags not in _ROLES_BY_FLAGS:
            raise InputError(f"the key has the flags {flags}, but only 256 (ZSK) and 257 (KSK) can sign")
        role = _ROLES_BY_FLAGS[flags]
        if dnskey[DNSKEY_ALGORITHM_OFFSET] in RSA_ALGORITHMS:
            rsa_algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
    secret, algorithm = _read_pem(text, rsa_algorithm) if "-----BEGIN" in text else _read_bind_private(text)
    stored = StoredKey(secret, algorithm, role)
    check_key(stored)
    if dnskey is not None and ZoneKey(stored).dnskey != dnskey:
        raise InputError("the private key doesn't match the DNSKEY record in the .key file")
    return stored


def _read_dnskey(text: str, apex: bytes | None) -> bytes:
    """Return the RDATA in a `.key` file. Raises `InputError`, also if the record's owner isn't `apex`."""
    record = _DNSKEY_RECORD.search(text)
    if record is None:
        raise InputError("the .key file has no DNSKEY record")
    if apex is not None:
        check_key_owner(record[1], apex)
    words = [word for line in record[2].splitlines() for word in split_words(line)]
    return parse_rdata(DNSKEY, words, ROOT)


def check_key_owner(owner_text: str, apex: bytes) -> None:
    """Raise `InputError` unless the name that a key was made for is the zone's apex."""
    owner = parse_name(owner_text, ROOT).lower()
    if owner != apex:
        raise InputError(f"the key belongs to the zone {name_to_text(owner)}, not to {name_to_text(apex)}")


def check_key(key: StoredKey) -> None:
    """Raise `InputError` unless `key` is a valid private key of a supported algorithm."""
    if key.algorithm not in ALGORITHMS:
        raise InputError(_UNSUPPORTED_ALGORITHM)
    try:
        ZoneKey(key)
    except _LOAD_ERRORS:
        raise InputError(f"not a private key of algorithm {key.algorithm}") from None


def with_roles(keys: list[StoredKey]) -> tuple[StoredKey, ...]:
    """Check that imported keys are either one KSK and one ZSK, or a single key, which becomes a CSK.

    Return the keys with their final roles. Raises `InputError`.
    """
    roles = sorted(key.role for key in keys)
    if roles in ([Role.KSK], [Role.CSK]):
        return (StoredKey(keys[0].secret, keys[0].algorithm, Role.CSK),)
    if roles != [Role.KSK, Role.ZSK]:
        raise InputError(
            "a zone needs one KSK and one ZSK, or one key for both roles: finish any rollover first"
        )
    if keys[0].algorithm != keys[1].algorithm:
        raise InputError("the KSK and the ZSK must have the same algorithm")
    return tuple(keys)


def _read_bind_private(text: str) -> tuple[bytes, int]:
    """Return the private key and the algorithm number in a `.private` file."""
    fields = dict(re.findall(r"^(\w+): *(\S+)", text, re.MULTILINE))
    algorithm = fields.get("Algorithm", "")
    if not algorithm:
        raise InputError("the file is neither a .private file nor PEM")
    if algorithm not in map(str, ALGORITHMS):
        raise InputError(_UNSUPPORTED_ALGORITHM)
    try:
        if int(algorithm) not in RSA_ALGORITHMS:
            return base64.b64decode(fields["PrivateKey"], validate=True), int(algorithm)
        numbers = {
            name: int.from_bytes(base64.b64decode(fields[field], validate=True), "big")
            for field, name in _RSA_FIELDS.items()
        }
        public = rsa.RSAPublicNumbers(numbers.pop("e"), numbers.pop("n"))
        return _pkcs8(rsa.RSAPrivateNumbers(**numbers, public_numbers=public).private_key()), int(algorithm)
    except KeyError, ValueError:
        raise InputError(f"not a private key of algorithm {algorithm}") from None


def _read_pem(text: str, rsa_algorithm: int) -> tuple[bytes, int]:
    """Return the private key and the algorithm number in a PEM file."""
    der = _decode_pem(text)
    algorithm = next((number for number, oid in _CURVE_OIDS.items() if oid in der), None)
    if algorithm is not None and (offset := der.find(_EC_KEY_PREFIX)) >= 0:
        # Parse ECDSA keys by hand. GnuTLS, which Knot uses, pads half of all keys with a leading zero, and
        # OpenSSL rejects that encoding.
        size = ECDSA_ALGORITHMS[algorithm].number_bytes
        field = der[offset + len(_EC_KEY_PREFIX) :]
        length = int.from_bytes(field[:1], "big")
        value = field[1 : 1 + length]
        number = value.lstrip(b"\0")
        if len(value) < length or not 0 < len(number) <= size:
            raise InputError("the PEM file is damaged")
        return number.rjust(size, b"\0"), algorithm
    try:
        key = serialization.load_pem_private_key(text.encode(), None)
    except _LOAD_ERRORS:
        raise InputError("the PEM file has no private key, or it is encrypted") from None
    if isinstance(key, rsa.RSAPrivateKey):
        return _pkcs8(key), rsa_algorithm
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return key.private_bytes_raw(), ED25519
    raise InputError(_UNSUPPORTED_ALGORITHM)


def _decode_pem(text: str) -> bytes:
    """Return the DER of the first private key in a PEM file, or empty bytes if there is no valid one."""
    body = re.search(r"-----BEGIN [A-Z ]*PRIVATE KEY-----([A-Za-z0-9+/=\s]+)-----END", text)
    try:
        return b"" if body is None else base64.b64decode("".join(body[1].split()), validate=True)
    except ValueError:
        return b""


def new_rsa_secret() -> bytes:
    """Generate an RSA key. This is needed only to roll over an imported RSA key."""
    return _pkcs8(rsa.generate_private_key(public_exponent=65_537, key_size=2_048))


def _pkcs8(key: rsa.RSAPrivateKey) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def private_file(key: StoredKey) -> str:
    """Format a key as the contents of a `.private` file."""
    if key.algorithm in RSA_ALGORITHMS:
        private = serialization.load_der_private_key(key.secret, None)
        assert isinstance(private, rsa.RSAPrivateKey)  # Guaranteed by `check_key`.
        numbers = private.private_numbers()
        # The modulus and the public exponent aren't among the private numbers, and are filled in below.
        values = {field: getattr(numbers, name, 0) for field, name in _RSA_FIELDS.items()}
        values |= {"Modulus": numbers.public_numbers.n, "PublicExponent": numbers.public_numbers.e}
        fields = {field: value.to_bytes((value.bit_length() + 7) // 8) for field, value in values.items()}
    else:
        fields = {"PrivateKey": key.secret}
    lines = [f"{field}: {base64.b64encode(value).decode()}\n" for field, value in fields.items()]
    # An imported key has `since_s == 0`. It is written with a timestamp of one second after the epoch.
    timestamp = datetime.fromtimestamp(max(key.since_s, 1), UTC).strftime("%Y%m%d%H%M%S")
    lines += [f"{event}: {timestamp}\n" for event in ("Created", "Publish", "Activate")]
    header = f"Private-key-format: v1.3\nAlgorithm: {key.algorithm} ({ALGORITHMS[key.algorithm]})\n"
    return header + "".join(lines)
