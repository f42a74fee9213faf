"""The formats of the BitTorrent DHT: messages (BEP 5 "KRPC"), ids of nodes, and packets as items.

Aspen only sends queries (BEP 43, `ro`) and ignores those of others. So it works behind any firewall, and
stores nothing for other nodes.

Each datagram is one message. Its encoding, bencoding (BEP 3), has integers, byte strings, lists, and
dictionaries with byte strings as keys. The encoder sorts the keys. The decoder accepts any order, since not
all nodes sort them, but no other deviation, and limits the depth.

A node's address and three random bits determine the first 21 bits of its id (BEP 42). Without this rule, an
attacker could choose ids close to a key's target and hide the packet published there.

A signed packet is a mutable item without salt (BEP 44): its DNS message is the value `v`, its timestamp the
sequence number `seq`, and its signature is that of BEP 44. So anyone who has a packet can publish it without
the secret key. The item is stored by the nodes whose ids are closest to its *target*, the SHA-1 of the public
key.

Nodes accept values of up to 1000 octets. libtorrent counts the bencoded value, so its limit for a packet is
996 octets; mainline, which pkarr uses, counts the packet itself.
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

from aspen.errors import InputError, PacketError
from aspen.identity import Address
from aspen.limits import DHT_NODES
from aspen.pkarr.core.packet import SIGNATURE_BYTES, SignedPacket

ID_BYTES: Final = 20
_CONTACT: Final = struct.Struct(">20s4BH")
_TOKEN_BYTES: Final = 256
_TRANSACTION_BYTES: Final = 32
_ADDRESS_BYTES: Final = 6


class DhtContact(NamedTuple):
    """Id and address of a node, as given by itself or by another node."""

    node_id: bytes
    address: Address


class DhtAnswer(NamedTuple):
    transaction: bytes
    node_id: bytes
    contacts: tuple[DhtContact, ...]
    """The nodes closest to the target that it knows."""
    token: bytes | None
    """Required in a `put` to this node."""
    fields: Mapping[bytes, Value]
    """All fields of the answer, those of an item included (`read_item`)."""
    own_host: str | None = None
    """The source address of our query, as the node saw it (BEP 42)."""


class DhtError(NamedTuple):
    """An error from a node. Codes: 201 to 204 (BEP 5), 205 too big, 206 signature, 301 CAS, 302 too old (BEP
    44)."""

    transaction: bytes
    code: int
    text: str


class InvalidItem(NamedTuple):
    """An item that the key's owner has signed, but that isn't a valid packet. Like any item, it supersedes
    those with lower sequence numbers."""

    sequence: int


TOO_OLD: Final = 302
"""The node has an item with a higher sequence number."""


def get_query(own_id: bytes, target: bytes, transaction: bytes) -> bytes:
    """Asks for an item and for nodes closer to it."""
    return _query(transaction, b"get", {b"id": own_id, b"target": target})


def put_query(own_id: bytes, token: bytes, item: Mapping[bytes, Value], transaction: bytes) -> bytes:
    """Asks the node that sent `token` to store an item."""
    return _query(transaction, b"put", {b"id": own_id, b"token": token, **item})


def _query(transaction: bytes, method: bytes, arguments: dict[bytes, Value]) -> bytes:
    return b"d1:a%b1:q%b2:roi1e1:t%b1:y1:qe" % (encode(arguments), encode(method), encode(transaction))


def parse(datagram_untrusted: bytes) -> DhtAnswer | DhtError:
    """Decode a datagram. Raises `InputError` if it is no answer to a query."""
    message = decode(datagram_untrusted)
    if not isinstance(message, Mapping):
        raise InputError("not a KRPC message: no dictionary")
    transaction, kind = message.get(b"t"), message.get(b"y")
    if not isinstance(transaction, bytes) or len(transaction) > _TRANSACTION_BYTES:
        raise InputError("not a KRPC message: no transaction id")
    if kind == b"e":
        match message.get(b"e"):
            case [int(code), bytes(text), *_]:
                return DhtError(transaction, code, text.decode("utf-8", "replace")[:200])
        return DhtError(transaction, 0, "")
    fields = message.get(b"r")
    if kind != b"r" or not isinstance(fields, Mapping):
        raise InputError("not a KRPC message: neither answer nor error")
    node_id = fields.get(b"id")
    if not isinstance(node_id, bytes) or len(node_id) != ID_BYTES:
        raise InputError("an answer without a node id")
    token = fields.get(b"token")
    if not isinstance(token, bytes) or len(token) > _TOKEN_BYTES:
        token = None
    nodes = fields.get(b"nodes")
    contacts = _contacts(nodes) if isinstance(nodes, bytes) else ()
    own = message.get(b"ip")
    own_host = str(IPv4Address(own[:4])) if isinstance(own, bytes) and len(own) == _ADDRESS_BYTES else None
    return DhtAnswer(transaction, node_id, contacts, token, fields, own_host)


def _contacts(compact: bytes) -> tuple[DhtContact, ...]:
    """Decode "compact node info" (BEP 5); an incomplete contact at the end is ignored."""
    whole = len(compact) - len(compact) % _CONTACT.size
    contacts = [_contact(compact[at : at + _CONTACT.size]) for at in range(0, whole, _CONTACT.size)]
    return tuple([contact for contact in contacts if contact is not None])


@lru_cache(DHT_NODES)
def _contact(compact: bytes) -> DhtContact | None:
    """The answers to one lookup mostly name the same nodes, hence the cache. None if the port is 0."""
    node_id, *host, port = _CONTACT.unpack(compact)
    return DhtContact(node_id, (".".join(map(str, host)), port)) if port else None


Value = int | bytes | Sequence["Value"] | Mapping[bytes, "Value"]

DEPTH: Final = 8
"""How deep lists and dictionaries may be nested; the DHT's messages have two levels."""
_DIGITS: Final = 20
"""Of an integer: a signed 64-bit integer has at most 19 digits and a sign."""
_LENGTH_PREFIX: Final = re.compile(rb"(0|[1-9][0-9]{0,19}):")


def encode(value: Value) -> bytes:
    """The canonical encoding: sorted keys, no leading zeros."""
    if isinstance(value, bytes):
        return b"%d:%b" % (len(value), value)
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, Mapping):
        parts = [b"%d:%b%b" % (len(key), key, encode(value[key])) for key in sorted(value)]
        return b"d%be" % b"".join(parts)
    return b"l%be" % b"".join(map(encode, value))


def decode(data_untrusted: bytes) -> Value:
    """Decode one value that takes all of the octets. Raises `InputError`."""
    value, end = _value(data_untrusted, 0, DEPTH)
    if end != len(data_untrusted):
        raise InputError(f"{len(data_untrusted) - end} octets follow the bencoded value")
    return value


def _value(data: bytes, at: int, depth: int) -> tuple[Value, int]:
    mark = data[at : at + 1]
    if mark.isdigit():
        return _string(data, at)
    if mark == b"i":
        end = _find(data, b"e", at + 1, _DIGITS)
        return _integer(data[at + 1 : end], at), end + 1
    if mark not in (b"l", b"d"):
        raise InputError(f"no bencoded value begins at offset {at}")
    if not depth:
        raise InputError(f"bencoded values lie more than {DEPTH} deep in each other")
    at += 1
    items: list[Value] = []
    entries: dict[bytes, Value] = {}
    while data[at : at + 1] != b"e":
        if mark == b"d":
            key, at = _string(data, at)
            entries[key], at = _value(data, at, depth - 1)
        else:
            item, at = _value(data, at, depth - 1)
            items.append(item)
    return (entries if mark == b"d" else items), at + 1


def _string(data: bytes, at: int) -> tuple[bytes, int]:
    prefix = _LENGTH_PREFIX.match(data, at)
    if prefix is None:
        raise InputError(f"no string begins at offset {at}")
    start = prefix.end()
    end = start + int(prefix[1])
    if end > len(data):
        raise InputError(f"the string at offset {at} is cut short")
    return data[start:end], end


def _find(data: bytes, mark: bytes, start: int, reach: int) -> int:
    found = data.find(mark, start, start + reach + 1)
    if found < 0:
        raise InputError(f"the number at offset {start} has no end")
    return found


def _integer(digits: bytes, at: int) -> int:
    magnitude = digits[1:] if digits[:1] == b"-" else digits
    if not magnitude.isdigit() or (magnitude[:1] == b"0" and digits != b"0"):
        raise InputError(f"no number at offset {at}")
    return int(digits)


_POLYNOMIAL: Final = 0x82F63B78
"""Castagnoli's, lowest bit first."""
_ADDRESS_MASK: Final = 0x030F3FFF
_PREFIX_BITS: Final = 21
_PREFIX_SHIFT: Final = 8 * ID_BYTES - _PREFIX_BITS


@lru_cache(DHT_NODES)
def is_public(host: str) -> bool:
    """Whether an IPv4 address is globally reachable."""
    return IPv4Address(host).is_global


def is_valid(node_id: bytes, host: str) -> bool:
    """Whether a node at this IPv4 address may have this id. On private networks it may have any."""
    return not is_public(host) or node_id == make_id(host, node_id)


def make_id(host: str, chance: bytes) -> bytes:
    """A valid id for a node at this address, from 20 random octets."""
    wanted = _crc32c(int(IPv4Address(host)) & _ADDRESS_MASK | (chance[-1] & 7) << 29) >> (32 - _PREFIX_BITS)
    rest = int.from_bytes(chance, "big") & ((1 << _PREFIX_SHIFT) - 1)
    return (wanted << _PREFIX_SHIFT | rest).to_bytes(ID_BYTES, "big")


def _crc32c(word: int) -> int:
    crc = 0xFFFFFFFF
    for octet in word.to_bytes(4, "big"):
        crc ^= octet
        for _ in range(8):
            crc = crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def target(public_key: bytes) -> bytes:
    """The 20 octets that node ids are compared with, by XOR, to find a key's item."""
    return hashlib.sha1(public_key, usedforsecurity=False).digest()


def item_fields(packet: SignedPacket) -> dict[bytes, Value]:
    """The item's fields in a `put`, and its target. BEP 44 doesn't have the target there, but mainline's
    nodes ignore a `put` without it."""
    return {
        b"target": target(packet.public_key),
        b"k": packet.public_key,
        b"seq": packet.timestamp_us,
        b"sig": packet.signature,
        b"v": packet.message,
    }


def read_item(public_key: bytes, fields_untrusted: Mapping[bytes, Value]) -> SignedPacket | None:
    """The verified packet in the answer to a `get`; None if the answer has no item.

    Raises `PacketError` if the item is invalid or belongs to another key.
    """
    fields = fields_untrusted
    if b"v" not in fields:
        return None
    value, signature, sequence = fields[b"v"], fields.get(b"sig"), fields.get(b"seq")
    if fields.get(b"k", public_key) != public_key:
        raise PacketError("key", "the item is another key's")
    if not isinstance(value, bytes):
        raise PacketError("dns", "the item's value is not a string")
    if not isinstance(signature, bytes) or len(signature) != 64:
        raise PacketError("signature", "the item has no signature of 64 octets")
    if not isinstance(sequence, int) or not 0 < sequence < 2**63:
        raise PacketError("timestamp", "the item's sequence number is no timestamp")
    return SignedPacket.parse(public_key, signature + sequence.to_bytes(8, "big") + value)


def read_invalid_item(public_key: bytes, fields_untrusted: Mapping[bytes, Value]) -> InvalidItem | None:
    """Verify the signature of an item that `read_item` has refused. Returns None if it is forged."""
    value = fields_untrusted.get(b"v")
    signature = fields_untrusted.get(b"sig")
    sequence = fields_untrusted.get(b"seq")
    if value is None or not isinstance(signature, bytes) or len(signature) != SIGNATURE_BYTES:
        return None
    if not isinstance(sequence, int) or not -(2**63) <= sequence < 2**63:
        return None
    try:
        crypto_sign_open(signature + b"3:seqi%de1:v%b" % (sequence, encode(value)), public_key)
    except BadSignatureError:
        return None
    return InvalidItem(sequence)
