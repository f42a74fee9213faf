"""The records of a packet: as lines that dig prints, as its DNS message, and as an iroh endpoint's addresses.

A line is `owner [TTL] [IN] type rdata`. Owners are relative to the key: `_iroh`, `foo.bar`, `@` for the key
itself. In the message, the key's z-base-32 is their top-level domain. A line copied from dig works too:
labels behind the key's, which are the origin of the server asked, are removed.

iroh publishes an endpoint (its `endpoint_info`) as TXT records at `_iroh.<key>`, with one attribute each:
`relay=<URL>`, `addr=<ip:port>` and `user-data=<text>`. Unknown attributes and invalid addresses are ignored
here. iroh itself rejects a packet that has an unknown attribute, so no others may be written.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Self

from aspen.base.z32 import encode_key
from aspen.dns.text import presentation
from aspen.dns.text.tokens import WORD, is_quoted, parse_name, quote_string
from aspen.dns.text.user_input import typed_words
from aspen.dns.wire.message import (
    CLASS_IN,
    CNAME,
    OPT,
    TXT,
    RecordView,
    is_data_type,
    rdata_of,
    read_records,
    validate_message,
)
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text
from aspen.dns.wire.rdata import NAME, read_rdata
from aspen.errors import DnsWireError, InputError, PacketError
from aspen.identity import Address, format_address
from aspen.limits import DNS_LABEL_BYTES, PKARR_PACKET_BYTES
from aspen.pkarr.core.packet import SignedPacket

DEFAULT_TTL: Final = 30
TTL_MAX: Final = 2**31 - 1
"""RFC 2181 §8."""

_HEADER: Final = struct.Struct(">HHHHHH")
_RR_FIXED: Final = struct.Struct(">HHI")
_RESPONSE_AUTHORITATIVE: Final = 0x8400
_POINTER_MARK: Final = 0xC000
_POINTER_REACH: Final = 0x3FFF
_CLASSES: Final = {1: "IN", 3: "CH", 4: "HS"}


class PkarrRecord(NamedTuple):
    """A record ready to be written into a message."""

    owner: bytes
    rrtype: int
    ttl: int
    rdata: bytes


def build_message(public_key: bytes, records: Iterable[str], *, default_ttl: int = DEFAULT_TTL) -> bytes:
    """The DNS message that publishes `records` under a key.

    Raises `InputError` that names the record and what is wrong with it.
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
                f"{name_to_text(alias.owner)} has a CNAME and other records; an alias stands alone"
            )
    message = _write_message(answers)
    if len(message) > PKARR_PACKET_BYTES:
        raise InputError(
            f"the records take {len(message)} bytes; at most {PKARR_PACKET_BYTES} fit into a packet"
        )
    try:
        validate_message(message)
    except DnsWireError as error:
        raise InputError(f"the records make no valid DNS message: {error}") from None
    return message


def parse_record(text: str, zone: bytes, default_ttl: int) -> PkarrRecord:
    """Parse one line. Owners are relative to the wire name `zone`. Raises `InputError`."""
    found = list(WORD.finditer(text))
    words = [match.group() for match in found]
    if len(words) < 2:
        raise InputError("a record is: owner [TTL] [IN] type rdata")
    owner = _owner(words[0], zone)
    position = 1
    ttl = None
    has_class = False
    while position < len(words):  # TTL and class in either order
        word = words[position]
        if ttl is None and word.isascii() and word.isdigit():
            ttl = int(word)
        elif not has_class and word.upper() == "IN":
            has_class = True
        elif word.upper() in ("CH", "HS", "CS"):
            raise InputError(f"the class {word.upper()} can't be published; leave it out, or write IN")
        else:
            break
        position += 1
    if position == len(words):
        raise InputError("the type is missing")
    ttl = default_ttl if ttl is None else ttl
    if not 0 <= ttl <= TTL_MAX:
        raise InputError(f"a TTL is 0 to {TTL_MAX} seconds, not {ttl}")
    if is_quoted(words[position]):
        raise InputError(f"the type is missing before {words[position]}")
    rrtype = presentation.type_number(words[position])
    data = typed_words(rrtype, text[found[position].end() :])
    return PkarrRecord(owner, rrtype, ttl, presentation.parse_rdata(rrtype, data, zone))


def format_message(message: bytes) -> list[str]:
    """The records of a valid DNS message, one line each, as dig prints them.

    Raises `DnsWireError` if it isn't one.
    """
    validate_message(message)
    records = (record for record in read_records(message, 3) if record.rrtype != OPT)
    return [_line(record, rdata_of(message, record)) for record in records]


def check_answers(message: bytes, record_types: set[int]) -> None:
    """Check that the RDATA of each answer in a valid message fits its type: many DNS clients drop a whole
    answer for one malformed record. `record_types` are the types in the message. Raises `PacketError`."""
    if record_types <= presentation.CHECKED_BY_FORM:
        return
    for record in read_records(message):
        if record.rrclass == CLASS_IN and is_data_type(record.rrtype):
            rdata = rdata_of(message, record)
            try:
                presentation.check_rdata(record.rrtype, rdata)
            except InputError as error:
                shown = _line(record, rdata).replace("\t", " ")
                raise PacketError("dns", f"DNS clients can't read the record `{shown}`: {error}") from None


def _line(record: RecordView, rdata: bytes) -> str:
    rrclass = _CLASSES.get(record.rrclass, f"CLASS{record.rrclass}")
    owner, kind = name_to_text(record.owner), presentation.type_name(record.rrtype)
    return f"{owner}\t{record.ttl}\t{rrclass}\t{kind}\t{presentation.format_rdata(record.rrtype, rdata)}"


def _owner(text: str, zone: bytes) -> bytes:
    absolute = parse_name(text if text == "@" or text.endswith(".") else text + ".", zone)
    folded = absolute.lower()
    zone_label = zone[:-1]
    for start in label_offsets(folded)[:-1]:
        if folded[start : start + len(zone_label)] == zone_label:
            return folded[:start] + zone
    if text.endswith("."):
        raise InputError(f"the name {text} is not under the key; without its final dot it will be put there")
    return parse_name(text, zone).lower()


def _write_message(records: list[PkarrRecord]) -> bytes:
    """With compressed names (RFC 1035 §4.1.4), since a packet may have only 1000 bytes."""
    message = bytearray(_HEADER.pack(0, _RESPONSE_AUTHORITATIVE, 0, len(records) & 0xFFFF, 0, 0))
    places: dict[bytes, int] = {}
    for record in records:
        message += _compressed(record.owner, len(message), places)
        message += _RR_FIXED.pack(record.rrtype, CLASS_IN, record.ttl) + b"\0\0"
        start = len(message)
        for kind, octets in read_rdata(record.rdata, record.rrtype, 0, len(record.rdata)):
            message += _compressed(octets, len(message), places) if kind == NAME else octets
        if (length := len(message) - start) > 0xFFFF:
            raise InputError(f"a {presentation.type_name(record.rrtype)} record of {length} bytes")
        message[start - 2 : start] = length.to_bytes(2, "big")
    return bytes(message)


def _compressed(name: bytes, at: int, places: dict[bytes, int]) -> bytes:
    """A name for this offset of a message. `places` has the offsets of earlier names, and gets its own."""
    for offset in label_offsets(name)[:-1]:
        suffix = name[offset:].lower()
        if suffix in places:
            return name[:offset] + (_POINTER_MARK | places[suffix]).to_bytes(2, "big")
        if at + offset <= _POINTER_REACH:
            places[suffix] = at + offset
    return name


assert len(encode_key(bytes(32))) <= DNS_LABEL_BYTES  # a key fits into one label


LABEL: Final = "_iroh"


class EndpointInfo(NamedTuple):
    """How an endpoint can be reached, according to itself."""

    addresses: tuple[Address, ...] = ()
    relay_urls: tuple[str, ...] = ()
    user_data: str | None = None

    def records(self) -> list[str]:
        """Its records, for `build_message`."""
        attributes = [f"relay={url}" for url in self.relay_urls]
        attributes += [f"addr={format_address(address)}" for address in self.addresses]
        if self.user_data is not None:
            attributes.append(f"user-data={self.user_data}")
        return [f"{LABEL} TXT {quote_string(text.encode())}" for text in attributes]

    @classmethod
    def of_attributes(cls, texts_untrusted: Iterable[str]) -> Self:
        """From the texts at `_iroh`."""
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
    """The TXT records at a name in the answers of a valid message, the strings of each record joined. No
    label of the name may contain a dot."""
    wanted = b"".join(bytes((len(label),)) + label.encode() for label in name.split(".")) + b"\0"
    texts = []
    for record in read_records(message):
        if record.rrtype == TXT and record.rrclass == CLASS_IN and record.owner.lower() == wanted.lower():
            texts.append(b"".join(strings_of(message, record)).decode("utf-8", "replace"))
    return texts


def parse_address(text_untrusted: str) -> Address | None:
    """`192.0.2.1:7300` or `[2001:db8::1]:7300`; None if it is neither."""
    host, colon, port = text_untrusted.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        return None
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return None
    if not colon or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        return None
    return str(ip), int(port)


def strings_of(message: bytes, record: RecordView) -> Iterator[bytes]:
    """The character strings of a TXT record in a valid message."""
    rdata = message[record.rdata_start : record.rdata_end]
    while rdata:
        yield rdata[1 : 1 + rdata[0]]
        rdata = rdata[1 + rdata[0] :]
