"""Domain names on the wire (RFC 1035 §3.1, §4.1.4; case RFC 4343).

A name here is `bytes` in uncompressed wire form: length octet and label, repeated, up to the
root's zero octet. Folding a whole wire name with `bytes.lower()` is safe, because length octets
are at most 63 and so never look like the letters A–Z.

A *relative* name is the leading labels of a name without what comes below it in the tree (the
origin or the key's label): the same bytes, without a closing zero octet; `b""` is the apex.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from aspen.errors import DnsWireError
from aspen.limits.format import DNS_LABEL_BYTES, DNS_NAME_BYTES, DNS_NAME_POINTERS

ROOT: Final = b"\x00"
HEADER_BYTES: Final = 12
"""Names begin after the message header, so no pointer may lead into it."""

_POINTER_MARK: Final = 0xC0
_CHARACTER: Final = re.compile(rb"\\\d{3}|\\\D|.", re.DOTALL)


def read_name(message_untrusted: bytes, offset: int) -> tuple[bytes, int]:
    """The uncompressed name at `offset`, and the offset after it. Case is kept.

    Every pointer must lead to before the run of labels it ends: so the runs' starts fall strictly
    and reading ends, whatever the bytes. Raises `DnsWireError`.
    """
    message = message_untrusted
    run, after, pointers = offset, -1, 0
    name = b""
    try:
        while (length := message[offset]) != 0:
            if length <= DNS_LABEL_BYTES:
                offset += 1 + length
                continue
            if length < _POINTER_MARK:
                raise DnsWireError("a label of a reserved type")
            name += message[run:offset]
            target = (length & 0x3F) << 8 | message[offset + 1]
            if after < 0:
                after = offset + 2
            pointers += 1
            if not HEADER_BYTES <= target < run or pointers > DNS_NAME_POINTERS:
                raise DnsWireError("a compression pointer that doesn't lead strictly backwards")
            if len(name) >= DNS_NAME_BYTES:
                raise DnsWireError("a name longer than 255 octets")
            run = offset = target
    except IndexError:
        raise DnsWireError("a name runs past the end of the message") from None
    name += message[run : offset + 1]
    if len(name) > DNS_NAME_BYTES:
        raise DnsWireError("a name longer than 255 octets")
    return name, after if after >= 0 else offset + 1


def read_rdata_name(rdata_untrusted: bytes, offset: int) -> tuple[bytes, int]:
    """As `read_name`, in RDATA that is outside a message."""
    name, end = read_name(bytes(HEADER_BYTES) + rdata_untrusted, HEADER_BYTES + offset)
    return name, end - HEADER_BYTES


def skip_name(message_untrusted: bytes, offset: int) -> int:
    """The offset after the name at `offset`; where a pointer leads isn't looked at. Raises `IndexError` if
    the message ends in the name."""
    while (length := message_untrusted[offset]) != 0:
        if length >= _POINTER_MARK:
            return offset + 2
        offset += 1 + length
    return offset + 1


def label_offsets(name: bytes) -> list[int]:
    """Where each label of a wire name begins, the root's zero octet included."""
    offsets = [0]
    offset = 0
    while name[offset]:
        offset += 1 + name[offset]
        offsets.append(offset)
    return offsets


def labels_of(name: bytes) -> list[bytes]:
    """The labels of a wire name without their lengths; the root has none."""
    return [name[at + 1 : at + 1 + name[at]] for at in label_offsets(name)[:-1]]


def relative_to(name: bytes, origin: bytes) -> bytes | None:
    """The labels of `name` before `origin`, both wire names of one case; None if it isn't below it.

    Comparing ends alone won't do: the octets of an origin may also end a longer label, whose text
    happens to hold them (a label's length of 52 is the character "4").
    """
    if not name.endswith(origin):
        return None
    boundary = len(name) - len(origin)
    offset = 0
    while offset < boundary:
        offset += 1 + name[offset]
    return name[:boundary] if offset == boundary else None


def parents(relative: bytes) -> list[bytes]:
    """The relative names above a relative name, nearest first, the apex `b""` last."""
    above = []
    offset = 0
    while offset < len(relative):
        offset += 1 + relative[offset]
        above.append(relative[offset:])
    return above


def name_from_text(text: str) -> bytes:
    """The wire name for a name in master-file spelling (RFC 1035 §5.1), always taken as absolute.

    Raises `DnsWireError`.
    """
    if text in (".", ""):
        return ROOT
    octets = text.encode("utf-8", "surrogateescape")
    wire = bytearray()
    for label in _unescaped(octets, text) if "\\" in text else octets.removesuffix(b".").split(b"."):
        if not 0 < len(label) <= DNS_LABEL_BYTES:
            raise DnsWireError(f"the name {text!r} has a label that is empty or longer than 63 octets")
        wire.append(len(label))
        wire += label
    if len(wire) >= DNS_NAME_BYTES:
        raise DnsWireError(f"the name {text!r} is longer than 255 octets")
    return bytes(wire) + ROOT


def _unescaped(octets: bytes, text: str) -> Iterator[bytes]:
    """The labels of a name with escapes: \\DDD is an octet in decimal, \\X is X itself."""
    label = bytearray()
    for character in _CHARACTER.findall(octets):
        octet = int(character[1:]) if len(character) == 4 else character[-1]
        if character == b"\\" or octet > 255:
            raise DnsWireError(f"a bad escape in the name {text!r}")
        if character == b".":
            yield bytes(label)
            label.clear()
        else:
            label.append(octet)
    if label:
        yield bytes(label)


def escapes(special: str) -> dict[int, str]:
    """A table for `str.translate`: \\DDD for blanks and unprintable octets, \\X for `special` characters."""
    unprintable = {octet: f"\\{octet:03d}" for octet in range(256) if not 0x20 < octet < 0x7F}
    return unprintable | {ord(character): "\\" + character for character in special}


_IN_NAMES: Final = escapes('."\\();@$')


def name_to_text(name: bytes) -> str:
    """The master-file spelling of a wire name, with its final dot."""
    return ".".join([label.decode("latin-1").translate(_IN_NAMES) for label in labels_of(name)]) + "."
