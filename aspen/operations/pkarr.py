"""The operations of the pkarr relay, and those for its operators (`pkarr/relay`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from aspen import limits
from aspen.operations import (
    BINARY,
    EVENT_STREAM,
    FRESHNESS,
    TEXT,
    Body,
    Operation,
    Parameter,
    PathParameter,
    Right,
)

SIGNED_PACKET: Final = "application/x-pkarr-signed-packet"
RELAY_PAYLOAD: Final = "application/pkarr.org/relays#payload"
STORED_NODES: Final = "Pkarr-Dht-Stored-Nodes"
INVALID_ITEM_SEQUENCE: Final = "Pkarr-Invalid-Signed-Packet-Seq"

_KEY: Final = PathParameter(
    "key",
    "An Ed25519 public key in z-base-32, lower case.",
    # 52 characters are 260 bits: the last one holds one bit of the key and four of zero padding.
    {"type": "string", "pattern": "^[ybndrfg8ejkmcpqxot1uwisza345h769]{51}[yo]$"},
)
_PAYLOAD: Final = {
    "type": "string",
    "format": "binary",
    "description": f"Signature (64 bytes), timestamp (8 bytes, big-endian microseconds), DNS message "
    f"(up to {limits.PKARR_PACKET_BYTES} bytes).",
}
_CACHING: Final = {
    "ETag": "Strong, exact to the microsecond.",
    "Last-Modified": "The signer's timestamp.",
    "Cache-Control": "The lowest TTL of the packet's records; at `/{key}` at least 300 seconds.",
    "Aspen-Source": "`replica`, or `network` for what was found in the DHT and isn't replicated.",
    **FRESHNESS,
}

_public: Final = partial(Operation, right=Right.PUBLIC, tag="pkarr")

PUT: Final = _public(
    "PUT /pkarr/{key}",
    "Publish a packet",
    "The packet is replicated, or was already.",
    None,
    {
        400: "The key, size, signature, timestamp or DNS message is invalid; `error` names which.",
        403: "The relay's lists don't allow this key.",
        409: "A more recent packet is stored under this key or was deleted, or, at `/{key}`, is in the DHT.",
        412: "A condition doesn't hold for what is stored.",
        429: "Too many packets from this address, under this key, or in all.",
        507: "The relay is full, and admits no new key from this client now.",
    },
    parameters=(
        Parameter(
            "If-Match",
            "Compare and swap: only if the packet with this ETag, or with this timestamp in microseconds, is "
            "stored; `*`: any.",
            where="header",
        ),
        Parameter("If-None-Match", "Only if that packet isn't stored; `*`: none.", where="header"),
        Parameter(
            "If-Unmodified-Since",
            "Only if no later packet is stored (a date means its whole second).",
            where="header",
        ),
    ),
    body=Body({RELAY_PAYLOAD: _PAYLOAD, SIGNED_PACKET: _PAYLOAD, "*/*": BINARY}, 0),
    in_path=(_KEY,),
    status=204,
    headers={STORED_NODES: "At `/{key}`: how many DHT nodes have acknowledged this packet; may be 0."},
    ignores_unknown=True,
    description="The packet is durable on a majority of the cluster when this is answered. A packet without "
    "answers unpublishes the key.",
)
GET: Final = _public(
    "GET /pkarr/{key}",
    "Resolve a key",
    "The packet. The type is that of the path, or of `Accept`.",
    {SIGNED_PACKET: _PAYLOAD, RELAY_PAYLOAD: _PAYLOAD},
    {
        304: "The client has it already (`If-None-Match`, `If-Modified-Since`).",
        404: "There is no packet under this key. If the DHT's most recent item isn't a valid packet, "
        f"`{INVALID_ITEM_SEQUENCE}` has its sequence number.",
        429: "Too many lookups from this address.",
    },
    (
        Parameter(
            "policy",
            "Where to look: only in the replica, first in the replica, or in the whole cluster and the DHT, "
            "without caches.",
            ("CacheOnly", "CacheFirst", "NetworkOnly"),
            default="CacheFirst",
        ),
    ),
    in_path=(_KEY,),
    headers=_CACHING,
    ignores_unknown=True,
)
BARE_PUT: Final = replace(PUT, route="PUT /{key}")
BARE_GET: Final = replace(GET, route="GET /{key}")

_EVENTS: Final = (
    "Server-sent events `stored`, `unpublished`, `deleted`, `expired`, `evicted`: JSON with `index`, `keys` "
    "and, for the first three, `timestamp_us`, the highest of `timestamps_us` if these are several. "
    "`progress` has the index up to which all changes were sent. `end` is the last event; its data is "
    "that of an error."
)
_GONE: Final = {410: "Changes since `from` may have been deleted: read the packets, then watch from now."}
_FROM: Final = (
    Parameter("from", "The first log index to report; by default the next one.", int),
    Parameter(
        "Last-Event-ID",
        "The last event that was received. The stream continues after it; `from` is ignored.",
        schema={"type": "string", "pattern": "^[0-9]{1,18}$"},
        where="header",
    ),
)
WATCH_KEY: Final = _public(
    "GET /v1/packets/watch",
    "Watch a key",
    _EVENTS,
    {EVENT_STREAM: TEXT},
    {**_GONE, 429: "Too many streams to this address."},
    (Parameter("key", _KEY.description, required=True, schema=_KEY.schema), *_FROM),
)

_TYPES: Final = "aspen.pkarr.relay.admin:"
_packets: Final = partial(Operation, right=Right.PACKETS, tag="packets")
_packet: Final = partial(_packets, in_path=(replace(_KEY, reader="aspen.pkarr.core.packet:parse_key"),))
WATCH_ALL: Final = _packets(
    "GET /v1/packets/watch/all", "Watch all keys", _EVENTS, {EVENT_STREAM: TEXT}, _GONE, _FROM
)
SHOW: Final = _packet(
    "GET /v1/packets/{key}",
    "What is stored under a key",
    "Tombstones included.",
    _TYPES + "PacketInfo",
    {404: "Nothing is stored."},
    (Parameter("fields", "Verify the signature once more and decode every field.", bool),),
)
DELETE: Final = _packet(
    "DELETE /v1/packets/{key}",
    "Delete a packet",
    "It is deleted on all members. Neither it nor an older one can be published again.",
    errors={404: "There is no packet under this key."},
    status=204,
)


def _key_list(name: str, effect: str) -> tuple[Operation, Operation, Operation]:
    """The operations that show a list of keys, add a key, and remove one."""
    path, gone = f"/v1/packets/{name}", {404: "It was not on the list."}
    text = {"type": "string", "description": "A reason, in UTF-8; may be empty."}
    reason = Body({"text/plain": text, "*/*": BINARY}, limits.PKARR_REASON_BYTES, required=False)
    return (
        _packets(f"GET {path}", f"List the {name} keys", effect, _TYPES + "ListedKeys"),
        _packet(f"PUT {path}/{{key}}", f"Add a key to the {name} ones", effect, body=reason, status=204),
        _packet(
            f"DELETE {path}/{{key}}",
            f"Remove a key from the {name} ones",
            "It is removed.",
            None,
            gone,
            status=204,
        ),
    )


DENIED: Final = _key_list("denied", "Nothing can be published under these keys.")
ALLOWED: Final = _key_list("allowed", "If there are any, nothing can be published under other keys.")
