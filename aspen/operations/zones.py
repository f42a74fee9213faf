"""Declares the operations on zones, records, DNSSEC and TSIG keys. `zones/routes` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from aspen.base import limits
from aspen.operations import (
    CONSISTENCY,
    TEXT,
    Body,
    Exempt,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
)
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.dnssec_types import ImportedKeys, KeyImport, KeyList, SigningStatus, SigningStep
from aspen.operations.zone_data import NewZone
from aspen.operations.zone_types import (
    CatalogPrimaries,
    ChangeList,
    Defaults,
    DryRun,
    ImportList,
    KeyAdded,
    KeyCandidate,
    KeyRemoved,
    KeyVerified,
    Primaries,
    RecordChanges,
    RecordList,
    RecordsChanged,
    SettingsChange,
    TsigKeyInput,
    TsigKeyList,
    Undo,
    Undone,
    ZoneChecked,
    ZoneDeleted,
    ZoneDetails,
    ZoneImported,
    ZoneList,
)

ZONE_FILE_MEDIA_TYPE: Final = "text/dns"
"""The media type of zone files (RFC 4027)."""
ZONE: Final = PathParameter(
    "zone",
    "The zone's name. Encode a slash as `%2F`. The root zone can also be written as `...`.",
    slashes=False,
    is_domain_name=True,
)
ZONE_OR_VARIANT: Final = replace(
    ZONE,
    description=ZONE.description + " `example.com..internal` selects the variant for the view `internal`.",
)
KEY_NAME: Final = PathParameter("name", "The key's name, which is a domain name.", is_domain_name=True)
_NO_ZONE: Final = {404: "The zone doesn't exist."}
_NO_CHANGE: Final = {404: "The zone or the change doesn't exist."}
_RULES: Final = {
    422: "A record violates a zone rule; see `rule`, `record` and `line`.",
    413: "The request contains too many records.",
}
PUBLISH: Final = Parameter(
    "publish", "Allow showing private records to a wider audience.", bool, default=False
)
_ONLY_NAME: Final = Parameter("name", "Select one owner name. It is relative unless it ends in a dot.")

_zones: Final = partial(Operation, tag="zones", right=Permission.ALL_ZONES)
_zone: Final = partial(_zones, in_path=(ZONE,), right=Permission.ZONE)
_zone_or_variant: Final = partial(_zone, in_path=(ZONE_OR_VARIANT,))
_cluster_wide_zone: Final = partial(_zones, in_path=(ZONE,))
"""Declares an operation on one zone that needs permission for all zones, because its effects reach further.

Whoever sets a zone's primaries can make the node connect to any address, and sign the request with any of the
cluster's TSIG keys. The same is true of the `from` parameter of an import. Whoever creates a catalog zone can
list all zones, and controls who may transfer them.
"""

LIST: Final = _zones(
    "GET /v1/zones",
    "List zones",
    "One page of zones, sorted by name.",
    answer=ZoneList,
    errors={422: "A domain name is invalid."},
    parameters=(
        Parameter("after", "Return only the zones that sort after this name."),
        Parameter("for", "Return only the zone that contains this domain name.", right=Permission.ANY_ZONE),
        Parameter(
            "limit",
            "The maximum number of zones.",
            int,
            minimum=1,
            maximum=limits.ZONE_PAGE,
            default=limits.ZONE_PAGE,
        ),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
CREATE: Final = _zones(
    "POST /v1/zones",
    "Create a zone",
    "The new zone.",
    answer=ZoneDetails,
    errors={409: "The zone already exists.", **_RULES},
    body=Body(NewZone),
    parameters=(PUBLISH,),
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
)
SHOW: Final = _zone_or_variant(
    "GET /v1/zones/{zone}",
    "Get a zone",
    "The zone.",
    answer=ZoneDetails,
    errors=_NO_ZONE,
    parameters=(CONSISTENCY,),
)
CONFIGURE: Final = _zone(
    "PATCH /v1/zones/{zone}",
    "Change a zone's settings",
    "The updated zone.",
    answer=ZoneDetails,
    errors={**_NO_ZONE, 422: "A setting is invalid."},
    body=Body(SettingsChange),
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE: Final = _zone_or_variant(
    "DELETE /v1/zones/{zone}",
    "Delete a zone and its records",
    "The zone was deleted.",
    answer=ZoneDeleted,
    errors=_NO_ZONE,
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.ONE_CHANGE,
)
RECORDS: Final = _zone_or_variant(
    "GET /v1/zones/{zone}/records",
    "List a zone's records",
    "One page of records, in canonical order.",
    answer=RecordList,
    errors={**_NO_ZONE, 422: "The name or type is invalid."},
    parameters=(
        _ONLY_NAME,
        Parameter("type", "Select one record type."),
        Parameter(
            "inactive",
            "Also list RRsets that have only comments or disabled records, or that a variant hides.",
            bool,
            default=False,
        ),
        Parameter(
            "differences",
            "In a variant, list only the RRsets that it overrides, adds, hides or annotates.",
            bool,
            default=False,
        ),
        Parameter("after", "Return only the owner names that sort after this name."),
        Parameter(
            "limit",
            "The maximum number of owner names.",
            int,
            minimum=1,
            maximum=limits.ZONE_PAGE,
            default=limits.ZONE_PAGE,
        ),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
CHANGE: Final = _zone_or_variant(
    "POST /v1/zones/{zone}/records",
    "Set, add and delete records atomically",
    "The changes were committed.",
    answer=RecordsChanged,
    errors={
        **_NO_ZONE,
        409: "An RRset differs from its `expected` value. `conflicts` lists the `name` and `type` of each "
        "such RRset. `now` is its current content, and `by` and `at_ms` say who last changed it and when.",
        **_RULES,
    },
    body=Body(RecordChanges),
    right=Permission.RECORDS,
    description="The `op` of a change is `set`, `add` or `delete`, as in "
    '`{"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"]}`. '
    "Record data uses zone file syntax, except that TXT, SPF and CAA text needs no quotes. If "
    "`ttl` is omitted, the zone's default TTL applies, except that `add` keeps the TTL of an existing RRset. "
    'To make the request conditional, pass the current RRset as `expected`: `{"ttl": 300, "data": […]}`. '
    "Empty `data` there means that the RRset must not exist. "
    "The operations `disable` and `enable` stop and resume serving records, and `comment` replaces an "
    "RRset's `comments`. A request that changes nothing that is served doesn't raise the serial. "
    "In a variant, `reset` makes a name or one of its types follow the zone again. "
    'With `"ptr": true`, the PTR records of the addresses are changed too, and the response reports on each.',
    idempotency=Idempotency.ONE_CHANGE,
)
IMPORTS: Final = _zone_or_variant(
    "GET /v1/zones/{zone}/import",
    "List a zone's running imports",
    "The progress of each import.",
    answer=ImportList,
)
IMPORT: Final = _zone_or_variant(
    "POST /v1/zones/{zone}/import",
    "Import a zone from a zone file or from another server",
    "The import is complete, and the zone has the new contents.",
    answer=ZoneImported,
    errors={
        409: "The zone exists and `replace` is false, or the import was interrupted.",
        422: "The file can't be parsed, or records violate zone rules. `mistakes` lists the first 50 errors.",
        424: "The zone transfer failed; `reason` explains why.",
    },
    parameters=(
        Parameter("replace", "Replace the zone if it already exists.", bool, default=True),
        Parameter("drop_dnssec", "Omit DNSSEC keys and signatures.", bool, default=False),
        Parameter("presigned", "Verify the zone's existing signatures and serve them.", bool, default=False),
        Parameter("views", "Make the zone exist only in these views, which are separated by commas."),
        Parameter(
            "disabled",
            "Create the zone disabled, so that it can be configured and signed before it is served. This "
            "requires `replace=false`.",
            bool,
            default=False,
        ),
        Parameter(
            "from",
            "Transfer the zone from this server instead of reading the body. The format is `ADDRESS:PORT`, "
            "optionally followed by `#KEY` to sign the request with a TSIG key.",
            right=Permission.ALL_ZONES,
        ),
        PUBLISH,
        IF_UNCHANGED,
    ),
    body=Body(
        {ZONE_FILE_MEDIA_TYPE: TEXT},
        max_bytes=limits.ZONE_IMPORT_BYTES,
        required=False,
        stream_idle_ms=limits.ZONE_IMPORT_IDLE_MS,
    ),
    description="The body is streamed. The import is atomic: no record is visible until all are stored. "
    "For a variant, a file with an SOA record is the whole view, and any other file lists the differences.",
    idempotency=Idempotency.ONE_CHANGE,
)
MAKE_SECONDARY: Final = _cluster_wide_zone(
    "POST /v1/zones/{zone}/primaries",
    "Create a secondary zone, or change its primaries",
    "The zone. The request performs the first transfer, unless the zone was already a secondary zone.",
    answer=ZoneDetails,
    errors={
        409: "A primary zone with this name exists, and `replace` is false.",
        422: "Records violate zone rules. `mistakes` lists the first 50 errors.",
        424: "The zone couldn't be transferred from any primary; `reason` explains why.",
    },
    body=Body(Primaries),
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
PROMOTE_SECONDARY: Final = _cluster_wide_zone(
    "DELETE /v1/zones/{zone}/primaries",
    "Promote a secondary zone to a primary zone, so that it can be edited",
    "The updated zone.",
    answer=ZoneDetails,
    errors={**_NO_ZONE, 422: "The zone is not a secondary zone."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
RETRANSFER: Final = _zone(
    "POST /v1/zones/{zone}/retransfer",
    "Transfer a secondary zone in full, whatever serial its primary has",
    "The zone, which now has the primary's records and serial.",
    answer=ZoneDetails,
    errors={
        **_NO_ZONE,
        409: "The zone changed while the transfer was being stored.",
        422: "The zone is not a secondary zone, or records violate zone rules.",
        424: "The zone couldn't be transferred from any primary; `reason` explains why.",
    },
    idempotency=Idempotency.SEVERAL_CHANGES,
)
CONSUME_CATALOG: Final = _cluster_wide_zone(
    "POST /v1/zones/{zone}/consumer",
    "Consume another server's catalog zone (RFC 9432), or change its primaries",
    "The catalog zone. Its members are transferred in the background, and `consumer` reports the progress.",
    answer=ZoneDetails,
    errors={
        422: "The zone is a primary zone, or is not a valid catalog.",
        424: "The zone couldn't be transferred from any primary; `reason` explains why.",
    },
    body=Body(CatalogPrimaries),
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
STOP_CONSUMING: Final = _cluster_wide_zone(
    "DELETE /v1/zones/{zone}/consumer",
    "Stop consuming a catalog zone",
    "The catalog zone. It and its members remain as secondary zones.",
    answer=ZoneDetails,
    errors={**_NO_ZONE, 422: "The zone is not a consumed catalog."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
CONFIRM_REMOVALS: Final = _cluster_wide_zone(
    "POST /v1/zones/{zone}/consumer/removals",
    "Confirm the removal of the zones that are held after leaving a consumed catalog",
    "The catalog zone. The held zones are deleted in the background.",
    answer=ZoneDetails,
    errors={**_NO_ZONE, 422: "The zone is not a consumed catalog, or no removals are held."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
CATALOG: Final = _cluster_wide_zone(
    "POST /v1/zones/{zone}/catalog",
    "Create a catalog zone (RFC 9432), which lists all other zones for secondary servers",
    "The catalog zone. It is populated within a second.",
    answer=ZoneDetails,
    errors={409: "A catalog zone, or a zone with this name, already exists.", 422: "A setting is invalid."},
    body=Body(SettingsChange, required=False, empty=b'{"settings": {}}'),
    parameters=(PUBLISH,),
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
)
EXPORT: Final = _zone_or_variant(
    "GET /v1/zones/{zone}/export",
    "Export a zone as a zone file",
    "A consistent snapshot of all records.",
    answer={ZONE_FILE_MEDIA_TYPE: TEXT},
    errors=_NO_ZONE,
    parameters=(
        Parameter("differences", "For a variant, export only what it stores.", bool, default=False),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
    streams=True,
)
CHECK: Final = _zone_or_variant(
    "GET /v1/zones/{zone}/check",
    "Check a zone for problems",
    "Violations of the current zone rules, and lint warnings.",
    answer=ZoneChecked,
    errors=_NO_ZONE,
    parameters=(
        _ONLY_NAME,
        Parameter("signatures", "Verify DNSSEC signatures. This is the slowest check.", bool, default=True),
        Parameter("overdue", "Report only failing ALIAS records and overdue work, which is fast.", bool),
        Parameter("as", "Check the zone as a client at this address sees it.", right=Permission.ALL_ZONES),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
HISTORY: Final = _zone_or_variant(
    "GET /v1/zones/{zone}/history",
    "List a zone's change history",
    "One page of changes, newest first.",
    answer=ChangeList,
    errors=_NO_CHANGE,
    parameters=(
        Parameter("serial", "Return only the change with this serial, and include more of its records.", int),
        Parameter("before", "Return only the changes that precede the change with this `number`.", int),
        Parameter("delegations", "Also list Aspen's own edits of delegations.", bool, default=False),
        Parameter(
            "limit",
            "The maximum number of changes.",
            int,
            minimum=1,
            maximum=limits.HISTORY_PAGE,
            default=limits.HISTORY_PAGE,
        ),
        CONSISTENCY,
    ),
    response_bytes=limits.RESPONSE_PAGE_BYTES,
)
UNDO: Final = _zone_or_variant(
    "POST /v1/zones/{zone}/undo",
    "Undo a change by applying its inverse as a new change",
    "The undo was committed.",
    answer=Undone,
    errors={
        **_NO_CHANGE,
        409: "The change can't be undone. A later change modified the same RRset, or the history no longer "
        "has the records, or the change deleted a zone that has since been created again.",
        422: "The zone is read-only, or the restored records would violate a zone rule.",
    },
    body=Body(Undo),
    parameters=(PUBLISH,),
    response_bytes=limits.RESPONSE_PAGE_BYTES,  # It decodes the same entries as a read of the history.
    idempotency=Idempotency.ONE_CHANGE,
)
DNSSEC: Final = _zone(
    "GET /v1/zones/{zone}/dnssec",
    "Get a zone's DNSSEC status",
    "The signing state, the keys and the next step.",
    answer=SigningStatus,
    errors=_NO_ZONE,
    parameters=(CONSISTENCY,),
)
SECURE: Final = _zone(
    "POST /v1/zones/{zone}/dnssec",
    "Sign a zone, or perform a step of a key rollover",
    "The step has completed.",
    answer=SigningStatus,
    errors={**_NO_ZONE, 422: "The step is not possible yet; `reason` explains what to do first."},
    body=Body(SigningStep),
    description="The body names one of these steps. `secure` signs the zone and returns when it is fully "
    "signed. The zone is served and can be edited in the meantime. `resume` does the same with the keys "
    "of the deleted zone of that name, while the history has them. `rollover` publishes a new key. "
    "`check-parent` queries the parent zone immediately, even for an unsigned zone. "
    "If the domain is not delegated yet, no resolver can "
    "have cached its records, so the DS record can be submitted without the usual wait. `ds-seen` confirms "
    "that the parent zone publishes the DS record. `key-seen` confirms that the zone's other DNS providers "
    "publish the new key.",
    parameters=(PUBLISH, IF_UNCHANGED),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
UNSECURE: Final = _zone(
    "DELETE /v1/zones/{zone}/dnssec",
    "Stop signing a zone",
    "The zone is unsigned, or will be once its parent has removed the DS record.",
    answer=SigningStatus,
    errors=_NO_ZONE,
    parameters=(
        Parameter(
            "force",
            "Stop immediately. Use this only if the DS record has been removed and its TTL has expired.",
            bool,
            default=False,
        ),
        IF_UNCHANGED,
    ),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
SIGNING_KEYS: Final = _zone(
    "GET /v1/zones/{zone}/dnssec/keys",
    "List a zone's DNSSEC keys",
    "The keys. The list is empty if this cluster has never signed the zone.",
    answer=KeyList,
    errors=_NO_ZONE,
    parameters=(CONSISTENCY, Parameter("private", "Include the private keys.", bool, default=False)),
)
IMPORT_KEYS: Final = _zone(
    "POST /v1/zones/{zone}/dnssec/keys",
    "Import DNSSEC keys from another server",
    "The keys were stored, and will be used when the zone is signed.",
    answer=ImportedKeys,
    errors={**_NO_ZONE, 422: "The keys are not valid zone keys, or the zone is already signed."},
    body=Body(KeyImport),
    idempotency=Idempotency.SEVERAL_CHANGES,
)
DEFAULTS: Final = _zones(
    "GET /v1/zone-defaults",
    "Get the default name servers for zones that are created through the PowerDNS API",
    "The default name servers.",
    answer=Defaults,
    errors={},
    parameters=(CONSISTENCY,),
)
SET_DEFAULTS: Final = _zones(
    "PUT /v1/zone-defaults",
    "Set the default name servers for zones that are created through the PowerDNS API",
    "The defaults were stored.",
    answer=Defaults,
    body=Body(Defaults),
    repeatable=True,
    idempotency=Idempotency.ONE_CHANGE,
)

_CHECK_RESULT: Final = Parameter(
    "check",
    "Include `check` in the response. This takes a while in a large zone, and `warnings` doesn't need it.",
    bool,
    default=True,
)


def dry_run_of(operation: Operation) -> Operation:
    """Declare the dry run of an operation."""
    parameters = tuple(parameter for parameter in operation.parameters if parameter is not IF_UNCHANGED)
    return replace(
        operation,
        route=operation.route.replace("/v1/", "/v1/dry-run/"),
        is_dry_run=True,
        summary=f"Preview the effect of `{operation.route}`",
        response_description="The diff that the request would apply. Nothing was changed.",
        answer=DryRun,
        status=200,
        response_bytes=operation.response_bytes or limits.RESPONSE_LISTING_BYTES,
        description="",
        idempotency=Exempt.NO_CHANGE,
        parameters=(_CHECK_RESULT,) if operation is CHANGE else parameters,
    )


DRY_RUNS: Final = {
    operation: dry_run_of(operation)
    for operation in (CREATE, CONFIGURE, DELETE, CHANGE, IMPORT, MAKE_SECONDARY, RETRANSFER, UNDO)
}
"""Maps an operation to its dry run."""

_tsig: Final = partial(Operation, tag="zones")
TSIG_KEYS: Final = _tsig(
    "GET /v1/tsig-keys",
    "List the TSIG keys, without their secrets",
    "The keys, sorted by name.",
    answer=TsigKeyList,
)
ADD_TSIG_KEY: Final = _tsig(
    "PUT /v1/tsig-keys/{name}",
    "Add a TSIG key",
    "The key was stored.",
    answer=KeyAdded,
    returns_secret=True,
    errors={409: "A key with this name already exists."},
    parameters=(
        Parameter("replace", "Replace the key if it already exists.", bool, default=False),
        IF_UNCHANGED,
    ),
    body=Body(
        TsigKeyInput,
        max_bytes=limits.HTTP_CONTROL_BYTES,
        invalid="invalid TSIG key: expected `algorithm`, `secret` in base64, and `only` as a list of strings",
    ),
    in_path=(KEY_NAME,),
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
)
VERIFY_TSIG_KEY: Final = _tsig(
    "POST /v1/tsig-keys/{name}/verify",
    "Check whether a TSIG key has a given algorithm and secret",
    "The result. Nothing was changed.",
    answer=KeyVerified,
    errors={404: "No key has this name."},
    body=Body(
        KeyCandidate,
        max_bytes=limits.HTTP_CONTROL_BYTES,
        invalid="invalid TSIG key: expected `algorithm`, and `secret` in base64",
    ),
    in_path=(KEY_NAME,),
    repeatable=True,
    idempotency=Exempt.NO_CHANGE,
)
REMOVE_TSIG_KEY: Final = _tsig(
    "DELETE /v1/tsig-keys/{name}",
    "Remove a TSIG key",
    "The key was removed.",
    answer=KeyRemoved,
    errors={404: "No key has this name."},
    in_path=(KEY_NAME,),
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
