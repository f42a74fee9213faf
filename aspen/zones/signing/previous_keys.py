"""Compares a zone's signing keys with the DNSKEY records that its previous server published.

An import with `drop_dnssec` discards those records, so their digests are kept until Aspen signs the zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from aspen.dns.dnssec.keys import DNSKEY_ALGORITHM_OFFSET, Role, StoredKey, ZoneKey, build_ds, key_tag
from aspen.dns.dnssec.records import DNSKEY
from aspen.state.ports import Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.zones.draft.attributes import ZoneAttributes

_ATTRIBUTE: Final = "previous-keys"
_SEP_FLAG: Final = 1


class PreviousKey(msgspec.Struct, frozen=True, array_like=True):
    """A DNSKEY record of the zone's previous server."""

    tag: int
    algorithm: int
    is_zsk: bool
    ds: bytes


def _describe(apex: bytes, dnskey: bytes) -> PreviousKey:
    flags = int.from_bytes(dnskey[:2], "big")
    is_zsk = not flags & _SEP_FLAG
    return PreviousKey(key_tag(dnskey), dnskey[DNSKEY_ALGORITHM_OFFSET], is_zsk, build_ds(apex, dnskey))


async def remember_previous_keys(
    proposer: Proposer, zones: LmdbZones, apex: bytes, dnskeys: Sequence[bytes]
) -> None:
    """Store the DNSKEY records that an import has dropped, unless Aspen already signs the zone."""
    info = zones.info(apex) if dnskeys and not zones.view else None
    if info is not None and not info.signatures_id:
        keys = [_describe(apex, dnskey) for dnskey in dict.fromkeys(dnskeys)]
        await ZoneAttributes(proposer, zones, apex).put(_ATTRIBUTE, msgspec.msgpack.encode(keys))


async def forget_previous_keys(proposer: Proposer, zones: LmdbZones, apex: bytes) -> None:
    await ZoneAttributes(proposer, zones, apex).delete(_ATTRIBUTE)


def previous_keys(proposer: Proposer, zones: LmdbZones, apex: bytes) -> list[PreviousKey]:
    """Return the keys with which another server signs or signed the zone, or none if they are unknown."""
    with zones.reading(apex) as zone:
        if zone is not None and zone.presigned is not None:
            rrset = zone.dnssec_node(apex).get(DNSKEY)
            return [] if rrset is None else [_describe(apex, dnskey) for dnskey in rrset.rdatas]
    stored = ZoneAttributes(proposer, zones, apex).get(_ATTRIBUTE)
    return [] if stored is None else msgspec.msgpack.decode(stored, type=list[PreviousKey])


def key_warnings(apex: bytes, keys: Sequence[StoredKey], previous: Sequence[PreviousKey]) -> tuple[str, ...]:
    """Explain how signing with `keys` would break the validation of a zone that had the `previous` keys."""
    if not previous:
        return ()
    warnings = []
    for key in map(ZoneKey, keys):
        if _describe(apex, key.dnskey) in previous:
            continue
        if key.role & Role.KSK:
            effect = "Resolvers will reject the zone if the parent's DS record refers to one of those"
        else:
            effect = "Resolvers that have cached those will reject the new signatures"
        warnings.append(
            f"the {Role(key.role).name} of algorithm {key.algorithm} is not among the DNSKEY records of the "
            f"imported zone ({_format_keys(previous)}). {effect}"
        )
    previous_zsks = [key for key in previous if key.is_zsk]
    if previous_zsks and not warnings and all(key.role == Role.CSK for key in keys):
        warnings.append(
            f"the imported zone also has a ZSK ({_format_keys(previous_zsks)}). Without it, the KSK signs "
            "the whole zone, and resolvers may reject signatures that they have cached: import both keys"
        )
    return tuple(warnings)


def _format_keys(keys: Iterable[PreviousKey]) -> str:
    return ", ".join(f"{key.tag} of algorithm {key.algorithm}" for key in keys)
