"""Ordinary and malformed requests for `test_wire_replay.py`.

| Placeholder | Value |
|---|---|
| `$case` | A number that is the same for both times that a case is sent |
| `$key` | A public key for this case alone |
| `$packet` | A packet for that key, which is newer each time |
| `$etag` | The entity tag of the packet at `STORED` |
| `$lease`, `$doomed` | The IDs of two leases |
| `$revision` | The revision of the key `fixed`, whose value is 7 |
| `$scoped`, `$reader`, `$revoked` | Tokens for the keys that start with `a` |
"""

import base64
import json
from dataclasses import dataclass, replace

import dns.message

from aspen.base import limits
from tests.released.wire_clients import Frame, Wait, split_header
from tests.support.http.http2_client import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PRIORITY,
    WINDOW_UPDATE,
)
from tests.support.released.nodes import ADMIN_TOKEN
from tests.support.state.signed_packets import ALICE, BAD_PAYLOADS, BOB, PAYLOAD, later, packet, somebody

PAUSE, RESPONSE = Wait


def numbered_packet(number, owner=ALICE):
    """Each has other records, because a node delays a packet that only renews them."""
    return packet(f'_iroh TXT "{number:06}"', later_us=number, by=owner).payload


PACKET_BYTES = len(numbered_packet(0))


@dataclass(frozen=True)
class Case:
    name: str
    http1: tuple[str | Wait, ...] = ()
    http2: tuple[Frame | Wait, ...] = ()
    methods: tuple[str, ...] = ("GET",)
    """The method of each request that gets a response. Only HEAD makes a difference."""
    may_share_connection: bool = False


def request(line, *headers, body=None, chunks=None, trailers=(), wait=None, host="localhost"):
    """Return a case for both protocols. A `body` gets a `Content-Length`, unless `headers` have one."""
    method, target = line.split(" ", 1)
    if isinstance(body, dict):
        body, headers = json.dumps(body), (*headers, JSON)
    elif isinstance(body, bytes):
        body = body.decode("latin-1")
    name = [line, *headers, *trailers, *([body] if body else chunks or ())]
    name += [] if host == "localhost" else [f"(host {host})"]
    name += [f"(waits for {wait.value})"] if wait else []
    if body is not None and not any(each.lower().startswith("content-length") for each in headers):
        headers = (*headers, f"Content-Length: {PACKET_BYTES if body == '$packet' else len(body)}")
    waits = [wait] if wait else []

    head = [f"{line} HTTP/1.1", *([] if host is None else [f"Host: {host}"]), *headers]
    content = body or ""
    if chunks is not None:
        head.append("Transfer-Encoding: chunked")
        sizes = [PACKET_BYTES if chunk == "$packet" else len(chunk) for chunk in chunks]
        content = "".join(f"{size:x}\r\n{chunk}\r\n" for size, chunk in zip(sizes, chunks, strict=True))
        content += lines("0", *trailers)

    fields = [f":method: {method}", ":scheme: https", f":path: {target}"]
    fields += [] if host is None else [f":authority: {host}"]
    frames = [Frame(HEADERS, fields + lowercase(headers)), *waits]
    frames += [Frame(DATA, part) for part in chunks or ([body or ""] if body or wait else ())]
    frames += [Frame(HEADERS, lowercase(trailers))] if trailers else []
    frames[-1] = frames[-1]._replace(flags=END_STREAM)
    # A front-end worker treats a connection that starts with a packet differently from others.
    may_share = not line.startswith("PUT /pkarr/")
    return Case(describe(name), (lines(*head), *waits, content), tuple(frames), (method,), may_share)


def http1(*steps, methods=("GET",)):
    return Case(describe(steps), http1=steps, methods=methods)


def http2(*steps):
    return Case(describe(steps), http2=steps)


def lines(*head):
    return "\r\n".join([*head, "", ""])


def lowercase(headers):
    return [f"{name.lower()}: {value}" for name, value in map(split_header, headers)]


def describe(parts):
    texts = [ascii(part).strip("'") for part in parts]
    shown = [text if len(text) <= 200 else f"{text[:170]}... ({len(text)})" for text in texts[:8]]
    return " | ".join(shown) + (f" | ... ({len(texts)})" if len(texts) > 8 else "")


def pipelined(*cases):
    steps = tuple(step for case in cases for step in case.http1)
    name = ", then ".join(case.name for case in cases)
    return Case(name, http1=steps, methods=tuple(case.methods[0] for case in cases))


def b64(text):
    return base64.b64encode(text.encode()).decode()


def query(name, rrtype="TXT", **options):
    return dns.message.make_query(name, rrtype, id=0, **options).to_wire()


def in_url(wire):
    return base64.urlsafe_b64encode(wire).decode().rstrip("=")


ADMIN = f"Authorization: Bearer {ADMIN_TOKEN}"
SCOPED = "Authorization: Bearer $scoped"
JSON = "Content-Type: application/json"
DNS = "Content-Type: application/dns-message"
RAW = "Accept: application/octet-stream"
HOST = "Host: localhost"
PAST, FUTURE = "Sat, 01 Jan 2000 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
PATH = "/pkarr/$key"
STORED = f"/pkarr/{BOB.z32}"
STORED_PAYLOAD = packet('_iroh TXT "relay=https://relay.example./"', by=BOB).payload
ABSENT = f"/pkarr/{somebody(0).z32}"
NAME = f"_iroh.{BOB.z32}.example.test"
QUERY = query(NAME)
DOH = f"/dns-query?dns={in_url(QUERY)}"
PROBE = request("GET /healthz", "X-Request-Id: probe")


def admin(line, *headers, **options):
    case = request(line, ADMIN, *headers, **options)
    return replace(case, name=case.name.replace(ADMIN, "ADMIN"))


def on_each_path(*headers, **options):
    """Return a public and an admin request of each kind, with these headers."""
    return [
        request(f"PUT {PATH}", *headers, body="$packet", **options),
        request(f"GET {DOH}", *headers, **options),
        admin("PUT /v1/kv/a", *headers, body="v", **options),
        admin("GET /v1/kv/fixed", *headers, **options),
    ]


# fmt: off
PACKETS = [
    *(request(f"PUT {path}", body="$packet") for path in (
        PATH, PATH.removeprefix("/pkarr"), f"{PATH}?x=1", f"{PATH}?", f"{PATH}/", STORED.upper(), STORED,
        f"/pkarr/%{ord(STORED[7]):x}{STORED[8:]}", STORED[:-1], "/pkarr/", "/pkarr", "/",
    )),
    *(request(f"PUT /pkarr/{ALICE.z32}", body=payload) for _, payload in BAD_PAYLOADS.values()),
    *(request(f"PUT /pkarr/{ALICE.z32}", body=payload) for payload in (PAYLOAD, later(1))),
    request(f"PUT {PATH}"),
    request(f"PUT {STORED}", body=packet(later_us=-1, by=BOB).payload),
    request(f"PUT {STORED}", body=STORED_PAYLOAD),
    request(f"PUT {PATH}", body=bytes(limits.PKARR_PAYLOAD_BYTES)),
    request(f"PUT {PATH}", body=bytes(5_000)),
    request(f"PUT {PATH}", "Content-Length: 1000000", wait=RESPONSE),
    *(request(f"PUT {PATH}", header, body="$packet") for header in (
        "If-Match: *", "If-Match: 1", 'If-Match: "1"', "If-Match: x", "If-None-Match: *",
        f"If-Unmodified-Since: {PAST}", f"If-Unmodified-Since: {FUTURE}", "If-Unmodified-Since: soon",
        "Content-Type: application/pkarr.org/relays#payload", "Authorization: Bearer wrong",
    )),
    request(f"PUT {STORED}", 'If-Match: "1"', "If-Match: $etag", body=STORED_PAYLOAD),
    *(request(f"GET {path}") for path in (
        STORED, STORED.removeprefix("/pkarr"), ABSENT, "/pkarr/x", "/pkarr/%ff", "/pkarr/%z",
        f"{STORED}?x=%", f"{STORED}?policy=CacheOnly", f"{STORED}?policy=NetworkOnly", f"{STORED}?policy=x",
    )),
    *(request(f"GET {STORED}", header) for header in (
        "If-None-Match: $etag", "If-None-Match: W/$etag", 'If-None-Match: "1"', "If-None-Match: *",
        f"If-Modified-Since: {PAST}", f"If-Modified-Since: {FUTURE}", "If-Modified-Since: yesterday",
        "Accept: */*", RAW, "Accept: application/pkarr.org/relays#payload", "Range: bytes=0-1",
    )),
    request(f"GET {STORED}", 'If-None-Match: "1"', "If-None-Match: $etag"),
    request(f"GET {STORED}", 'If-None-Match: "1"', f"If-Modified-Since: {FUTURE}"),
    request(f"GET {STORED}", body="unwanted"),
]

KEYS = [
    *(admin(f"{method} /v1/kv/{key}", body=body)
      for key in ("a", "a/b/", "a%2Fb", "a+b%20c", "%00%ff", "%C3%A9", "%zz", "a/../b", "/a", "a;b", "",
                  "_system:x", "k" * limits.KV_KEY_BYTES, "k" * (limits.KV_KEY_BYTES + 1))
      for method, body in (("PUT", "v"), ("GET", None), ("DELETE", None))),
    *(case for value in ("", b"\0\xff", '"\\\r\n\r\n', "v" * 4_096, "v" * 16_385, "v" * 100_000)
      for case in (admin("PUT /v1/kv/b", body=value), admin("GET /v1/kv/b"), admin("GET /v1/kv/b", RAW))),
    admin("PUT /v1/kv/b", body="v" * limits.KV_VALUE_BYTES),
    admin("GET /v1/kv/b", RAW),
    admin("PUT /v1/kv/b", f"Content-Length: {limits.KV_VALUE_BYTES + 1}", wait=RESPONSE),
    admin("PUT /v1/kv/b"),
    *(admin(f"PUT /v1/kv/a$case?{parameters}", body="v") for parameters in (
        "", "&", "if_mod_revision=0", "if_mod_revision=1", "if_mod_revision=-1", "if_value=v", "if_value",
        "if_value=v&if_mod_revision=0", "ttl_ms=3600000", "ttl_ms=0", "ttl_ms=x", "ttl_ms=1&ttl_ms=1",
        "lease=$lease", "lease=999999", "lease=$lease&ttl_ms=3600000", "x=1", "x=%", "%74tl_ms=0",
        "&" * limits.HTTP_QUERY_PARAMETERS,
    )),
    *(admin(f"GET /v1/kv/fixed?{parameters}") for parameters in (
        "consistency=stale", "consistency=consistent", "consistency=x", "revision=$revision",
        "revision=999999", "min_revision=$revision", "revision=" + "9" * 30, "x", "#fragment",
    )),
    *(admin("GET /v1/kv/fixed", f"Accept: {accept}") for accept in (
        "*/*", "application/json", "text/html", "text/html, application/octet-stream;q=0.5", "",
    )),
    admin("GET /v1/kv/fixed", "Accept: text/html", RAW),
    admin("GET /v1/kv/absent", RAW),
    admin("GET /v1/kv/fixed", body="unwanted"),
    admin("PUT /v1/kv/c", body="a b"),
    admin("PUT /v1/kv/c?if_value=a+b", body="other"),
    admin("DELETE /v1/kv/c?if_value=wrong"),
    admin("DELETE /v1/kv/c?if_value=other"),
    admin("DELETE /v1/kv/fixed?if_mod_revision=0"),
    admin("DELETE /v1/kv/c", body="unwanted"),
    *(admin("POST /v1/kv/count", body=body) for body in (
        {"delta": 2}, {}, {"delta": "2"}, {"x": 1}, {"delta": 2**63}, '{"delta": 1}', "{", "", None, b"\xff",
    )),
    admin("POST /v1/kv/count", "Content-Type: text/plain", body='{"delta": 1}'),
    admin("POST /v1/kv/b", body={"delta": 1}),
    admin("POST /v1/kv", body={"pairs": [{"key": b64(f"d/{n}"), "value": b64("v")} for n in range(3)]}),
    admin("POST /v1/kv", body={"pairs": [{"key": "!", "value": ""}]}),
    admin("POST /v1/kv", body={"pairs": []}),
    *(admin(f"GET /v1/kv?{parameters}") for parameters in (
        "prefix=d/", "prefix=d%2F&limit=2", "prefix=d/&order=desc&keys_only=true", "prefix=d&count_only=true",
        "start=d/1&end=e", "prefix=d/&after=d/0", "prefix=d&start=d", "limit=0", "cursor=x", "prefix=none",
    )),
    *(admin("POST /v1/txn", body={
        "compare": [{"key": b64("fixed"), "is": "=", "value": b64(value)}],
        "success": [{"op": "put", "key": b64("d/t"), "value": b64("v")}, {"op": "get", "key": b64("d/t")}],
        "failure": [{"op": "get", "key": b64("fixed")}],
    }) for value in "78"),
    admin("POST /v1/txn", body={}),
    admin("POST /v1/txn", body={"success": [{"op": "x"}]}),
    admin("POST /v1/txn", JSON, f"Content-Length: {limits.HTTP_BODY_BYTES + 1}", wait=RESPONSE),
    admin("DELETE /v1/kv?prefix=d/"),
    admin("DELETE /v1/kv?prefix=d&start=d"),
    admin("GET /v1/watch?from=x"),
]

ONCE = "Idempotency-Key: once-$case"
IDEMPOTENCY = [
    admin("PUT /v1/kv/a", ONCE, body="v"),
    admin("PUT /v1/kv/a", ONCE, "Aspen-Automatic-Key: true", body="v"),
    admin("PUT /v1/kv/a", "Aspen-Automatic-Key: true", body="v"),
    admin("PUT /v1/kv/a", ONCE, "Idempotency-Key: second", body="v"),
    admin("PUT /v1/kv/a", ONCE, body="$packet"),  # The second request differs from the first.
    admin("PUT /v1/kv/a$case?if_mod_revision=0", ONCE, body="v"),
    admin("PUT /v1/kv/a?if_value=wrong", ONCE, body="v"),
    admin("PUT /v1/kv/a?ttl_ms=3600000", ONCE, body="v"),
    *(admin("PUT /v1/kv/a", f"Idempotency-Key: {key}", body="v") for key in ("", "a b", "\xe9", "k" * 129)),
    admin("GET /v1/kv/fixed", ONCE),
    admin("DELETE /v1/kv/a", ONCE),
    admin("POST /v1/kv/count", ONCE, body={"delta": 1}),
    admin("POST /v1/txn", ONCE, body={"success": [{"op": "put", "key": b64("a"), "value": ""}]}),
    admin("POST /v1/leases", ONCE, body={"ttl_ms": 3_600_000}),
    admin("POST /v1/leases/$lease", ONCE),
    admin("PUT /v1/views/v$case", ONCE, body={"networks": ["not a network"]}),
    admin(f"DELETE /v1/packets/{somebody(0).z32}", ONCE),
    request("PUT /v1/kv/a", SCOPED, ONCE, body="v"),
    request(f"PUT {PATH}", ONCE, body="$packet"),
]

LEASES = [
    *(admin("POST /v1/leases", body=body) for body in ({"ttl_ms": 3_600_000}, {"ttl_ms": 0}, {}, None)),
    *(admin(f"{method} /v1/leases/{lease}")
      for lease in ("$doomed", "999999", "0", "x") for method in ("GET", "POST", "DELETE")),
    admin("POST /v1/leases/$lease", body=""),
    admin("POST /v1/leases/$lease", body={}),
    admin("POST /v1/leases/$lease?x=1"),
    admin("POST /v1/leases/keepalive", JSON, chunks=['{"leases": [', "999999]}"]),
    admin("POST /v1/leases/keepalive", body={"leases": [999_999]}),
    admin("POST /v1/leases/keepalive", body={"leases": "x"}),
    request("POST /v1/leases/$lease", SCOPED),
    request("POST /v1/leases", SCOPED, body={"ttl_ms": 3_600_000}),
]

DNS_OVER_HTTPS = [
    *(case for wire in (
        QUERY, query(NAME.upper()), query(NAME, "A"), query(NAME, use_edns=0, want_dnssec=True),
        query(NAME, use_edns=0, pad=128), query(NAME, use_edns=1), query("absent.example.test"),
        query("elsewhere.invalid"), query("example.test", "AXFR"), QUERY[:-1], QUERY[:5], b"",
        b"\x12\x34" + QUERY[2:], b"\0\0\x80" + QUERY[3:],
    ) for case in (
        request(f"GET /dns-query?dns={in_url(wire)}"), request("POST /dns-query", DNS, body=wire),
    )),
    *(request(f"GET {target}") for target in (
        "/dns-query", "/dns-query?dns=!", f"{DOH}==", f"{DOH}&dns=x", f"{DOH}&x=1", f"{DOH}&name=x",
        f"{DOH}&ct=application/dns-json", f"/dns-query?name={NAME}&type=TXT", "/resolve",
        "/resolve?name=a..b", f"/resolve?name={NAME}&type=16&do=1&cd=true&rd", f"/resolve?name={NAME}&type=x",
        f"/resolve?name={NAME}&type=TXT&ct=application/dns-message",
    )),
    *(request(f"GET {DOH}", f"Accept: {accept}") for accept in (
        "application/dns-message", "application/dns-json", "application/json", "text/html", "*/*",
    )),
    request("POST /dns-query", body=QUERY),
    request("POST /dns-query", JSON, body=QUERY),
    request("POST /dns-query?x=1", "Content-Type: Application/DNS-Message; x=y", body=QUERY),
    request("POST /dns-query", DNS, "Accept: application/dns-json", body=QUERY),
    request("POST /dns-query", DNS, chunks=[QUERY.decode("latin-1")]),
    request("POST /dns-query", DNS, "Content-Length: 65536", wait=RESPONSE),
    request(f"GET {DOH}", SCOPED),
]

OTHER_ROUTES = [
    *(admin(f"GET {path}") for path in (
        "/", "/healthz", "/ui", "/v1/zones/absent.test", "/v1/views", "/v1/idempotency",
        "/v1/packets/denied", "/api/v1/servers/localhost/zones/absent.test.", "/api/absent", "/v1/absent",
        "/v1/services/absent", "/absent", "/favicon.ico",
    )),
    request("GET /", "Accept: text/html"),
    request("GET /api/v1/servers/localhost/tsigkeys", f"X-API-Key: {ADMIN_TOKEN}"),
    request("GET /api/v1/servers/localhost/tsigkeys", "X-API-Key: wrong"),
    admin("POST /v1/zones", body={"name": "a..b"}),
    *(admin(f"{method} {path}")
      for method in ("HEAD", "OPTIONS", "PATCH", "BREW", "get")
      for path in (STORED, DOH, "/v1/kv/fixed", "/v1/absent")),
    *(request(line) for line in (
        f"POST {STORED}", f"DELETE {STORED}", f"HEAD {ABSENT}", "PUT /dns-query", "DELETE /healthz",
        "PATCH /v1/kv/a", "HEAD /v1/kv/a", "OPTIONS *", "TRACE /healthz", "CONNECT localhost:1",
    )),
    request(f"OPTIONS {PATH}", "Origin: https://other.test", "Access-Control-Request-Method: PUT"),
]

ACCESS = [
    *(request(line, *headers, body=body) for headers in (
        [], [SCOPED], ["Authorization: Bearer $reader"], ["Authorization: Bearer $revoked"],
        ["Authorization: Bearer wrong"], ["Authorization: Bearer"], ["Authorization: Bearer \xe9"],
        ["Authorization: Basic YTpi"], [f"authorization: bEARER  {ADMIN_TOKEN}"],
        [ADMIN, "Authorization: Bearer wrong"], ["Authorization: Bearer wrong", ADMIN], [SCOPED, ADMIN],
        ["Aspen-Token: $scoped", ADMIN], ["Aspen-Token: wrong", ADMIN], [f"X-API-Key: {ADMIN_TOKEN}"],
    ) for line, body in (("PUT /v1/kv/a", "v"), ("GET /v1/kv/fixed", None))),
    *(request(line, SCOPED) for line in (
        "GET /v1/kv/a", "GET /v1/kv/%61", "DELETE /v1/kv/b", "GET /v1/kv?prefix=a/", "GET /v1/kv",
        "DELETE /v1/kv?prefix=f", "GET /v1/tokens", "PUT /v1/kv/a?lease=$lease", "PUT /v1/kv/b?x=1",
    )),
    *(request("POST /v1/txn", SCOPED, body={"success": [{"op": "get", "key": b64(key)}]}) for key in "ab"),
    request("POST /v1/kv", SCOPED, body={"pairs": [{"key": b64("b"), "value": ""}]}),
    *(case for headers in (
        ["Origin: https://other.test"], ["Origin: http://localhost"], ["Sec-Fetch-Site: cross-site"],
        ["Origin: null", "Sec-Fetch-Site: same-origin"], ["Origin: null", "X-Requested-With: Aspen"],
        ["X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https"], ["X-Forwarded-For: nobody"],
        ["Forwarded: for=192.0.2.1", "X-Real-IP: 192.0.2.2"], ["Via: 1.1 proxy"],
    ) for case in on_each_path(*headers)),
]

HOSTS = [
    case for host in (None, "", "LOCALHOST:1", "[::1]:1", "::1:443", "other.test", "a b", "a:b", "\xe9")
    for case in on_each_path(host=host)
]

MANY = [f"X-{n}: y" for n in range(limits.HTTP_HEADERS)]
HEADER_LINES = [
    *(case for headers in (
        ["X-Request-Id: mine-$case"], ["X-Request-Id: not valid"], ["X-Request-Id: a", "X-Request-Id: b"],
        ["User-Agent: curl/8", "Accept: */*", "Accept-Encoding: gzip, br", "Cookie: a=b", "Cookie: c=d"],
        ["Connection: close"], ["Connection: Keep-Alive"], ["Connection: TE, close"], ["TE: trailers"],
        ["TE: gzip"], ["Connection: Upgrade", "Upgrade: websocket"], ["Upgrade: h2c"],
        ["Content-Encoding: gzip"], ["Content-Encoding: identity"], ["Expect: 100-continue"], ["Expect: x"],
        [JSON, JSON], [HOST], ["Host: other.test"], ["Transfer-Encoding: identity"],
        ["X: "], ["X: a\tb"], ["X:  a "], ["X: \xc3\xa9\xff"], ["X: \0"], ["X: \x01"], ["X: \x7f"],
        ["X: a\rb"], ["X: a\nY: b"], ["X: a\r\n b"], ["X : a"], [" X: a"], [": a"], ["X(: a"], ["\xe9: a"],
        ["X: " + "y" * (limits.HTTP_HEADER_BYTES - 3)], ["X: " + "y" * (limits.HTTP_HEADER_BYTES + 1)],
        MANY[3:], MANY[1:], MANY,
    ) for case in on_each_path(*headers)),
    admin("GET /v1/kv/fixed", *["X: " + "y" * 4_000] * 17),
]

TARGETS = [
    admin(f"GET {target}") for target in (
        "//v1/kv/fixed", "/v1//kv/fixed", "/v1/./kv/fixed", "/v1/%6bv/fixed", "/V1/kv/fixed", "v1/kv/fixed",
        "/v1/kv/fixed#x", "/v1/kv/fixed?#", "/v1/kv/fixed??", "/v1/kv/a b", "/v1/kv/a\tb", "/v1/kv/\0",
        "/v1/kv/\x7f", "/v1/kv/\xc3\xa9", "/v1/kv/\xff", '/v1/kv/"<{\\|', "/v1/kv/%", "/v1/kv?prefix=\xff",
        "http://localhost/v1/kv/fixed", "http://other.test/v1/kv/fixed", "http://[/", "*", "", "?",
        *("/healthz?".ljust(limits.HTTP_HEADER_BYTES + more, "x") for more in (-20, 0, 1)),
    )
]

BODIES = [
    *(case for line, headers, body in ((f"PUT {PATH}", [], "$packet"), ("PUT /v1/kv/a", [ADMIN], "v"))
      for case in (
        request(line, *headers, body=body, wait=PAUSE),
        request(line, *headers, "Expect: 100-continue", body=body, wait=RESPONSE),
        request(line, *headers, "Expect: x", body=body, wait=RESPONSE),
        request(line, *headers, chunks=[body]),
        request(line, *headers, chunks=[body], wait=PAUSE),
        request(line, *headers, chunks=[]),
        request(line, *headers, chunks=[body], trailers=["X-Checksum: 1"]),
        request(line, *headers, chunks=[body], trailers=["X-Checksum: \x01"]),
        request(line, *headers, "Content-Length: 1", chunks=[body]),
    )),
    request(f"PUT {PATH}", chunks=["v" * 1_000] * 2),
    request("PUT /v1/kv/a", body="v", wait=RESPONSE),
    request("PUT /v1/kv/a", "Expect: 100-continue", body="v", wait=RESPONSE),
    admin("PUT /v1/kv/a", chunks=["in ", "three ", "parts"]),
    admin("GET /v1/kv/a"),
    *(admin("PUT /v1/kv/a", *(f"Content-Length: {length}" for length in lengths), body="v") for lengths in (
        ["01"], ["0" * 30 + "1"], ["+1"], ["-1"], ["1 "], ["1.0"], ["0x1"], ["0_1"], ["\xb9"], [""], ["1, 1"],
        ["1", "1"], ["1", "2"], ["9" * 30],
    )),
]

GET, PUT = admin("GET /v1/kv/a"), admin("PUT /v1/kv/a", body="$packet")
PUBLISH = request(f"PUT {PATH}", body="$packet")
GET_LINE, PUT_LINE = "GET /v1/kv/fixed HTTP/1.1", "PUT /v1/kv/a HTTP/1.1"
ONLY_HTTP1 = [
    *(http1(lines(f"{line} HTTP/1.0", ADMIN, *headers, f"Content-Length: {size}"), body)
      for line, size, body in (("GET /v1/kv/fixed", 0, ""), (f"PUT {PATH}", PACKET_BYTES, "$packet"))
      for headers in ([], [HOST], [HOST, "Connection: keep-alive"])),
    *(http1(lines(line, HOST, ADMIN)) for line in (
        "GET /v1/kv/fixed HTTP/1.2", "GET /v1/kv/fixed HTTP/2.0", "GET /v1/kv/fixed http/1.1", "GET /healthz",
        "GET  /v1/kv/fixed HTTP/1.1", "GET\t/v1/kv/fixed HTTP/1.1", f"{GET_LINE} ", f" {GET_LINE}",
        f"\r\n{GET_LINE}", "PRI * HTTP/2.0", "\x16\x03\x01",
    )),
    *(http1(lines(GET_LINE, HOST, ADMIN, line)) for line in ("X", "X:a", RAW.replace(" ", "\t") + "\t")),
    http1(f"{GET_LINE}\n{HOST}\n{ADMIN}\n\n"),
    http1(f"{GET_LINE}\r\n{HOST}\r\n{ADMIN}\r\n\n"),
    http1(lines(GET_LINE)),
    http1("GE", PAUSE, lines(GET_LINE, HOST, ADMIN)[2:]),
    http1(f"{GET_LINE}\r\n{HOST}\r\n", PAUSE, lines(ADMIN)),
    http1(lines(GET_LINE, HOST, ADMIN)[:-1], PAUSE, "\n"),
    http1(lines(PUT_LINE, HOST, ADMIN, "Content-Length: 2"), "a", PAUSE, "b"),
    http1(lines(PUT_LINE, HOST, ADMIN, "Content-Length: 1"), "v\r\n"),
    *(http1(lines(PUT_LINE, HOST, ADMIN, f"Transfer-Encoding: {coding}"), body) for coding, body in (
        ("Chunked", "1;x=y\r\nv\r\n0\r\n\r\n"), ("gzip, chunked", "1\r\nv\r\n0\r\n\r\n"),
        ("chunked", "x\r\n"), ("chunked", "1\r\nvv\r\n0\r\n\r\n"), ("chunked", "1\nv\n0\n\n"),
    )),
    http1(lines("PUT /v1/kv/a HTTP/1.0", HOST, ADMIN, "Transfer-Encoding: chunked"), "0\r\n\r\n"),
    pipelined(PUT, GET, admin("DELETE /v1/kv/a"), GET),
    pipelined(PUBLISH, request(f"GET {PATH}"), request(f"HEAD {STORED}"), request(f"GET {DOH}")),
    pipelined(admin("PUT /v1/kv/a", chunks=["v"]), GET, request("GET /v1/kv/a"), PUT, GET),
    pipelined(admin("PUT /v1/kv/a", body="v", wait=PAUSE), GET),
    pipelined(admin("PUT /v1/kv/a", body=lines("DELETE /v1/kv/fixed HTTP/1.1", HOST, ADMIN)), GET),
    pipelined(admin("GET /v1/kv/a", body=lines("DELETE /v1/kv/fixed HTTP/1.1", HOST, ADMIN)), GET),
    pipelined(admin("GET /v1/kv/a", "Connection: close"), PUT),
    pipelined(*[admin("POST /v1/kv/count", body={"delta": 1})] * 40),
    http1(*PUT.http1, "GET /v1/kv/a HT", RESPONSE, lines("TP/1.1", HOST, ADMIN), methods=("PUT", "GET")),
    http1(*PUT.http1, RESPONSE, lines("nonsense"), methods=("PUT", "GET")),
]

METHOD, SCHEME, AUTHORITY, TARGET = ":method: GET", ":scheme: https", ":authority: localhost", f":path: {DOH}"
PSEUDO = [METHOD, SCHEME, AUTHORITY, TARGET]
PUT_FIELDS = [":method: PUT", SCHEME, AUTHORITY, ":path: /v1/kv/a", *lowercase([ADMIN])]
BLOCK = "\x82\x87\x01\x09localhost\x04\x08/healthz"
"""`GET /healthz` in HPACK, without Huffman coding or indexing."""
WHOLE, PADDED, WITH_PRIORITY = END_STREAM | END_HEADERS, 0x8, 0x20
ONLY_HTTP2 = [
    *(http2(Frame(HEADERS, fields, END_STREAM)) for fields in (
        [], PSEUDO[::-1], PSEUDO[1:], PSEUDO[:-1], [METHOD, AUTHORITY, TARGET], [*PSEUDO, METHOD],
        [*PSEUDO, TARGET], [*PSEUDO, AUTHORITY], [*PSEUDO, ":status: 200"], [*PSEUDO, ":protocol: websocket"],
        [METHOD, ":scheme: http", AUTHORITY, TARGET], [METHOD, ":scheme: ", AUTHORITY, TARGET],
        [METHOD, SCHEME, ":authority: user@localhost", TARGET], [METHOD, SCHEME, TARGET, "host: localhost"],
        [":method: ", *PSEUDO[1:]], [":method: G T", *PSEUDO[1:]], [":method: CONNECT", AUTHORITY],
        [*PSEUDO, "Accept: */*"], [*PSEUDO, "keep-alive: 1"], [*PSEUDO, "proxy-connection: close"],
        [*PSEUDO, "x:y: z"], [*PSEUDO, *["cookie: a=b"] * 2 * limits.HTTP_HEADERS],
        [*PSEUDO, *["cookie: a=" + "b" * 3_000] * 3], [*PSEUDO, "content-length: 0"],
        [*PSEUDO, "content-length: 1"], ["x: y", *PSEUDO],
    )),
    *(http2(Frame(HEADERS, PUT_FIELDS + fields), *rest) for fields, *rest in (
        [["content-length: 1"], Frame(DATA, "vv", END_STREAM)],
        [["content-length: 3"], Frame(DATA, "vv", END_STREAM)],
        [["content-length: 0"], Frame(DATA, "v", END_STREAM)],
        [["content-length: 1"], Frame(DATA, "v"), Frame(DATA, "", END_STREAM)],
        [["content-length: 1"], Frame(DATA, "v"), PAUSE, Frame(DATA, "v", END_STREAM)],
        [["content-length: 1"], Frame(DATA, "\x02v\0\0", END_STREAM | PADDED)],
        [["content-length: 1"], Frame(DATA, "v"), Frame(HEADERS, ["x: y"], END_STREAM)],
        [[], Frame(DATA, "\x09v", END_STREAM | PADDED)],
        [[], Frame(DATA, "", END_STREAM)],
        [[], Frame(DATA, "v"), Frame(HEADERS, [], END_STREAM)],
        [[], Frame(DATA, "v"), Frame(HEADERS, [METHOD], END_STREAM)],
        [[], Frame(DATA, "v"), Frame(HEADERS, ["x: y"])],
        [[], Frame(DATA, "v"), Frame(HEADERS, ["authorization: Bearer wrong"], END_STREAM)],
        [[], Frame(PRIORITY, "\0\0\0\0\x10"), Frame(0xFF, "unknown"), Frame(DATA, "v", END_STREAM)],
        [[], Frame(WINDOW_UPDATE, "\0\0\0\0")],
    )),
    *(http2(Frame(HEADERS, block, WHOLE)) for block in (
        BLOCK,
        BLOCK + "\x10\x01x\x01y",                    # never indexed
        BLOCK + "\x40\x01x\x01y\xbe",                # indexed, and used at once
        "\x20\x3f\xe1\x1f" + BLOCK,                  # the table is emptied, and gets its size back
        "\x20" + BLOCK + "\x40\x01x\x01y\xbe",       # an entry that doesn't fit into the table
        "\x3f\xe2\x1f" + BLOCK,                      # a table that is too large
        BLOCK + "\x20",                              # a table size after a field
        BLOCK + "\x80",                              # index 0
        BLOCK + "\xbe",                              # an index beyond the table
        BLOCK + "\xff" * 12 + "\x01",                # an enormous index
        BLOCK + "\xff",                              # a truncated number
        BLOCK + "\x00\x01x\x05y",                    # a truncated string
        BLOCK + "\x00\x01x",                         # no value
        BLOCK + "\x00\x00\x01y",                     # an empty name
        BLOCK + "\x00\x01x\x80",                     # an empty Huffman string
        BLOCK + "\x00\x01x\x81\x18",                 # Huffman padding of zeros
        BLOCK + "\x00\x01x\x82\x1f\xff",             # Huffman padding that is too long
        BLOCK + "\x00\x01x\x84\xff\xff\xff\xff",     # the Huffman code for the end of a string
        BLOCK + "\x40\x01x\x7f\xa1\x1e" + "y" * 4_000 + "\xbe" * 200,  # expands to 800 kB
    )),
    http2(Frame(HEADERS, BLOCK[:7], END_STREAM), Frame(CONTINUATION, BLOCK[7:], END_HEADERS)),
    http2(Frame(HEADERS, BLOCK[:7], END_STREAM), Frame(DATA, "v")),
    http2(Frame(HEADERS, "\x02\0\0\0\0\x10" + BLOCK + "\0\0", WHOLE | PADDED | WITH_PRIORITY)),
    http2(Frame(CONTINUATION, BLOCK, END_HEADERS)),
    http2(Frame(DATA, "v", END_STREAM)),
]
# fmt: on

CASES = [
    *PACKETS,
    *KEYS,
    *IDEMPOTENCY,
    *LEASES,
    *DNS_OVER_HTTPS,
    *OTHER_ROUTES,
    *ACCESS,
    *HOSTS,
    *HEADER_LINES,
    *TARGETS,
    *BODIES,
    *ONLY_HTTP1,
    *ONLY_HTTP2,
]
