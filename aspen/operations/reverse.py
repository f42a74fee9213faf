"""Declares the operations that read typed names and networks. `zones/routes` serves them."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from aspen.operations import CONSISTENCY, Body, Exempt, Idempotency, Operation, Parameter, Permission
from aspen.operations.zone_data import ZoneSettings
from aspen.operations.zones import PUBLISH


class ReverseZone(msgspec.Struct, frozen=True):
    name: str
    network: str
    """The addresses that the zone is for, in CIDR notation."""


class ReverseZones(msgspec.Struct, frozen=True):
    """The reverse zones that hold the addresses of a network."""

    network: str
    zones: tuple[ReverseZone, ...]
    """The zones within the network, and the closest zone that encloses it."""
    missing: tuple[ReverseZone, ...]
    """The zones to create for the addresses that no zone covers."""
    more: bool
    """True if there are more zones than `zones` lists."""


class NewReverseZones(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reverse zones to create for a network. They get only SOA and NS records."""

    network: str
    """The network in CIDR notation, such as `198.51.100.0/22` or `2001:db8::/48`."""
    nameservers: tuple[str, ...]
    """The fully qualified name servers. The first becomes the SOA's MNAME."""
    responsible: str = ""
    """The SOA's RNAME: an email address written as a domain name."""
    settings: ZoneSettings = ZoneSettings()


class ReverseZonesCreated(msgspec.Struct, frozen=True):
    created: tuple[ReverseZone, ...]
    existing: tuple[ReverseZone, ...]
    """The zones of the network that already existed. They were not changed."""


# One request to `/v1/parse` has at most this many records, and this many names that aren't saved yet.
_PARSE_RECORDS: Final = 100
# The maximum length of the name, the type and the data of each of those records.
_PARSE_NAME_CHARS: Final = 1_024
_PARSE_DATA_CHARS: Final = 262_144
_Name = Annotated[str, msgspec.Meta(max_length=_PARSE_NAME_CHARS)]


class TypedRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: _Name
    type: _Name
    data: Annotated[str, msgspec.Meta(max_length=_PARSE_DATA_CHARS)]


class Typed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    zone: _Name
    """A domain name, a URL or a network. The zone doesn't have to exist."""
    records: Annotated[tuple[TypedRecord, ...], msgspec.Meta(max_length=_PARSE_RECORDS)] = ()
    """Records for the zone. If a network has several zones, they are read for the first."""
    unsaved_names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=_PARSE_RECORDS)] = ()
    """Absolute names that count as existing in the zone, in addition to its stored names."""
    view: _Name = ""
    """The view whose names count as existing, if the records are for a variant."""


class ParsedZone(msgspec.Struct, frozen=True):
    name: str
    network: str = ""
    """The network of a reverse zone. It is empty for any other zone."""


class ParsedRecord(msgspec.Struct, frozen=True):
    name: str = ""
    """The absolute owner name."""
    data: str = ""
    """The data with absolute names. It is in its canonical form, unless a change would reject it."""
    address: str = ""
    """The address that the owner name stands for, if it is a reverse name."""
    error: str = ""
    """Why a name can't be read. If this is set, the other fields are empty."""


class Parsed(msgspec.Struct, frozen=True):
    zones: tuple[ParsedZone, ...]
    records: tuple[ParsedRecord, ...]


FIND_REVERSE_ZONES: Final = Operation(
    "GET /v1/reverse-zones",
    "Find the reverse zones of a network or an address",
    "The zones that exist, and those that are missing.",
    answer=ReverseZones,
    errors={422: "The network is invalid."},
    parameters=(
        Parameter("network", "A network in CIDR notation, or an address.", required=True),
        CONSISTENCY,
    ),
    right=Permission.ANY_ZONE,
    tag="zones",
)
CREATE_REVERSE_ZONES: Final = Operation(
    "POST /v1/reverse-zones",
    "Create the reverse zones of a network",
    "The network now has all of its zones.",
    answer=ReverseZonesCreated,
    errors={422: "The network is invalid or smaller than a /24, or a name server or setting is invalid."},
    body=Body(NewReverseZones),
    parameters=(PUBLISH,),
    right=Permission.ALL_ZONES,
    description="A network has several zones if its prefix doesn't end at a label. For example, a /22 has "
    "four. Zones that already exist are left unchanged, so the request can be repeated after a failure.",
    tag="zones",
    repeatable=True,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
PARSE: Final = Operation(
    "POST /v1/parse",
    "Read a zone name and records as the command line does",
    "The names and data in the form that the other routes expect. Nothing was changed.",
    answer=Parsed,
    errors={422: "The zone's name is invalid."},
    body=Body(Typed),
    right=Permission.ANY_TOKEN,
    description="The other routes use zone file syntax. This one accepts what people type, such as a network "
    "for a reverse zone, an address for its reverse name, an email address in an SOA record, non-ASCII "
    "names, and names without a trailing dot. Reading records needs read access to their zone.",
    tag="zones",
    repeatable=True,
    idempotency=Exempt.NO_CHANGE,
)
