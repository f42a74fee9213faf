"""The pipeline that answers a query, for all transports (RFC 1034 §4.3.1).

`answer` shows every step: header → opcode → question → EDNS → client → class → type → source of the data →
lookup → sections, cut to size. It gets the message and a view of the data, and returns the reply, or None for
a message that must not be answered, such as an answer. For no input does it raise, or exceed the size that
the client can receive.

A `Reply` may have conditions: it may be valid for this client only, or the caller must first wait for a read
barrier and then call `answer` again.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from aspen.dns.answer.lookup import KeySource, Resolution, View, find_in_packet, locate, packet_of, resolve
from aspen.dns.answer.packet_answers import Outcome, ReadyAnswer
from aspen.dns.answer.settings import Staleness
from aspen.dns.wire.message import (
    ANY,
    AXFR,
    CLASS_ANY,
    CLASS_CHAOS,
    CLASS_IN,
    COMPACT_OK,
    EDE_INVALID_DATA,
    EDE_INVALID_QUERY_TYPE,
    EDE_NO_REACHABLE_AUTHORITY,
    EDE_NOT_AUTHORITATIVE,
    EDE_NOT_READY,
    EDE_OTHER,
    EDE_PROHIBITED,
    EDE_SIGNATURE_EXPIRED,
    EDE_STALE_ANSWER,
    EDE_STALE_NXDOMAIN,
    FLAG_AA,
    FLAG_QR,
    FLAG_TC,
    IXFR,
    META_QTYPES,
    NSID_OPTION,
    NXNAME,
    OPCODE_MASK,
    TXT,
    Edns,
    Query,
    Rcode,
    bare_reply,
    extended_error,
    find_opt,
    opt_record,
    option,
    parse_query,
    reply_header,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.networks import UNKNOWN
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.dns.zones.zone import Consistency
from aspen.errors import CannotSign, DnsWireError, NetworkError
from aspen.limits import DNS_TCP_MESSAGE_BYTES, DNS_UDP_EDNS_BYTES, DNS_UDP_PLAIN_BYTES

__all__ = ["DnsTransport", "Reply", "View", "answer", "servfail", "size_limit"]


class DnsTransport(Enum):
    """The transport, as far as the answer depends on it: datagrams or a stream."""

    UDP = 1
    TCP = 2


class Reply(NamedTuple):
    """A reply and its conditions."""

    message: bytes
    consistency: Consistency = "stale"
    """If it isn't `stale`: wait for such a read barrier, then answer again and send the new reply."""
    shared: bool = True
    """Whether it is valid for all clients, so that it may be cached."""


_VERSION_AT: Final = 6  # in an OPT record, before DO (RFC 6891 §6.1.3)
_EDE_PROHIBITED: Final = extended_error(EDE_PROHIBITED)
_EDE_NOT_OURS: Final = extended_error(EDE_NOT_AUTHORITATIVE)
_EDE_EXPIRED: Final = extended_error(EDE_SIGNATURE_EXPIRED)
_EDE_INVALID_DATA: Final = extended_error(EDE_INVALID_DATA)
_EDE_STALE: Final = extended_error(EDE_STALE_ANSWER)
_EDE_STALE_NXDOMAIN: Final = extended_error(EDE_STALE_NXDOMAIN)
_EDE_OUT_OF_TOUCH: Final = extended_error(EDE_NO_REACHABLE_AUTHORITY)
_EDE_NO_DATA: Final = extended_error(EDE_NOT_READY)
_EDE_NOT_LOOKED_UP: Final = extended_error(EDE_NO_REACHABLE_AUTHORITY, "the DHT couldn't be asked")
_EDE_NOT_SIGNED: Final = extended_error(EDE_OTHER, "this node can't open the key of the origin")
_EDE_INVALID_TYPE: Final = extended_error(EDE_INVALID_QUERY_TYPE)


def answer(
    query_untrusted: bytes, view: View, transport: DnsTransport, client: bytes = UNKNOWN
) -> Reply | None:
    """The reply with its conditions; None for a message that must not be answered. `client` is a packed
    address."""
    message = query_untrusted
    if not _is_answerable(message):
        return None
    if message[2] & OPCODE_MASK:
        return Reply(error_reply(message, Rcode.NOTIMP), shared=False)
    try:
        query = parse_query(message)
    except DnsWireError as error:
        return Reply(error_reply(message, error.rcode))
    if query.edns is not None and query.edns.version:
        # Not kept: of what is kept the header alone tells the response code, to the counters.
        return Reply(_bare(message, query, Rcode.BADVERS), shared=False)
    for_all = view.policy.clients is None
    if view.policy.clients is not None and client not in view.policy.clients:
        return Reply(_bare(message, query, Rcode.REFUSED, _EDE_PROHIBITED), shared=False)
    if query.qclass == CLASS_CHAOS:
        return Reply(_chaos(message, query, view), shared=for_all)
    if query.qclass not in (CLASS_IN, CLASS_ANY) or query.qtype in (AXFR, IXFR):
        return Reply(_bare(message, query, Rcode.REFUSED), shared=for_all)
    if query.qtype == NXNAME:  # RFC 9824 §3.5
        return Reply(_bare(message, query, Rcode.FORMERR, _EDE_INVALID_TYPE), shared=for_all)
    if query.qtype in META_QTYPES:
        return Reply(_bare(message, query, Rcode.NOTIMP), shared=for_all)
    source = locate(view, query.name, query.qtype)
    if view.status.staleness is not Staleness.FRESH:
        if view.status.staleness is Staleness.NO_DATA:  # any name may be in a zone that hasn't arrived
            return Reply(_bare(message, query, Rcode.SERVFAIL, _EDE_NO_DATA), shared=False)
        if view.status.staleness is Staleness.SILENT and source is not None:
            return Reply(_bare(message, query, Rcode.SERVFAIL, _EDE_OUT_OF_TOUCH), shared=for_all)
    if source is None:
        return Reply(_bare(message, query, Rcode.REFUSED, _EDE_NOT_OURS), shared=for_all)
    limit = size_limit(query.edns, transport)
    name, dnssec_ok, compact_ok = message[HEADER_BYTES : query.question_end - 4], False, False
    if query.edns is not None:
        dnssec_ok, compact_ok = query.edns.dnssec_ok, query.edns.compact_ok
    try:
        if isinstance(source, KeySource) and not (dnssec_ok and source.origin.name in view.online.zones):
            found = find_in_packet(packet_of(view, source.public_key), source, query.name, query.qtype)
            if found is not None and found.outcome is not Outcome.CNAME:
                return Reply(_write_found(message, query, view, source, found, limit), shared=for_all)
        view.online.begin(view.status.now_s, is_limited=transport is DnsTransport.UDP)
        resolution = resolve(view, name, query.qtype, client, dnssec_ok=dnssec_ok, compact_ok=compact_ok)
    except CannotSign:
        if transport is DnsTransport.TCP:
            return Reply(_bare(message, query, Rcode.SERVFAIL, _EDE_NOT_SIGNED), shared=False)
        reply = bare_reply(message, query.question_end, query.edns, Rcode.NOERROR, flags=FLAG_TC)
        return Reply(reply, shared=False)  # the client comes again by TCP
    except NetworkError:  # the key may have a packet
        return Reply(_bare(message, query, Rcode.SERVFAIL, _EDE_NOT_LOOKED_UP), shared=False)
    if resolution.forbidden:
        return Reply(_bare(message, query, Rcode.REFUSED, _EDE_PROHIBITED), shared=False)
    if resolution.expired:  # this node has been cut off for long: another one can answer
        reply = _bare(message, query, Rcode.SERVFAIL, _EDE_EXPIRED)
        return Reply(reply, shared=for_all and resolution.shared)
    if resolution.zone_expired:
        reply = _bare(message, query, Rcode.SERVFAIL, _EDE_INVALID_DATA)
        return Reply(reply, resolution.consistency, for_all)
    options = _options(query, view, resolution.rcode)
    reply = _write(message, query, resolution, options, limit)
    return Reply(reply, resolution.consistency, for_all and resolution.shared)


def servfail(query_untrusted: bytes) -> bytes | None:
    """The reply if the replica can't be read; None for a message that must not be answered."""
    return error_reply(query_untrusted, Rcode.SERVFAIL) if _is_answerable(query_untrusted) else None


def size_limit(edns: Edns | None, transport: DnsTransport) -> int:
    """The maximum size of the reply. For datagrams this is 512 octets, or the size in the client's EDNS
    record up to `DNS_UDP_EDNS_BYTES` (RFC 6891 §6.2.3; sizes below 512 count as 512)."""
    if transport is DnsTransport.TCP:
        return DNS_TCP_MESSAGE_BYTES
    if edns is None:
        return DNS_UDP_PLAIN_BYTES
    return min(max(edns.udp_bytes, DNS_UDP_PLAIN_BYTES), DNS_UDP_EDNS_BYTES)


def error_reply(message_untrusted: bytes, rcode: int) -> bytes:
    """The reply to a message whose sections can't be read: none but an OPT record, if the message has one
    (RFC 6891 §7), whatever is wrong with its options. `rcode` is BADVERS if its version is unknown."""
    message = message_untrusted
    opt, _, _ = find_opt(message)
    if not opt:
        return reply_header(message, rcode)
    if message[opt + _VERSION_AT]:
        rcode = Rcode.BADVERS
    edns = Edns(0, 0, dnssec_ok=message[opt + _VERSION_AT + 1] >= 0x80)
    return reply_header(message, rcode, counts=(0, 0, 0, 1)) + opt_record(edns, rcode)


def _bare(query_bytes: bytes, query: Query, rcode: Rcode, options: bytes = b"") -> bytes:
    return bare_reply(query_bytes, query.question_end, query.edns, rcode, options)


def _is_answerable(query_untrusted: bytes) -> bool:
    """False for a message that is too short for a header, or is a response. Two servers could otherwise
    answer each other for ever."""
    return len(query_untrusted) >= HEADER_BYTES and not query_untrusted[2] & FLAG_QR


def _chaos(query_bytes: bytes, query: Query, view: View) -> bytes:
    """The reply to a query for the server's identity (RFC 4892), or REFUSED."""
    text = view.policy.chaos.get(query.name)
    if text is None:
        return _bare(query_bytes, query, Rcode.REFUSED)
    resolution = Resolution()
    if query.qtype in (TXT, ANY):
        name = query_bytes[HEADER_BYTES : query.question_end - 4]
        resolution.answer.append(Records(name, TXT, 0, (text,), CLASS_CHAOS))
    return _write(query_bytes, query, resolution, b"", DNS_UDP_PLAIN_BYTES)


def _options(query: Query, view: View, rcode: Rcode) -> bytes:
    """The EDNS options of an answer about data."""
    edns = query.edns
    if edns is None:
        return b""
    options = b""
    if edns.options and view.policy.nsid and edns.option(NSID_OPTION) is not None:
        options = option(NSID_OPTION, view.policy.nsid)
    if view.status.staleness is Staleness.MARKED:
        options += _EDE_STALE_NXDOMAIN if rcode is Rcode.NXDOMAIN else _EDE_STALE
    return options


def _flags(query: Query, *, authoritative: bool) -> int:
    """AA, unless the class was ANY: such an answer is never authoritative (RFC 1035 §6.2)."""
    return FLAG_AA if authoritative and query.qclass == CLASS_IN else 0


def _write_found(
    query_bytes: bytes, query: Query, view: View, source: KeySource, ready: ReadyAnswer, limit: int
) -> bytes:
    """A reply from the prepared answers of a packet. If they don't fit, all are omitted and TC is set (RFC
    2181 §9)."""
    rcode = Rcode.NXDOMAIN if ready.outcome is Outcome.NXDOMAIN else Rcode.NOERROR
    flags = _flags(query, authoritative=True)
    question = query_bytes[HEADER_BYTES : query.question_end]
    additional = b"" if query.edns is None else opt_record(query.edns, rcode, _options(query, view, rcode))
    authority = b""
    if ready.outcome in (Outcome.NODATA, Outcome.NXDOMAIN):
        authority = source.origin.authority(HEADER_BYTES + source.origin_offset)
    counts = (1, ready.record_count, 1 if authority else 0, 1 if additional else 0)
    size = HEADER_BYTES + len(question) + len(ready.records) + len(authority) + len(additional)
    if size > limit:
        counts = (1, 0, 0, counts[3])
        return reply_header(query_bytes, rcode, flags | FLAG_TC, counts) + question + additional
    header = reply_header(query_bytes, rcode, flags, counts)
    return header + question + ready.records + authority + additional


def _write(query_bytes: bytes, query: Query, resolution: Resolution, options: bytes, limit: int) -> bytes:
    """The reply with as many complete RRsets as fit. TC is set if a required one is missing; only some
    additional records are optional (RFC 2181 §9, RFC 9471 §3)."""
    question = query_bytes[HEADER_BYTES : query.question_end]
    opt = b""
    if query.edns is not None:
        compact = COMPACT_OK if resolution.compact and query.edns.compact_ok else 0
        opt = opt_record(query.edns, resolution.rcode, options, compact)
    writer = ReplyWriter(question, limit - len(opt))
    flags = _flags(query, authoritative=resolution.authoritative)
    counts = [1, 0, 0, 1 if opt else 0]
    needed = ((1, resolution.answer), (2, resolution.authority), (3, resolution.glue))
    for section, records in ((section, records) for section, sets in needed for records in sets):
        if not writer.add(records):
            flags |= FLAG_TC
            break
        counts[section] += len(records.rdatas)
    else:
        for records in resolution.additional:
            if writer.add(records):
                counts[3] += len(records.rdatas)
    header = reply_header(query_bytes, resolution.rcode, flags, (counts[0], counts[1], counts[2], counts[3]))
    return header + writer.finish() + opt
