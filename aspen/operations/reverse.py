"""Declares the operations that read typed names and networks. `zones/routes` serves them."""

from __future__ import annotations

from typing import Final

from aspen.operations import CONSISTENCY, Body, Exempt, Idempotency, Operation, Parameter, Permission
from aspen.operations.zones import PUBLISH

_REVERSE: Final = "aspen.zones.bulk.reverse_zones:"
_PARSE: Final = "aspen.zones.routes.parse:"

FIND_REVERSE_ZONES: Final = Operation(
    "GET /v1/reverse-zones",
    "Find the reverse zones of a network or an address",
    "The zones that exist, and those that are missing.",
    answer=_REVERSE + "ReverseZones",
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
    answer=_REVERSE + "ReverseZonesCreated",
    errors={422: "The network is invalid or smaller than a /24, or a name server or setting is invalid."},
    body=Body(_REVERSE + "NewReverseZones"),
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
    answer=_PARSE + "Parsed",
    errors={422: "The zone's name is invalid."},
    body=Body(_PARSE + "Typed"),
    right=Permission.ANY_TOKEN,
    description="The other routes use zone file syntax. This one accepts what people type, such as a network "
    "for a reverse zone, an address for its reverse name, an email address in an SOA record, non-ASCII "
    "names, and names without a trailing dot. Reading records needs read access to their zone.",
    tag="zones",
    repeatable=True,
    idempotency=Exempt.NO_CHANGE,
)
