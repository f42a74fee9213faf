"""The declarations of the operations below `/api`, which `aspen.client` never sends."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen import limits
from aspen.operations import JSON, TEXT, Body, Operation, Parameter, PathParameter, Right
from aspen.zones.powerdns.representations import SERVER_PATH
from aspen.zones.powerdns.requests import PowerDnsChanges, PowerDnsKey, PowerDnsZone

_OBJECT: Final = {JSON: {"type": "object"}}
_LIST: Final = {JSON: {"type": "array", "items": {"type": "object"}}}
_ZONES: Final = SERVER_PATH + "/zones"
_ZONE: Final = _ZONES + "/{zone}"
_KEY: Final = _ZONE + "/cryptokeys/{key}"
_ZONE_ID: Final = PathParameter(
    "zone", "Its name.", reader="aspen.zones.powerdns.representations:apex_of_id", slashes=False
)
_REFUSED: Final = {422: "The request is invalid, breaks a rule, or isn't within the token's rights."}
# The handlers decode them: an unknown zone is 404, whatever the body is.
_ZONE_BODY: Final = Body({JSON: PowerDnsZone}, limits.POWERDNS_BODY_BYTES)
_KEY_BODY: Final = Body({JSON: PowerDnsKey}, limits.HTTP_CONTROL_BYTES)

_api: Final = partial(Operation, errors=_REFUSED, right=Right.POWERDNS, tag="powerdns", ignores_unknown=True)
_zone: Final = partial(_api, errors={404: "There is no such zone or key.", **_REFUSED}, in_path=(_ZONE_ID,))
_key: Final = partial(_zone, in_path=(_ZONE_ID, PathParameter("key", "Its tag.", slashes=False)))

VERSIONS: Final = _api("GET /api", "Versions of the API", "Version 1.", _LIST)
SERVERS: Final = _api("GET /api/v1/servers", "Servers", "One, `localhost`.", _LIST)
SERVER: Final = _api(f"GET {SERVER_PATH}", "The server", "With its version.", _OBJECT)
CONFIG: Final = _api(f"GET {SERVER_PATH}/config", "Settings of PowerDNS", "None.", _LIST)
STATISTICS: Final = _api(f"GET {SERVER_PATH}/statistics", "Statistics", "The uptime.", _LIST)
SEARCH: Final = _api(
    f"GET {SERVER_PATH}/search-data",
    "Find zones and records",
    "The first matches.",
    _LIST,
    parameters=(
        Parameter("q", "A name or a record's data, with `*` and `?`.", required=True),
        Parameter(
            "max", f"Results; more than {limits.ZONE_SEARCH_RESULTS:,} are never given.", int, 1, default=100
        ),
        Parameter("object_type", "What to find.", ("all", "zone", "record", "comment"), default="all"),
    ),
)
LIST: Final = _api(
    f"GET {_ZONES}", "Zones", "Without RRsets.", _LIST, parameters=(Parameter("zone", "Only this one."),)
)
CREATE: Final = _api(
    f"POST {_ZONES}",
    "Create a zone",
    "The zone.",
    _OBJECT,
    errors={409: "There is a zone of this name.", **_REFUSED},
    body=_ZONE_BODY,
    status=201,
)
SHOW: Final = _zone(
    f"GET {_ZONE}",
    "One zone",
    "With its RRsets.",
    _OBJECT,
    parameters=(
        Parameter("rrsets", "`false`: without RRsets.", bool, default=True),
        Parameter("rrset_name", "Only those of this name."),
        Parameter("rrset_type", "Only those of this type."),
    ),
)
CHANGE: Final = _zone(
    f"PATCH {_ZONE}",
    "Replace and delete RRsets, all or none",
    "Durable on a quorum.",
    body=Body({JSON: PowerDnsChanges}, limits.POWERDNS_BODY_BYTES),
    status=204,
)
CONFIGURE: Final = _zone(f"PUT {_ZONE}", "Change a zone as a whole", "Done.", body=_ZONE_BODY, status=204)
DELETE: Final = _zone(f"DELETE {_ZONE}", "Delete a zone", "It is gone.", status=204)
NOTIFY: Final = _zone(f"PUT {_ZONE}/notify", "Send NOTIFY to the secondaries", "It is being sent.", _OBJECT)
RECTIFY: Final = _zone(f"PUT {_ZONE}/rectify", "Nothing: zones are always rectified", "It is.", _OBJECT)
RETRIEVE: Final = _zone(f"PUT {_ZONE}/axfr-retrieve", "Refresh a followed zone", "The leader will.", _OBJECT)
EXPORT: Final = _zone(
    f"GET {_ZONE}/export", "A zone as text", "In JSON if `Accept` names it.", {"text/plain": TEXT, **_OBJECT}
)
KEYS: Final = _zone(f"GET {_ZONE}/cryptokeys", "Keys that sign a zone", "None is private.", _LIST)
ADD_KEY: Final = _zone(
    f"POST {_ZONE}/cryptokeys", "Sign a zone", "Its key.", _OBJECT, body=_KEY_BODY, status=201
)
KEY: Final = _key(f"GET {_KEY}", "One key", "Its public part.", _OBJECT)
KEEP_KEY: Final = _key(
    f"PUT {_KEY}", "Confirm a key's state", "It has this state.", body=_KEY_BODY, status=204
)
DELETE_KEY: Final = _key(
    f"DELETE {_KEY}", "Stop signing a zone", "It will be unsigned once its parent has no DS.", status=204
)
