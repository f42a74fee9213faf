"""Verifies a zone that another server has signed, as `dnssec-verify` does.

Each RRset must have a valid signature of each algorithm in use (RFC 4035 §2.2), and the chain of NSEC (§2.3)
or NSEC3 records (RFC 5155 §7.1) must be complete.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from aspen.dns.dnssec import records
from aspen.dns.dnssec.denial import hash_name, iterations_of, next_name
from aspen.dns.dnssec.keys import ED25519, ZONE_KEY, key_tag
from aspen.dns.dnssec.records import DNSKEY, NSEC, NSEC3, NSEC3PARAM, RRSIG, covered, nsec_rdata, original_ttl
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import WILDCARD, Node, SignedZone
from aspen.limits import DNSSEC_ITERATIONS

Verify = Callable[[bytes, bytes], None]
"""Takes signature and data. Raises `InvalidSignature`."""

_REVOKED: Final = 0x0080
_SEP: Final = 0x0001
_RSA: Final[dict[int, hashes.HashAlgorithm]] = {
    5: hashes.SHA1(),  # noqa: S303  deprecated, and still in use
    7: hashes.SHA1(),  # noqa: S303
    8: hashes.SHA256(),
    10: hashes.SHA512(),
}
_ECDSA: Final[dict[int, tuple[ec.EllipticCurve, ec.ECDSA]]] = {
    13: (ec.SECP256R1(), ec.ECDSA(hashes.SHA256())),
    14: (ec.SECP384R1(), ec.ECDSA(hashes.SHA384())),
}
_ED448: Final = 16
_SHA1: Final = 1
_OPT_OUT: Final = 1
_MISSING: Final = "it is missing"
_WRONG_NEXT: Final = "its next name isn't that of the zone"


def verifier_of(dnskey: bytes) -> Verify | None:
    """How signatures of a DNSKEY are verified. None for an unknown algorithm. Raises `ValueError` for a key
    that isn't one."""
    algorithm, public = dnskey[3], dnskey[4:]
    if algorithm in _RSA:
        digest = _RSA[algorithm]
        # RFC 3110 §2
        start, size = (1, public[0]) if public[:1] != b"\0" else (3, int.from_bytes(public[1:3], "big"))
        exponent, modulus = public[start : start + size], public[start + size :]
        numbers = rsa.RSAPublicNumbers(int.from_bytes(exponent, "big"), int.from_bytes(modulus, "big"))
        rsa_key = numbers.public_key()
        return lambda signature, data: rsa_key.verify(signature, data, padding.PKCS1v15(), digest)
    if algorithm in _ECDSA:
        curve, scheme = _ECDSA[algorithm]
        ec_key = ec.EllipticCurvePublicKey.from_encoded_point(curve, b"\x04" + public)

        def verify(signature: bytes, data: bytes) -> None:
            middle = len(signature) // 2
            r, s = (int.from_bytes(half, "big") for half in (signature[:middle], signature[middle:]))
            ec_key.verify(encode_dss_signature(r, s), data, scheme)

        return verify
    if algorithm == ED25519:
        return ed25519.Ed25519PublicKey.from_public_bytes(public).verify
    if algorithm == _ED448:
        return ed448.Ed448PublicKey.from_public_bytes(public).verify
    return None


class VerifiedZone(SignedZone, Protocol):
    """The part of a stored zone that is read."""

    def walk(self) -> Iterator[tuple[bytes, Node]]: ...

    def walk_dnssec(self) -> Iterator[tuple[bytes, Node]]: ...

    def walk_nsec3(self) -> Iterator[tuple[bytes, Node]]: ...


class Fault(NamedTuple):
    """What is wrong with a name, or with its records of one type."""

    owner: bytes
    rrtype: int
    """0: with the name."""
    reason: str

    def __str__(self) -> str:
        what = f" {type_name(self.rrtype)}" if self.rrtype else ""
        return f"{name_to_text(self.owner)}{what}: {self.reason}"


class ZoneVerifier:
    """Verifies one zone at one moment (seconds since 1970)."""

    def __init__(self, zone: VerifiedZone, now_s: int) -> None:
        self._zone = zone
        self._now_s = now_s
        self._keys: dict[tuple[int, int], list[Verify]] = {}
        """Algorithm and tag → keys."""
        self._algorithms: set[int] = set()
        """Those that must sign every RRset."""
        self._hashed = 0
        """Names that have an NSEC3."""
        self._missing: list[bytes] = []
        """Names that lack an NSEC3 because only unsigned delegations are below them, as far as known."""
        self.expires_s = now_s + (1 << 31) - 1
        """When the first RRset has no valid signature any more."""

    def faults(self) -> Iterator[Fault | None]:
        """Yields None after each name, so that the caller can let other tasks have their turn."""
        zone, apex = self._zone, self._zone.apex
        fault = self._read_keys() or self._refused_hashing()
        if fault is not None:
            yield fault
            return
        cut: bytes | None = None
        signed, last, last_types = 0, apex, set[int]()
        for owner, node in zone.walk():
            if cut is not None and relative_to(owner, cut) is not None:
                continue
            cut = owner if NS in node and owner != apex else None
            dnssec = zone.dnssec_node(owner)
            signed += bool(dnssec)
            yield from self._signatures(owner, node, dnssec, at_cut=cut is not None)
            types = set(node) if cut is None else {NS, DS} & node.keys()
            if zone.nsec3param:
                is_unsigned = cut is not None and DS not in types
                yield from self._hashed_names(owner, last, types | dnssec.keys(), is_unsigned=is_unsigned)
            elif owner != apex:
                yield from self._link(last, last_types, owner)
            last, last_types = owner, types | dnssec.keys()
            yield None
        if zone.nsec3param:
            yield from self._hashed_chain()
        else:
            yield from self._link(last, last_types, apex)
        for _ in zone.walk_dnssec():
            signed -= 1
            yield None
        if signed:
            yield Fault(apex, RRSIG, f"{-signed} names have signatures, and no records that could have one")

    # --- keys and signatures ------------------------------------------------------------------

    def _read_keys(self) -> Fault | None:
        apex = self._zone.apex
        dnssec = self._zone.dnssec_node(apex)
        if DNSKEY not in dnssec:
            return Fault(apex, DNSKEY, "the zone isn't signed: it has no DNSKEY")
        entry_points: dict[tuple[int, int], list[Verify]] = {}
        for dnskey in dnssec[DNSKEY].rdatas:
            flags = int.from_bytes(dnskey[:2], "big")
            if flags & ZONE_KEY and not flags & _REVOKED:
                try:
                    verify = verifier_of(dnskey)
                except (ValueError, IndexError):
                    return Fault(apex, DNSKEY, f"the key {key_tag(dnskey)} is not one of its algorithm")
                if verify is not None:
                    key = dnskey[3], key_tag(dnskey)
                    self._keys.setdefault(key, []).append(verify)
                    if flags & _SEP:
                        entry_points.setdefault(key, []).append(verify)
        if not self._keys:
            return Fault(apex, DNSKEY, "Aspen knows none of the algorithms that the zone is signed with")
        # The parent zone's DS refers to a key with SEP, so such a key must have signed them, if there is one.
        keys, self._keys = self._keys, entry_points or self._keys
        algorithms = {algorithm for algorithm, _ in self._keys}
        good, reason = self._valid(apex, DNSKEY, dnssec[DNSKEY], dnssec, algorithms)
        self._keys = keys
        self._algorithms = set(good)
        return None if good else Fault(apex, DNSKEY, reason)

    def _signatures(self, owner: bytes, node: Node, dnssec: Node, *, at_cut: bool) -> Iterator[Fault]:
        rrsets = {rrtype: rrset for rrtype, rrset in node.items() if not at_cut or rrtype == DS}
        rrsets |= {rrtype: rrset for rrtype, rrset in dnssec.items() if rrtype != RRSIG}
        for rrtype, rrset in rrsets.items():
            good, reason = self._valid(owner, rrtype, rrset, dnssec, self._algorithms)
            if len(good) < len(self._algorithms):
                yield Fault(owner, rrtype, reason)
            else:
                self.expires_s = min(self.expires_s, *good.values())
        for rrtype in {covered(rrsig) for rrsig in dnssec[RRSIG].rdatas} if RRSIG in dnssec else ():
            if rrtype not in rrsets:
                yield Fault(owner, rrtype, "there is a signature, and no such RRset that could have one")

    def _valid(
        self, owner: bytes, rrtype: int, rrset: RRset, dnssec: Node, algorithms: set[int]
    ) -> tuple[dict[int, int], str]:
        """The algorithms with a valid signature, with its expiry, and what is wrong with other ones."""
        good: dict[int, int] = {}
        reason = "its signature is missing"
        labels = len(label_offsets(owner)) - 1 - owner.startswith(WILDCARD)
        for rrsig in dnssec[RRSIG].rdatas if RRSIG in dnssec else ():
            algorithm = rrsig[2]
            if covered(rrsig) != rrtype or algorithm not in algorithms:
                continue
            expires_s = self._now_s + records.seconds_left(rrsig, self._now_s)
            if expires_s <= good.get(algorithm, 0):
                continue
            if expires_s <= self._now_s:
                reason = "its signature has expired"
            elif records.seconds_valid(rrsig, self._now_s) < 0:
                reason = "its signature isn't valid yet"
            elif original_ttl(rrsig) != rrset.ttl:
                reason = f"its TTL is {rrset.ttl}, and {original_ttl(rrsig)} was signed"
            elif rrsig[3] != labels or records.signer_name(rrsig).lower() != self._zone.apex:
                reason = "its signature is for another name or of another zone"
            elif not self._has_signed(rrsig, owner, rrtype, rrset):
                reason = "its signature doesn't fit its data, or none of the zone's keys made it"
            else:
                good[algorithm] = expires_s
        return good, reason

    def _has_signed(self, rrsig: bytes, owner: bytes, rrtype: int, rrset: RRset) -> bool:
        end = 18 + len(records.signer_name(rrsig))
        data = records.signed_data(rrsig[:18] + rrsig[18:end].lower(), owner, rrtype, rrset)
        for verify in self._keys.get((rrsig[2], records.signing_tag(rrsig)), ()):
            with suppress(InvalidSignature, ValueError):
                verify(rrsig[end:], data)
                return True
        return False

    # --- the chain ----------------------------------------------------------------------------

    def _refused_hashing(self) -> Fault | None:
        nsec3param = self._zone.nsec3param
        if nsec3param and (nsec3param[0] != _SHA1 or iterations_of(nsec3param) > DNSSEC_ITERATIONS):
            reason = f"names are hashed by SHA-1, at most 1 + {DNSSEC_ITERATIONS} times (RFC 9276 §3)"
            return Fault(self._zone.apex, NSEC3PARAM, reason)
        return None

    def _link(self, owner: bytes, types: set[int], following: bytes) -> Iterator[Fault]:
        nsec = self._zone.dnssec_node(owner).get(NSEC)
        if nsec is None:
            yield Fault(owner, NSEC, _MISSING)
            return
        rdata, end = nsec.rdatas[0], len(next_name(nsec))
        if len(nsec.rdatas) > 1 or rdata[:end].lower() != following:
            yield Fault(owner, NSEC, _WRONG_NEXT)
        elif rdata[end:] != nsec_rdata(b"", types):
            yield Fault(owner, NSEC, "it has other types than its name")

    def _hashed_names(
        self, owner: bytes, previous: bytes, types: set[int], *, is_unsigned: bool
    ) -> Iterator[Fault]:
        """Check the NSEC3 of a name, and of those above it that have no records."""
        for offset in label_offsets(owner)[1 : -len(label_offsets(self._zone.apex))]:
            if relative_to(previous, owner[offset:]) is None:
                yield from self._hashed_name(owner[offset:], set(), may_lack=True)
        yield from self._hashed_name(owner, types, may_lack=is_unsigned)
        if not is_unsigned:
            needed = [name for name in self._missing if relative_to(owner, name) is not None]
            yield from (Fault(name, NSEC3, _MISSING) for name in needed)
            self._missing.clear()

    def _hashed_name(self, name: bytes, types: set[int], *, may_lack: bool) -> Iterator[Fault]:
        (_, dnssec), is_own = self._zone.nsec3(hash_name(name, self._zone.nsec3param))
        if NSEC3 not in dnssec:  # there is only its signature
            yield Fault(name, NSEC3, _MISSING)
            return
        nsec3 = dnssec[NSEC3].rdatas[0]
        if is_own:
            self._hashed += 1
            if nsec3[_hash_end(nsec3) :] != nsec_rdata(b"", types):
                yield Fault(name, NSEC3, "it has other types than its name")
        elif may_lack and nsec3[1] & _OPT_OUT:  # RFC 5155 §6
            self._missing.append(name)
        else:
            yield Fault(name, NSEC3, _MISSING)

    def _hashed_chain(self) -> Iterator[Fault | None]:
        """Check that each NSEC3 leads to the next one, and that none is of another chain."""
        nsec3param, count, first, wanted = self._zone.nsec3param, 0, b"", b""
        for owner, dnssec in self._zone.walk_nsec3():
            count += 1
            yield from self._signatures(owner, {}, dnssec, at_cut=False)
            if NSEC3 not in dnssec:
                continue
            label, nsec3 = owner[1 : 1 + owner[0]], dnssec[NSEC3].rdatas[0]
            hashing = nsec3[:1], nsec3[2 : 5 + nsec3[4]]  # without the flags
            if len(dnssec[NSEC3].rdatas) > 1 or hashing != (nsec3param[:1], nsec3param[2:]):
                yield Fault(owner, NSEC3, "it isn't of the chain that the zone's NSEC3PARAM is about")
            elif wanted and wanted != label:
                yield Fault(owner, NSEC3, _WRONG_NEXT)
            end = _hash_end(nsec3)
            wanted = base64.b32hexencode(nsec3[end - nsec3[5 + nsec3[4]] : end]).lower()
            first = first or label
            yield None
        if wanted != first:
            yield Fault(self._zone.apex, NSEC3, _WRONG_NEXT)
        if count > self._hashed:
            yield Fault(self._zone.apex, NSEC3, f"{count - self._hashed} are of names that don't exist")


def _hash_end(nsec3: bytes) -> int:
    """The offset of the types."""
    return 6 + nsec3[4] + nsec3[5 + nsec3[4]]
