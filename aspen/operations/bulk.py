"""Declares the operations that change many records at once. `zones/routes/bulk.py` serves them."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from aspen.base import limits
from aspen.operations import TEXT, Body, Idempotency, Operation, Parameter, Permission, zones
from aspen.operations.bulk_types import AddressChange, AddressReplaced, Pasted
from aspen.operations.conditions import IF_UNCHANGED

PASTE: Final = Operation(
    "POST /v1/zones/{zone}/paste",
    "Add records from text to an existing zone, atomically",
    "The records were added.",
    answer=Pasted,
    errors={
        404: "The zone doesn't exist.",
        413: "The text is too long, or has too many records.",
        422: "Lines are invalid, or records violate zone rules. `mistakes` lists the first 50 invalid lines.",
    },
    parameters=(
        Parameter("replace", "Replace the records that have the same name and type.", bool, default=False),
        Parameter("ptr", "Change the PTR records of the addresses too.", bool, default=False),
        zones.PUBLISH,
        IF_UNCHANGED,
    ),
    body=Body({zones.ZONE_FILE_MEDIA_TYPE: TEXT}, max_bytes=limits.PASTE_BYTES),
    in_path=zones.CHANGE.in_path,
    right=Permission.RECORDS,
    description="The text has the syntax of a zone file. Up to the first `$ORIGIN`, names and TXT data are "
    "read as on the command line. SOA and DNSSEC records are skipped.",
    tag="zones",
    idempotency=Idempotency.ONE_CHANGE,
)
COPY: Final = Operation(
    "POST /v1/zones/{zone}/copy",
    "Create a zone as a copy of another",
    "The copy is complete.",
    answer=zones.IMPORT.answer,
    errors={
        404: "The source doesn't exist.",
        409: "The zone already exists.",
        422: "A name is invalid, or would become too long.",
    },
    parameters=(
        Parameter("source", "The zone or variant to copy. This needs permission to read it.", required=True),
        Parameter("keep_targets", "Leave the names in record data as they are.", bool, default=False),
        zones.PUBLISH,
    ),
    in_path=zones.CONFIGURE.in_path,
    right=Permission.ZONE,
    description="The copy is an unsigned primary zone. Records that point to a name of the source point to "
    "that name's copy, except for the zone's own NS and SOA records.",
    tag="zones",
    idempotency=Idempotency.ONE_CHANGE,
)
REPLACE_ADDRESS: Final = Operation(
    "POST /v1/replace-address",
    "Replace an IP address in the A or AAAA records of all zones",
    "The outcome for each zone that has the address. `complete` is false if any couldn't be changed.",
    answer=AddressReplaced,
    errors={
        404: "One of `zones` doesn't exist.",
        413: "Too many zones or records have the address. Nothing was changed.",
        422: "The name of a zone is invalid.",
    },
    body=Body(AddressChange),
    right=Permission.ANY_TOKEN,
    description="Each zone changes atomically, but independently of the others. Zones that the caller may "
    "not read aren't searched, and those that it may not change are reported as `skipped`.",
    tag="zones",
    idempotency=Idempotency.SEVERAL_CHANGES,
)

DRY_RUNS: Final = {
    PASTE: zones.dry_run_of(PASTE),
    COPY: zones.dry_run_of(COPY),
    REPLACE_ADDRESS: replace(zones.dry_run_of(REPLACE_ADDRESS), answer=REPLACE_ADDRESS.answer),
}
