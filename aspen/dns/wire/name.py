"""Domain names in wire format (RFC 1035 §3.1, §4.1.4).

Aspen represents a name as `bytes` in uncompressed wire format: a sequence of length-prefixed labels that ends
with the root's zero byte. Names are case-insensitive (RFC 4343). It is safe to call `bytes.lower()` on a
whole name, because a length byte is at most 63 and is therefore never an ASCII letter.

A *relative* name consists of the labels that precede some suffix, such as an origin or a public key. It has
no final zero byte, and `b""` denotes the apex.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from aspen.base.limits.format import DNS_LABEL_BYTES, DNS_NAME_BYTES, DNS_NAME_POINTERS
from aspen.base.native import i64
from aspen.errors import DnsWireError

ROOT: Final = b"\x00"
HEADER_BYTES: Final = 12
"""The size of the message header. A compression pointer must not point into it."""
OCTETS: Final = [bytes((value,)) for value in range(256)]
"""Each byte value as a string. In compiled code, this table is much faster than `bytes((value,))`."""

# The two high bits of a length byte mark a compression pointer. The other six start the target offset.
_POINTER_MARK: Final = 0xC0
_POINTER_OFFSET_MASK: Final = 0x3F
# One character of a name in presentation format: \DDD, \X, or a literal byte.
_CHARACTER: Final = re.compile(rb"\\\d{3}|\\\D|.", re.DOTALL)


def read_name(message_untrusted: bytes, offset: i64) -> tuple[bytes, int]:
    """Return the decompressed name at `offset`, in its original case, and the offset that follows it.

    A compressed name consists of runs of labels that are linked by pointers. Each pointer must point before
    the start of its own run, which rules out loops. Raises `DnsWireError`.
    """
    message = message_untrusted
    run_start = offset
    end: i64 = -1  # The offset after the first pointer, or -1 until a pointer is found.
    pointer_count: i64 = 0
    length: i64
    name = b""
    try:
        while (length := message[offset]) != 0:
            if length <= DNS_LABEL_BYTES:
                offset += 1 + length
                continue
            if length < _POINTER_MARK:
                raise DnsWireError("a name contains a reserved label type")
            name += message[run_start:offset]
            target = (length & _POINTER_OFFSET_MASK) << 8 | message[offset + 1]
            if end < 0:
                end = offset + 2
            pointer_count += 1
            if not HEADER_BYTES <= target < run_start or pointer_count > DNS_NAME_POINTERS:
                raise DnsWireError(
                    "a compression pointer doesn't point to an earlier name, or there are too many pointers"
                )
            if len(name) >= DNS_NAME_BYTES:
                raise DnsWireError("a name is longer than 255 octets")
            run_start = offset = target
    except IndexError:
        raise DnsWireError("a name runs past the end of the message") from None
    last_run = message[run_start : offset + 1]
    name = name + last_run if pointer_count else last_run
    if len(name) > DNS_NAME_BYTES:
        raise DnsWireError("a name is longer than 255 octets")
    return name, end if end >= 0 else offset + 1


def read_rdata_name(rdata_untrusted: bytes, offset: int) -> tuple[bytes, int]:
    """Like `read_name`, but for RDATA that is not embedded in a message."""
    name, end = read_name(bytes(HEADER_BYTES) + rdata_untrusted, HEADER_BYTES + offset)
    return name, end - HEADER_BYTES


def skip_name(message_untrusted: bytes, offset: int) -> int:
    """Return the offset after the name at `offset`, without following or validating a compression pointer.

    Raises `IndexError` if the message ends within the name.
    """
    while (length := message_untrusted[offset]) != 0:
        if length >= _POINTER_MARK:
            return offset + 2
        offset += 1 + length
    return offset + 1


def label_offsets(name: bytes) -> list[int]:
    """Return the offset of each label in a name, including the root label."""
    offsets = [0]
    offset = 0
    while name[offset]:
        offset += 1 + name[offset]
        offsets.append(offset)
    return offsets


def ancestor_offsets(name: bytes, apex: bytes) -> list[int]:
    """Return the offsets of the ancestors that lie strictly between a name and its zone's apex.

    The parent comes first. For `a.b.c.example.` in `example.`, the ancestors are `b.c.example.` and
    `c.example.`.
    """
    apex_label_count = len(label_offsets(apex))
    return label_offsets(name)[1:-apex_label_count]


def split_labels(name: bytes) -> list[bytes]:
    """Return the labels of a name without their length bytes. The root label is omitted."""
    labels = []
    offset = 0
    while length := name[offset]:
        labels.append(name[offset + 1 : offset + 1 + length])
        offset += 1 + length
    return labels


def relative_to(name: bytes, origin: bytes) -> bytes | None:
    """Return `name` relative to `origin`, or None if it is not at or below `origin`. Case is significant.

    A suffix comparison isn't enough, because the match could start in the middle of a label. For example, the
    character "4" has the byte value 52, so it could be mistaken for the length byte of a 52-character label.
    """
    if not name.endswith(origin):
        return None
    boundary = len(name) - len(origin)
    offset = 0
    while offset < boundary:
        offset += 1 + name[offset]
    return name[:boundary] if offset == boundary else None


def parents(relative: bytes) -> list[bytes]:
    """Return the ancestors of a relative name, from its parent up to the apex `b""`."""
    ancestors = []
    offset = 0
    while offset < len(relative):
        offset += 1 + relative[offset]
        ancestors.append(relative[offset:])
    return ancestors


def name_from_text(text: str) -> bytes:
    """Convert a name from presentation format (RFC 1035 §5.1) to wire format. It is treated as absolute.

    Raises `DnsWireError`.
    """
    if text in (".", ""):
        return ROOT
    octets = text.encode("utf-8", "surrogateescape")
    if octets.isalnum() and len(octets) <= DNS_LABEL_BYTES:  # Most names in a zone file are one plain label.
        return OCTETS[len(octets)] + octets + ROOT
    parts = []
    labels = _unescape_labels(octets, text) if "\\" in text else octets.removesuffix(b".").split(b".")
    for label in labels:
        if not 0 < len(label) <= DNS_LABEL_BYTES:
            raise DnsWireError(f"the name {text!r} has a label that is empty or longer than 63 octets")
        parts.append(OCTETS[len(label)])
        parts.append(label)
    wire = b"".join(parts)
    if len(wire) >= DNS_NAME_BYTES:
        raise DnsWireError(f"the name {text!r} is longer than 255 octets")
    return wire + ROOT


def _unescape_labels(octets: bytes, text: str) -> Iterator[bytes]:
    """Yield the labels of a name, decoding the escapes \\DDD (a decimal byte value) and \\X (a literal X)."""
    label = bytearray()
    for character in _CHARACTER.findall(octets):
        is_decimal_escape = len(character) == len(rb"\DDD")
        octet = int(character[1:]) if is_decimal_escape else character[-1]
        if character == b"\\" or octet > 255:
            raise DnsWireError(f"invalid escape sequence in the name {text!r}")
        if character == b".":
            yield bytes(label)
            label.clear()
        else:
            label.append(octet)
    if label:
        yield bytes(label)


def escapes(special: str) -> dict[int, str]:
    """Build a `str.translate` table for presentation format.

    It escapes spaces and unprintable bytes as \\DDD, and the characters in `special` as \\X.
    """
    unprintable = {octet: f"\\{octet:03d}" for octet in range(256) if not 0x20 < octet < 0x7F}
    return unprintable | {ord(character): "\\" + character for character in special}


_NAME_ESCAPES: Final = escapes('."\\();@$')


def name_to_text(name: bytes) -> str:
    """Convert a name to presentation format, with a trailing dot."""
    return ".".join([_label_to_text(label) for label in split_labels(name)]) + "."


def _label_to_text(label: bytes) -> str:
    text = label.decode("latin-1")
    return text if label.isalnum() else text.translate(_NAME_ESCAPES)
