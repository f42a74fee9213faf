"""The declarations of HTTP operations. From one of them the server routes and parses a request, the guard
reads its right, `/openapi.json` is made, and `aspen.client` sends it.

This module says what a declaration is; the others have those that clients and server share. An operation that
`aspen.client` never sends, such as DNS over HTTPS, may be declared beside its handler.

Clients must start quickly and import nothing of the server. So a type or function of the server is given by
its name, as `module:name`. The server looks it up when it adds the route.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

import msgspec

from aspen.limits import HTTP_BODY_BYTES

JSON: Final = "application/json"
OCTETS: Final = "application/octet-stream"
EVENT_STREAM: Final = "text/event-stream"
API_KEY: Final = "X-API-Key"
BINARY: Final = {"type": "string", "format": "binary"}
TEXT: Final = {"type": "string"}
NUMBER_MAX: Final = 10**19 - 1


class Right(Enum):
    """What a request needs. From `ANY_TOKEN` on, a limited token can have it (`http/permissions.py`):
    to read for GET, to write for other methods."""

    PUBLIC = auto()
    """Nothing: it is open to anyone, web pages included (CORS `*`)."""
    PAGE = auto()
    """A page of the dashboard: an admin route that needs no token, because the page asks for it."""
    ADMIN = auto()
    """The node's own admin token, or without one an administrator of this machine."""
    ANY_TOKEN = auto()
    """Any token that is valid."""
    KEY = auto()
    """The key in the path."""
    KEY_RANGE = auto()
    """The keys that the query names."""
    ANY_KEYS = auto()
    """Some keys. The handler checks those that it finds."""
    SERVICE = auto()
    """The keys of the service in the path, or of all services."""
    ZONE = auto()
    """The zone in the path."""
    RECORDS = auto()
    """Some records of the zone in the path. The handler checks those that it changes (`need_records`)."""
    ANY_ZONE = auto()
    """Some zone. The handler checks the one that it finds."""
    ALL_ZONES = auto()
    POWERDNS = auto()
    """Some zone to read, and the handler checks the rest. The token may be in `X-API-Key`."""
    PACKETS = auto()
    CLUSTER = auto()


class Parameter(msgspec.Struct, frozen=True):
    """A parameter of the query, or a header. Handlers read headers themselves."""

    name: str
    description: str
    kind: type | tuple[str, ...] = str
    """`str`, `bytes`, `int`, `bool`, or the texts that it can be."""
    least: int = 0
    most: int = NUMBER_MAX
    """Of a number, or of the length of `bytes`."""
    default: object = None
    """With None, the handler's query lacks a parameter that wasn't sent."""
    where: str = "query"
    required: bool = False
    right: Right | None = None
    """What a request with this parameter needs instead of the operation's right."""
    schema: Mapping[str, object] | None = None
    """JSON Schema, if the handler asks for more than `kind` says."""


class PathParameter(msgspec.Struct, frozen=True):
    """What stands for `{name}` in a path."""

    name: str
    description: str
    schema: Mapping[str, object] | None = None
    reader: str = ""
    """The function that makes the handler's argument. Without one, it is the text as it was sent."""
    slashes: bool = True
    """Whether it takes the whole rest of the path."""


class Body(msgspec.Struct, frozen=True):
    kind: object
    """The msgspec type of JSON. For bytes as they are: media type → JSON Schema."""
    most: int = HTTP_BODY_BYTES
    """Bytes. With 0, the handler reads the body itself."""
    required: bool | None = None
    """By default, JSON may be left out if no field of it is required."""
    empty: bytes = b"{}"
    """The JSON that an empty body stands for."""
    too_large: str = "too_large"
    """The code of that error."""
    invalid: str = ""
    """The reason for refusing JSON, if the decoder's might show a secret."""


class Operation(msgspec.Struct, frozen=True, eq=False):
    route: str
    """The method and the path, as in `GET /v1/kv/{key}`."""
    summary: str
    says: str
    """What the answer means."""
    answer: object = None
    """Its msgspec type, or media type → such a type or a JSON Schema. None if it has no body."""
    errors: Mapping[int, str] = {}
    """Other statuses → their reasons. Those that all operations have needn't be listed."""
    parameters: tuple[Parameter, ...] = ()
    body: Body | None = None
    in_path: tuple[PathParameter, ...] = ()
    right: Right = Right.ADMIN
    status: int = 200
    headers: Mapping[str, str] = {}
    """Of the answer: name → description."""
    description: str = ""
    tag: str = ""
    ignores_unknown: bool = False
    """Whether a query may have other parameters."""
    repeatable: bool = False
    """Whether a write may be carried out twice, so that a client without an answer may ask another node."""
    monitored: bool = False
    """Whether this machine's user `prometheus` needs no token."""

    @property
    def method(self) -> str:
        return self.route.partition(" ")[0]

    @property
    def path(self) -> str:
        return self.route.partition(" ")[2]


CONSISTENCY: Final = Parameter(
    "consistency",
    "`consistent`, `leader`: linearizable, the latter only on the leader; `stale`: the replica as it is.",
    ("stale", "consistent", "leader"),
)
FRESHNESS: Final = {
    "Aspen-Applied-Index": "The log index that the answering replica has applied.",
    "Aspen-Last-Contact-Ms": "Milliseconds since it heard from a leader.",
    "Aspen-Known-Leader": "The leader's node id; 0 if none is known.",
}
