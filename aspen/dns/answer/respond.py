"""The pipeline that answers a DNS query, shared by all transports (RFC 1034 §4.3.1).

`answer` takes a message and its context. It checks the header, opcode, question, EDNS version, client
address, class and type, in that order. It then finds the source of the data, looks up the name, and writes as
much of the result as fits. No input makes it raise an exception or exceed the client's size limit.

Before all that, it selects the zones that the client sees (see `aspen.dns.answer.views`). The rest of the
pipeline doesn't know about views, so aliases and additional records always come from the same one. The same
goes for what only inside clients see (see `aspen.dns.answer.inside`).

The resulting `Reply` tells the caller for which other queries the message holds too. It also says
whether the zone requires consistent reads. In that case, the caller must wait for a read barrier and then
call `answer` again. A read barrier ensures that the replica has applied all committed changes.

For a client that may use forwarding, the pipeline stops at the first name that belongs to somebody else, and
the `Reply` names it. The pipeline never sets the RA flag, because its replies are cached for all clients.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from aspen.base.limits import (
    DNS_NAME_BYTES,
    DNS_TCP_MESSAGE_BYTES,
    DNS_UDP_EDNS_BYTES,
    DNS_UDP_LARGE_BYTES,
    DNS_UDP_PLAIN_BYTES,
)
from aspen.base.native import mypyc_attr
from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.dns.answer.client_subnet import add_subnet, read_subnet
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
    find_zone_of_key,
    get_answer_block,
    locate,
    resolve,
)
from aspen.dns.answer.packet_answers import Outcome, PrecomputedAnswer
from aspen.dns.answer.settings import Staleness
from aspen.dns.answer.validity import Reach, Validity
from aspen.dns.answer.views import NO_VIEWS, Subnet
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
from aspen.dns.wire.name import HEADER_BYTES, ROOT
from aspen.dns.wire.question_name import QuestionName
from aspen.dns.wire.rdata import COMPRESSIBLE
from aspen.dns.wire.writer import RECORD_OVERHEAD_BYTES, Records, ReplyWriter
from aspen.dns.zones.zone import seconds_until_expiry
from aspen.errors import CannotSign, DnsWireError, NetworkError
from aspen.operations.zone_data import Consistency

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
    validity: Validity | None = None
    """The conditions under which a cache may reuse the reply, or None if it must not."""
    upstream_name: bytes = b""
    """The lower-cased name, if any, that is left for a resolver. `message` has the aliases leading there."""
    omits_instances: bool = False
    """True if `message` is the truncated answer for a service."""
    subnet_option: bytes = b""
    """The query's encoded Client Subnet option, if that has selected the views."""
    upstream_rule: Rule | None = None
    """The forwarding rule for `upstream_name`, or None if that is left for the general resolvers."""


@mypyc_attr(acyclic=True, free_list_len=1)
class Request:
    """A parsed query, and how it has arrived. `answer` describes the fields."""

    def __init__(
        self,
        message: bytes,
        query: Query,
        transport: DnsTransport,
        client: bytes,
        has_upstream: bool,
        reserved_bytes: int,
    ) -> None:
        self.message = message
        self.query = query
        self.transport = transport
        self.client = client
        self.has_upstream = has_upstream
        self.reserved_bytes = reserved_bytes
        """The size of the options that the caller will add to the reply."""
        self.key = b""
        self.is_large = False
        self.is_for_cache = False
        """True if the reply must be compressed so that it suits all queries within its reach."""
        self.encloser_bytes = DNS_NAME_BYTES
        """The length of the ancestor that the queried name shares with the rest of its group in the cache."""

    def size_limit(self) -> int:
        edns = self.query.edns
        if self.is_large and edns is not None:
            return min(edns.udp_bytes, DNS_UDP_LARGE_BYTES)
        return size_limit(edns, self.transport)


_new_tuple: Final = tuple.__new__

# Indexes into the four section counts of a header.
_ANSWER: Final = 1
_ADDITIONAL: Final = 3

# Encoded Extended DNS Error options (RFC 8914).
_EDE_PROHIBITED: Final = extended_error(EDE_PROHIBITED)
_EDE_NOT_AUTHORITATIVE: Final = extended_error(EDE_NOT_AUTHORITATIVE)
_EDE_EXPIRED: Final = extended_error(EDE_SIGNATURE_EXPIRED)
_EDE_INVALID_DATA: Final = extended_error(EDE_INVALID_DATA)
_EDE_STALE: Final = extended_error(EDE_STALE_ANSWER)
_EDE_STALE_NXDOMAIN: Final = extended_error(EDE_STALE_NXDOMAIN)
_EDE_ISOLATED: Final = extended_error(EDE_NO_REACHABLE_AUTHORITY)
# One text covers both causes, so that it doesn't tell every client which node is damaged.
_EDE_NOT_READY: Final = extended_error(
    EDE_NOT_READY, "no data yet, or damaged data: see `aspen health` and `aspen cluster accept-damage`"
)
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
    message = query_untrusted
    if not _is_answerable(message):
        return None
    if message[FLAGS_OFFSET] & OPCODE_MASK:  # The opcode is not QUERY.
        return Reply(error_reply(message, Rcode.NOTIMP))
    client_subnet = None
    if context.policy.subnet_clients is not None and subnet is None:
        try:
            client_subnet = read_subnet(context.policy, message, client)
        except DnsWireError as error:
            return Reply(error_reply(message, error.rcode))
    if client_subnet is not None:
        subnet = client_subnet.subnet
        cookie_bytes += len(client_subnet.encode())
    source = context.view_source
    table = NO_VIEWS if source is None else source.begin()
    limit = DNS_UDP_PLAIN_BYTES
    try:
        request = Request(message, parse_query(message), transport, client, has_upstream, cookie_bytes)
    except DnsWireError as error:
        reply = Reply(error_reply(message, error.rcode))
    else:
        request.key = key
        request.is_large = is_large
        limit = size_limit(request.query.edns, transport)
        reply = answer_request(request, context.for_query(table, client, subnet, key))
    finally:
        if source is not None:
            source.end()
    if client_subnet is None:
        return reply
    echo = client_subnet.encode(context.policy.inside.scope_bits(table, client_subnet.subnet))
    return reply._replace(
        message=add_subnet(reply.message, echo, limit), subnet_option=client_subnet.encode()
    )


def answer_request(request: Request, context: AnswerContext) -> Reply:
    """Like `answer`, but the query is parsed, and `context` has the zones that the client sees."""
    query = request.query
    if query.edns is not None and query.edns.version != 0:
        return _empty_reply(request, Rcode.BADVERS)
    if context.policy.allowed_clients is not None and request.client not in context.policy.allowed_clients:
        return _empty_reply(request, Rcode.REFUSED, _EDE_PROHIBITED)
    if query.qclass == CLASS_CHAOS:
        return _answer_chaos(request, context)
    if query.qclass not in (CLASS_IN, CLASS_ANY) or query.qtype in (AXFR, IXFR):
        return _empty_reply(request, Rcode.REFUSED)
    if query.qtype == NXNAME:  # RFC 9824 §3.5
        return _empty_reply(request, Rcode.FORMERR, _EDE_INVALID_TYPE)
    if query.qtype in META_QTYPES:
        return _empty_reply(request, Rcode.NOTIMP)
    staleness = context.status.staleness
    if staleness is Staleness.NO_DATA:  # Until the first sync completes, we can't tell which names are ours.
        return _empty_reply(request, Rcode.SERVFAIL, _EDE_NOT_READY)

    source = locate(context, query.name, query.qtype)
    upstream = Upstream.IGNORE
    may_forward = request.has_upstream and context.policy.upstream_clients is not None
    if may_forward and query.qclass == CLASS_IN and wants_recursion(request.message):
        upstream = Upstream.STOP
        if source is None or belongs_upstream(context, source, query.name, query.qtype):
            options = _nsid_option(query, context)
            message = bare_reply(request.message, query.question_end, query.edns, Rcode.NOERROR, options)
            rule = find_rule(context, query.name, query.qtype)
            return Reply(message, upstream_name=query.name, upstream_rule=rule)
    if source is None:
        return _empty_reply(request, Rcode.REFUSED, _EDE_NOT_AUTHORITATIVE, _reaching(Reach.MISSING, ROOT))
    if staleness is Staleness.STALE_FAILING:
        return _empty_reply(request, Rcode.SERVFAIL, _EDE_ISOLATED)

    try:
        reply = _answer_precomputed(request, context, source) if isinstance(source, PacketLocation) else None
        return _resolve_and_write(request, context, source, upstream) if reply is None else reply
    except CannotSign:
        if request.transport is DnsTransport.TCP:
            return _empty_reply(request, Rcode.SERVFAIL, _EDE_CANNOT_SIGN)
        # TC makes the client retry over TCP.
        return Reply(
            bare_reply(request.message, query.question_end, query.edns, Rcode.NOERROR, flags=FLAG_TC)
        )
    except NetworkError:  # The DHT lookup failed. The key may have a packet, so NXDOMAIN would be wrong.
        return _empty_reply(request, Rcode.SERVFAIL, _EDE_DHT_FAILED)


def _reaching(reach: Reach, apex: bytes) -> Validity:
    validity = Validity()
    validity.reach = reach
    validity.add_apex(apex)
    return validity


def _answer_precomputed(request: Request, context: AnswerContext, source: PacketLocation) -> Reply | None:
    """Answer a pkarr query directly from the packet's precomputed answers.

    Return None if the reply has to be signed, if a zone governs the origin, or if there is no such answer.
    """
    query = request.query
    origin = source.origin
    dnssec_ok = query.edns is not None and query.edns.dnssec_ok
    if origin.governing_settings is not None or (dnssec_ok and origin.name in context.online.zones):
        return None
    block = get_answer_block(context, source.public_key)
    if block is None and find_zone_of_key(context, origin.name, query.name[source.key_offset :]) is not None:
        return None
    stored = find_in_packet(block, query.name[: source.key_offset], query.qtype)
    if stored is None or stored.outcome is Outcome.CNAME:
        return None
    message = _write_packet_reply(request.message, query, context, source, stored, request.size_limit())
    is_typical = context.status.staleness is Staleness.FRESH and not message[FLAGS_OFFSET] & FLAG_TC
    return Reply(message, validity=_reaching(Reach.PACKETS if is_typical else Reach.NAME, origin.name))


def _resolve_and_write(
    request: Request, context: AnswerContext, source: PacketLocation | ServedZone, upstream: Upstream
) -> Reply:
    query = request.query
    status = context.status
    limit = request.size_limit()
    context.online.begin_answer(status.now_s, is_limited=request.transport is DnsTransport.UDP)
    resolution = resolve(
        context,
        QuestionName(query.qname),
        query.qtype,
        request.client,
        key=request.key,
        dnssec_ok=query.edns is not None and query.edns.dnssec_ok,
        compact_ok=query.edns is not None and query.edns.compact_ok,
        limit=limit,
        upstream=upstream,
        source=source,
    )
    validity = resolution.validity
    if resolution.forbidden:
        return _empty_reply(request, Rcode.REFUSED, _EDE_PROHIBITED)
    if resolution.signature_expired:
        # This node has been isolated for too long to receive new signatures. SERVFAIL makes the client try
        # another server.
        return _empty_reply(request, Rcode.SERVFAIL, _EDE_EXPIRED)
    if resolution.zone_expired:
        return Reply(_empty_reply(request, Rcode.SERVFAIL, _EDE_INVALID_DATA).message, resolution.consistency)
    if status.is_behind:
        withholding = Withholding(context, resolution, request.client, request.key)
        if withholding.must_fail(query.name, query.qtype):
            return _empty_reply(request, Rcode.SERVFAIL, _EDE_BEHIND)
        withholding.trim_additional()
        validity.limit_to_name()
        validity.reads_settings = True
    options = _reply_options(query, context, resolution.rcode)
    if validity.reach is Reach.PACKETS and status.staleness is not Staleness.FRESH:
        validity.limit_to_name()  # The options depend on the response code.
    if query.qtype == SOA and isinstance(source, ServedZone) and _asks_for_expiry(query, source):
        options += expire_option(seconds_until_expiry(source.base, status.now_s))
        validity.forbid_reuse()  # The value counts down.
    message = _write_reply(request, resolution, options, limit)
    omits_instances = resolution.service_type != 0 and message[FLAGS_OFFSET] & FLAG_TC != 0
    upstream_name = resolution.upstream_name
    rule = find_rule(context, upstream_name, query.qtype) if upstream_name else None
    # This is three times as fast as calling `Reply(message, …)`.
    fields = (message, resolution.consistency, validity, upstream_name, omits_instances, b"", rule)
    return _new_tuple(Reply, fields)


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


def _empty_reply(
    request: Request, rcode: Rcode, options: bytes = b"", validity: Validity | None = None
) -> Reply:
    message = bare_reply(request.message, request.query.question_end, request.query.edns, rcode, options)
    return Reply(message, validity=validity)


def _is_answerable(query_untrusted: bytes) -> bool:
    """Return True if a message has a complete header and is not a response.

    Replying to responses could make two servers answer each other forever.
    """
    return len(query_untrusted) >= HEADER_BYTES and not query_untrusted[FLAGS_OFFSET] & FLAG_QR


def _answer_chaos(request: Request, context: AnswerContext) -> Reply:
    """Answer a class CHAOS query for the server's identity (RFC 4892). Unknown names get REFUSED."""
    query = request.query
    text = context.policy.chaos.get(query.name)
    if text is None:
        return _empty_reply(request, Rcode.REFUSED)
    resolution = Resolution()
    if query.qtype in (TXT, ANY):
        name = QuestionName(query.qname)
        resolution.answer.append(Records(name, TXT, ttl=0, rdatas=(text,), rrclass=CLASS_CHAOS))
    return Reply(_write_reply(request, resolution, options=b"", limit=DNS_UDP_PLAIN_BYTES))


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
    if edns is not None and edns.has_option(NSID_OPTION) and context.policy.nsid:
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


def _write_reply(request: Request, resolution: Resolution, options: bytes, limit: int) -> bytes:
    """Encode a reply, and narrow its validity to the queries that this encoding suits.

    A reply for many queries can be compressed less than one for a single query. It is used only if it is
    complete, so that it never lacks a record for which the other would have had room.
    """
    validity = resolution.validity
    is_lower_case = request.query.is_lower_case
    room = limit - request.reserved_bytes
    if not request.is_for_cache or (validity.copies_case and not is_lower_case):
        validity.forbid_reuse()
    if validity.reach is not Reach.NONE:
        shared_bytes = DNS_NAME_BYTES if validity.reach is Reach.NAME else request.encloser_bytes
        reply, is_complete = _encode(request, resolution, options, room, shared_bytes if is_lower_case else 0)
        if is_complete:
            return reply
    reply, _ = _encode(request, resolution, options, room if resolution.service_type else limit)
    if resolution.service_type and (request.reserved_bytes or reply[FLAGS_OFFSET] & FLAG_TC):
        validity.forbid_reuse()  # Other clients have more room.
    elif is_lower_case or (resolution.answer and _can_never_fit(resolution.answer[0], request.query, limit)):
        validity.limit_to_name()
    else:
        validity.forbid_reuse()
    return reply


def _can_never_fit(records: Records, query: Query, limit: int) -> bool:
    """Return True if an RRset is too large however it is compressed. Reading it again would be costly."""
    size = query.question_end + len(records.rdatas) * RECORD_OVERHEAD_BYTES
    if records.rrtype not in COMPRESSIBLE:
        size += sum(map(len, records.rdatas))
    return size > limit


def _encode(
    request: Request, resolution: Resolution, options: bytes, limit: int, fixed_bytes: int = DNS_NAME_BYTES
) -> tuple[bytes, bool]:
    """Build a reply with as many complete RRsets as fit into `limit` bytes, and say whether all of them did.

    TC is set if a required RRset doesn't fit. The answer section, the authority section and the glue of a
    referral are required. All other additional records are optional (RFC 2181 §9, RFC 9471 §3).

    A truncated reply still includes as many instances of a service as fit. Some clients, such as HAProxy, use
    these records instead of retrying over TCP. If the request `is_large`, SRV targets are then compressed,
    which doubles their number. RFC 2782 forbids that, but a conforming client discards a truncated reply.
    """
    query = request.query
    opt = b""
    if query.edns is not None:
        compact = COMPACT_OK if resolution.uses_compact_denial and query.edns.compact_ok else 0
        opt = opt_record(query.edns, resolution.rcode, options, compact)
    writer = ReplyWriter(request.message[HEADER_BYTES : query.question_end], limit - len(opt), fixed_bytes)
    flags = _aa_flag(query, authoritative=resolution.authoritative)
    counts = [1, 0, 0, 1 if opt else 0]  # The question and the OPT record are already included.
    is_complete = True
    for section, rrsets in enumerate([resolution.answer, resolution.authority, resolution.glue], _ANSWER):
        for records in rrsets:
            if not is_complete:
                break
            is_complete = writer.add(records)
            if is_complete:
                counts[section] += len(records.rdatas)
            elif section == _ANSWER and records.rrtype == resolution.service_type:
                counts[section] += writer.add_partially(records, compress_all=request.is_large)
    if is_complete:  # All required RRsets fit, so add as many optional ones as possible.
        for records in resolution.additional:
            if writer.add(records):
                counts[_ADDITIONAL] += len(records.rdatas)
            else:
                is_complete = False
    else:
        flags |= FLAG_TC
    header = reply_header(request.message, resolution.rcode, flags, (1, counts[1], counts[2], counts[3]))
    return b"%b%b%b" % (header, writer.finish(), opt), is_complete
