"""The operations of authored zones and their TSIG keys (`zones/routes`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from aspen import limits
from aspen.operations import CONSISTENCY, TEXT, Body, Operation, Parameter, PathParameter, Right

MASTER_FILE: Final = "text/dns"
"""RFC 4027."""
_TYPES: Final = "aspen.zones.routes.types:"
_ROUTES: Final = "aspen.zones.routes.routes:"
_HISTORY: Final = "aspen.zones.routes.history:"
_KEY_TYPES: Final = "aspen.zones.routes.tsig_keys:"
_ZONE: Final = PathParameter(
    "zone", "Its name; a slash as %2F, the root also as `...`.", reader=_TYPES + "apex_of", slashes=False
)
_NAME: Final = PathParameter("name", "The key's name, a domain name.", reader=_KEY_TYPES + "name_of")
_NO_ZONE: Final = {404: "There is no such zone."}
_RULES: Final = {
    422: "A record breaks a rule: `rule`, `record` and `line` say which.",
    413: "More records than fit into one request.",
}

_zones: Final = partial(Operation, tag="zones", right=Right.ALL_ZONES)
_zone: Final = partial(_zones, in_path=(_ZONE,), right=Right.ZONE)
_beyond_zone: Final = partial(_zones, in_path=(_ZONE,))
"""With primaries, as with an import `from` a server, the node connects to any address, and signs with any key
of the cluster. A catalog names all zones and says who may transfer them."""

LIST: Final = _zones(
    "GET /v1/zones",
    "Zones, by name",
    "A page of zones.",
    _TYPES + "ZoneList",
    parameters=(
        Parameter("after", "Only zones after this name."),
        Parameter("for", "Only the zone that this name is in.", right=Right.ANY_ZONE),
        Parameter("limit", "Zones at most.", int, 1, limits.ZONE_PAGE, limits.ZONE_PAGE),
        CONSISTENCY,
    ),
)
CREATE: Final = _zones(
    "POST /v1/zones",
    "Create a zone",
    "The zone, durable on a quorum.",
    _TYPES + "ZoneView",
    {409: "There is a zone of this name.", **_RULES},
    body=Body(_ROUTES + "NewZone"),
    status=201,
)
SHOW: Final = _zone(
    "GET /v1/zones/{zone}", "One zone", "The zone.", _TYPES + "ZoneView", _NO_ZONE, (CONSISTENCY,)
)
CONFIGURE: Final = _zone(
    "PATCH /v1/zones/{zone}",
    "Change settings of a zone",
    "The zone as it is now.",
    _TYPES + "ZoneView",
    {**_NO_ZONE, 422: "A setting can't be used."},
    body=Body(_TYPES + "SettingsChange"),
)
DELETE: Final = _zone(
    "DELETE /v1/zones/{zone}",
    "Delete a zone and its records",
    "It is gone.",
    _TYPES + "ZoneChanged",
    _NO_ZONE,
)
RECORDS: Final = _zone(
    "GET /v1/zones/{zone}/records",
    "Records of a zone, in canonical order",
    "A page of records.",
    _TYPES + "RecordList",
    {**_NO_ZONE, 422: "The name or type can't be read."},
    (
        Parameter("name", "Only this name; relative unless it ends in a dot."),
        Parameter("type", "Only this type."),
        Parameter("after", "Only names after this one."),
        Parameter("limit", "Names at most.", int, 1, limits.ZONE_PAGE, limits.ZONE_PAGE),
        CONSISTENCY,
    ),
)
CHANGE: Final = _zone(
    "POST /v1/zones/{zone}/records",
    "Set, add and delete records, all or none",
    "Durable on a quorum.",
    _TYPES + "ZoneChanged",
    {
        **_NO_ZONE,
        409: "An RRset differs from its `was`. `conflicts` has each: `name`, `type`, `now`, `by`, `at_ms`.",
        **_RULES,
    },
    body=Body(_TYPES + "RecordChanges"),
    right=Right.RECORDS,
    description="Data is written as in a master file, but texts of TXT, SPF and CAA need no quotes. "
    "Without a `ttl`, `add` keeps that of the records there; what is new or set takes the zone's default.",
)
IMPORTS: Final = _zone(
    "GET /v1/zones/{zone}/import",
    "Imports of a zone under way",
    "How far each has come.",
    _TYPES + "ImportList",
)
IMPORT: Final = _zone(
    "POST /v1/zones/{zone}/import",
    "Make a master file, or the zone of another server, the content of a zone",
    "The zone has this content, whole.",
    _TYPES + "ZoneImported",
    {
        409: "There is such a zone and it must not be replaced, or the import was lost.",
        422: "The file can't be read, or records break a rule: `mistakes` has the first 50.",
        424: "The other server doesn't transfer the zone: `reason` says why.",
    },
    (
        Parameter("replace", "`false`: only if there is no such zone.", bool, default=True),
        Parameter("drop_dnssec", "`true`: leave out keys and signatures.", bool, default=False),
        Parameter("presigned", "`true`: verify the zone's signatures, and serve them.", bool, default=False),
        Parameter(
            "from",
            "Transfer the zone from this server, without a body: `ADDRESS:PORT`, then `#KEY` to sign.",
            right=Right.ALL_ZONES,
        ),
    ),
    Body({MASTER_FILE: TEXT}, 0, required=False),
    description="The body is taken in as it comes. Nobody sees any of it before all of it is there.",
)
FOLLOW: Final = _beyond_zone(
    "POST /v1/zones/{zone}/primaries",
    "Follow other servers",
    "The zone, which was transferred unless it followed others before.",
    _TYPES + "ZoneView",
    {
        409: "There is a zone that is edited here, and it must not be replaced.",
        422: "Records break a rule: `mistakes` has the first 50.",
        424: "No primary transfers the zone: `reason` says why.",
    },
    body=Body(_TYPES + "Primaries"),
)
UNFOLLOW: Final = _beyond_zone(
    "DELETE /v1/zones/{zone}/primaries",
    "Stop following: the zone can be edited here",
    "The zone as it is now.",
    _TYPES + "ZoneView",
    {**_NO_ZONE, 422: "It follows no other server."},
)
CATALOG: Final = _beyond_zone(
    "POST /v1/zones/{zone}/catalog",
    "Create the catalog zone, which lists all others for secondaries (RFC 9432)",
    "The zone. It has all others within a second.",
    _TYPES + "ZoneView",
    {409: "There is a catalog, or a zone of this name.", 422: "A setting can't be used."},
    body=Body(_TYPES + "SettingsChange", required=False, empty=b'{"settings": {}}'),
    status=201,
)
EXPORT: Final = _zone(
    "GET /v1/zones/{zone}/export",
    "A zone as a master file",
    "All records, as of one moment.",
    {MASTER_FILE: TEXT},
    _NO_ZONE,
    (CONSISTENCY,),
)
CHECK: Final = _zone(
    "GET /v1/zones/{zone}/check",
    "What is wrong with a zone",
    "What wouldn't be taken today, and what checkers of zones find.",
    _TYPES + "ZoneChecked",
    _NO_ZONE,
    (
        Parameter("name", "Only this name; relative unless it ends in a dot."),
        Parameter("signatures", "`false`: don't verify them, which takes the longest.", bool, default=True),
        CONSISTENCY,
    ),
)
HISTORY: Final = _zone(
    "GET /v1/zones/{zone}/history",
    "Who changed a zone, when, and how",
    "A page of changes, the newest first.",
    _HISTORY + "ChangeList",
    {404: "There is no such zone or change."},
    (
        Parameter("serial", "Only the change with this serial, and more of its records.", int),
        Parameter("before", "Only changes before the one with this `number`.", int),
        Parameter("limit", "Changes at most.", int, 1, limits.HISTORY_PAGE, limits.HISTORY_PAGE),
        CONSISTENCY,
    ),
)
UNDO: Final = _zone(
    "POST /v1/zones/{zone}/undo",
    "Undo a change by a new one",
    "Durable on a quorum.",
    _HISTORY + "Undone",
    {
        404: "There is no such zone or change.",
        409: "A later change has touched the same RRset, the records aren't kept, or the name is taken.",
        422: "The zone can't be edited here, or the earlier records would break a rule.",
    },
    body=Body(_HISTORY + "Undo"),
)
DNSSEC: Final = _zone(
    "GET /v1/zones/{zone}/dnssec",
    "How the signing of a zone stands",
    "Whether it is signed, its key, and what happens next.",
    _ROUTES + "SigningStatus",
    _NO_ZONE,
    (CONSISTENCY,),
)
SECURE: Final = _zone(
    "POST /v1/zones/{zone}/dnssec",
    "Sign a zone, or exchange its key",
    "The step is done.",
    _ROUTES + "SigningStatus",
    {**_NO_ZONE, 422: "It can't be done yet: `reason` says what to do first."},
    body=Body(_TYPES + "SigningStep"),
    description="`secure` returns when the whole zone is signed; meanwhile it is served and can be changed. "
    "`rollover` publishes a new key. `look` asks the parent zone now; if that doesn't know the domain yet, "
    "the DS is ready at once. `ds-seen` says that the parent zone has the DS, "
    "`key-seen` that the zone's other providers publish the key.",
)
UNSECURE: Final = _zone(
    "DELETE /v1/zones/{zone}/dnssec",
    "Stop signing a zone",
    "It is unsigned, or will be once its parent has no DS.",
    _ROUTES + "SigningStatus",
    _NO_ZONE,
    (Parameter("force", "`true`: the DS is gone, and its TTL has passed.", bool, default=False),),
)
SIGNING_KEYS: Final = _zone(
    "GET /v1/zones/{zone}/dnssec/keys",
    "Keys that sign a zone",
    "Its keys; none if it was never signed here.",
    _TYPES + "KeyList",
    _NO_ZONE,
    (CONSISTENCY, Parameter("private", "`true`: with the private keys.", bool, default=False)),
)
IMPORT_KEYS: Final = _zone(
    "POST /v1/zones/{zone}/dnssec/keys",
    "Have keys of another server sign a zone",
    "The keys are stored; signing the zone uses them.",
    _TYPES + "KeyList",
    {**_NO_ZONE, 422: "They aren't keys for a zone, or the zone is signed already."},
    body=Body(_TYPES + "KeyImport"),
)
_DEFAULTS: Final = "aspen.zones.routes.defaults:Defaults"
DEFAULTS: Final = _zones(
    "GET /v1/zone-defaults",
    "Name servers of zones that the PowerDNS API creates without any",
    "Their names.",
    _DEFAULTS,
    {},
    (CONSISTENCY,),
)
SET_DEFAULTS: Final = _zones(
    "PUT /v1/zone-defaults",
    "Set these name servers",
    "They are stored.",
    _DEFAULTS,
    body=Body(_DEFAULTS),
    repeatable=True,
)

DRY_RUNS: Final = {
    real: replace(
        real,
        route=real.route.replace("/v1/", "/v1/dry-run/"),
        summary=f"What `{real.route}` would do",
        says="The difference. Nothing was changed.",
        answer=_TYPES + "DryRun",
        status=200,
        description="",
    )
    for real in (CREATE, DELETE, CHANGE, IMPORT, FOLLOW, UNDO)
}
"""Paths of their own: released versions ignore unknown parameters of some, and would make the change."""

_tsig: Final = partial(Operation, tag="zones")
TSIG_KEYS: Final = _tsig(
    "GET /v1/tsig-keys",
    "List the TSIG keys, without their secrets.",
    "The keys, by name.",
    _KEY_TYPES + "KeysShown",
)
ADD_TSIG_KEY: Final = _tsig(
    "PUT /v1/tsig-keys/{name}",
    "Add a TSIG key.",
    "It is stored on a quorum.",
    _KEY_TYPES + "KeyAdded",
    {409: "There is a key of this name."},
    (Parameter("replace", "Exchange a key that is there.", bool, default=False),),
    Body(
        _KEY_TYPES + "_Put",
        limits.HTTP_CONTROL_BYTES,
        invalid="not a key: `algorithm`, `secret` in base64, and `only`, a list of texts",
    ),
    (_NAME,),
    status=201,
)
REMOVE_TSIG_KEY: Final = _tsig(
    "DELETE /v1/tsig-keys/{name}",
    "Remove a TSIG key.",
    "It is gone.",
    _KEY_TYPES + "KeyRemoved",
    {404: "There is none of this name."},
    in_path=(_NAME,),
)
