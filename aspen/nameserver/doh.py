"""DNS over HTTPS (RFC 8484) and the JSON DNS API. Both give the same answers as DNS over TCP.

`/dns-query` accepts a wire-format query (GET with `?dns=` in base64url, or POST with
`application/dns-message`). Like the large public resolvers, it also accepts `?name=&type=`. `/resolve`
accepts only `?name=&type=`.

The `Accept` header selects a wire-format or JSON response. By default, a wire-format query gets a wire-format
response, and a query by name gets JSON. Every DNS response has HTTP status 200, including NXDOMAIN, REFUSED
and SERVFAIL.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import lmdb

from aspen.base.eventual import Eventual, then
from aspen.base.limits import DNS_TCP_MESSAGE_BYTES
from aspen.base.networks import packed_address
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    differs_outside,
    find_governor,
    has_query_acl,
    locate,
)
from aspen.dns.text.presentation import format_rdata, type_number
from aspen.dns.wire import message as wire
from aspen.dns.wire.name import HEADER_BYTES, name_from_text, name_to_text, read_name
from aspen.errors import DnsWireError, HttpError, InputError, StorageError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.errors import json_response
from aspen.http.server.exchange import Request
from aspen.http.server.forwarded import ClientAddressResolver
from aspen.http.server.listeners import HttpServer
from aspen.http.server.reply import Reply
from aspen.http.server.request import Query, bad_query, freshness_headers, read_body
from aspen.http.server.routing import Call, Router
from aspen.nameserver.connection_answers import MessageAnswers
from aspen.operations import (
    BINARY,
    JSON,
    READ_BY_HANDLER,
    Body,
    Exempt,
    Operation,
    Parameter,
    Permission,
)
from aspen.operations.views import QUERY_AS
from aspen.state.ports import Proposer

# HTTP caches may keep a DNS-over-HTTPS response for at most this long, regardless of its TTL.
_DOH_MAX_AGE_S: Final = 604_800
# The `Cache-Control` header is remembered for this many DoH replies of at most this size.
_DOH_REMEMBERED_REPLIES: Final = 8_192
_DOH_REMEMBERED_REPLY_BYTES: Final = 512

DNS_MESSAGE: Final = "application/dns-message"
DNS_JSON: Final = "application/dns-json"
_JAVASCRIPT: Final = "application/x-javascript"
"""A legacy media type for JSON responses. Like iroh-dns-server, we treat it as `DNS_JSON` in `Accept`."""

_CONTENT_TYPES: Final = {
    DNS_JSON: DNS_JSON,
    JSON: JSON,
    _JAVASCRIPT: JSON,
    DNS_MESSAGE: DNS_MESSAGE,
}
"""Maps each value of the `ct` parameter to the content type of the response."""
_BASE64URL: Final = re.compile(rb"[A-Za-z0-9_-]*")
_NUMERIC_TYPE: Final = re.compile(r"(?:TYPE)?([0-9]{1,5})")
_FLAGS: Final = {"TC": 0x200, "RD": 0x100, "RA": 0x80, "AA": 0x400, "AD": 0x20, "CD": 0x10}
"""Bit masks within the flags field (octets 2 and 3) of a DNS message."""
_RCODE_MASK: Final = 0x0F
_CACHEABLE_RCODES: Final = (wire.Rcode.NOERROR, wire.Rcode.NXDOMAIN)
_SECTIONS: Final = ("Answer", "Authority", "Additional")


_doh_operation: Final = partial(
    Operation,
    response_description="The DNS response, including DNS errors.",
    answer={DNS_MESSAGE: BINARY, DNS_JSON: {"type": "object"}, JSON: {"type": "object"}},
    headers={"Cache-Control": "`max-age` is the lowest TTL in the response. It is `private` if views exist."},
    right=Permission.PUBLIC,
    tag="dns",
)
_NOT_ACCEPTABLE: Final = {406: "`Accept` allows none of the supported response types."}
_JSON_API_PARAMETERS: Final = (
    Parameter("name", "A domain name."),
    Parameter("type", "The record type, by name or number. Defaults to A."),
    Parameter("do", "DNSSEC OK."),
    Parameter("cd", "Checking disabled."),
    Parameter("ct", "The content type of the response.", schema={"enum": list(_CONTENT_TYPES)}),
    Parameter("rd", "If present, with any value, TXT data in JSON is unquoted, as in iroh-dns-server."),
    Parameter("edns_client_subnet", "Ignored."),
    Parameter("random_padding", "Ignored."),
)
_GET: Final = _doh_operation(
    "GET /dns-query",
    "DNS over HTTPS (RFC 8484)",
    errors=_NOT_ACCEPTABLE,
    parameters=(
        Parameter("dns", "A DNS message in base64url. If it is omitted, `name` and `type` are used.", bytes),
        *_JSON_API_PARAMETERS,
    ),
)
_POST: Final = _doh_operation(
    "POST /dns-query",
    "DNS over HTTPS (RFC 8484)",
    errors=_NOT_ACCEPTABLE | {413: "The body exceeds 65,535 bytes.", 415: f"The body is not {DNS_MESSAGE}."},
    parameters=tuple(Parameter(parameter.name, "Ignored.") for parameter in _JSON_API_PARAMETERS),
    body=Body({DNS_MESSAGE: BINARY}, max_bytes=READ_BY_HANDLER),
    idempotency=Exempt.NO_CHANGE,
)
_RESOLVE: Final = _doh_operation(
    "GET /resolve",
    "Query DNS by name and type (JSON API)",
    errors=_NOT_ACCEPTABLE,
    parameters=_JSON_API_PARAMETERS,
)


class DohRoutes:
    def __init__(
        self, answers: MessageAnswers, proposer: Proposer, client: ClientAddressResolver, http: HttpServer
    ) -> None:
        """`client` determines the client's address, taking trusted proxies into account."""
        self._answers = answers
        self._client = client
        self._http = http
        self._proposer = proposer
        self._remembered: dict[bytes, str] = {}
        """The `Cache-Control` of recent replies, which holds for one epoch of the responder."""
        self._remembered_epoch = 0

    def add_routes(self, router: Router) -> None:
        router.add({_GET: self.get, _POST: self.post, _RESOLVE: self.resolve})

    def get(self, call: Call) -> Eventual[Reply]:
        """Answer the query given by the `dns` parameter, or by `name` and `type`."""
        if "dns" not in call.query:
            return self.resolve(call)
        if "name" in call.query:
            raise bad_query("specify either dns or name, not both")
        message = decode_dns_parameter(call.query["dns"])
        return self._answer(call.request, message, (DNS_MESSAGE, DNS_JSON, JSON))

    def post(self, call: Call) -> Eventual[Reply]:
        request = call.request
        media_type = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
        if media_type != DNS_MESSAGE:
            raise HttpError(
                415, "content_type", f"the body must be {DNS_MESSAGE}", headers={"Accept-Post": DNS_MESSAGE}
            )
        body = read_body(request, DNS_TCP_MESSAGE_BYTES)
        return then(body, lambda message: self._answer(request, message, (DNS_MESSAGE, DNS_JSON, JSON)))

    def resolve(self, call: Call) -> Eventual[Reply]:
        request = call.request
        parameters = call.query
        content_type = parameters.get("ct")
        if content_type and content_type not in _CONTENT_TYPES:
            raise bad_query(f"ct must be one of {', '.join(_CONTENT_TYPES)}")
        message = build_query_from_parameters(parameters)
        media_types = (_CONTENT_TYPES[content_type],) if content_type else (JSON, DNS_JSON, DNS_MESSAGE)
        return self._answer(request, message, media_types, quote_txt="rd" not in parameters)

    def _answer(
        self, request: Request, message: bytes, media_types: tuple[str, ...], *, quote_txt: bool = True
    ) -> Eventual[Reply]:
        """Answer a DNS query, in whichever of `media_types` the `Accept` header prefers (default: the first).

        `quote_txt` is passed to `response_to_json`.
        """
        accept = request.headers.get("Accept") if len(media_types) > 1 else None
        media_type = negotiate_media_type(accept, media_types)
        if media_type is None:
            raise HttpError(406, "not_acceptable", f"supported response types: {', '.join(media_types)}")
        headers = freshness_headers(self._proposer)
        peer = self._client.socket_address(request, expects_proxy=self._expects_proxy(request))
        answer = self._answers.answer_with_wait(message, packed_address(peer), peer)
        headers["Vary"] = "Accept"
        headers["Content-Type"] = media_type
        had_views = not self._answers.responder.view_table.is_empty
        if isinstance(answer, bytes) and len(answer) <= _DOH_REMEMBERED_REPLY_BYTES:
            return _response(answer, self._remembered_cache_control(answer, had_views), headers, quote_txt)
        return then(answer, lambda reply: self._respond(reply, had_views, headers, quote_txt))

    def _respond(
        self, reply: bytes | None, had_views: bool, headers: dict[str, str], quote_txt: bool
    ) -> Reply:
        if reply is None:
            raise HttpError(400, "bad_message", "the message is not a DNS query")
        return _response(reply, self._cache_control(reply, had_views), headers, quote_txt)

    def _cache_control(self, reply: bytes, had_views: bool) -> str:
        # `had_views` is what the responder last saw. The views may have changed while the query waited.
        return _cache_control(reply, depends_on_client=had_views or self._depends_on_client(reply))

    def _remembered_cache_control(self, reply: bytes, had_views: bool) -> str:
        """Like `_cache_control`, which costs more than a cached answer, for the responder's last reply."""
        epoch = self._answers.responder.epoch
        if epoch != self._remembered_epoch or len(self._remembered) >= _DOH_REMEMBERED_REPLIES:
            self._remembered_epoch = epoch
            self._remembered.clear()
        key = reply[wire.ID_BYTES :]
        if key not in self._remembered:
            self._remembered[key] = self._cache_control(reply, had_views)
        return self._remembered[key]

    def _expects_proxy(self, request: Request) -> bool:
        """Return True on the admin listener, whose proxy is set up for the dashboard, and not for DNS.

        The exception is a caller who could query from any address anyway.
        """
        if not self._http.is_on_admin_listener(request):
            return False
        caller = self._http.identify(request, QUERY_AS)
        return caller is None or not caller.may_read(ALL_ZONES)

    def _has_views(self) -> bool:
        try:
            return not self._answers.context.read_views().is_empty
        except StorageError, lmdb.Error:
            return True  # The replica is unreadable, so there may be views.

    def _depends_on_client(self, reply: bytes) -> bool:
        """Return True if views, an ACL or being inside may decide on the answer for a name in the reply."""
        context = self._answers.context
        try:
            return self._has_views() or any(_is_restricted(context, name) for name in _names_in(reply))
        except StorageError, lmdb.Error:
            return True


def _response(reply: bytes, cache_control: str, headers: dict[str, str], quote_txt: bool) -> Reply:
    headers["Cache-Control"] = cache_control
    if headers["Content-Type"] == DNS_MESSAGE:
        return Reply(reply, 200, headers)
    return json_response(response_to_json(reply, quote_txt=quote_txt), headers=headers)


def _names_in(reply: bytes) -> set[bytes]:
    """Return the queried name, the owners of the addresses and the targets of the aliases, in lower case."""
    names = {read_name(reply, HEADER_BYTES)[0]} if wire.section_counts(reply)[0] else set()
    for record in wire.read_records(reply, sections=3):
        if record.rrtype == wire.CNAME:
            names.add(wire.uncompressed_rdata(reply, record))
        elif record.rrtype in (wire.A, wire.AAAA):
            names.add(record.owner)
    return {name.lower() for name in names}


def _is_restricted(context: AnswerContext, name: bytes) -> bool:
    source = locate(context, name, qtype=0)
    if source is None:
        return False
    zone = find_governor(context, source.origin) if isinstance(source, PacketLocation) else source.governor
    return differs_outside(context, name, source) or (zone is not None and has_query_acl(zone))


def decode_dns_parameter(text_untrusted: bytes) -> bytes:
    """Decode the `dns` parameter (RFC 8484 §6). Padding is unusual there, but is accepted."""
    text = text_untrusted.rstrip(b"=")
    # A final group of only one character is invalid, because a single byte already needs two characters.
    if not text or not _BASE64URL.fullmatch(text) or len(text) % 4 == 1:
        raise bad_query("dns is not valid base64url")
    return base64.urlsafe_b64decode(text + b"=" * (-len(text) % 4))


def build_query_from_parameters(parameters: Query) -> bytes:
    """Build a query from `name`, `type`, `do` and `cd`. Raises `HttpError` 400."""
    if "name" not in parameters:
        raise bad_query("either dns or name is required")
    try:
        name = name_from_text(parameters.get("name", ""))
    except DnsWireError as error:
        raise HttpError(400, "bad_name", str(error)) from None
    qtype = _parse_qtype(parameters.get("type", "") or "A")
    flags = _FLAGS["CD"] if _parse_flag(parameters, "cd") else 0
    dnssec_ok = wire.DNSSEC_OK if _parse_flag(parameters, "do") else 0
    # The header has ID 0, one question and one additional record (OPT).
    header = struct.pack(">HBBHHHH", 0, wire.FLAG_RD, flags, 1, 0, 0, 1)
    # The OPT record advertises the largest payload size, so that no response is truncated. Its fields are the
    # root name, the type, the payload size, the EDNS flags and the RDATA length (RFC 6891 §6.1.2).
    opt = struct.pack(">BHHIH", 0, wire.OPT, 65_535, dnssec_ok, 0)
    return header + name + struct.pack(">HH", qtype, wire.CLASS_IN) + opt


def _parse_qtype(text: str) -> int:
    digits = _NUMERIC_TYPE.fullmatch(text.upper())
    number = int(digits.group(1)) if digits else 0
    if 1 <= number <= 65_535:
        return number
    if text.upper() in ("ANY", "*"):
        return wire.ANY
    try:
        return type_number(text)
    except InputError:
        raise HttpError(400, "bad_type", f"unknown record type {text[:40]!r}") from None


def _parse_flag(parameters: Query, name: str) -> bool:
    """Parse a boolean parameter. A parameter without a value, as in `?do`, is true."""
    text = parameters.get(name, "false").lower()
    if text not in ("", "0", "1", "false", "true"):
        raise bad_query(f"{name} must be true or false")
    return text in ("", "1", "true")


def _cache_control(reply: bytes, *, depends_on_client: bool) -> str:
    """Return the `Cache-Control` value for a DNS response (RFC 8484 §5.1).

    A positive answer is cacheable for the lowest TTL of its records, and a negative answer for the negative
    TTL (RFC 2308 §5). Failures are not cacheable. A response with RA is meant only for the clients in
    `forward_for`, so shared caches must not store it. The same goes for one that `depends_on_client`.
    """
    rcode = reply[3] & _RCODE_MASK
    if rcode not in _CACHEABLE_RCODES:
        return "no-store"
    questions, answers, authorities, _ = wire.section_counts(reply)
    end = wire.skip_questions(reply, questions)
    ttls = []
    for index in range(answers + authorities):
        _, rrtype, _, ttl, _, end = wire.read_record_fields(reply, end)
        if index < answers:
            ttls.append(ttl)
        elif rrtype == wire.SOA:
            minimum = wire.read_u32(reply, end - 4)  # MINIMUM is the last field of an SOA record.
            ttls.append(min(ttl, minimum))
    if not ttls:
        return "no-store"
    max_age = f"max-age={min(*ttls, _DOH_MAX_AGE_S)}"
    is_private = depends_on_client or reply[wire.RCODE_OFFSET] & wire.FLAG_RA
    return f"private, {max_age}" if is_private else max_age


def negotiate_media_type(accept_untrusted: str | None, offers: Sequence[str]) -> str | None:
    """Choose the response's media type from `offers`, according to `Accept` (RFC 9110 §12.5.1).

    Ties go to the earliest offer. Return None if the header allows none of them.
    """
    if accept_untrusted is None or accept_untrusted.strip() in ("", "*/*"):
        return offers[0]
    if accept_untrusted in offers:  # DoH clients name exactly one type.
        return accept_untrusted
    ranges: dict[str, float] = {}
    for part in accept_untrusted.split(","):
        media_range, q_value = _parse_media_range(part)
        ranges.setdefault(media_range, q_value)
    if _JAVASCRIPT in ranges:
        ranges.setdefault(DNS_JSON, ranges[_JAVASCRIPT])
    quality = partial(_quality, ranges)
    return max([offer for offer in offers if quality(offer) > 0], key=quality, default=None)


def _quality(ranges: dict[str, float], offer: str) -> float:
    """Return the q-value of the most specific media range that matches an offer."""
    matching_ranges = offer, offer.partition("/")[0] + "/*", "*/*"
    return next((ranges[media_range] for media_range in matching_ranges if media_range in ranges), 0.0)


def _parse_media_range(text: str) -> tuple[str, float]:
    media_range, *parameters = (part.strip().lower() for part in text.split(";"))
    quality = 1.0
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            try:
                quality = min(max(float(value), 0.0), 1.0)
            except ValueError:
                quality = 0.0
    return media_range, quality


def response_to_json(message: bytes, *, quote_txt: bool = True) -> dict[str, Any]:
    """Convert a well-formed response to the JSON format of public resolvers.

    This is not the format of RFC 8427. For example:

        {"Status": 0, "TC": false, ..., "Question": [{"name": "a.example.", "type": 1}],
         "Answer": [{"name": "a.example.", "type": 1, "TTL": 60, "data": "192.0.2.1"}]}

    `data` is in zone file format. If `quote_txt` is false, a TXT record's strings are concatenated.
    """
    questions, *counts = wire.section_counts(message)
    flags = int.from_bytes(message[2:4], "big")
    result: dict[str, Any] = {"Status": flags & _RCODE_MASK}
    result |= {name: bool(flags & bit) for name, bit in _FLAGS.items()}
    result["Question"] = []
    offset = HEADER_BYTES
    for _ in range(questions):
        name, offset = read_name(message, offset)
        qtype = int.from_bytes(message[offset : offset + 2], "big")
        result["Question"].append({"name": name_to_text(name), "type": qtype})
        offset += 4  # QTYPE and QCLASS
    comments: list[str] = []
    for section, count in zip(_SECTIONS, counts, strict=True):
        for _ in range(count):
            record = wire.read_record(message, offset)
            offset = record.rdata_end
            if record.rrtype == wire.OPT:
                # The top byte of the OPT record's TTL holds the upper bits of the extended RCODE.
                upper_rcode_bits = record.ttl >> 24
                result["Status"] |= upper_rcode_bits << 4
                comments += _extended_errors(message[record.rdata_start : record.rdata_end])
            else:
                result.setdefault(section, []).append(_record_to_json(message, record, quote_txt))
    if comments:
        result["Comment"] = "; ".join(comments)
    return result


def _record_to_json(message: bytes, record: wire.WireRecord, quote_txt: bool) -> dict[str, object]:
    try:
        rdata = wire.uncompressed_rdata(message, record)
    except DnsWireError:
        rdata = message[record.rdata_start : record.rdata_end]
    if record.rrtype == wire.TXT and not quote_txt:
        data = _join_txt_strings(rdata)
    else:
        data = format_rdata(record.rrtype, rdata)
    return {"name": name_to_text(record.owner), "type": record.rrtype, "TTL": record.ttl, "data": data}


def _join_txt_strings(txt: bytes) -> str:
    """Concatenate the strings of a TXT record."""
    text = b""
    offset = 0
    while offset < len(txt):
        end = offset + 1 + txt[offset]
        text += txt[offset + 1 : end]
        offset = end
    return text.decode("utf-8", "replace")


def _extended_errors(options: bytes) -> Iterator[str]:
    """Yield the Extended DNS Errors (RFC 8914) in EDNS options as text."""
    for code, body in wire.read_options(options):
        if code == wire.EDE_OPTION and len(body) >= 2:
            info_code = int.from_bytes(body[:2], "big")
            text = body[2:].decode("utf-8", "replace")
            yield f"EDE {info_code}: {text}" if text else f"EDE {info_code}"
