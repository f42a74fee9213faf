"""Verifies a zone that was signed by another server, like BIND's `dnssec-verify`.

Every RRset must have a valid signature for each algorithm in use (RFC 4035 §2.2), and the NSEC chain
(RFC 4035 §2.3) or NSEC3 chain (RFC 5155 §7.1) must be complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from aspen.base.limits import DNSSEC_ITERATIONS
from aspen.dns.dnssec import records
from aspen.dns.dnssec.denial import next_name
from aspen.dns.dnssec.keys import (
    DNSKEY_ALGORITHM_OFFSET,
    DNSKEY_PUBLIC_KEY_OFFSET,
    ED25519,
    ZONE_KEY,
    key_tag,
)
from aspen.dns.dnssec.nsec3 import (
    NSEC3_FLAGS_OFFSET,
    NSEC3_HASH_ALGORITHM_OFFSET,
    NSEC3_ITERATIONS_OFFSET,
    NSEC3_OPT_OUT,
    NSEC3_SHA1,
    hash_name,
    nsec3_iterations,
    salt_end,
    split_nsec3,
)
from aspen.dns.dnssec.records import (
    DNSKEY,
    NSEC,
    NSEC3,
    NSEC3PARAM,
    RRSIG,
    original_ttl,
    type_bitmap,
    type_covered,
)
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.name import ancestor_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, SignedZone

Verify = Callable[[bytes, bytes], None]
"""Takes a signature and the signed data, and raises `InvalidSignature` if they don't match."""

# DNSKEY flags.
_REVOKED: Final = 0x0080
_SEP: Final = 0x0001

# Verification parameters by algorithm number.
_RSA: Final[dict[int, hashes.HashAlgorithm]] = {
    5: hashes.SHA1(),  # noqa: S303 -- deprecated, but still in use
    7: hashes.SHA1(),  # noqa: S303
    8: hashes.SHA256(),
    10: hashes.SHA512(),
}
_ECDSA: Final[dict[int, tuple[ec.EllipticCurve, ec.ECDSA]]] = {
    13: (ec.SECP256R1(), ec.ECDSA(hashes.SHA256())),
    14: (ec.SECP384R1(), ec.ECDSA(hashes.SHA384())),
}
_ED448: Final = 16
_UNCOMPRESSED_POINT: Final = b"\x04"

_MAX_VALIDITY_S: Final = (1 << 31) - 1  # The limit of serial number arithmetic (RFC 4034 §3.1.5).

_MISSING: Final = "the record is missing"
_WRONG_NEXT: Final = "its next name isn't the next name in the zone"
_WRONG_TYPES: Final = "its type bitmap doesn't match the types at the name"


def _load_verifier(dnskey: bytes) -> Verify | None:
    """Return a function that verifies signatures made by a DNSKEY, or None if its algorithm is unsupported.

    Raises `ValueError` or `IndexError` if the key is malformed.
    """
    algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
    public = dnskey[DNSKEY_PUBLIC_KEY_OFFSET:]
    if algorithm in _RSA:
        digest = _RSA[algorithm]
        # The exponent's length is either one byte, or a zero byte followed by two bytes (RFC 3110 §2).
        if public[0]:
            start = 1
            size = public[0]
        else:
            start = 3
            size = int.from_bytes(public[1:3], "big")
        exponent = public[start : start + size]
        modulus = public[start + size :]
        numbers = rsa.RSAPublicNumbers(int.from_bytes(exponent, "big"), int.from_bytes(modulus, "big"))
        rsa_key = numbers.public_key()
        return lambda signature, data: rsa_key.verify(signature, data, padding.PKCS1v15(), digest)
    if algorithm in _ECDSA:
        curve, scheme = _ECDSA[algorithm]
        ec_key = ec.EllipticCurvePublicKey.from_encoded_point(curve, _UNCOMPRESSED_POINT + public)

        def verify(signature: bytes, data: bytes) -> None:
            middle = len(signature) // 2
            r = int.from_bytes(signature[:middle], "big")
            s = int.from_bytes(signature[middle:], "big")
            ec_key.verify(encode_dss_signature(r, s), data, scheme)

        return verify
    if algorithm == ED25519:
        return ed25519.Ed25519PublicKey.from_public_bytes(public).verify
    if algorithm == _ED448:
        return ed448.Ed448PublicKey.from_public_bytes(public).verify
    return None


class VerifiableZone(SignedZone, Protocol):
    """The interface of a stored zone that the verifier needs."""

    def walk(self) -> Iterator[tuple[bytes, Node]]: ...

    def walk_dnssec(self) -> Iterator[tuple[bytes, Node]]: ...

    def walk_nsec3(self) -> Iterator[tuple[bytes, Node]]: ...


class Fault(NamedTuple):
    """A DNSSEC error at a name or in one of its RRsets."""

    owner: bytes
    rrtype: int
    """The type of the RRset, or 0 if the error concerns the name as a whole."""
    reason: str

    def __str__(self) -> str:
        type_text = f" {type_name(self.rrtype)}" if self.rrtype else ""
        return f"{name_to_text(self.owner)}{type_text}: {self.reason}"


class ZoneVerifier:
    """Verifies one zone as of the Unix time `now_s`."""

    def __init__(self, zone: VerifiableZone, now_s: int) -> None:
        self._zone = zone
        self._now_s = now_s
        self._keys: dict[tuple[int, int], list[Verify]] = {}
        """The verification functions of the zone's keys, by algorithm and key tag."""
        self._algorithms: set[int] = set()
        """The algorithms that must sign every RRset."""
        self._nsec3_name_count = 0
        """The number of names found so far that have an NSEC3 record."""
        self._opted_out: list[bytes] = []
        """Names without an NSEC3 record. Opt-out permits this only if no signed name is below them."""
        self.checked_names = 0
        self.expires_s = now_s + _MAX_VALIDITY_S
        """The earliest time at which some RRset will no longer be validly signed."""

    def faults(self) -> Iterator[Fault | None]:
        """Yield all errors, and None after each name so that the caller can yield to the event loop."""
        zone = self._zone
        apex = zone.apex
        fault = self._read_keys() or self._check_nsec3_parameters()
        if fault is not None:
            yield fault
            return

        cut: bytes | None = None
        signed_name_count = 0
        previous = apex
        previous_types: set[int] = set()
        for owner, node in zone.walk():
            if cut is not None and relative_to(owner, cut) is not None:
                continue
            cut = owner if NS in node and owner != apex else None
            dnssec = zone.dnssec_node(owner)
            if dnssec:
                signed_name_count += 1
            yield from self._check_signatures(owner, node, dnssec, at_cut=cut is not None)
            types = set(node) if cut is None else {NS, DS} & node.keys()
            if zone.nsec3param:
                is_unsigned = cut is not None and DS not in types
                yield from self._check_nsec3_with_ancestors(
                    owner, previous, types | dnssec.keys(), is_unsigned=is_unsigned
                )
            elif owner != apex:
                yield from self._check_nsec(previous, previous_types, owner)
            previous = owner
            previous_types = types | dnssec.keys()
            self.checked_names += 1
            yield None
        if zone.nsec3param:
            yield from self._check_nsec3_chain()
        else:
            yield from self._check_nsec(previous, previous_types, apex)

        # The walk above only visits names with ordinary records, so look for signatures at any other names.
        dnssec_name_count = 0
        for _ in zone.walk_dnssec():
            dnssec_name_count += 1
            yield None
        orphan_count = dnssec_name_count - signed_name_count
        if orphan_count:
            yield Fault(apex, RRSIG, f"{orphan_count} names have signatures but no records to sign")

    # --- keys and signatures ------------------------------------------------------------------

    def _read_keys(self) -> Fault | None:
        """Load the zone's keys and determine the algorithms in use. Return a fault if they are unusable."""
        apex = self._zone.apex
        dnssec = self._zone.dnssec_node(apex)
        if DNSKEY not in dnssec:
            return Fault(apex, DNSKEY, "the zone isn't signed: it has no DNSKEY")
        entry_points: dict[tuple[int, int], list[Verify]] = {}
        for dnskey in dnssec[DNSKEY].rdatas:
            flags = int.from_bytes(dnskey[:2], "big")
            if flags & ZONE_KEY and not flags & _REVOKED:
                try:
                    verify = _load_verifier(dnskey)
                except ValueError, IndexError:
                    return Fault(apex, DNSKEY, f"the key {key_tag(dnskey)} is not valid for its algorithm")
                if verify is not None:
                    key = (dnskey[DNSKEY_ALGORITHM_OFFSET], key_tag(dnskey))
                    self._keys.setdefault(key, []).append(verify)
                    if flags & _SEP:
                        entry_points.setdefault(key, []).append(verify)
        if not self._keys:
            return Fault(apex, DNSKEY, "Aspen supports none of the algorithms that the zone is signed with")
        # The parent's DS refers to a secure entry point (SEP) key. If the zone has such keys, one of them
        # must sign the DNSKEY RRset, so verify that RRset with only these keys.
        all_keys = self._keys
        self._keys = entry_points or all_keys
        algorithms = {algorithm for algorithm, _ in self._keys}
        expiry_by_algorithm, reason = self._verify_rrset(apex, DNSKEY, dnssec[DNSKEY], dnssec, algorithms)
        self._keys = all_keys
        self._algorithms = set(expiry_by_algorithm)
        return None if expiry_by_algorithm else Fault(apex, DNSKEY, reason)

    def _check_signatures(self, owner: bytes, node: Node, dnssec: Node, *, at_cut: bool) -> Iterator[Fault]:
        rrsets = {rrtype: rrset for rrtype, rrset in node.items() if not at_cut or rrtype == DS}
        rrsets |= {rrtype: rrset for rrtype, rrset in dnssec.items() if rrtype != RRSIG}
        for rrtype, rrset in rrsets.items():
            expiry_by_algorithm, reason = self._verify_rrset(owner, rrtype, rrset, dnssec, self._algorithms)
            if len(expiry_by_algorithm) < len(self._algorithms):
                yield Fault(owner, rrtype, reason)
            else:
                self.expires_s = min(self.expires_s, *expiry_by_algorithm.values())
        covered_types = {type_covered(rrsig) for rrsig in _rrsigs(dnssec)}
        for rrtype in covered_types:
            if rrtype not in rrsets:
                yield Fault(owner, rrtype, "there is a signature but no RRset to sign")

    def _verify_rrset(
        self, owner: bytes, rrtype: int, rrset: RRset, dnssec: Node, algorithms: set[int]
    ) -> tuple[dict[int, int], str]:
        """Verify the signatures of an RRset.

        Return the latest expiry time for each algorithm that has a valid signature, and the reason why the
        last invalid signature was rejected.
        """
        expiry_by_algorithm: dict[int, int] = {}
        reason = "its signature is missing"
        labels = records.label_count(owner)
        for rrsig in _rrsigs(dnssec):
            algorithm = rrsig[records.RRSIG_ALGORITHM_OFFSET]
            if type_covered(rrsig) != rrtype or algorithm not in algorithms:
                continue
            expires_s = self._now_s + records.seconds_left(rrsig, self._now_s)
            if expires_s <= expiry_by_algorithm.get(algorithm, 0):
                continue  # This algorithm already has a valid signature that lasts at least as long.
            if expires_s <= self._now_s:
                reason = "its signature has expired"
            elif records.seconds_since_inception(rrsig, self._now_s) < 0:
                reason = "its signature isn't valid yet"
            elif original_ttl(rrsig) != rrset.ttl:
                reason = f"its TTL is {rrset.ttl}, but it was signed with the TTL {original_ttl(rrsig)}"
            elif (
                rrsig[records.RRSIG_LABELS_OFFSET] != labels
                or records.signer_name(rrsig).lower() != self._zone.apex
            ):
                reason = "its signature is for another name or another zone"
            elif not self._is_valid_signature(rrsig, owner, rrtype, rrset):
                reason = "its signature doesn't match its data, or wasn't made with a key of the zone"
            else:
                expiry_by_algorithm[algorithm] = expires_s
        return expiry_by_algorithm, reason

    def _is_valid_signature(self, rrsig: bytes, owner: bytes, rrtype: int, rrset: RRset) -> bool:
        signer = records.signer_name(rrsig)
        fields = rrsig[: records.RRSIG_SIGNER_OFFSET] + signer.lower()
        signature = rrsig[len(fields) :]
        data = records.signed_data(fields, owner, rrtype, rrset)
        key = (rrsig[records.RRSIG_ALGORITHM_OFFSET], records.rrsig_key_tag(rrsig))
        for verify in self._keys.get(key, ()):
            with suppress(InvalidSignature, ValueError):
                verify(signature, data)
                return True
        return False

    # --- the NSEC and NSEC3 chains ------------------------------------------------------------

    def _check_nsec3_parameters(self) -> Fault | None:
        nsec3param = self._zone.nsec3param
        if not nsec3param:
            return None
        if (
            nsec3param[NSEC3_HASH_ALGORITHM_OFFSET] != NSEC3_SHA1
            or nsec3_iterations(nsec3param) > DNSSEC_ITERATIONS
        ):
            reason = (
                f"NSEC3 must use SHA-1 with at most {DNSSEC_ITERATIONS} additional iterations (RFC 9276 §3)"
            )
            return Fault(self._zone.apex, NSEC3PARAM, reason)
        return None

    def _check_nsec(self, owner: bytes, types: set[int], next_owner: bytes) -> Iterator[Fault]:
        nsec = self._zone.dnssec_node(owner).get(NSEC)
        if nsec is None:
            yield Fault(owner, NSEC, _MISSING)
            return
        rdata = nsec.rdatas[0]
        end = len(next_name(nsec))
        if len(nsec.rdatas) > 1 or rdata[:end].lower() != next_owner:
            yield Fault(owner, NSEC, _WRONG_NEXT)
        elif rdata[end:] != type_bitmap(types):
            yield Fault(owner, NSEC, _WRONG_TYPES)

    def _check_nsec3_with_ancestors(
        self, owner: bytes, previous: bytes, types: set[int], *, is_unsigned: bool
    ) -> Iterator[Fault]:
        """Check the NSEC3 of a name, and of any unchecked empty non-terminals above it."""
        for offset in ancestor_offsets(owner, self._zone.apex):
            if relative_to(previous, owner[offset:]) is None:  # Otherwise it was checked with `previous`.
                yield from self._check_nsec3(owner[offset:], set(), may_opt_out=True)
        yield from self._check_nsec3(owner, types, may_opt_out=is_unsigned)
        if not is_unsigned:
            required = [name for name in self._opted_out if relative_to(owner, name) is not None]
            yield from (Fault(name, NSEC3, _MISSING) for name in required)
            self._opted_out.clear()

    def _check_nsec3(self, name: bytes, types: set[int], *, may_opt_out: bool) -> Iterator[Fault]:
        (_, dnssec), is_match = self._zone.nsec3(hash_name(name, self._zone.nsec3param))
        if NSEC3 not in dnssec:  # Only its signature is present.
            yield Fault(name, NSEC3, _MISSING)
            return
        nsec3 = dnssec[NSEC3].rdatas[0]
        if is_match:
            self._nsec3_name_count += 1
            _, bitmap = split_nsec3(nsec3)
            if bitmap != type_bitmap(types):
                yield Fault(name, NSEC3, _WRONG_TYPES)
        elif may_opt_out and nsec3[NSEC3_FLAGS_OFFSET] & NSEC3_OPT_OUT:  # RFC 5155 §6
            self._opted_out.append(name)
        else:
            yield Fault(name, NSEC3, _MISSING)

    def _check_nsec3_chain(self) -> Iterator[Fault | None]:
        """Check that the NSEC3 records form one closed chain with the parameters in NSEC3PARAM."""
        nsec3param = self._zone.nsec3param
        # The flags are left out, because they may differ between NSEC3 and NSEC3PARAM.
        expected_parameters = (nsec3param[:NSEC3_FLAGS_OFFSET], nsec3param[NSEC3_ITERATIONS_OFFSET:])
        count = 0
        first_label = b""
        expected_label = b""
        for owner, dnssec in self._zone.walk_nsec3():
            count += 1
            yield from self._check_signatures(owner, {}, dnssec, at_cut=False)
            if NSEC3 not in dnssec:
                continue
            label = owner[1 : 1 + owner[0]]
            nsec3 = dnssec[NSEC3].rdatas[0]
            parameters = (nsec3[:NSEC3_FLAGS_OFFSET], nsec3[NSEC3_ITERATIONS_OFFSET : salt_end(nsec3)])
            if len(dnssec[NSEC3].rdatas) > 1 or parameters != expected_parameters:
                yield Fault(owner, NSEC3, "its parameters don't match the zone's NSEC3PARAM")
            elif expected_label and expected_label != label:
                yield Fault(owner, NSEC3, _WRONG_NEXT)
            expected_label, _ = split_nsec3(nsec3)
            first_label = first_label or label
            yield None
        if expected_label != first_label:
            yield Fault(self._zone.apex, NSEC3, _WRONG_NEXT)
        if count > self._nsec3_name_count:
            yield Fault(
                self._zone.apex,
                NSEC3,
                f"{count - self._nsec3_name_count} records are for names that don't exist",
            )


def _rrsigs(dnssec: Node) -> tuple[bytes, ...]:
    return dnssec[RRSIG].rdatas if RRSIG in dnssec else ()
