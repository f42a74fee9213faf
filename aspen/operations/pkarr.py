"""Declares the pkarr relay's public and administrative operations. `pkarr/relay` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from aspen.base import limits
from aspen.operations import (
    BINARY,
    CONSISTENCY,
    END_IF_STALLED,
    EVENT_STREAM,
    FRESHNESS,
    READ_BY_HANDLER,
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


class PacketField(msgspec.Struct, frozen=True, omit_defaults=True):
    """One field of a payload, with its offset and size in bytes."""

    offset: int
    size: int
    name: str
    value: str
    problem: str = ""
    """An error message if the field is invalid."""


class PacketInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """The packet or tombstone that is stored for a key."""

    key: str
    timestamp_us: int
    """The timestamp that the key's owner signed."""
    last_seen_ms: int
    """The time when the packet was last published, according to the leader's clock."""
    state: str
    """`live`, `expired` (awaiting removal), `unpublished` (by its owner) or `deleted` (by an operator)."""
    payload: bytes
    """The signed payload. It is empty if the packet was deleted."""
    fields: tuple[PacketField, ...] = ()
    """The fields of the payload, if requested."""


# The maximum size of the reason that is stored with a key on the allow list or the deny list.
PKARR_REASON_BYTES: Final = 1_024

SIGNED_PACKET: Final = "application/x-pkarr-signed-packet"
RELAY_PAYLOAD: Final = "application/pkarr.org/relays#payload"
STORED_NODES: Final = "Pkarr-Dht-Stored-Nodes"
INVALID_ITEM_SEQUENCE: Final = "Pkarr-Invalid-Signed-Packet-Seq"

KEY: Final = PathParameter(
    "key",
    "An Ed25519 public key in lower-case z-base-32.",
    # 52 characters encode 260 bits, so the last character has one bit of the key and four bits of padding.
    schema={"type": "string", "pattern": "^[ybndrfg8ejkmcpqxot1uwisza345h769]{51}[yo]$"},
)
_PAYLOAD: Final = {
    "type": "string",
    "format": "binary",
    "description": "A 64-byte signature, an 8-byte big-endian timestamp in microseconds, and a DNS message "
    f"of up to {limits.PKARR_PACKET_BYTES} bytes.",
}
_CACHE_HEADERS: Final = {
    "ETag": "A strong validator that identifies the packet's timestamp to the microsecond.",
    "Last-Modified": "The timestamp with which the packet was signed.",
    "Cache-Control": "The lowest TTL among the packet's records. For `/{key}`, it is at least 300 seconds.",
    "Aspen-Source": "`replica`, or `network` if the packet came from the DHT and is not replicated.",
    **FRESHNESS,
}

_PRIVATE_RELAY: Final = (
    "A relay token goes before the key, as in `/pkarr/{token}/{key}`, or is sent as a bearer token."
)

_public: Final = partial(Operation, right=Permission.PUBLIC, tag="pkarr")

PUT: Final = _public(
    "PUT /pkarr/{key}",
    "Publish a packet",
    "The packet was stored and replicated, or had been already.",
    answer=None,
    errors={
        400: "The key, size, signature, timestamp or DNS message is invalid; `error` identifies which.",
        403: "The relay token is invalid or missing, or the allow list or the deny list excludes this key.",
        409: "A newer packet for this key is stored, or was stored and then deleted. `PUT /{key}` also "
        "returns this status if the DHT has a newer packet.",
        412: "A precondition failed.",
        429: "The per-address, per-key or total rate limit was exceeded.",
        507: "The pkarr relay is full, and currently accepts no new keys from this client.",
    },
    parameters=(
        Parameter(
            "If-Match",
            "Compare-and-swap: publish only if the stored packet has this ETag, or this timestamp in "
            "microseconds. `*` matches any packet.",
            where="header",
        ),
        Parameter(
            "If-None-Match",
            "Publish only if the stored packet doesn't match. `*` requires that no packet is stored.",
            where="header",
        ),
        Parameter(
            "If-Unmodified-Since",
            "Publish only if the stored packet is not newer than this date. The comparison ignores fractions "
            "of a second.",
            where="header",
        ),
    ),
    body=Body({RELAY_PAYLOAD: _PAYLOAD, SIGNED_PACKET: _PAYLOAD, "*/*": BINARY}, max_bytes=READ_BY_HANDLER),
    in_path=(KEY,),
    status=204,
    headers={STORED_NODES: "For `/{key}`: the number of DHT nodes that acknowledged the packet, possibly 0."},
    ignores_unknown=True,
    description="The response is sent once a quorum has the packet on disk. A packet without records "
    f"unpublishes the key. {_PRIVATE_RELAY}",
    idempotency=Exempt.PACKET,
)
GET: Final = _public(
    "GET /pkarr/{key}",
    "Resolve a key",
    "The packet. Its media type depends on the path and on the `Accept` header.",
    answer={SIGNED_PACKET: _PAYLOAD, RELAY_PAYLOAD: _PAYLOAD},
    errors={
        304: "The client's copy is current, according to `If-None-Match` or `If-Modified-Since`.",
        403: "The relay token is invalid, or it is missing and `open_reading` is false.",
        404: "No packet exists for this key. If the newest item in the DHT is not a valid packet, the "
        f"`{INVALID_ITEM_SEQUENCE}` header contains its sequence number.",
        429: "The rate limit on lookups from this address was exceeded.",
    },
    parameters=(
        Parameter(
            "policy",
            "`CacheOnly` reads only the node's replica. `CacheFirst` tries the replica first. `NetworkOnly` "
            "bypasses caches, and consults the whole cluster and the DHT.",
            ("CacheOnly", "CacheFirst", "NetworkOnly"),
            default="CacheFirst",
        ),
    ),
    in_path=(KEY,),
    headers=_CACHE_HEADERS,
    description=_PRIVATE_RELAY,
    ignores_unknown=True,
)
BARE_PUT: Final = replace(PUT, route="PUT /{key}")
BARE_GET: Final = replace(GET, route="GET /{key}")

_EVENTS: Final = (
    "A stream of server-sent events. The events `stored`, `unpublished`, `deleted`, `expired` and `evicted` "
    "contain JSON with `index` and `keys`. The first three also contain the packet's timestamp, in "
    "`timestamp_us`. If an event covers several packets, `timestamps_us` lists all their timestamps, and "
    "`timestamp_us` is the highest. A `progress` event reports the index up to which all changes have been "
    "sent. The last event is `end`, which contains an error object."
)
_GONE: Final = {
    410: "Changes since `from` may no longer be available. Read the current packets, then start a new watch."
}
_RESUME_PARAMETERS: Final = (
    Parameter("from", "The first log index to report. The default is the next index.", int),
    Parameter(
        "Last-Event-ID",
        "Resume the stream after this event. Overrides `from`.",
        schema={"type": "string", "pattern": "^[0-9]{1,18}$"},
        where="header",
    ),
    END_IF_STALLED,
)
WATCH_KEY: Final = _public(
    "GET /v1/packets/watch",
    "Watch a key",
    _EVENTS,
    answer={EVENT_STREAM: TEXT},
    errors={
        403: "`open_reading` is false, and the request has no bearer token that may read `packets`.",
        **_GONE,
        429: "This address has too many open streams.",
    },
    parameters=(Parameter("key", KEY.description, required=True, schema=KEY.schema), *_RESUME_PARAMETERS),
    streams=True,
)


class PacketSummary(msgspec.Struct, frozen=True):
    """A stored packet, with a preview of its records."""

    key: str
    state: str
    """`live`, or `expired` if it awaits removal."""
    timestamp_us: int
    """The timestamp that the key's owner signed."""
    last_seen_ms: int
    """The time when the packet was last published, according to the leader's clock."""
    age_ms: int
    """The time since `last_seen_ms`."""
    size_bytes: int
    """The size of the signed payload."""
    records: tuple[str, ...] = ()
    """The first records, such as `www A 192.0.2.1`. Names are relative to the key. `...` marks a cut."""
    has_more_records: bool = False


class PacketPage(msgspec.Struct, frozen=True):
    """A page of packets, ordered by the bytes of their keys."""

    packets: tuple[PacketSummary, ...]
    next_after: str | None
    """Pass this as `after` to continue, even if the page is short or empty. Null at the end."""
    scanned: int
    """The number of keys that were examined for this page."""


class ListedKeys(msgspec.Struct, frozen=True):
    """The keys on a list, each with the reason why it was added."""

    keys: dict[str, str]


_packets: Final = partial(Operation, right=Permission.PACKETS, tag="packets")
_packet: Final = partial(_packets, in_path=(KEY,))
WATCH_ALL: Final = _packets(
    "GET /v1/packets/watch/all",
    "Watch all keys",
    _EVENTS,
    answer={EVENT_STREAM: TEXT},
    errors=_GONE,
    parameters=_RESUME_PARAMETERS,
    streams=True,
)
LIST: Final = _packets(
    "GET /v1/packets",
    "List the stored packets",
    "The next packets that match all filters. Unpublished and deleted keys are left out.",
    answer=PacketPage,
    parameters=(
        Parameter("text", "Text in the key or in a record, ignoring case. An IP address must match whole."),
        Parameter("min_age_ms", "Only packets that were last published at least this long ago.", int),
        Parameter("max_age_ms", "Only packets that were last published at most this long ago.", int),
        Parameter("after", "Start after this key.", schema=KEY.schema),
        Parameter(
            "limit",
            "The maximum number of packets.",
            int,
            minimum=1,
            maximum=limits.PKARR_LIST_MAX,
            default=limits.PKARR_LIST_DEFAULT,
        ),
        CONSISTENCY,
    ),
    headers=FRESHNESS,
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
SHOW: Final = _packet(
    "GET /v1/packets/{key}",
    "Inspect the packet or tombstone that is stored for a key",
    "The details of the packet or tombstone.",
    answer=PacketInfo,
    errors={404: "Nothing is stored for this key."},
    parameters=(Parameter("fields", "Verify the signature again, and decode every field.", bool),),
)
DELETE: Final = _packet(
    "DELETE /v1/packets/{key}",
    "Delete a packet",
    "The packet was deleted from the cluster. It can't be published again, and neither can older packets.",
    errors={404: "No packet exists for this key."},
    status=204,
    idempotency=Exempt.PACKET,
)


def _key_list(name: str, effect: str) -> tuple[Operation, Operation, Operation]:
    """Declare the operations that show a key list, add a key to it and remove a key from it."""
    path = f"/v1/packets/{name}"
    text = {"type": "string", "description": "An optional reason, in UTF-8."}
    reason = Body({"text/plain": text, "*/*": BINARY}, max_bytes=PKARR_REASON_BYTES, required=False)
    return (
        _packets(
            f"GET {path}",
            f"List the {name} keys",
            f"The keys. {effect}",
            answer=ListedKeys,
            response_bytes=limits.RESPONSE_LISTING_BYTES,
        ),
        _packet(
            f"PUT {path}/{{key}}",
            f"Add a key to the list of {name} keys",
            f"The key was added. {effect}",
            body=reason,
            parameters=(IF_UNCHANGED,),
            idempotency=Idempotency.ONE_CHANGE,
            status=204,
        ),
        _packet(
            f"DELETE {path}/{{key}}",
            f"Remove a key from the list of {name} keys",
            "The key was removed.",
            errors={404: "The key is not on the list."},
            parameters=(IF_UNCHANGED,),
            idempotency=Idempotency.ONE_CHANGE,
            status=204,
        ),
    )


DENIED: Final = _key_list("denied", "Keys on this list can't publish packets.")
ALLOWED: Final = _key_list(
    "allowed",
    "Unless this list is empty, only the keys on it can publish packets, or are looked up in the DHT.",
)
KEY_LISTS: Final = {"denied": DENIED, "allowed": ALLOWED}
KeyList = Literal["denied", "allowed"]
