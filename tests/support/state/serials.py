"""Compares the tables of a restored node with those of its source."""

from aspen.dns.wire.message import SOA
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES
from aspen.state.zones.content import decode_node

_APEX_KEY_BYTES = 8
_RECORDS_AND_TIME = slice(4, 20)


def without_serials(tables):
    """Leave out the serials of zones and their IXFR diffs."""
    zones = {
        key: value[_RECORDS_AND_TIME] if key.startswith(b"n") else value
        for key, value in tables["zones"].items()
    }
    rrsets = {
        key: _without_serial(value) if len(key) == _APEX_KEY_BYTES else value
        for key, value in tables["rrsets"].items()
    }
    changes = {key: value for key, value in tables["zone_changes"].items() if not key.startswith(b"\0")}
    return tables | {"zones": zones, "rrsets": rrsets, "zone_changes": changes}


def _without_serial(apex: bytes) -> bytes:
    if (rrset := decode_node(apex).get(SOA)) is None:
        return apex
    (soa,) = rrset.rdatas
    return apex.replace(soa, soa[:-SOA_NUMBERS_BYTES] + soa[4 - SOA_NUMBERS_BYTES :])
