"""Dissects a relay payload into its fields, with the offset, value and any error of each.

`SignedPacket` stops at the first error. This module continues for as long as it can locate the next field, to
help users understand why a packet was rejected.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aspen.base.limits import PKARR_PACKET_BYTES
from aspen.base.z32 import decode_key
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import read_record
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name
from aspen.dns.wire.rdata import read_rdata
from aspen.errors import DnsWireError, IdentityError
from aspen.identity import verify
from aspen.pkarr.core.packet import MESSAGE_START, SIGNATURE_BYTES, TIMESTAMP_MAX_US, signable

_QUESTION_BYTES: Final = 4
_TIMESTAMP_BYTES: Final = 8
_SECTIONS: Final = ("question", "answer", "authority", "additional")
_CLASSES: Final = {1: "IN", 3: "CH", 4: "HS"}


class Field(NamedTuple):
    offset: int
    """The offset in the payload, in bytes."""
    size: int
    name: str
    value: str
    problem: str = ""
    """An error message, or "" if the field is valid."""


def explain(payload_untrusted: bytes, public_key: bytes | None = None) -> list[Field]:
    """Return all fields that can be located, in order. Malformed input never raises an exception.

    If `public_key` is omitted, the signature is verified against the key in the records' owner names.
    """
    payload = payload_untrusted
    if len(payload) < MESSAGE_START:
        truncated_field = "signature" if len(payload) < SIGNATURE_BYTES else "timestamp"
        reason = f"the payload is truncated at octet {len(payload)}, inside the {truncated_field}"
        return [Field(0, len(payload), "payload", f"{len(payload)} octets", reason)]
    timestamp_us = int.from_bytes(payload[SIGNATURE_BYTES:MESSAGE_START], "big")
    message = payload[MESSAGE_START:]
    message_fields, names = _explain_message(message)
    key = _infer_key(names) if public_key is None else public_key
    problem = ""
    if key is None:
        problem = "not verified: no key was given, and the record names don't identify one"
    elif not verify(key, signable(timestamp_us, message), payload[:SIGNATURE_BYTES]):
        signer = "the key in the record names" if public_key is None else "the given key"
        problem = f"the signature is not valid for this timestamp, this message and {signer}"
    fields = [Field(0, SIGNATURE_BYTES, "signature", payload[:SIGNATURE_BYTES].hex(), problem)]
    problem = "" if 0 < timestamp_us <= TIMESTAMP_MAX_US else "the timestamp must be between 1 and 2^63 - 1"
    timestamp = f"{timestamp_us} microseconds since 1970"
    fields.append(Field(SIGNATURE_BYTES, _TIMESTAMP_BYTES, "timestamp", timestamp, problem))
    problem = ""
    if len(message) > PKARR_PACKET_BYTES:
        problem = f"{len(message) - PKARR_PACKET_BYTES} octets more than the {PKARR_PACKET_BYTES} allowed"
    fields.append(Field(MESSAGE_START, len(message), "message", f"{len(message)} octets", problem))
    return fields + message_fields


def _infer_key(names: list[str]) -> bytes | None:
    """Return the public key that all `names` have as their last label, or None if there is no such key."""
    labels = {name.rstrip(".").rpartition(".")[2] for name in names}
    try:
        return decode_key(labels.pop()) if len(labels) == 1 else None
    except IdentityError:
        return None


def _explain_message(message: bytes) -> tuple[list[Field], list[str]]:
    """Return the fields of a DNS message and the owner names of its answers.

    The list ends at the first field that can't be read.
    """
    if len(message) < HEADER_BYTES:
        reason = f"the message is truncated at octet {len(message)}, inside the {HEADER_BYTES}-octet header"
        return [Field(MESSAGE_START, len(message), "header", message.hex(), reason)], []
    message_id, flags, *counts = struct.unpack_from(">6H", message)
    totals = [f"{name} {count}" for name, count in zip(("QD", "AN", "NS", "AR"), counts, strict=True)]
    value = f"id {message_id}, flags 0x{flags:04x}, {', '.join(totals)}"
    fields = [Field(MESSAGE_START, HEADER_BYTES, "header", value)]
    names: list[str] = []
    offset = HEADER_BYTES
    for section, count in zip(_SECTIONS, counts, strict=True):
        for position in range(count):
            title = f"{section} {position + 1} of {count}"
            try:
                field, offset, owner = _explain_entry(
                    message, offset, title, is_question=section == "question"
                )
            except DnsWireError as error:
                remaining = len(message) - offset
                reason = str(error) if remaining else "the message ends here"
                fields.append(
                    Field(MESSAGE_START + offset, remaining, title, f"{remaining} octets left", reason)
                )
                return fields, names
            fields.append(field)
            if owner:
                names.append(owner)
    if offset != len(message):
        remaining = len(message) - offset
        reason = "trailing octets after the end of the message"
        fields.append(Field(MESSAGE_START + offset, remaining, "rest", message[offset:].hex(), reason))
    return fields, names


def _explain_entry(message: bytes, offset: int, title: str, *, is_question: bool) -> tuple[Field, int, str]:
    """Parse one question or record. Raises `DnsWireError`.

    Return its field, the offset of the next entry, and the owner name if the entry is an answer.
    """
    if is_question:
        name, name_end = read_name(message, offset)
        end = name_end + _QUESTION_BYTES
        if end > len(message):
            raise DnsWireError("a question runs past the end of the message")
        rrtype = type_name(int.from_bytes(message[name_end : name_end + 2], "big"))
        value = f"{name_to_text(name)} {rrtype}"
        return Field(MESSAGE_START + offset, end - offset, title, value), end, ""
    record = read_record(message, offset)
    owner = name_to_text(record.owner)
    rrclass = _CLASSES.get(record.rrclass, f"CLASS{record.rrclass}")
    prefix = f"{owner} {record.ttl} {rrclass} {type_name(record.rrtype)}"
    payload_offset = MESSAGE_START + offset
    size = record.rdata_end - offset
    try:
        parts = read_rdata(message, record.rrtype, record.rdata_start, record.rdata_end)
    except DnsWireError as error:
        rdata = f"\\# {record.rdata_end - record.rdata_start} …"  # the generic notation of RFC 3597
        problem = f"{error} (RDATA at octet {MESSAGE_START + record.rdata_start})"
        return Field(payload_offset, size, title, f"{prefix} {rdata}", problem), record.rdata_end, owner
    rdata = format_rdata(record.rrtype, b"".join(octets for _, octets in parts))
    answer_owner = owner if title.startswith("answer") else ""
    return Field(payload_offset, size, title, f"{prefix} {rdata}"), record.rdata_end, answer_owner
