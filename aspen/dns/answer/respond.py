"""The pipeline that answers a DNS query, shared by all transports (RFC 1034 §4.3.1).

`answer` takes a message and its context. It checks the header, opcode, question, EDNS version, client
address, class and type, in that order. It then finds the source of the data, looks up the name, and writes as
much of the result as fits. No input makes it raise an exception or exceed the client's size limit.

Before all that, it selects the zones that the client sees (see `aspen.dns.answer.views`). The rest of the
pipeline doesn't know about views, so aliases and additional records always come from the same one.

The resulting `Reply` tells the caller whether the message may be cached for other clients. It also says
whether the zone requires consistent reads. In that case, the caller must wait for a read barrier and then
call `answer` again. A read barrier ensures that the replica has applied all committed changes.

For a client that may use forwarding, the pipeline stops at the first name that belongs to somebody else, and
the `Reply` names it. The pipeline never sets the RA flag, because its replies are cached for all clients.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.dns.answer.client_subnet import ClientSubnet, add_subnet, take_subnet
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    Resolution,
    Upstream,
    belongs_upstream,
    find_in_packet,
    find_rule,
    get_answer_block,
    locate,
    resolve,
)
from aspen.dns.answer.packet_answers import Outcome, PrecomputedAnswer
from aspen.dns.answer.settings import Staleness
from aspen.dns.answer.views import NO_VIEWS, Subnet, ViewTable
from aspen.dns.answer.withholding import Withholding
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
    FLAGS_OFFSET,
    IXFR,
    META_QTYPES,
    NSID_OPTION,
    NXNAME,
    OPCODE_MASK,
    OPT_DO_BIT,
    OPT_FLAGS_OFFSET,
    OPT_VERSION_OFFSET,
    QUESTION_FIXED_BYTES,
    SOA,
    TXT,
    Edns,
    Query,
    Rcode,
    bare_reply,
    expire_option,
    extended_error,
    find_opt,
    opt_record,
    option,
    parse_query,
    read_question,
    reply_header,
    wants_expire,
    wants_recursion,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.dns.zones.zone import Consistency, seconds_until_expiry
from aspen.errors import CannotSign, DnsWireError, NetworkError
from aspen.limits import DNS_TCP_MESSAGE_BYTES, DNS_UDP_EDNS_BYTES, DNS_UDP_LARGE_BYTES, DNS_UDP_PLAIN_BYTES

__all__ = ["AnswerContext", "DnsTransport", "Reply", "answer", "servfail", "size_limit"]


class DnsTransport(Enum):
    """The kind of transport, which determines the size limit. `TCP` stands for any stream transport."""

    UDP = 1
    TCP = 2


class Reply(NamedTuple):
    """A reply message and the conditions under which it may be used."""

    message: bytes
    consistency: Consistency = "stale"
    """The zone's read mode. For any mode but `stale`, wait for a read barrier and answer again."""
    is_cacheable: bool = True
    """True if the reply is valid for all clients with the same views, and may be cached."""
    upstream_name: bytes = b""
    """The lower-cased name, if any, that is left for a resolver. `message` has the aliases leading there."""
    omits_instances: bool = False
    """True if `message` is the truncated answer for a service."""
    subnet_option: bytes = b""
    """The query's encoded Client Subnet option, if that has selected the views."""
    upstream_rule: Rule | None = None
    """The forwarding rule for `upstream_name`, or None if that is left for the general resolvers."""


# Indexes into the four section counts of a header.
_ANSWER: Final = 1
_AUTHORITY: Final = 2
_ADDITIONAL: Final = 3

# Encoded Extended DNS Error options (RFC 8914).
_EDE_PROHIBITED: Final = extended_error(EDE_PROHIBITED)
_EDE_NOT_AUTHORITATIVE: Final = extended_error(EDE_NOT_AUTHORITATIVE)
_EDE_EXPIRED: Final = extended_error(EDE_SIGNATURE_EXPIRED)
_EDE_INVALID_DATA: Final = extended_error(EDE_INVALID_DATA)
_EDE_STALE: Final = extended_error(EDE_STALE_ANSWER)
_EDE_STALE_NXDOMAIN: Final = extended_error(EDE_STALE_NXDOMAIN)
_EDE_ISOLATED: Final = extended_error(EDE_NO_REACHABLE_AUTHORITY)
_EDE_NOT_READY: Final = extended_error(EDE_NOT_READY)
_EDE_BEHIND: Final = extended_error(EDE_NOT_READY, "this node is behind its cluster")
_EDE_DHT_FAILED: Final = extended_error(EDE_NO_REACHABLE_AUTHORITY, "the DHT lookup failed")
_EDE_CANNOT_SIGN: Final = extended_error(EDE_OTHER, "this node can't decrypt the origin's signing key")
_EDE_INVALID_TYPE: Final = extended_error(EDE_INVALID_QUERY_TYPE)


def answer(
    query_untrusted: bytes,
    context: AnswerContext,
    transport: DnsTransport,
    client: bytes = UNKNOWN_ADDRESS,
    cookie_bytes: int = 0,
    *,
    has_upstream: bool = False,
    is_large: bool = False,
    subnet: Subnet | None = None,
    key: bytes = b"",
) -> Reply | None:
    """Answer a query from `client`, a packed IP address.

    `cookie_bytes` is the size of the cookie that the caller will add to the reply. A reply for a service may
    fill the whole message, and leaves that much room. Other replies don't, because they may be cached.

    Set `has_upstream` if the query may be passed to a resolver. The caller must then check `upstream_name`.

    Set `is_large` to let a UDP reply have up to `DNS_UDP_LARGE_BYTES` (see `aspen.nameserver.large_replies`).

    `subnet` selects the views in place of `client`, and so does `key`, the name of the TSIG key with which
    the query was signed, if a view lists it. Without `subnet`, a trusted resolver's Client Subnet option is
    used and echoed. ACLs always apply to `client`.

    Return None if the message must be ignored because it is too short or is itself a response.
    """
    query = query_untrusted
    client_subnet = None
    if context.policy.subnet_clients is not None and subnet is None:
        try:
            client_subnet = take_subnet(context.policy, query, client)
        except DnsWireError as error:
            return Reply(error_reply(query, error.rcode), is_cacheable=False)
    if client_subnet is not None:
        query = client_subnet.stripped_query
        subnet = client_subnet.subnet
        cookie_bytes += len(client_subnet.encode())
    source = context.view_source
    table = NO_VIEWS if source is None else source.begin()
    try:
        context = context.seen_by(table.for_query(client, subnet, key))
        reply = _answer(query, context, transport, client, key, cookie_bytes, has_upstream, is_large)
    finally:
        if source is not None:
            source.end()
    if reply is None or client_subnet is None:
        return reply
    message = echo_subnet(reply.message, client_subnet, table, transport)
    return reply._replace(message=message, is_cacheable=False, subnet_option=client_subnet.encode())


def echo_subnet(
    reply: bytes, client_subnet: ClientSubnet, table: ViewTable, transport: DnsTransport
) -> bytes:
    """Add the Client Subnet option to a reply whose views were selected from `table`."""
    limit = size_limit(Edns(udp_bytes=client_subnet.udp_bytes, version=0, dnssec_ok=False), transport)
    return add_subnet(reply, client_subnet, table.scope_bits(client_subnet.subnet), limit)


def _answer(
    query_untrusted: bytes,
    context: AnswerContext,
    transport: DnsTransport,
    client: bytes,
    key: bytes,
    cookie_bytes: int,
    has_upstream: bool,
    is_large: bool,
) -> Reply | None:
    """Like `answer`, but `context` has the zones that the client sees."""
    message = query_untrusted
    if not _is_answerable(message):
        return None
    if message[FLAGS_OFFSET] & OPCODE_MASK:  # The opcode is not QUERY.
        return Reply(error_reply(message, Rcode.NOTIMP), is_cacheable=False)
    try:
        query = parse_query(message)
    except DnsWireError as error:
        return Reply(error_reply(message, error.rcode))
    if query.edns is not None and query.edns.version != 0:
        # Don't cache this reply. The metrics take the response code of a cached reply from its header, but
        # BADVERS is an extended code that doesn't fit there.
        return Reply(_empty_reply(message, query, Rcode.BADVERS), is_cacheable=False)
    is_shared = context.policy.allowed_clients is None  # With an ACL, the reply depends on the client.
    if context.policy.allowed_clients is not None and client not in context.policy.allowed_clients:
        return Reply(_empty_reply(message, query, Rcode.REFUSED, _EDE_PROHIBITED), is_cacheable=False)
    if query.qclass == CLASS_CHAOS:
        return Reply(_answer_chaos(message, query, context), is_cacheable=is_shared)
    if query.qclass not in (CLASS_IN, CLASS_ANY) or query.qtype in (AXFR, IXFR):
        return Reply(_empty_reply(message, query, Rcode.REFUSED), is_cacheable=is_shared)
    if query.qtype == NXNAME:  # RFC 9824 §3.5
        return Reply(_empty_reply(message, query, Rcode.FORMERR, _EDE_INVALID_TYPE), is_cacheable=is_shared)
    if query.qtype in META_QTYPES:
        return Reply(_empty_reply(message, query, Rcode.NOTIMP), is_cacheable=is_shared)
    source = locate(context, query.name, query.qtype)
    upstream = Upstream.IGNORE
    if context.policy.upstream_clients is not None and query.qclass == CLASS_IN and wants_recursion(message):
        upstream = Upstream.STOP if has_upstream else Upstream.AVOID_CACHING
        if source is None or belongs_upstream(context, source, query.name, query.qtype):
            if has_upstream and context.status.staleness is not Staleness.NO_DATA:
                reply = _empty_reply(message, query, Rcode.NOERROR, _nsid_option(query, context))
                rule = find_rule(context, query.name, query.qtype)
                return Reply(reply, is_cacheable=False, upstream_name=query.name, upstream_rule=rule)
            is_shared = False
    if context.status.staleness is not Staleness.FRESH:
        # Until the first sync completes, we can't tell whether we are authoritative for any name.
        if context.status.staleness is Staleness.NO_DATA:
            return Reply(_empty_reply(message, query, Rcode.SERVFAIL, _EDE_NOT_READY), is_cacheable=False)
        if context.status.staleness is Staleness.STALE_FAILING and source is not None:
            return Reply(_empty_reply(message, query, Rcode.SERVFAIL, _EDE_ISOLATED), is_cacheable=is_shared)
    if source is None:
        return Reply(
            _empty_reply(message, query, Rcode.REFUSED, _EDE_NOT_AUTHORITATIVE), is_cacheable=is_shared
        )

    limit = size_limit(query.edns, transport)
    if is_large and query.edns is not None:
        limit = min(query.edns.udp_bytes, DNS_UDP_LARGE_BYTES)
    name = message[HEADER_BYTES : query.question_end - QUESTION_FIXED_BYTES]
    dnssec_ok = query.edns is not None and query.edns.dnssec_ok
    compact_ok = query.edns is not None and query.edns.compact_ok
    try:
        # Most pkarr queries can be answered directly from the packet's precomputed answers, unless the reply
        # has to be signed or a zone governs the origin.
        if (
            isinstance(source, PacketLocation)
            and source.origin.governing_settings is None
            and not (dnssec_ok and source.origin.name in context.online.zones)
        ):
            stored = find_in_packet(
                get_answer_block(context, source.public_key), source, query.name, query.qtype
            )
            if stored is not None and stored.outcome is not Outcome.CNAME:
                return Reply(
                    _write_packet_reply(message, query, context, source, stored, limit),
                    is_cacheable=is_shared,
                )
        context.online.begin_answer(context.status.now_s, is_limited=transport is DnsTransport.UDP)
        resolution = resolve(
            context,
            name,
            query.qtype,
            client,
            key=key,
            dnssec_ok=dnssec_ok,
            compact_ok=compact_ok,
            limit=limit,
            upstream=upstream,
        )
    except CannotSign:
        if transport is DnsTransport.TCP:
            return Reply(_empty_reply(message, query, Rcode.SERVFAIL, _EDE_CANNOT_SIGN), is_cacheable=False)
        reply = bare_reply(message, query.question_end, query.edns, Rcode.NOERROR, flags=FLAG_TC)
        return Reply(reply, is_cacheable=False)  # TC makes the client retry over TCP.
    except NetworkError:  # The DHT lookup failed. The key may have a packet, so NXDOMAIN would be wrong.
        return Reply(_empty_reply(message, query, Rcode.SERVFAIL, _EDE_DHT_FAILED), is_cacheable=False)

    if resolution.forbidden:
        return Reply(_empty_reply(message, query, Rcode.REFUSED, _EDE_PROHIBITED), is_cacheable=False)
    if resolution.signature_expired:
        # This node has been isolated for too long to receive new signatures. SERVFAIL makes the client try
        # another server.
        reply = _empty_reply(message, query, Rcode.SERVFAIL, _EDE_EXPIRED)
        return Reply(reply, is_cacheable=is_shared and resolution.is_cacheable)
    if resolution.zone_expired:
        reply = _empty_reply(message, query, Rcode.SERVFAIL, _EDE_INVALID_DATA)
        return Reply(reply, resolution.consistency, is_shared)
    if context.status.is_behind:
        withholding = Withholding(context, resolution, client, key)
        if withholding.must_fail(query.name, query.qtype):
            return Reply(_empty_reply(message, query, Rcode.SERVFAIL, _EDE_BEHIND), is_cacheable=False)
        withholding.trim_additional()
    options = _reply_options(query, context, resolution.rcode)
    if query.qtype == SOA and isinstance(source, ServedZone) and _asks_for_expiry(query, source):
        options += expire_option(seconds_until_expiry(source.base, context.status.now_s))
        is_shared = False  # The value counts down, so the reply must not be cached.
    if resolution.service_type:
        limit -= cookie_bytes
    reply = _write_reply(message, query, resolution, options, limit, is_large=is_large)
    is_cacheable = is_shared and resolution.is_cacheable
    omits_instances = resolution.service_type != 0 and reply[FLAGS_OFFSET] & FLAG_TC != 0
    upstream_name = resolution.upstream_name
    rule = find_rule(context, upstream_name, query.qtype) if upstream_name else None
    return Reply(
        reply, resolution.consistency, is_cacheable, upstream_name, omits_instances, upstream_rule=rule
    )


def servfail(query_untrusted: bytes) -> bytes | None:
    """Build the SERVFAIL reply for an unreadable replica. Return None if the message must be ignored."""
    return error_reply(query_untrusted, Rcode.SERVFAIL) if _is_answerable(query_untrusted) else None


def size_limit(edns: Edns | None, transport: DnsTransport) -> int:
    """Return the maximum size of a reply.

    Over UDP, this is the client's EDNS payload size, clamped to between 512 and `DNS_UDP_EDNS_BYTES`
    (RFC 6891 §6.2.3). Without EDNS it is 512.
    """
    if transport is DnsTransport.TCP:
        return DNS_TCP_MESSAGE_BYTES
    if edns is None:
        return DNS_UDP_PLAIN_BYTES
    return min(max(edns.udp_bytes, DNS_UDP_PLAIN_BYTES), DNS_UDP_EDNS_BYTES)


def error_reply(message_untrusted: bytes, rcode: int) -> bytes:
    """Build an error reply to a message that couldn't be parsed.

    The reply repeats a valid question, without which clients may discard it. It includes an OPT record if the
    message has one, even if the options are malformed (RFC 6891 §7). An unknown EDNS version overrides
    `rcode` with BADVERS.
    """
    message = message_untrusted
    # The sections of an unsupported opcode may have any format.
    question = b"" if rcode == Rcode.NOTIMP else read_question(message)
    question_count = 1 if question else 0
    opt_start, _, _ = find_opt(message)
    if not opt_start:
        return reply_header(message, rcode, counts=(question_count, 0, 0, 0)) + question
    if message[opt_start + OPT_VERSION_OFFSET] != 0:
        rcode = Rcode.BADVERS
    dnssec_ok = bool(message[opt_start + OPT_FLAGS_OFFSET] & OPT_DO_BIT)
    edns = Edns(udp_bytes=0, version=0, dnssec_ok=dnssec_ok)
    return reply_header(message, rcode, counts=(question_count, 0, 0, 1)) + question + opt_record(edns, rcode)


def _empty_reply(query_bytes: bytes, query: Query, rcode: Rcode, options: bytes = b"") -> bytes:
    return bare_reply(query_bytes, query.question_end, query.edns, rcode, options)


def _is_answerable(query_untrusted: bytes) -> bool:
    """Return True if a message has a complete header and is not a response.

    Replying to responses could make two servers answer each other forever.
    """
    return len(query_untrusted) >= HEADER_BYTES and not query_untrusted[FLAGS_OFFSET] & FLAG_QR


def _answer_chaos(query_bytes: bytes, query: Query, context: AnswerContext) -> bytes:
    """Answer a class CHAOS query for the server's identity (RFC 4892). Unknown names get REFUSED."""
    text = context.policy.chaos.get(query.name)
    if text is None:
        return _empty_reply(query_bytes, query, Rcode.REFUSED)
    resolution = Resolution()
    if query.qtype in (TXT, ANY):
        name = query_bytes[HEADER_BYTES : query.question_end - QUESTION_FIXED_BYTES]
        resolution.answer.append(Records(name, TXT, ttl=0, rdatas=(text,), rrclass=CLASS_CHAOS))
    return _write_reply(query_bytes, query, resolution, options=b"", limit=DNS_UDP_PLAIN_BYTES)


def _reply_options(query: Query, context: AnswerContext, rcode: Rcode) -> bytes:
    """Return the EDNS options for a regular answer: NSID if requested, and a marker for stale data."""
    if query.edns is None:
        return b""
    options = _nsid_option(query, context)
    if context.status.staleness is Staleness.STALE_SERVING:
        options += _EDE_STALE_NXDOMAIN if rcode is Rcode.NXDOMAIN else _EDE_STALE
    return options


def _asks_for_expiry(query: Query, zone: ServedZone) -> bool:
    """Return True if an SOA query is for the zone's apex and has the EXPIRE option (RFC 7314 §3)."""
    return query.name == zone.apex and wants_expire(query)


def _nsid_option(query: Query, context: AnswerContext) -> bytes:
    edns = query.edns
    if edns is not None and edns.options and context.policy.nsid and edns.option(NSID_OPTION) is not None:
        return option(NSID_OPTION, context.policy.nsid)
    return b""


def _aa_flag(query: Query, *, authoritative: bool) -> int:
    """Return the AA flag if it applies. An answer for class ANY is never authoritative (RFC 1035 §6.2)."""
    return FLAG_AA if authoritative and query.qclass == CLASS_IN else 0


def _write_packet_reply(
    query_bytes: bytes,
    query: Query,
    context: AnswerContext,
    source: PacketLocation,
    stored: PrecomputedAnswer,
    limit: int,
) -> bytes:
    """Build a reply from a packet's precomputed answer.

    If the records don't fit, all of them are omitted and TC is set (RFC 2181 §9).
    """
    rcode = Rcode.NXDOMAIN if stored.outcome is Outcome.NXDOMAIN else Rcode.NOERROR
    flags = _aa_flag(query, authoritative=True)
    question = query_bytes[HEADER_BYTES : query.question_end]
    additional = (
        b"" if query.edns is None else opt_record(query.edns, rcode, _reply_options(query, context, rcode))
    )
    authority = b""
    if stored.outcome in (Outcome.NODATA, Outcome.NXDOMAIN):
        authority = source.origin.negative_authority(HEADER_BYTES + source.origin_offset)
    counts = (1, stored.record_count, 1 if authority else 0, 1 if additional else 0)
    size = HEADER_BYTES + len(question) + len(stored.records) + len(authority) + len(additional)
    if size > limit:
        counts = (1, 0, 0, counts[_ADDITIONAL])
        return reply_header(query_bytes, rcode, flags | FLAG_TC, counts) + question + additional
    header = reply_header(query_bytes, rcode, flags, counts)
    return header + question + stored.records + authority + additional


def _write_reply(
    query_bytes: bytes,
    query: Query,
    resolution: Resolution,
    options: bytes,
    limit: int,
    *,
    is_large: bool = False,
) -> bytes:
    """Build a reply with as many complete RRsets as fit into `limit` bytes.

    TC is set if a required RRset doesn't fit. The answer section, the authority section and the glue of a
    referral are required. All other additional records are optional (RFC 2181 §9, RFC 9471 §3).

    A truncated reply still includes as many instances of a service as fit. Some clients, such as HAProxy, use
    these records instead of retrying over TCP. If the reply `is_large`, its SRV targets are then compressed,
    which doubles their number. RFC 2782 forbids that, but a conforming client discards a truncated reply.
    """
    question = query_bytes[HEADER_BYTES : query.question_end]
    opt = b""
    if query.edns is not None:
        compact = COMPACT_OK if resolution.uses_compact_denial and query.edns.compact_ok else 0
        opt = opt_record(query.edns, resolution.rcode, options, compact)
    writer = ReplyWriter(question, limit - len(opt))
    flags = _aa_flag(query, authoritative=resolution.authoritative)
    counts = [1, 0, 0, 1 if opt else 0]  # The question and the OPT record are already included.
    required = (
        (_ANSWER, resolution.answer),
        (_AUTHORITY, resolution.authority),
        (_ADDITIONAL, resolution.glue),
    )
    required_rrsets = ((section, records) for section, rrsets in required for records in rrsets)
    for section, records in required_rrsets:
        if not writer.add(records):
            flags |= FLAG_TC
            if section == _ANSWER and records.rrtype == resolution.service_type:
                counts[section] += writer.add_partially(records, compress_all=is_large)
            break
        counts[section] += len(records.rdatas)
    else:  # All required RRsets fit, so add as many optional ones as possible.
        for records in resolution.additional:
            if writer.add(records):
                counts[_ADDITIONAL] += len(records.rdatas)
    header = reply_header(query_bytes, resolution.rcode, flags, (counts[0], counts[1], counts[2], counts[3]))
    return header + writer.finish() + opt
