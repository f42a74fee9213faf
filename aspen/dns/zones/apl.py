"""Converts an APL record (RFC 3123), in which BIND's catalogs keep an ACL, to an address list."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Final

from aspen.base.limits import ZONE_SETTING_ENTRIES
from aspen.base.networks import NEGATION, NO_CLIENT, Networks, is_negated
from aspen.errors import InputError

APL: Final = 42
_ITEM_HEADER: Final = struct.Struct("!HBB")
"""The address family, the prefix length, and the size of the address together with the negation flag."""
_NEGATED: Final = 0x80
_ADDRESS_BYTES: Final = {1: 4, 2: 16}


def query_acl_from_apl(rdata_untrusted: bytes) -> tuple[str, ...]:
    """Return a query ACL that admits the same clients. It is never empty. Raises `InputError`.

    BIND takes the first matching item, and Aspen the longest. The two agree once the items that earlier ones
    cover are left out.
    """
    entries = []
    covered = Networks()
    for count, (network, is_excluded) in enumerate(_read_items(rdata_untrusted), 1):
        if count > ZONE_SETTING_ENTRIES:
            raise InputError(f"it has more than {ZONE_SETTING_ENTRIES} entries")
        addresses = Networks([network])
        if not covered.includes(addresses):
            entries.append(NEGATION + network if is_excluded else network)
            covered = covered.union(addresses)
    return (NO_CLIENT,) if all(map(is_negated, entries)) else tuple(entries)


def _read_items(rdata: bytes) -> Iterator[tuple[str, bool]]:
    """Yield each network, and whether it is negated."""
    offset = 0
    while offset < len(rdata):
        try:
            family, prefix_bits, flagged_size = _ITEM_HEADER.unpack_from(rdata, offset)
            size = flagged_size & ~_NEGATED
            (significant,) = struct.unpack_from(f"{size}s", rdata, offset + _ITEM_HEADER.size)
            address = ip_address(significant + bytes(_ADDRESS_BYTES[family] - size))
            network = ip_network(f"{address}/{prefix_bits}", strict=False)
        except struct.error, KeyError, ValueError:
            raise InputError("one of its entries is not an IP network") from None
        offset += _ITEM_HEADER.size + size
        yield str(network), bool(flagged_size & _NEGATED)
