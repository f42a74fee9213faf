"""Declarations of the HTTP API's operations.

Each operation is declared once, as an `Operation`. The server uses the declaration to route and parse
requests, to check permissions and to generate `/openapi.json`. `aspen.client` uses it to build requests.

This module defines the declaration types, and the other modules of the package declare the operations. An
operation that `aspen.client` never uses, such as DNS over HTTPS, may instead be declared next to its handler.

The structs of request and response bodies are in this package too, because clients can't import the server.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

import msgspec

from aspen.base.limits import HTTP_BODY_BYTES

JSON: Final = "application/json"
OCTETS: Final = "application/octet-stream"
EVENT_STREAM: Final = "text/event-stream"
API_KEY: Final = "X-API-Key"
"""The name of the header in which PowerDNS clients send their token."""

# Clients of all versions recognize a node that lacks a feature by these beginnings of an error's reason.
# Unlike other messages, they are part of the protocol.
NO_ADMIN_ROUTES: Final = "admin routes aren't served at this address"
NO_SUCH_ROUTE: Final = "no such route"
UNKNOWN_PATH: Final = "unknown path"
UNKNOWN_PARAMETER: Final = "unknown parameter"

# JSON Schemas for bodies that aren't JSON.
BINARY: Final = {"type": "string", "format": "binary"}
TEXT: Final = {"type": "string"}

NUMBER_MAX: Final = 10**19 - 1
"""The default maximum of an integer parameter: the largest number with 19 digits."""
READ_BY_HANDLER: Final = 0
"""A special value for `Body.max_bytes`. It means that the handler reads the body and enforces any limit."""
SIZED_BY_HANDLER: Final = -1
"""A special value for `Operation.response_bytes`. It means that the handler tells its `Call` how large the
response will be, so that a small response never waits."""


class Permission(Enum):
    """The permission that a request needs.

    A limited token can satisfy `ANY_TOKEN` and every permission that is listed below it (see
    `http/permissions.py`). GET requests need read access, and other methods need write access.
    """

    PUBLIC = auto()
    """No permission. Anyone may send the request, including web pages of any origin (CORS `*`)."""
    PAGE = auto()
    """A dashboard page. It is served alongside the admin routes, but loading it needs no token. The page then
    prompts the user for one."""
    ADMIN = auto()
    """The node's admin token or, if none is configured, a local administrator account."""
    ANY_TOKEN = auto()
    """Any valid token."""
    KEY = auto()
    """Access to the key in the path."""
    KEY_RANGE = auto()
    """Access to the key range in the query string."""
    ANY_KEYS = auto()
    """Access to at least one key. The handler checks the keys that the request touches."""
    SERVICE = auto()
    """Access to the keys of the service in the path, or to those of all services if the path names none."""
    ZONE = auto()
    """Access to the zone in the path."""
    RECORDS = auto()
    """Access to some records of the zone in the path. The handler checks each change with
    `require_record_access`."""
    ANY_ZONE = auto()
    """Access to at least one zone. The handler checks the zone that the request resolves to."""
    ALL_ZONES = auto()
    """Access to all zones."""
    POWERDNS = auto()
    """A PowerDNS API request. It needs read access to at least one zone, and the handler checks access to the
    specific zone. The token may be sent in `X-API-Key`."""
    PACKETS = auto()
    """Access to the pkarr relay's packets and key lists."""
    CLUSTER = auto()
    """Access to the cluster's status and metrics."""
    QUERIES = auto()
    """Access to queries, and to at least one zone. The handler shows only the queries of readable zones."""


class Idempotency(Enum):
    """How a write honors `Idempotency-Key` (see `http/idempotency.py`)."""

    KV = auto()
    """It is one command of the key-value store. Every released version honors the key."""
    ONE_CHANGE = auto()
    """Its first command is the change, which is made only once. Any later ones must be safe to repeat."""
    SEVERAL_CHANGES = auto()
    """It is safe to run again, which completes an interrupted attempt. A finished one isn't run again."""


class Exempt(Enum):
    """Why an operation other than a GET has no use for `Idempotency-Key`."""

    NO_CHANGE = "the request changes no stored data"
    TOKEN = "a token's secret isn't stored, so a repeat couldn't return it"  # noqa: S105
    CLUSTER = "the request acts on the members, whose status shows the outcome"
    PACKET = "packets are ordered by their timestamps"
    REGISTRATION = "a registration is kept up by repeating it, and only its owner's counts"
    TEST = "a repeated test is meant to send another message"
    DYNDNS = "dyndns2 clients send their current address again instead"


class Parameter(msgspec.Struct, frozen=True):
    """A query parameter or a request header.

    The server parses query parameters for the handler. A header is declared only for documentation, and the
    handler reads it from the request.
    """

    name: str
    description: str
    kind: type | tuple[str, ...] = str
    """`str`, `bytes`, `int`, `bool`, or a tuple of the allowed strings."""
    minimum: int = 0
    maximum: int = NUMBER_MAX
    """The maximum value of an `int`, or the maximum length of `bytes`."""
    default: object = None
    """The value of an omitted parameter. If None, the parameter is absent from the parsed query."""
    where: str = "query"
    """OpenAPI's `in` field: `query`, `header` or `path`."""
    required: bool = False
    right: Permission | None = None
    """If set, a request with this parameter needs this permission instead of the operation's."""
    schema: Mapping[str, object] | None = None
    """A JSON Schema for `/openapi.json`, if the handler validates the value more strictly than `kind`."""


class PathParameter(msgspec.Struct, frozen=True, eq=False):
    """A `{name}` placeholder in a path. The server says how to parse it when it adds the route."""

    name: str
    description: str
    schema: Mapping[str, object] | None = None
    slashes: bool = True
    """True if the value may contain slashes, and so extends to the end of the path."""
    is_domain_name: bool = False
    """True if a malformed value gets status 422, like any invalid domain name, and not 400."""


class Body(msgspec.Struct, frozen=True):
    """The request body of an operation."""

    kind: object
    """The msgspec type of a JSON body or, for a raw body, a mapping from media types to JSON Schemas."""
    max_bytes: int = HTTP_BODY_BYTES
    """The size limit in bytes, or `READ_BY_HANDLER`."""
    required: bool | None = None
    """Whether the request must have a body. By default, a JSON body is optional if all of its fields
    are optional."""
    empty: bytes = b"{}"
    """The JSON to use in place of an empty body."""
    too_large: str = "too_large"
    """The error code for a body that exceeds the size limit."""
    invalid: str = ""
    """If set, this message replaces the JSON decoder's error message, which could quote a secret."""
    stream_idle_ms: int = 0
    """If set, the handler gets the body in `Call.upload`, and each chunk must arrive within this time."""


class Operation(msgspec.Struct, frozen=True, eq=False):
    """One method and path of the HTTP API, with its parameters, responses and required permission."""

    route: str
    """The method and the path, such as `GET /v1/kv/{key}`."""
    summary: str
    response_description: str
    """The description of a successful response."""
    answer: object = None
    """The response body: a msgspec type, a mapping from media types to types or JSON Schemas, or None."""
    errors: Mapping[int, str] = {}
    """Maps other status codes to their descriptions. Errors common to all operations can be omitted."""
    parameters: tuple[Parameter, ...] = ()
    body: Body | None = None
    in_path: tuple[PathParameter, ...] = ()
    """The placeholders in the path."""
    right: Permission = Permission.ADMIN
    """The permission that a request needs."""
    status: int = 200
    """The HTTP status of a successful response."""
    headers: Mapping[str, str] = {}
    """Maps the names of response headers to their descriptions."""
    description: str = ""
    tag: str = ""
    ignores_unknown: bool = False
    """True if undeclared query parameters are ignored instead of rejected."""
    handler_reads_query: bool = False
    """True if the handler parses the query string itself, so `parameters` only document it."""
    repeatable: bool = False
    """True if the write is idempotent, so a client that gets no response may retry it on another node."""
    idempotency: Idempotency | Exempt | None = None
    """Every operation other than a GET must declare this."""
    is_dry_run: bool = False
    """True if the operation only previews another one."""
    returns_secret: bool = False
    """True if the response may contain a secret, and so must not be stored under an idempotency key."""
    streams: bool = False
    """True if the handler sends its response piece by piece, or switches protocols."""
    monitored: bool = False
    """True if the local user `prometheus` may call the operation without a token."""
    response_bytes: int = 0
    """If the response can be large, the memory to reserve for building it, or `SIZED_BY_HANDLER`. Requests
    wait while the node's budget is exhausted (see `http/server/response_budget.py`)."""

    @property
    def method(self) -> str:
        return self.route.partition(" ")[0]

    @property
    def path(self) -> str:
        return self.route.partition(" ")[2]


CONSISTENCY: Final = Parameter(
    "consistency",
    "`consistent` is a linearizable read on any node. `leader` is also linearizable, but only the leader "
    "serves it. `stale` reads the node's local replica, which may lag.",
    ("stale", "consistent", "leader"),
)
END_IF_STALLED: Final = Parameter(
    "Aspen-End-If-Stalled",
    "With `true`, a node that isn't current fails a long poll with 503 `not_ready`, and ends a watch without "
    "breaking the connection.",
    where="header",
)
# The response headers that show how current the node's replica is.
FRESHNESS: Final = {
    "Aspen-Applied-Index": "The last log index that the responding node has applied.",
    "Aspen-Last-Contact-Ms": "Milliseconds since the node's last contact with a leader.",
    "Aspen-Known-Leader": "The leader's node ID, or 0 if the node knows of no leader.",
}
