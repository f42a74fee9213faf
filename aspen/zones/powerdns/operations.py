"""Declares the PowerDNS-compatible operations under `/api`. `aspen.client` doesn't use them."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from aspen.base import limits
from aspen.operations import (
    JSON,
    TEXT,
    Body,
    Exempt,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
)
from aspen.operations.zones import PUBLISH
from aspen.zones.powerdns.representations import SERVER_PATH
from aspen.zones.powerdns.requests import (
    PowerDnsChanges,
    PowerDnsKey,
    PowerDnsMetadata,
    PowerDnsNetwork,
    PowerDnsTsigKey,
    PowerDnsViewMember,
    PowerDnsZone,
)

_OBJECT: Final = {JSON: {"type": "object"}}
_LIST: Final = {JSON: {"type": "array", "items": {"type": "object"}}}
_ZONES: Final = SERVER_PATH + "/zones"
_ZONE: Final = _ZONES + "/{zone}"
_KEY: Final = _ZONE + "/cryptokeys/{key}"
_METADATA: Final = _ZONE + "/metadata"
_TSIG_KEYS: Final = SERVER_PATH + "/tsigkeys"
_VIEWS: Final = SERVER_PATH + "/views"
_NETWORKS: Final = SERVER_PATH + "/networks"
_NETWORK: Final = _NETWORKS + "/{ip}/{prefixlen}"
ZONE_ID: Final = PathParameter(
    "zone",
    "The zone's name, or `ZONE..VIEW` for a variant.",
    slashes=False,
)
VIEW_NAME: Final = PathParameter("view", "The view's name.", slashes=False)
KEY_TAG: Final = PathParameter("key", "The key tag.", slashes=False)
METADATA_KIND: Final = PathParameter("kind", "The kind of metadata.", slashes=False)
KEY_NAME: Final = PathParameter("name", "The key's name.", slashes=False)
NETWORK_ADDRESS: Final = PathParameter("ip", "The network's first address.", slashes=False)
PREFIX_LENGTH: Final = PathParameter("prefixlen", "The length of the network's prefix.", slashes=False)
_INVALID_REQUEST: Final = {422: "The request is invalid, breaks a rule, or exceeds the token's permissions."}
# The handlers decode the bodies themselves, so that an unknown zone gives 404 even if the body is invalid.
_ZONE_BODY: Final = Body({JSON: PowerDnsZone}, limits.POWERDNS_BODY_BYTES)
_KEY_BODY: Final = Body({JSON: PowerDnsKey}, limits.HTTP_CONTROL_BYTES)
_METADATA_BODY: Final = Body({JSON: PowerDnsMetadata}, limits.HTTP_CONTROL_BYTES)
_TSIG_KEY_BODY: Final = Body({JSON: PowerDnsTsigKey}, limits.HTTP_CONTROL_BYTES)
_WITH_RRSETS: Final = Parameter("rrsets", "Set to `false` to omit the RRsets.", bool, default=True)

_operation: Final = partial(
    Operation, errors=_INVALID_REQUEST, right=Permission.POWERDNS, tag="powerdns", ignores_unknown=True
)
_zone_operation: Final = partial(
    _operation, errors={404: "There is no such zone or key.", **_INVALID_REQUEST}, in_path=(ZONE_ID,)
)
_key_operation: Final = partial(
    _zone_operation,
    in_path=(ZONE_ID, KEY_TAG),
)
_metadata_operation: Final = partial(_zone_operation, in_path=(ZONE_ID, METADATA_KIND))
_tsig_key_operation: Final = partial(
    _operation,
    errors={404: "There is no such key.", **_INVALID_REQUEST},
    in_path=(KEY_NAME,),
)
_view_operation: Final = partial(
    _operation, errors={404: "There is no such view or zone.", **_INVALID_REQUEST}, in_path=(VIEW_NAME,)
)
_network_operation: Final = partial(
    _operation,
    errors={404: "No view has this network.", **_INVALID_REQUEST},
    in_path=(NETWORK_ADDRESS, PREFIX_LENGTH),
)

VERSIONS: Final = _operation("GET /api", "List API versions", "Only version 1 is listed.", _LIST)
VERSION: Final = _operation("GET /api/v1", "Describe API version 1", "The URL of the servers.", _LIST)
DOCS: Final = _operation("GET /api/docs", "Describe the PowerDNS API", "A Swagger 2.0 document.", _OBJECT)
SERVERS: Final = _operation("GET /api/v1/servers", "List servers", "The only server is `localhost`.", _LIST)
SERVER: Final = _operation(f"GET {SERVER_PATH}", "Get the server", "The server and its version.", _OBJECT)
CONFIG: Final = _operation(
    f"GET {SERVER_PATH}/config", "List PowerDNS settings", "Always an empty list.", _LIST
)
STATISTICS: Final = _operation(f"GET {SERVER_PATH}/statistics", "Get statistics", "Only the uptime.", _LIST)
SEARCH: Final = _operation(
    f"GET {SERVER_PATH}/search-data",
    "Find zones, records and comments",
    "The first matches.",
    _LIST,
    parameters=(
        Parameter("q", "The name or record data to find. `*` and `?` are wildcards.", required=True),
        Parameter(
            "max",
            f"The maximum number of results, capped at {limits.ZONE_SEARCH_RESULTS:,}.",
            kind=int,
            minimum=1,
            default=100,
        ),
        Parameter(
            "object_type", "The type of object to find.", ("all", "zone", "record", "comment"), default="all"
        ),
    ),
    response_bytes=limits.RESPONSE_PAGE_BYTES,
)
LIST: Final = _operation(
    f"GET {_ZONES}",
    "List zones",
    "The zones, without their RRsets.",
    _LIST,
    parameters=(Parameter("zone", "List only this zone."),),
    response_bytes=limits.RESPONSE_PAGE_BYTES,
)
CREATE: Final = _operation(
    f"POST {_ZONES}",
    "Create a zone",
    "The new zone.",
    _OBJECT,
    errors={409: "A zone with this name already exists.", **_INVALID_REQUEST},
    parameters=(_WITH_RRSETS, PUBLISH),
    body=_ZONE_BODY,
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
    streams=True,
)
SHOW: Final = _zone_operation(
    f"GET {_ZONE}",
    "Get a zone",
    "The zone with its RRsets.",
    _OBJECT,
    parameters=(
        _WITH_RRSETS,
        Parameter("include_disabled", "Set to `false` to omit disabled records.", bool, default=True),
        Parameter("rrset_name", "Return only RRsets with this name."),
        Parameter("rrset_type", "Return only RRsets of this type."),
    ),
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
    streams=True,
)
CHANGE: Final = _zone_operation(
    f"PATCH {_ZONE}",
    "Replace and delete RRsets atomically",
    "The changes are stored on a quorum.",
    body=Body({JSON: PowerDnsChanges}, limits.POWERDNS_BODY_BYTES),
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
)
CONFIGURE: Final = _zone_operation(
    f"PUT {_ZONE}",
    "Update a zone",
    "The zone was updated.",
    body=_ZONE_BODY,
    status=204,
    idempotency=Idempotency.SEVERAL_CHANGES,
    parameters=(PUBLISH,),
)
DELETE: Final = _zone_operation(
    f"DELETE {_ZONE}",
    "Delete a zone",
    "The zone was deleted.",
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
    parameters=(PUBLISH,),
)
NOTIFY: Final = _zone_operation(
    f"PUT {_ZONE}/notify",
    "Send NOTIFY to the secondaries",
    "NOTIFY is being sent.",
    _OBJECT,
    idempotency=Exempt.NO_CHANGE,
)
RECTIFY: Final = _zone_operation(
    f"PUT {_ZONE}/rectify",
    "Rectify a zone",
    "Does nothing, because zones are always rectified.",
    _OBJECT,
    idempotency=Exempt.NO_CHANGE,
)
RETRIEVE: Final = _zone_operation(
    f"PUT {_ZONE}/axfr-retrieve",
    "Transfer a secondary zone",
    "The zone was transferred.",
    _OBJECT,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
EXPORT: Final = _zone_operation(
    f"GET {_ZONE}/export",
    "Export a zone",
    "The zone as text, wrapped in JSON if `Accept` requests JSON.",
    {"text/plain": TEXT, **_OBJECT},
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
    streams=True,
)
KEYS: Final = _zone_operation(
    f"GET {_ZONE}/cryptokeys", "List a zone's signing keys", "The public keys.", _LIST
)
ADD_KEY: Final = _zone_operation(
    f"POST {_ZONE}/cryptokeys",
    "Sign a zone",
    "The zone's new key.",
    _OBJECT,
    body=_KEY_BODY,
    status=201,
    idempotency=Idempotency.SEVERAL_CHANGES,
    parameters=(PUBLISH,),
)
KEY: Final = _key_operation(f"GET {_KEY}", "Get a signing key", "The public key.", _OBJECT)
CONFIRM_KEY: Final = _key_operation(
    f"PUT {_KEY}",
    "Confirm a key's state",
    "The key already has this state.",
    body=_KEY_BODY,
    status=204,
    idempotency=Exempt.NO_CHANGE,
)
DELETE_KEY: Final = _key_operation(
    f"DELETE {_KEY}",
    "Stop signing a zone",
    "The zone becomes unsigned once its parent has no DS.",
    status=204,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
LIST_METADATA: Final = _zone_operation(
    f"GET {_METADATA}", "List a zone's metadata", "All kinds that have values.", _LIST
)
ADD_METADATA: Final = _zone_operation(
    f"POST {_METADATA}",
    "Add metadata values",
    "All values of the kind.",
    _OBJECT,
    body=_METADATA_BODY,
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
)
METADATA: Final = _metadata_operation(
    f"GET {_METADATA}/{{kind}}", "Get one kind of metadata", "Its values.", _OBJECT
)
REPLACE_METADATA: Final = _metadata_operation(
    f"PUT {_METADATA}/{{kind}}",
    "Replace one kind of metadata",
    "Its values.",
    _OBJECT,
    body=_METADATA_BODY,
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE_METADATA: Final = _metadata_operation(
    f"DELETE {_METADATA}/{{kind}}",
    "Delete one kind of metadata",
    "The kind has no values.",
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
)
TSIG_KEYS: Final = _operation(
    f"GET {_TSIG_KEYS}", "List TSIG keys", "The keys, without their secrets.", _LIST
)
ADD_TSIG_KEY: Final = _operation(
    f"POST {_TSIG_KEYS}",
    "Add a TSIG key",
    "The key with its secret.",
    _OBJECT,
    errors={409: "A key with this name already exists.", **_INVALID_REQUEST},
    body=_TSIG_KEY_BODY,
    returns_secret=True,
    status=201,
    idempotency=Idempotency.ONE_CHANGE,
)
TSIG_KEY: Final = _tsig_key_operation(
    f"GET {_TSIG_KEYS}/{{name}}", "Get a TSIG key", "The key with its secret.", _OBJECT
)
CHANGE_TSIG_KEY: Final = _tsig_key_operation(
    f"PUT {_TSIG_KEYS}/{{name}}",
    "Change or rename a TSIG key",
    "The key with its secret.",
    _OBJECT,
    errors={404: "There is no such key.", 409: "A key with the new name already exists.", **_INVALID_REQUEST},
    body=_TSIG_KEY_BODY,
    returns_secret=True,
    idempotency=Idempotency.ONE_CHANGE,
)
DELETE_TSIG_KEY: Final = _tsig_key_operation(
    f"DELETE {_TSIG_KEYS}/{{name}}",
    "Delete a TSIG key",
    "The key was deleted.",
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
)
VIEWS: Final = _operation(f"GET {_VIEWS}", "List views", "The names of the views.", _OBJECT)
VIEW: Final = _view_operation(f"GET {_VIEWS}/{{view}}", "List a view's variants", "Their names.", _OBJECT)
ADD_TO_VIEW: Final = _view_operation(
    f"POST {_VIEWS}/{{view}}",
    "Add a variant to its view",
    "The view and the variant exist.",
    body=Body({JSON: PowerDnsViewMember}, limits.HTTP_CONTROL_BYTES),
    status=204,
    idempotency=Idempotency.SEVERAL_CHANGES,
)
DELETE_VIEW: Final = _view_operation(
    f"DELETE {_VIEWS}/{{view}}",
    "Delete a view that has no variants",
    "The view was deleted.",
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
    parameters=(PUBLISH,),
)
REMOVE_FROM_VIEW: Final = _view_operation(
    f"DELETE {_VIEWS}/{{view}}/{{zone}}",
    "Remove a variant from its view",
    "The variant was deleted.",
    in_path=(VIEW_NAME, ZONE_ID),
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
    parameters=(PUBLISH,),
)
NETWORKS: Final = _operation(f"GET {_NETWORKS}", "List networks", "Each network with its view.", _OBJECT)
NETWORK: Final = _network_operation(f"GET {_NETWORK}", "Get a network", "The network's view.", _OBJECT)
SET_NETWORK: Final = _network_operation(
    f"PUT {_NETWORK}",
    "Set a network's view",
    "The network has this view, or none if the name is empty.",
    body=Body({JSON: PowerDnsNetwork}, limits.HTTP_CONTROL_BYTES),
    status=204,
    idempotency=Idempotency.ONE_CHANGE,
    parameters=(PUBLISH,),
)


def _in_view(operation: Operation) -> Operation:
    return replace(
        operation,
        route=operation.route.replace(SERVER_PATH, SERVER_PATH + "..{view}"),
        summary=f"{operation.summary} in a view",
        errors={**operation.errors, 404: "There is no such view or zone."},
        in_path=(VIEW_NAME, *operation.in_path),
    )


IN_VIEW: Final = {
    operation: _in_view(operation)
    for operation in (SERVER, CONFIG, LIST, SHOW, CHANGE, NOTIFY, RECTIFY, EXPORT)
}
"""The operations of the server `localhost..VIEW`, on which each zone's own name stands for its variant.

It serves clients such as octoDNS, which reject zone names that have two dots in a row.
"""
