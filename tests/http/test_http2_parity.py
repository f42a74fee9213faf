"""HTTP/2 gives each generated request the response that HTTP/1.1 gives.

Requests are generated from the node's own `/openapi.json`, so new routes are covered. For a longer run with
other requests, pass `--large --seed N`.
"""

import asyncio
import json
import random
import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import dns.message
import pytest
from h2.errors import ErrorCodes

from aspen.base.limits import (
    DNS_TCP_MESSAGE_BYTES,
    HTTP_HEAD_BYTES,
    HTTP_HEADER_BYTES,
    HTTP_HEADERS,
    KV_VALUE_BYTES,
    PKARR_PAYLOAD_BYTES,
)
from aspen.config.sections import PkarrConfig
from tests.support.http.http2_client import TOKEN, Http2, connect_tls, http2
from tests.support.http.http_fakes import Connection
from tests.support.state.signed_packets import ALICE, BOB, PATH, PAYLOAD, later
from tests.support.tiers import scaled, seeded

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

REQUESTS = scaled(250, large=1_000)
SEED = seeded(9113)

# Requests to these paths get no token, because they would change the cluster or contact other servers.
WITHOUT_TOKEN = re.compile(
    r"/v1/cluster/(?!status|backup)|/check|/dnssec|/cryptokeys|/primaries|/retransfer|/consumer"
)
# RFC 9113 §8.2.2 forbids the first four. The others differ from one response to the next.
IGNORED_HEADERS = {
    "connection",
    "keep-alive",
    "transfer-encoding",
    "upgrade",
    "date",
    "aspen-last-contact-ms",
}
# The values in these responses change by themselves, so only their shapes are compared.
VOLATILE = re.compile(r"/metrics|/cluster-ticket|/v1/cluster/|/v1/leases|/v1/peers")
GENERATED_ID = re.compile(r"[0-9a-f]{8}-?[0-9a-f]+")

QUERY = dns.message.make_query("aspen.local", "SOA", id=0).to_wire()
DATE = "Tue, 14 Nov 2023 22:13:20 GMT"
METHODS = [
    "GET",
    "HEAD",
    "HEAD",
    "PUT",
    "POST",
    "PATCH",
    "DELETE",
    "OPTIONS",
    "TRACE",
    "PURGE",
    "BREW",
    "get",
]
SEGMENTS = [ALICE.z32, ALICE.z32, BOB.z32, "a.test", "k", "1", "app.js", "a%2Fb", "%ff", "%zz", "é", "..", ""]
ODD_PATHS = [
    "/",
    "//",
    "/a/../healthz",
    "//healthz",
    "/healthz/",
    "/relay",
    "/%68ealthz",
    "/?",
    "/#",
    "/\x7f",
    "/a\tb",
    '/"<{',
]
ODD_SUFFIXES = ["?", "?&", "?x=%", "?x=é", "#fragment", "/", ";a=b", "?limit=1&limit=1"]
PARAMETER_VALUES = ["0", "1", "true", "A", "k", "stale", "aspen.local", ALICE.z32, "", "%00"]
HOSTS = ["localhost"] * 30 + [
    "LOCALHOST:443",
    "[::1]:1",
    "::1:443",
    "other.test",
    "a:b",
    "a%",
    "[",
    "é",
    None,
]
HEADER_VALUES = {
    "accept": [
        "*/*",
        "text/html",
        "application/json",
        "application/octet-stream",
        "application/x-javascript",
    ],
    "accept-encoding": ["gzip, br"],
    "content-encoding": ["gzip", "identity"],
    "content-type": ["application/json", "application/dns-message", "text/plain"],
    "cookie": ["a=b", "a=b; c=d; e=f", "; ".join(["a=b"] * 2 * HTTP_HEADERS)],
    "expect": ["100-continue", "100-Continue", "something"],
    "forwarded": ["for=192.0.2.1"],
    "idempotency-key": ["once", ""],
    "if-match": ["*", '"x"'],
    "if-modified-since": [DATE, "yesterday"],
    "if-none-match": ["*", '"x", W/"y"'],
    "if-unmodified-since": [DATE],
    "last-event-id": ["0", "x"],
    "origin": ["null", "https://localhost", "https://other.test"],
    "range": ["bytes=0-1"],
    "sec-fetch-site": ["cross-site", "same-origin"],
    "te": ["trailers"],
    "user-agent": ["iroh"],
    "x-api-key": ["wrong"],
    "x-forwarded-for": ["192.0.2.1"],
    "x-odd": ["", "a\tb", "é", "\x01", "\x7f", "a:  b"],
    "x-request-id": ["mine", "not valid"],
}
BODIES = [
    b"",
    b"{}",
    b"{",
    b'{"name": "a.test"}',
    b'{"ttl_ms": 3600000}',
    b"www 60 A 192.0.2.1\n",
    QUERY,
    PAYLOAD,
]
BODY_SIZES = [1, 16_384, 16_385, 65_535, 65_536]  # Around the frame size and the window size.
BODY_LIMITS = [
    ("PUT", PATH, PKARR_PAYLOAD_BYTES),
    ("POST", "/dns-query", DNS_TCP_MESSAGE_BYTES),
    ("PUT", "/v1/kv/large", KV_VALUE_BYTES),
]


@dataclass
class Request:
    method: str
    target: str
    host: str | None
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: bytes | None = None
    chunked: bool = False
    """If True, the body is sent without `content-length`."""
    trailers: list[tuple[str, str]] = field(default_factory=list)

    def __str__(self) -> str:
        headers = [(name, value[:30], len(value)) for name, value in self.headers[:10]]
        body = None if self.body is None else (self.body[:30], len(self.body), self.chunked, self.trailers)
        return f"{self.method} {self.target[:90]!r} ({len(self.target)}) {self.host} {headers} {body}"


class Response(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes

    @classmethod
    def normalized(cls, status: int, fields: list[tuple[str, str]], body: bytes) -> Response:
        """Build a response without its volatile parts. Only the first event of a stream is kept."""
        headers = []
        for name, value in fields:
            if name == "x-request-id" and GENERATED_ID.fullmatch(value):
                headers.append((name, "generated"))
            elif name not in IGNORED_HEADERS and name != ":status":
                headers.append((name, value))
        if is_event_stream(fields):
            body = body.partition(b"\n\n")[0]
        return cls(status, sorted(headers), body)

    @property
    def shape(self) -> tuple[int, list[str], bool]:
        return self.status, [name for name, _ in self.headers], bool(self.body)


def is_event_stream(fields: list[tuple[str, str]]) -> bool:
    return ("content-type", "text/event-stream") in fields


# --- Generating requests ----------------------------------------------------------------------------


def generate(rng: random.Random, paths: dict[str, Any]) -> Request:
    kind = rng.random()
    if kind < 0.1:
        method, target, limit = rng.choice(BODY_LIMITS)
        headers = [("authorization", f"Bearer {TOKEN}"), ("content-type", "application/dns-message")]
        request = Request(method, target, "localhost", headers, rng.randbytes(limit + rng.randrange(2)))
    elif kind < 0.2:  # The request that iroh sends.
        request = Request("PUT", PATH, "localhost", body=later(rng.randrange(1_000)))
    else:
        request = request_for_route(rng, paths)
    for name in rng.choices(list(HEADER_VALUES), k=rng.choice([0, 0, 1, 2, 5])):
        if name != "cookie" or name not in dict(request.headers):  # HTTP/1.1 allows only one Cookie header.
            request.headers.append((name, rng.choice(HEADER_VALUES[name])))
    if request.body is not None:
        if len(request.body) >= 16_384:
            # An unknown expectation is rejected only if the server has to wait for the body. For a body in
            # several frames, that depends on flow control and on TCP's segments.
            request.headers = [header for header in request.headers if header != ("expect", "something")]
        request.chunked = rng.random() < 0.3
        if request.chunked and rng.random() < 0.5:
            request.trailers = [("x-checksum", rng.choice(["1", "\x01", "y" * HTTP_HEADER_BYTES]))]
        elif not request.chunked:
            request.headers.append(
                ("content-length", rng.choice(["", "", "", "00"]) + str(len(request.body)))
            )
    if rng.random() < 0.2:
        approach_a_limit(rng, request)
    return request


def request_for_route(rng: random.Random, paths: dict[str, Any]) -> Request:
    path = rng.choice([*paths, *["/v1/kv/{key}", "/pkarr/{key}", "/dns-query"] * 5])
    method, operation = rng.choice([item for item in paths[path].items() if item[0] != "parameters"])
    target = re.sub(r"\{\w+\}", lambda _: rng.choice(SEGMENTS), path)
    names = [parameter["name"] for parameter in operation.get("parameters", ()) if parameter["in"] == "query"]
    if names and rng.random() < 0.5:
        target += f"?{rng.choice(names)}={rng.choice(PARAMETER_VALUES)}"
    if rng.random() < 0.1:
        target = rng.choice([rng.choice(ODD_PATHS), target + rng.choice(ODD_SUFFIXES)])
    request = Request(method.upper(), target, rng.choice(HOSTS))
    if rng.random() < 0.2:
        request.method = rng.choice(METHODS)
    if request.method == "OPTIONS" and rng.random() < 0.2:
        request.target = "*"
    if not WITHOUT_TOKEN.search(path) and rng.random() < 0.9:
        request.headers.append(("authorization", f"Bearer {TOKEN}"))
    if "after" in names and "wait_ms" in names and "after=" in request.target:
        request.target += "&wait_ms=1"
    if rng.random() < (0.9 if "requestBody" in operation else 0.1):
        request.body = rng.choice(BODIES)
        if rng.random() < 0.15:
            request.body = rng.randbytes(rng.choice(BODY_SIZES))
        if "requestBody" in operation and rng.random() < 0.7:
            request.headers.append(("content-type", next(iter(operation["requestBody"]["content"]))))
    return request


def approach_a_limit(rng: random.Random, request: Request) -> None:
    """Bring the head to within a few units of a limit, on either side."""
    offset = rng.randint(-2, 2)
    match rng.randrange(4):
        case 0:
            request.target = f"{PATH}?x=".ljust(HTTP_HEADER_BYTES + offset * rng.choice([1, 9]), "y")
        case 1:
            request.headers.append(("x", "y" * (HTTP_HEADER_BYTES + offset)))
        case 2:
            request.headers += [("x", "y")] * (HTTP_HEADERS + offset - 1 - len(request.headers))
        case 3:  # With a second error, the one that HTTP/1.1 reports would depend on TCP's segments.
            request.method = "PUT"
            request.target = PATH
            request.headers = [field for field in request.headers if field[0] == "content-length"]
            request.host = "localhost"
            request.headers += [("x", "y" * 4_000)] * 15 + [("y", "")]
            request.headers[-1] = ("y", "y" * (HTTP_HEAD_BYTES + offset - len(http1_head(request))))


# --- Sending requests -------------------------------------------------------------------------------


def field_lines(fields: list[tuple[str, str]]) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in fields).encode() + b"\r\n"


def is_chunked(request: Request) -> bool:
    """Return True if HTTP/1.1 needs chunking. In HTTP/2, an empty unsized body equals no body."""
    return request.chunked and bool(request.body or request.trailers)


def http1_head(request: Request) -> bytes:
    fields = [] if request.host is None else [("host", request.host)]
    fields += request.headers
    if is_chunked(request):
        fields.append(("transfer-encoding", "chunked"))
    return f"{request.method} {request.target} HTTP/1.1\r\n".encode() + field_lines(fields)


async def over_http1(node, request: Request) -> Response:
    body = request.body or b""
    if is_chunked(request):
        chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
        body = chunk + b"0\r\n" + field_lines(request.trailers)
    conn = await connect_tls(node, http1_head(request) + body, "http/1.1")
    try:
        return await read_http1_response(conn, request.method)
    finally:
        await conn.close()


async def read_http1_response(conn: Connection, method: str) -> Response:
    status = 100
    while status == 100:
        status_line, *lines = (await conn.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        status = int(status_line.split()[1])
    fields = [
        (name.lower(), value.strip())
        for name, _, value in (header_line.partition(":") for header_line in lines)
    ]
    headers = dict(fields)
    if method == "HEAD":
        body = b""
    elif is_event_stream(fields):
        body = await conn.reader.readexactly(int(await conn.reader.readline(), 16))
    elif "transfer-encoding" in headers:
        body = await conn.chunks()
    else:
        body = await conn.reader.readexactly(int(headers.get("content-length", 0)))
    return Response.normalized(status, fields, body)


async def over_http2(peer: Http2, request: Request) -> Response:
    fields = [(":method", request.method), (":scheme", "https"), (":path", request.target)]
    if request.host is not None:
        fields.append((":authority", request.host))
    for name, value in request.headers:
        fields += [(name, part) for part in (value.split("; ") if name == "cookie" else [value])]
    has_body = bool(request.body or request.trailers)
    stream = peer.open(fields, end=not has_body)
    if has_body:
        await peer.upload(stream, request.body, end=not request.trailers)
    if request.trailers and stream.reset is None:
        peer.h2.send_headers(stream.id, request.trailers, end_stream=True)
    await peer.read_until(lambda: stream.closed or (is_event_stream(stream.fields) and stream.body))
    if not stream.closed:
        peer.h2.reset_stream(stream.id, ErrorCodes.CANCEL)
    assert stream.reset is None or stream.ended, f"{request} was reset with {stream.reset!r}"
    return Response.normalized(stream.status, stream.fields, stream.body)


async def test_generated_requests_get_the_same_response(nodes):
    """Send each request three times, alternating the protocols.

    If the first and third responses differ, the request changed state or read a clock, so only the shapes of
    the responses are compared.
    """
    node = await nodes.start_https(admin_token=TOKEN, pkarr=PkarrConfig(puts_per_key=0))
    peer = await http2(node)
    paths = json.loads((await peer.request("/openapi.json")).body)["paths"]
    rng = random.Random(SEED)
    statuses = set()
    differences = []
    for _ in range(REQUESTS):
        request = generate(rng, paths)
        protocols = rng.choice([(1, 2, 1), (2, 1, 2)])
        async with asyncio.timeout(120):  # On a busy machine, a backup can take 20 seconds.
            first, second, third = [
                await (over_http1(node, request) if protocol == 1 else over_http2(peer, request))
                for protocol in protocols
            ]
        statuses.add(second.status)
        is_stable = first == third and not VOLATILE.match(request.target)
        if second.shape != third.shape or (is_stable and second != third):
            differences.append(
                f"{request}\n  {protocols[1]}: {second!s:.600}\n  {protocols[2]}: {third!s:.600}"
            )
    assert not differences, "\n".join(differences)
    assert statuses >= {200, 204, 400, 401, 404, 405, 413, 414, 431}
