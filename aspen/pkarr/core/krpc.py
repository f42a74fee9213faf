"""Wire formats of the BitTorrent DHT: KRPC messages (BEP 5), node IDs, and packets stored as items.

Aspen is a read-only node in the sense of BEP 43: it sends `find_node`, `get` and `put` queries, but doesn't
answer the queries of other nodes. It therefore needs no open port, and stores nothing for others.

Each datagram contains one bencoded message (BEP 3). Bencoding supports integers, byte strings, lists, and
dictionaries with byte strings as keys. The encoder sorts the keys. The decoder accepts them in any order,
because some implementations don't sort them. It is strict in all other respects, and limits nesting.

A signed packet is stored as a mutable *item* without a salt (BEP 44). Its DNS message is the value `v`, its
timestamp is the sequence number `seq`, and its signature is the item's signature. Anyone who has a packet can
thus publish it without the private key. An item is stored on the nodes whose IDs are closest to its *target*,
which is the SHA-1 hash of the public key.

The first 21 bits of a node's ID are derived from its IP address and three random bits (BEP 42). Without this
rule, an attacker could pick IDs close to a key's target and hide the packet that is published there.

Nodes accept values of up to 1000 bytes. libtorrent applies this limit to the bencoded value, which leaves 996
bytes for the DNS message. The `mainline` library, which pkarr uses, accepts a DNS message of 1000 bytes.
"""

from __future__ import annotations

import hashlib
import re
import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from nacl.bindings import crypto_sign_open
from nacl.exceptions import BadSignatureError

from aspen.base.limits import DHT_NODES
from aspen.errors import InputError, PacketError
from aspen.identity import Address
from aspen.pkarr.core.packet import SIGNATURE_BYTES, SignedPacket

ID_BYTES: Final = 20
_CONTACT: Final = struct.Struct(">20s4BH")
_MAX_TOKEN_BYTES: Final = 256
_MAX_TRANSACTION_BYTES: Final = 32
_ADDRESS_BYTES: Final = 6


class DhtContact(NamedTuple):
    """The ID and address of a node, as reported by the node itself or by another node."""

    node_id: bytes
    address: Address


class DhtResponse(NamedTuple):
    """A successful response to a query."""

    transaction: bytes
    node_id: bytes
    contacts: tuple[DhtContact, ...]
    """The nodes closest to the target that the responder knows."""
    token: bytes | None
    """The write token, which a `put` to this node must include."""
    fields: Mapping[bytes, Value]
    """All fields of the response, including those of an item (see `read_item`)."""
    own_host: str | None = None
    """The source address of our query, as seen by the responder (BEP 42)."""


class DhtError(NamedTuple):
    """An error response.

    BEP 5 defines the codes 201 to 204. BEP 44 adds 205 (message too big), 206 (invalid signature), 301
    (compare-and-swap mismatch) and 302 (sequence number too low).
    """

    transaction: bytes
    code: int
    text: str


class InvalidItem(NamedTuple):
    """A correctly signed item whose value isn't a valid packet.

    Like any other item, it supersedes items with lower sequence numbers.
    """

    sequence: int


TOO_BIG: Final = 205
"""The error code of a node for which a value is too large."""
TOO_OLD: Final = 302
"""The error code of a node that already has an item with a higher sequence number."""


def find_node_query(own_id: bytes, target: bytes, transaction: bytes) -> bytes:
    """Encode a `find_node` query, which requests the nodes closest to a target."""
    return _query(transaction, b"find_node", {b"id": own_id, b"target": target})


def get_query(own_id: bytes, target: bytes, transaction: bytes) -> bytes:
    """Encode a `get` query, which requests an item and the nodes closest to its target."""
    return _query(transaction, b"get", {b"id": own_id, b"target": target})


def put_query(own_id: bytes, token: bytes, item: Mapping[bytes, Value], transaction: bytes) -> bytes:
    """Encode a `put` query, which stores an item on the node that issued `token`."""
    return _query(transaction, b"put", {b"id": own_id, b"token": token, **item})


def _query(transaction: bytes, method: bytes, arguments: dict[bytes, Value]) -> bytes:
    # This is the bencoding of {"a": arguments, "q": method, "ro": 1, "t": transaction, "y": "q"}.
    return b"d1:a%b1:q%b2:roi1e1:t%b1:y1:qe" % (encode(arguments), encode(method), encode(transaction))


def parse(datagram_untrusted: bytes) -> DhtResponse | DhtError:
    """Decode a datagram. Raises `InputError` unless it is a response or an error."""
    message = decode(datagram_untrusted)
    if not isinstance(message, Mapping):
        raise InputError("invalid KRPC message: not a dictionary")
    transaction = message.get(b"t")
    kind = message.get(b"y")
    if not isinstance(transaction, bytes) or len(transaction) > _MAX_TRANSACTION_BYTES:
        raise InputError("invalid KRPC message: missing or invalid transaction ID")
    if kind == b"e":
        match message.get(b"e"):
            case [int(code), bytes(text), *_]:
                return DhtError(transaction, code, text.decode("utf-8", "replace")[:200])
        return DhtError(transaction, code=0, text="")
    fields = message.get(b"r")
    if kind != b"r" or not isinstance(fields, Mapping):
        raise InputError("invalid KRPC message: neither a response nor an error")
    node_id = fields.get(b"id")
    if not isinstance(node_id, bytes) or len(node_id) != ID_BYTES:
        raise InputError("invalid KRPC message: missing or invalid node ID")
    token = fields.get(b"token")
    if not isinstance(token, bytes) or len(token) > _MAX_TOKEN_BYTES:
        token = None
    nodes = fields.get(b"nodes")
    contacts = _decode_contacts(nodes) if isinstance(nodes, bytes) else ()
    own_address = message.get(b"ip")
    own_host = None
    if isinstance(own_address, bytes) and len(own_address) == _ADDRESS_BYTES:
        own_host = str(IPv4Address(own_address[:4]))  # The last two bytes are the port.
    return DhtResponse(transaction, node_id, contacts, token, fields, own_host)


def _decode_contacts(compact: bytes) -> tuple[DhtContact, ...]:
    """Decode "compact node info" (BEP 5), ignoring an incomplete contact at the end."""
    usable_bytes = len(compact) - len(compact) % _CONTACT.size
    contacts = [
        _decode_contact(compact[offset : offset + _CONTACT.size])
        for offset in range(0, usable_bytes, _CONTACT.size)
    ]
    return tuple([contact for contact in contacts if contact is not None])


@lru_cache(DHT_NODES)
def _decode_contact(compact: bytes) -> DhtContact | None:
    """Decode one contact, or return None if its port is 0.

    The result is cached, because the responses to a lookup mostly list the same nodes.
    """
    node_id, *host, port = _CONTACT.unpack(compact)
    return DhtContact(node_id, (".".join(map(str, host)), port)) if port else None


Value = int | bytes | Sequence["Value"] | Mapping[bytes, "Value"]

DEPTH: Final = 8
"""The maximum nesting depth of lists and dictionaries. DHT messages need only two levels."""
_MAX_INTEGER_CHARS: Final = 20
"""The maximum length of an integer. A signed 64-bit integer has up to 19 digits and a sign."""
_LENGTH_PREFIX: Final = re.compile(rb"(0|[1-9][0-9]{0,19}):")
"""Matches the start of a string: its decimal length, without leading zeros, and a colon."""


def encode(value: Value) -> bytes:
    """Return the canonical bencoding of `value`, with sorted keys and no leading zeros."""
    if isinstance(value, bytes):
        return b"%d:%b" % (len(value), value)
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, Mapping):
        parts = [b"%d:%b%b" % (len(key), key, encode(value[key])) for key in sorted(value)]
        return b"d%be" % b"".join(parts)
    return b"l%be" % b"".join(map(encode, value))


def decode(data_untrusted: bytes) -> Value:
    """Decode a single bencoded value. Raises `InputError` if it is malformed or followed by other data."""
    value, end = _decode_value(data_untrusted, offset=0, depth_left=DEPTH)
    if end != len(data_untrusted):
        raise InputError(f"{len(data_untrusted) - end} trailing bytes after the bencoded value")
    return value


def _decode_value(data: bytes, offset: int, depth_left: int) -> tuple[Value, int]:
    marker = data[offset : offset + 1]
    if marker.isdigit():
        return _decode_string(data, offset)
    if marker == b"i":
        end = _find_integer_end(data, b"e", offset + 1, _MAX_INTEGER_CHARS)
        return _decode_integer(data[offset + 1 : end], offset), end + 1
    if marker not in (b"l", b"d"):
        raise InputError(f"expected a bencoded value at offset {offset}")
    if not depth_left:
        raise InputError(f"bencoded values are nested more than {DEPTH} levels deep")
    offset += 1
    items: list[Value] = []
    entries: dict[bytes, Value] = {}
    while data[offset : offset + 1] != b"e":
        if marker == b"d":
            key, offset = _decode_string(data, offset)
            entries[key], offset = _decode_value(data, offset, depth_left - 1)
        else:
            item, offset = _decode_value(data, offset, depth_left - 1)
            items.append(item)
    return (entries if marker == b"d" else items), offset + 1


def _decode_string(data: bytes, offset: int) -> tuple[bytes, int]:
    prefix = _LENGTH_PREFIX.match(data, offset)
    if prefix is None:
        raise InputError(f"expected a string at offset {offset}")
    start = prefix.end()
    end = start + int(prefix[1])
    if end > len(data):
        raise InputError(f"the string at offset {offset} is truncated")
    return data[start:end], end


def _find_integer_end(data: bytes, marker: bytes, start: int, max_length: int) -> int:
    position = data.find(marker, start, start + max_length + 1)
    if position < 0:
        raise InputError(f"unterminated integer at offset {start}")
    return position


def _decode_integer(digits: bytes, offset: int) -> int:
    magnitude = digits[1:] if digits[:1] == b"-" else digits
    has_leading_zero = magnitude[:1] == b"0" and digits != b"0"
    if not magnitude.isdigit() or has_leading_zero:
        raise InputError(f"invalid integer at offset {offset}")
    return int(digits)


_POLYNOMIAL: Final = 0x82F63B78
"""The CRC-32C (Castagnoli) polynomial, in reversed bit order."""
_ADDRESS_MASK: Final = 0x030F3FFF
"""The bits of an IPv4 address that determine a node's ID (BEP 42)."""
_PREFIX_BITS: Final = 21
_PREFIX_SHIFT: Final = 8 * ID_BYTES - _PREFIX_BITS


@lru_cache(DHT_NODES)
def is_public(host: str) -> bool:
    """Return True if an IPv4 address is globally reachable."""
    return IPv4Address(host).is_global


def is_valid(node_id: bytes, host: str) -> bool:
    """Return True if BEP 42 permits this ID for a node at `host`. Private addresses may use any ID."""
    return not is_public(host) or node_id == make_id(host, node_id)


def make_id(host: str, random_bytes: bytes) -> bytes:
    """Derive a valid ID for a node at `host` from 20 random bytes (BEP 42)."""
    # The three lowest bits of the last random byte become the three highest bits of the masked address.
    random_bits = random_bytes[-1] & 0b111
    seed = (int(IPv4Address(host)) & _ADDRESS_MASK) | (random_bits << 29)
    prefix = _crc32c(seed) >> (32 - _PREFIX_BITS)
    suffix = int.from_bytes(random_bytes, "big") & ((1 << _PREFIX_SHIFT) - 1)
    return (prefix << _PREFIX_SHIFT | suffix).to_bytes(ID_BYTES, "big")


def _crc32c(word: int) -> int:
    crc = 0xFFFFFFFF
    for octet in word.to_bytes(4, "big"):
        crc ^= octet
        for _ in range(8):
            crc = crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def target(public_key: bytes) -> bytes:
    """Return the 20-byte target of a key, which is the position of its item in the space of node IDs."""
    return hashlib.sha1(public_key, usedforsecurity=False).digest()


def item_fields(packet: SignedPacket) -> dict[bytes, Value]:
    """Return the arguments of a `put` query for a packet.

    BEP 44 doesn't specify `target` here, but nodes that use the `mainline` library ignore a `put` without it.
    """
    return {
        b"target": target(packet.public_key),
        b"k": packet.public_key,
        b"seq": packet.timestamp_us,
        b"sig": packet.signature,
        b"v": packet.message,
    }


def read_item(public_key: bytes, fields_untrusted: Mapping[bytes, Value]) -> SignedPacket | None:
    """Return the verified packet in a `get` response, or None if the response contains no item.

    Raises `PacketError` if the item is invalid or belongs to another key.
    """
    fields = fields_untrusted
    if b"v" not in fields:
        return None
    value = fields[b"v"]
    signature = fields.get(b"sig")
    sequence = fields.get(b"seq")
    if fields.get(b"k", public_key) != public_key:
        raise PacketError("key", "the item belongs to another key")
    if not isinstance(value, bytes):
        raise PacketError("dns", "the item's value is not a string")
    if not isinstance(signature, bytes) or len(signature) != SIGNATURE_BYTES:
        raise PacketError("signature", "the item doesn't have a 64-byte signature")
    if not isinstance(sequence, int) or not 0 < sequence < 2**63:
        raise PacketError("timestamp", "the item's sequence number is not a valid timestamp")
    return SignedPacket.parse(public_key, signature + sequence.to_bytes(8, "big") + value)


def read_invalid_item(public_key: bytes, fields_untrusted: Mapping[bytes, Value]) -> InvalidItem | None:
    """Verify the signature of an item that `read_item` rejected. Return None if the item is forged."""
    value = fields_untrusted.get(b"v")
    signature = fields_untrusted.get(b"sig")
    sequence = fields_untrusted.get(b"seq")
    if value is None or not isinstance(signature, bytes) or len(signature) != SIGNATURE_BYTES:
        return None
    if not isinstance(sequence, int) or not -(2**63) <= sequence < 2**63:
        return None
    signed_bytes = b"3:seqi%de1:v%b" % (sequence, encode(value))  # BEP 44, "Mutable items"
    try:
        crypto_sign_open(signature + signed_bytes, public_key)
    except BadSignatureError:
        return None
    return InvalidItem(sequence)
