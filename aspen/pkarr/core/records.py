"""Converts between a packet's DNS message, records in text form, and the addresses of an iroh endpoint.

The text form of a record is `owner [TTL] [IN] type rdata`. Owner names are relative to the public key that
signs the packet, for example `_iroh`, `foo.bar`, or `@` for the key itself. In the DNS message, each name
ends in that key, encoded in z-base-32. Lines copied from dig work too, because any labels after the key (the
pkarr origin) are removed.

iroh publishes an endpoint's addresses as TXT records at `_iroh.<key>`. Each record has one attribute:
`relay=<URL>`, `addr=<ip:port>` or `user-data=<text>`. This module ignores unknown attributes and invalid
addresses when reading. It must never write other attributes, because iroh would reject the whole packet.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Self

from aspen.base.addresses import split_host_port
from aspen.base.limits import DNS_LABEL_BYTES, PKARR_PACKET_BYTES
from aspen.base.z32 import encode_key
from aspen.dns.text import presentation
from aspen.dns.text.tokens import WORD, is_quoted, parse_name, quote_string
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.message import (
    CLASS_IN,
    CNAME,
    OPT,
    TXT,
    WireRecord,
    is_data_type,
    read_records,
    uncompressed_rdata,
    validate_message,
)
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text
from aspen.dns.wire.rdata import NAME, read_rdata
from aspen.errors import DnsWireError, InputError, PacketError
from aspen.identity import Address, format_address
from aspen.pkarr.core.packet import SignedPacket

DEFAULT_TTL: Final = 30
TTL_MAX: Final = 2**31 - 1
"""The highest valid TTL (RFC 2181 §8)."""

_HEADER: Final = struct.Struct(">HHHHHH")
_RR_FIXED: Final = struct.Struct(">HHI")
_RESPONSE_AUTHORITATIVE: Final = 0x8400
_POINTER_MARK: Final = 0xC000
_POINTER_MAX_OFFSET: Final = 0x3FFF
_UINT16_MAX: Final = 0xFFFF
_ALL_SECTIONS: Final = 3  # answer, authority and additional
_CLASSES: Final = {1: "IN", 3: "CH", 4: "HS"}


class PkarrRecord(NamedTuple):
    """A record ready to be written into a message."""

    owner: bytes
    rrtype: int
    ttl: int
    rdata: bytes


def build_message(public_key: bytes, records: Iterable[str], *, default_ttl: int = DEFAULT_TTL) -> bytes:
    """Build the DNS message that publishes `records` under a key.

    Raises `InputError` if a record is invalid or the records don't fit into a packet.
    """
    zone_label = encode_key(public_key).encode()
    zone = bytes((len(zone_label),)) + zone_label + ROOT
    unique: dict[tuple[bytes, int, bytes], PkarrRecord] = {}
    for text in records:
        try:
            record = parse_record(text, zone, default_ttl)
        except InputError as error:
            raise InputError(f"in the record {text!r}: {error}") from None
        unique.setdefault((record.owner, record.rrtype, record.rdata), record)
    answers = list(unique.values())
    for alias in (record for record in answers if record.rrtype == CNAME):
        if sum(record.owner == alias.owner for record in answers) > 1:  # RFC 1034 §3.6.2
            raise InputError(
                f"{name_to_text(alias.owner)} has a CNAME and other records, which is not allowed"
            )
    message = _write_message(answers)
    if len(message) > PKARR_PACKET_BYTES:
        raise InputError(
            f"the records take {len(message)} bytes; at most {PKARR_PACKET_BYTES} fit into a packet"
        )
    try:
        validate_message(message)
    except DnsWireError as error:
        raise InputError(f"the records don't form a valid DNS message: {error}") from None
    return message


def parse_record(text: str, zone: bytes, default_ttl: int) -> PkarrRecord:
    """Parse one record. Its owner is relative to `zone`, a name in wire format. Raises `InputError`."""
    matches = list(WORD.finditer(text))
    words = [match.group() for match in matches]
    if len(words) < 2:
        raise InputError("expected a record of the form: owner [TTL] [IN] type rdata")
    owner = _parse_owner(words[0], zone)
    position = 1
    ttl = None
    has_class = False
    while position < len(words):  # The TTL and the class may appear in either order.
        word = words[position]
        if ttl is None and word.isascii() and word.isdigit():
            ttl = int(word)
        elif not has_class and word.upper() == "IN":
            has_class = True
        elif word.upper() in ("CH", "HS", "CS"):
            raise InputError(f"the class {word.upper()} can't be published; omit the class or use IN")
        else:
            break
        position += 1
    if position == len(words):
        raise InputError("the type is missing")
    ttl = default_ttl if ttl is None else ttl
    if not 0 <= ttl <= TTL_MAX:
        raise InputError(f"the TTL must be 0 to {TTL_MAX} seconds, not {ttl}")
    if is_quoted(words[position]):
        raise InputError(f"the type is missing before {words[position]}")
    rrtype = presentation.type_number(words[position])
    data = split_user_data(rrtype, text[matches[position].end() :])
    return PkarrRecord(owner, rrtype, ttl, presentation.parse_rdata(rrtype, data, zone))


def format_message(message: bytes) -> list[str]:
    """Format the records of a DNS message as dig does, one per line.

    Raises `DnsWireError` if the message is invalid.
    """
    validate_message(message)
    records = (record for record in read_records(message, _ALL_SECTIONS) if record.rrtype != OPT)
    return [_format_record(record, uncompressed_rdata(message, record)) for record in records]


def format_answers(message: bytes) -> Iterator[str]:
    """Format the answers of a valid message, with spaces between their fields."""
    for record in read_records(message):
        yield _format_record(record, uncompressed_rdata(message, record)).replace("\t", " ")


def verify_packet(public_key: bytes, payload_untrusted: bytes) -> SignedPacket:
    """Check everything that a relay requires of a packet itself. Raises `PacketError`."""
    packet = SignedPacket(public_key, payload_untrusted)
    check_answers(packet.message, packet.record_types)
    return packet


def check_answers(message: bytes, record_types: set[int]) -> None:
    """Raise `PacketError` if the RDATA of any answer is malformed for its type.

    Many DNS clients discard a whole response because of one malformed record. `message` must have passed
    `validate_message`, which also returns its `record_types`.
    """
    if record_types <= presentation.FULLY_PARSED_TYPES:
        return  # `validate_message` has already checked these types.
    for record in read_records(message):
        if record.rrclass == CLASS_IN and is_data_type(record.rrtype):
            rdata = uncompressed_rdata(message, record)
            try:
                presentation.check_rdata(record.rrtype, rdata)
            except InputError as error:
                line = _format_record(record, rdata).replace("\t", " ")
                raise PacketError("dns", f"DNS clients can't read the record `{line}`: {error}") from None


def _format_record(record: WireRecord, rdata: bytes) -> str:
    rrclass = _CLASSES.get(record.rrclass, f"CLASS{record.rrclass}")
    owner = name_to_text(record.owner)
    rrtype = presentation.type_name(record.rrtype)
    return f"{owner}\t{record.ttl}\t{rrclass}\t{rrtype}\t{presentation.format_rdata(record.rrtype, rdata)}"


def _parse_owner(text: str, zone: bytes) -> bytes:
    """Return the lower-cased owner name in wire format, without any labels that follow the key."""
    # Look for the key among the name's labels, as if the name were absolute.
    absolute = parse_name(text if text == "@" or text.endswith(".") else text + ".", zone)
    lowercased = absolute.lower()
    zone_label = zone.removesuffix(ROOT)
    for start in label_offsets(lowercased)[:-1]:  # all labels but the root
        if lowercased[start : start + len(zone_label)] == zone_label:
            return lowercased[:start] + zone
    if text.endswith("."):
        raise InputError(f"the name {text} is not under the key; omit the final dot to make it relative")
    return parse_name(text, zone).lower()


def _write_message(records: list[PkarrRecord]) -> bytes:
    """Encode records as a DNS message. Names are compressed (RFC 1035 §4.1.4) to fit into 1000 bytes."""
    # The mask keeps `pack` from failing on over 65,535 records. The caller rejects such a message as too big.
    answer_count = len(records) & _UINT16_MAX
    # The header has ID 0, and all sections but the answer section are empty.
    message = bytearray(_HEADER.pack(0, _RESPONSE_AUTHORITATIVE, 0, answer_count, 0, 0))
    name_offsets: dict[bytes, int] = {}
    for record in records:
        message += _compress_name(record.owner, len(message), name_offsets)
        # The last two bytes are a placeholder for RDLENGTH.
        message += _RR_FIXED.pack(record.rrtype, CLASS_IN, record.ttl) + b"\0\0"
        start = len(message)
        for kind, octets in read_rdata(record.rdata, record.rrtype, 0, len(record.rdata)):
            message += _compress_name(octets, len(message), name_offsets) if kind == NAME else octets
        length = len(message) - start
        if length > _UINT16_MAX:
            raise InputError(
                f"a {presentation.type_name(record.rrtype)} record of {length} bytes is too large"
            )
        message[start - 2 : start] = length.to_bytes(2, "big")
    return bytes(message)


def _compress_name(name: bytes, position: int, name_offsets: dict[bytes, int]) -> bytes:
    """Compress a name that will be written at `position` in the message.

    `name_offsets` maps the suffixes of earlier names to their offsets. This name's suffixes are added to it.
    """
    for offset in label_offsets(name)[:-1]:  # all labels but the root
        suffix = name[offset:].lower()
        if suffix in name_offsets:
            return name[:offset] + (_POINTER_MARK | name_offsets[suffix]).to_bytes(2, "big")
        if position + offset <= _POINTER_MAX_OFFSET:
            name_offsets[suffix] = position + offset
    return name


assert len(encode_key(bytes(32))) <= DNS_LABEL_BYTES  # A key must fit into one label.


LABEL: Final = "_iroh"


class EndpointInfo(NamedTuple):
    """The addresses that an iroh endpoint advertises."""

    addresses: tuple[Address, ...] = ()
    relay_urls: tuple[str, ...] = ()
    user_data: str | None = None

    def records(self) -> list[str]:
        """Return the endpoint's TXT records in the text form that `build_message` accepts."""
        attributes = [f"relay={url}" for url in self.relay_urls]
        attributes += [f"addr={format_address(address)}" for address in self.addresses]
        if self.user_data is not None:
            attributes.append(f"user-data={self.user_data}")
        return [f"{LABEL} TXT {quote_string(text.encode())}" for text in attributes]

    @classmethod
    def of_attributes(cls, texts_untrusted: Iterable[str]) -> Self:
        """Parse the `name=value` attributes from the TXT records at `_iroh.<key>`."""
        # Dictionaries serve as ordered sets.
        addresses: dict[Address, None] = {}
        relay_urls: dict[str, None] = {}
        user_data = None
        for text in texts_untrusted:
            name, _, value = text.partition("=")
            if name == "relay":
                relay_urls[value] = None
            elif name == "user-data":
                user_data = value
            elif name == "addr" and (address := parse_address(value)) is not None:
                addresses[address] = None
        return cls(tuple(addresses), tuple(relay_urls), user_data)

    @classmethod
    def of_packet(cls, packet: SignedPacket) -> Self:
        return cls.of_attributes(texts_at(packet.message, f"{LABEL}.{encode_key(packet.public_key)}"))


def texts_at(message: bytes, name: str) -> Sequence[str]:
    """Return the text of each TXT record for `name` in the answer section of a valid message.

    The character strings of each record are concatenated. Labels of `name` can't contain escaped dots.
    """
    owner = b"".join(bytes((len(label),)) + label.encode() for label in name.split(".")) + b"\0"
    texts = []
    for record in read_records(message):
        if record.rrtype == TXT and record.rrclass == CLASS_IN and record.owner.lower() == owner.lower():
            texts.append(b"".join(txt_strings(message, record)).decode("utf-8", "replace"))
    return texts


def parse_address(text_untrusted: str) -> Address | None:
    """Parse an address such as `192.0.2.1:7300` or `[2001:db8::1]:7300`. Return None if it is invalid."""
    host, port = split_host_port(text_untrusted) or ("", 0)
    try:
        return str(ipaddress.ip_address(host)), port
    except ValueError:
        return None


def txt_strings(message: bytes, record: WireRecord) -> Iterator[bytes]:
    """Yield the character strings of a TXT record in a valid message."""
    rdata = message[record.rdata_start : record.rdata_end]
    while rdata:
        end = 1 + rdata[0]  # Each string is prefixed with its length.
        yield rdata[1:end]
        rdata = rdata[end:]
