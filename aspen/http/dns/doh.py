"""DNS over HTTPS (RFC 8484), and DNS as JSON. The answers are the same as over TCP.

`/dns-query` takes a message (GET `?dns=` in base64url, POST `application/dns-message`) or, as large public
resolvers do, a name and type (`?name=&type=`); `/resolve` takes only the latter. `Accept` determines whether
the answer is a message or JSON; the default is the form of the question. The status is 200 for every DNS
answer, NXDOMAIN, REFUSED and SERVFAIL included.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from aiohttp import web

from aspen.dns.server.answers import MessageAnswers
from aspen.dns.text.presentation import format_rdata, type_number
from aspen.dns.wire import message as wire
from aspen.dns.wire.name import HEADER_BYTES, name_from_text, name_to_text, read_name
from aspen.dns.wire.networks import packed_address
from aspen.errors import DnsWireError, HttpError, InputError
from aspen.http.server.errors import json_response
from aspen.http.server.forwarded import ClientAddress
from aspen.http.server.request import Query, bad_query, freshness_headers, read_body
from aspen.http.server.routing import Call, Router
from aspen.http.server.service import Request
from aspen.limits import DNS_CACHEABLE_S, DNS_TCP_MESSAGE_BYTES
from aspen.operations import BINARY, JSON, Body, Operation, Parameter, Right
from aspen.state.ports import Proposer

DNS_MESSAGE: Final = "application/dns-message"
DNS_JSON: Final = "application/dns-json"
_JAVASCRIPT: Final = "application/x-javascript"
"""An old name for DNS as JSON. In `Accept` it means `DNS_JSON`, as it does for iroh-dns-server."""

_CONTENT_TYPES: Final = {
    DNS_JSON: DNS_JSON,
    JSON: JSON,
    _JAVASCRIPT: JSON,
    DNS_MESSAGE: DNS_MESSAGE,
}
"""Values of `ct` → the answer's content type."""
_BASE64URL: Final = re.compile(rb"[A-Za-z0-9_-]*")
_META_TYPE: Final = re.compile(r"(?:TYPE)?([0-9]{1,5})")
_FLAGS: Final = {"TC": 0x200, "RD": 0x100, "RA": 0x80, "AA": 0x400, "AD": 0x20, "CD": 0x10}
"""In octets 2 and 3 of a message."""
_SECTIONS: Final = ("Answer", "Authority", "Additional")


_doh: Final = partial(
    Operation,
    says="The DNS answer, errors included.",
    answer={DNS_MESSAGE: BINARY, DNS_JSON: {"type": "object"}, JSON: {"type": "object"}},
    headers={"Cache-Control": "As long as the record that expires first."},
    right=Right.PUBLIC,
    tag="dns",
)
_NOT_ACCEPTABLE: Final = {406: "`Accept` allows none of the forms an answer can have"}
_IN_WORDS: Final = (
    Parameter("name", "A domain name."),
    Parameter("type", "A type's name or number; A if left out."),
    Parameter("do", "DNSSEC OK."),
    Parameter("cd", "Checking disabled."),
    Parameter("ct", "The answer's content type.", schema={"enum": list(_CONTENT_TYPES)}),
    Parameter("rd", "Whatever it says, texts in JSON have no quotes, as clients of iroh-dns-server expect."),
    Parameter("edns_client_subnet", "Ignored."),
    Parameter("random_padding", "Ignored."),
)
_GET: Final = _doh(
    "GET /dns-query",
    "DNS over HTTPS (RFC 8484)",
    errors=_NOT_ACCEPTABLE,
    parameters=(
        Parameter("dns", "A DNS message in base64url; without it, a question in words.", bytes),
        *_IN_WORDS,
    ),
)
_POST: Final = _doh(
    "POST /dns-query",
    "DNS over HTTPS (RFC 8484)",
    errors=_NOT_ACCEPTABLE | {413: "more than 65,535 octets", 415: f"the body is not {DNS_MESSAGE}"},
    parameters=tuple(Parameter(each.name, "Ignored.") for each in _IN_WORDS),
    body=Body({DNS_MESSAGE: BINARY}, 0),
)
_RESOLVE: Final = _doh(
    "GET /resolve", "DNS by question and answer in words", errors=_NOT_ACCEPTABLE, parameters=_IN_WORDS
)


class DohRoutes:
    def __init__(self, answers: MessageAnswers, proposer: Proposer, client: ClientAddress) -> None:
        """`client` knows the trusted proxies."""
        self._answers = answers
        self._client = client
        self._proposer = proposer

    def add_routes(self, router: Router) -> None:
        router.add({_GET: self.get, _POST: self.post, _RESOLVE: self.resolve})

    async def get(self, call: Call) -> web.StreamResponse:
        """Answer a message in `dns`, or a name and type."""
        if "dns" not in call.query:
            return await self.resolve(call)
        if "name" in call.query:
            raise bad_query("give dns or name, not both")
        message = _from_base64url(call.query["dns"])
        return await self._answer(call.request, message, (DNS_MESSAGE, DNS_JSON, JSON))

    async def post(self, call: Call) -> web.StreamResponse:
        request = call.request
        media_type = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
        if media_type != DNS_MESSAGE:
            raise HttpError(
                415, "content_type", f"the body must be {DNS_MESSAGE}", headers={"Accept-Post": DNS_MESSAGE}
            )
        message = await read_body(request, DNS_TCP_MESSAGE_BYTES)
        return await self._answer(request, message, (DNS_MESSAGE, DNS_JSON, JSON))

    async def resolve(self, call: Call) -> web.StreamResponse:
        request, parameters = call.request, call.query
        given = parameters.get("ct")
        if given and given not in _CONTENT_TYPES:
            raise bad_query(f"ct is one of {', '.join(_CONTENT_TYPES)}")
        message = query_in_words(parameters)
        offers = (_CONTENT_TYPES[given],) if given else (JSON, DNS_JSON, DNS_MESSAGE)
        return await self._answer(request, message, offers, quotes="rd" not in parameters)

    async def _answer(
        self, request: Request, message: bytes, offers: tuple[str, ...], *, quotes: bool = True
    ) -> web.StreamResponse:
        """Answer in the media type of `offers` that `Accept` prefers, by default the first. `quotes` as for
        `json_of`."""
        media_type = offers[0] if len(offers) == 1 else preferred(request.headers.get("Accept"), offers)
        if media_type is None:
            raise HttpError(406, "not_acceptable", f"the answer can be {', '.join(offers)}")
        headers = freshness_headers(self._proposer)
        peer = (self._client.of(request), 0)
        reply = await self._answers.answer_in_time(message, packed_address(peer), peer)
        if reply is None:
            raise HttpError(400, "bad_message", "the message is not a DNS query")
        headers |= {"Cache-Control": _cache_control(reply), "Vary": "Accept", "Content-Type": media_type}
        if media_type == DNS_MESSAGE:
            return web.Response(body=reply, headers=headers)
        return json_response(json_of(reply, quotes=quotes), headers=headers)


def _from_base64url(text_untrusted: bytes) -> bytes:
    """Decode a message in a URL (RFC 8484 §6). Padding is unusual there, and accepted."""
    text = text_untrusted.rstrip(b"=")
    if not text or not _BASE64URL.fullmatch(text) or len(text) % 4 == 1:
        raise bad_query("dns is not a message in base64url")
    return base64.urlsafe_b64decode(text + b"=" * (-len(text) % 4))


def query_in_words(parameters: Query) -> bytes:
    """Build a query from `name`, `type`, `do` and `cd`. Raises `HttpError` 400."""
    if "name" not in parameters:
        raise bad_query("the query has neither dns nor name")
    try:
        name = name_from_text(parameters.get("name", ""))
    except DnsWireError as error:
        raise HttpError(400, "bad_name", str(error)) from None
    qtype = _qtype(parameters.get("type", "") or "A")
    flags = _FLAGS["CD"] if _flag(parameters, "cd") else 0
    dnssec_ok = wire.DNSSEC_OK if _flag(parameters, "do") else 0
    header = struct.pack(">HBBHHHH", 0, wire.FLAG_RD, flags, 1, 0, 0, 1)
    opt = struct.pack(">BHHIH", 0, wire.OPT, 65_535, dnssec_ok, 0)  # so large that no answer is truncated
    return header + name + struct.pack(">HH", qtype, wire.CLASS_IN) + opt


def _qtype(text: str) -> int:
    digits = _META_TYPE.fullmatch(text.upper())
    number = int(digits.group(1)) if digits else 0
    if 1 <= number <= 65_535:
        return number
    if text.upper() in ("ANY", "*"):
        return wire.ANY
    try:
        return type_number(text)
    except InputError:
        raise HttpError(400, "bad_type", f"unknown record type {text[:40]!r}") from None


def _flag(parameters: Query, name: str) -> bool:
    text = parameters.get(name, "false").lower()
    if text not in ("", "0", "1", "false", "true"):
        raise bad_query(f"{name} is true or false")
    return text in ("", "1", "true")


def _cache_control(reply: bytes) -> str:
    """How long HTTP caches may keep the answer (RFC 8484 §5.1): for the lowest TTL of its records; if there
    are none, for the negative TTL (RFC 2308 §5); a failure not at all."""
    rcode = reply[3] & 0x0F
    if rcode not in (wire.Rcode.NOERROR, wire.Rcode.NXDOMAIN):
        return "no-store"
    answers, ttls = wire.section_counts(reply)[1], []
    for index, record in enumerate(wire.read_records(reply, 2)):
        if index < answers:
            ttls.append(record.ttl)
        elif record.rrtype == wire.SOA:
            minimum = int.from_bytes(reply[record.rdata_end - 4 : record.rdata_end], "big")
            ttls.append(min(record.ttl, minimum))
    return f"max-age={min(*ttls, DNS_CACHEABLE_S)}" if ttls else "no-store"


def preferred(accept_untrusted: str | None, offers: Sequence[str]) -> str | None:
    """The offer that `Accept` prefers (RFC 9110 §12.5.1), the first of equals; None if it allows none."""
    if accept_untrusted is None or not accept_untrusted.strip():
        return offers[0]
    ranges: dict[str, float] = {}
    for part in accept_untrusted.split(","):
        ranges.setdefault(*_media_range(part))
    if _JAVASCRIPT in ranges:
        ranges.setdefault(DNS_JSON, ranges[_JAVASCRIPT])

    def quality(offer: str) -> float:
        """That of the most specific range that covers the offer."""
        covering = offer, offer.partition("/")[0] + "/*", "*/*"
        return next((ranges[each] for each in covering if each in ranges), 0.0)

    return max((offer for offer in offers if quality(offer) > 0), key=quality, default=None)


def _media_range(text: str) -> tuple[str, float]:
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


def json_of(message: bytes, *, quotes: bool = True) -> dict[str, Any]:
    """Convert a reply of our own, which is valid, to the JSON of public resolvers (not that of RFC 8427):
    `{"Status": 0, "TC": false, …, "Question": [{"name": "a.example.", "type": 1}], "Answer": [{"name":
    "a.example.", "type": 1, "TTL": 60, "data": "192.0.2.1"}]}`. `data` is in master file format, but without
    `quotes` the strings of a TXT are one text."""
    questions, *counts = wire.section_counts(message)
    flags = int.from_bytes(message[2:4], "big")
    said: dict[str, Any] = {"Status": flags & 0x0F}
    said |= {name: bool(flags & bit) for name, bit in _FLAGS.items()}
    said["Question"] = []
    offset = HEADER_BYTES
    for _ in range(questions):
        name, offset = read_name(message, offset)
        number = int.from_bytes(message[offset : offset + 2], "big")
        said["Question"].append({"name": name_to_text(name), "type": number})
        offset += 4  # QTYPE and QCLASS
    comments: list[str] = []
    for section, count in zip(_SECTIONS, counts, strict=True):
        for _ in range(count):
            record = wire.read_record(message, offset)
            offset = record.rdata_end
            if record.rrtype == wire.OPT:
                said["Status"] |= record.ttl >> 24 << 4
                comments += _extended_errors(message[record.rdata_start : record.rdata_end])
            else:
                said.setdefault(section, []).append(_shown(message, record, quotes))
    if comments:
        said["Comment"] = "; ".join(comments)
    return said


def _shown(message: bytes, record: wire.RecordView, quotes: bool) -> dict[str, object]:
    try:
        rdata = wire.rdata_of(message, record)
    except DnsWireError:
        rdata = message[record.rdata_start : record.rdata_end]
    data = _joined(rdata) if record.rrtype == wire.TXT and not quotes else format_rdata(record.rrtype, rdata)
    return {"name": name_to_text(record.owner), "type": record.rrtype, "TTL": record.ttl, "data": data}


def _joined(txt: bytes) -> str:
    """The strings of a TXT record as one text."""
    text, offset = b"", 0
    while offset < len(txt):
        end = offset + 1 + txt[offset]
        text += txt[offset + 1 : end]
        offset = end
    return text.decode("utf-8", "replace")


def _extended_errors(options: bytes) -> Iterator[str]:
    """Extended DNS errors (RFC 8914) as text."""
    for code, body in wire.read_options(options):
        if code == wire.EDE_OPTION and len(body) >= 2:
            number = int.from_bytes(body[:2], "big")
            text = body[2:].decode("utf-8", "replace")
            yield f"EDE {number}: {text}" if text else f"EDE {number}"
