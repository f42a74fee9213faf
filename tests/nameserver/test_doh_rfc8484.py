"""DNS over HTTPS: the wire format of RFC 8484, and the JSON API."""

import asyncio
import base64
import json
import random
from types import SimpleNamespace

import aiohttp
import dns.message
import pytest
from dns.flags import AA, TC

from tests.support.dns.dns_nodes import encrypted_node
from tests.support.dns.dns_servers import KEY_NAME, lines, long_texts, outline, publication, query_for
from tests.support.dns.encrypted import V4_AND_V6, ca_file, client_context, run
from tests.support.programs import needs
from tests.support.real_node import real_node, url_of
from tests.support.tiers import seeded

pytestmark = pytest.mark.both_loops

RECORDS = """
@ 300 A 192.0.2.1
@ 120 A 192.0.2.2
here 60 A 127.0.0.1
www 60 CNAME KEY.
mail 90 MX 10 mx.KEY.
txt 30 TXT "two words" "and \\"quotes\\""
_http._tcp 60 SRV 0 5 80 host.example.
odd 60 TYPE65280 \\# 3 abcdef
""" + long_texts("big", length=120)
MESSAGE = "application/dns-message"
DNS_JSON = "application/dns-json"
JSON = "application/json"
QUERY = query_for(id=0)
ADDRESSES = [f"{KEY_NAME} 120 IN A 192.0.2.{number}" for number in (1, 2)]


class Doh:
    def __init__(self, node):
        self.node = node

    async def ask(self, path, method="GET", body=None, **headers):
        """Send a request and return the status, headers and body."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        session = aiohttp.ClientSession(url_of(self.node), skip_auto_headers=["Accept", "Content-Type"])
        async with session, session.request(method, path, data=body, headers=headers) as response:
            return response.status, response.headers, await response.read()

    async def post(self, body, **headers):
        return await self.ask("/dns-query", "POST", body, **{"Content_Type": MESSAGE, **headers})

    async def json(self, question, **headers):
        status, headers, body = await self.ask(f"/resolve?{question}", **headers)
        assert (status, headers["Content-Type"]) == (200, JSON), body
        return json.loads(body)


@pytest.fixture
async def doh(tmp_path):
    async with real_node(tmp_path) as node:
        await node.proposer.propose(publication(RECORDS))
        yield Doh(node)


@pytest.fixture(params=V4_AND_V6)
async def https(request, tmp_path):
    """Yield the HTTPS host and port, and the HTTP port."""
    async with encrypted_node(tmp_path, RECORDS, request.param) as (node, _):
        yield request.param, node.http.https_address[1], node.http.address[1]


def in_url(message):
    return "/dns-query?dns=" + base64.urlsafe_b64encode(message).rstrip(b"=").decode()


async def test_4_1_get(doh):
    doh.node.proposer.freshness = lambda: SimpleNamespace(applied_index=42, leader_id=1, last_contact_ms=7)
    for accept in ({}, *({"Accept": to} for to in ("*/*", MESSAGE, "application/*", "text/html, */*;q=0.1"))):
        status, headers, body = await doh.ask(in_url(QUERY), **accept)
        assert (status, headers["Content-Type"]) == (200, MESSAGE)
        assert headers["Access-Control-Allow-Origin"] == "*"
        assert (headers["Aspen-Applied-Index"], headers["Aspen-Last-Contact-Ms"]) == ("42", "7")
        reply = dns.message.from_wire(body)
        assert (reply.id, reply.flags & AA, lines(reply.answer)) == (0, AA, ADDRESSES)
    status, of_head, nothing = await doh.ask(in_url(QUERY), "HEAD")
    assert (status, nothing, int(of_head["Content-Length"])) == (200, b"", len(body))
    assert all(of_head[name] == headers[name] for name in ("Content-Type", "Cache-Control", "Content-Length"))
    assert (await doh.ask(in_url(QUERY) + "%3D" * (-len(QUERY) % 3)))[0] == 200, "base64 padding is tolerated"


async def test_4_1_post_with_cors_preflight(doh):
    status, headers, _ = await doh.ask("/dns-query", "OPTIONS", Origin="https://page.example")
    allowed = headers["Access-Control-Allow-Methods"], headers["Access-Control-Allow-Headers"]
    assert (status, *allowed) == (204, "GET, HEAD, OPTIONS, POST", "*")
    status, headers, body = await doh.post(query_for(f"big.{KEY_NAME}", "TXT", id=0), Accept=MESSAGE)
    reply = dns.message.from_wire(body)
    assert (status, headers["Content-Type"], len(reply.answer[0]), reply.flags & TC) == (200, MESSAGE, 4, 0)
    assert len((await doh.post(query_for(use_edns=0, pad=128)))[2]) == 468, "RFC 8467"
    status, _, body = await doh.post(QUERY + b"x")
    assert (status, outline(dns.message.from_wire(body))[0]) == (200, "FORMERR")


async def test_4_2_1_any_rcode_is_200_and_5_1_max_age_is_the_lowest_ttl(doh):
    for name, rrtype, rcode, cache_control in (
        (KEY_NAME, "A", "NOERROR", "max-age=120"),  # an RRset with mixed TTLs gets the lowest
        (f"www.{KEY_NAME}", "A", "NOERROR", "max-age=60"),  # the CNAME before the addresses
        (f"nope.{KEY_NAME}", "A", "NXDOMAIN", "max-age=3"),  # RFC 2308 §5: the SOA's minimum
        (f"www.{KEY_NAME}", "MX", "NOERROR", "max-age=3"),
        ("www.example.com", "A", "REFUSED", "no-store"),
    ):
        status, headers, body = await doh.ask(in_url(query_for(name, rrtype)))
        assert (status, headers["Cache-Control"]) == (200, cache_control)
        assert outline(dns.message.from_wire(body))[0] == rcode


async def test_invalid_requests_are_rejected_with_a_reason(doh):
    async def refusal(asking):
        status, headers, body = await asking
        assert headers["Content-Type"] == JSON
        assert json.loads(body)["reason"]
        return status, json.loads(body)["error"]

    for query in ("", "?dns=", "?dns=a+b/c", "?dns=AAAAA", "?dns=AAAA&name=a", "?DNS=AAAA"):
        assert await refusal(doh.ask("/dns-query" + query)) == (400, "bad_query")
    assert await refusal(doh.ask("/resolve?type=A")) == (400, "bad_query")
    for bad in ("do=2", "cd=yes", "type=NOSUCH", "type=0", "type=65536", "ct=text/plain", "nosuch=1"):
        assert (await refusal(doh.ask(f"/resolve?name={KEY_NAME}&{bad}")))[0] == 400
    for name in ("a" * 64, "a..b"):
        assert await refusal(doh.ask(f"/resolve?name={name}")) == (400, "bad_name")
    for message in (b"short", query_for(flags=0x8100)):
        assert await refusal(doh.ask(in_url(message))) == (400, "bad_message")
    for accept in ("text/html", f"{MESSAGE};q=0, text/*", f"{JSON};q=nonsense"):
        assert await refusal(doh.ask(in_url(QUERY), Accept=accept)) == (406, "not_acceptable")
    assert await refusal(doh.ask("/dns-query", "PUT", QUERY)) == (405, "method_not_allowed")
    assert await refusal(doh.ask("/resolve?name=a", "POST", QUERY)) == (405, "method_not_allowed")
    assert await refusal(doh.ask("/dns-query", "POST", QUERY)) == (415, "content_type")
    assert await refusal(doh.post(QUERY, Content_Type="text/plain")) == (415, "content_type")
    assert await refusal(doh.post(b"")) == (400, "bad_message")
    assert await refusal(doh.post(bytes(65_536))) == (413, "too_large")
    assert await refusal(doh.post(QUERY, Content_Encoding="gzip")) == (415, "content_encoding")
    rng = random.Random(seeded(8484))
    for _ in range(60):
        assert (await doh.post(rng.randbytes(rng.randrange(0, 80))))[0] in (200, 400)
        text = "".join(chr(rng.randrange(33, 127)) for _ in range(20)).replace("#", "_")
        assert (await doh.ask(f"/dns-query?name={text.replace('%', '%25')}"))[0] in (200, 400)


async def test_tls_without_http_is_closed(https, tmp_path):
    context = client_context(tmp_path, "http/1.1")
    reader, writer = await asyncio.open_connection(*https[:2], ssl=context)
    writer.write(b"\x00\x1d\x00\x00\x01\x00\r\n\r\n")  # DNS over TLS, at the wrong port
    await asyncio.wait_for(reader.read(), 60)
    writer.close()


async def test_json_format(doh):
    result = await doh.json(f"name=www.{KEY_NAME[:-1]}&type=A")
    www = f"www.{KEY_NAME}"
    flags = {"Status": 0, "TC": False, "RD": True, "RA": False, "AA": True, "AD": False, "CD": False}
    assert {name: result[name] for name in flags} == flags
    assert result["Question"] == [{"name": www, "type": 1}]
    addresses = [{"name": KEY_NAME, "type": 1, "TTL": 120, "data": f"192.0.2.{number}"} for number in (1, 2)]
    assert result["Answer"] == [{"name": www, "type": 5, "TTL": 60, "data": KEY_NAME}, *addresses]
    assert "Authority" not in result
    for flag in ("do=1", "do=true", "do", "cd=0&do=false"):
        assert (await doh.json(f"name={KEY_NAME}&{flag}"))["Status"] == 0
    for name, rrtype, data in (
        ("mail", "MX", [f"10 mx.{KEY_NAME}"]),
        ("txt", "16", ['"two words" "and \\"quotes\\""']),
        ("txt", "TXT&rd=true", ['two wordsand "quotes"']),  # as clients of iroh-dns-server send it
        ("_http._tcp", "srv", ["0 5 80 host.example."]),
        ("odd", "TYPE65280", ["\\# 3 abcdef"]),
        ("big", "TXT", [f'"{number}{"x" * 120}"' for number in range(4)]),
    ):
        result = await doh.json(f"name={name}.{KEY_NAME}&type={rrtype}")
        assert [record["data"] for record in result["Answer"]] == data
    result = await doh.json(f"name=nope.{KEY_NAME}")
    (soa,) = result["Authority"]
    assert (result["Status"], "Answer" in result, soa["name"], soa["type"]) == (3, False, "aspen.local.", 6)
    assert soa["data"].startswith("ns1.aspen.local. hostmaster.aspen.local. ")
    result = await doh.json("name=www.example.com", Host="any.example")
    assert (result["Status"], result["Comment"][:6]) == (5, "EDE 20")


async def test_accept_header_selects_the_format(doh):
    words = f"?name={KEY_NAME}&type=A"
    url = in_url(QUERY)
    query = f"/dns-query{words}"
    resolve = f"/resolve{words}"
    for answered, *requests in (
        (DNS_JSON, (query, DNS_JSON), (resolve, DNS_JSON), (url, DNS_JSON), (url, f"{MESSAGE};q=0, */*")),
        (DNS_JSON, (query, "application/x-javascript"), (resolve, "application/x-javascript")),
        (MESSAGE, (query, MESSAGE), (f"{resolve}&ct={MESSAGE}", "*/*"), (url, "  ")),
        (JSON, (query, "*/*"), (url, f"{JSON}, {MESSAGE};q=0.9"), (url, f"{JSON.upper()};Q=1")),
        (JSON, (url, f"application/*;q=0.5, {JSON};q=0.7")),  # RFC 9110 §12.5.1: the most specific
    ):
        for path, accept in requests:
            status, headers, _ = await doh.ask(path, Accept=accept)
            assert (status, headers["Content-Type"], headers["Vary"]) == (200, answered, "Accept"), accept


async def test_query_acl_applies_also_behind_a_trusted_proxy(tmp_path):
    settings = {"trusted_proxies": ["127.0.0.1"], "admin_token": "t" * 32}
    async with real_node(tmp_path, dns={"query_acl": ["192.0.2.0/24"]}, **settings) as node:
        for client, status in ((None, 5), ("192.0.2.7", 0), ("198.51.100.7", 5)):
            forwarded = {"X_Forwarded_For": client} if client else {}
            assert (await Doh(node).json("name=aspen.local&type=SOA", **forwarded))["Status"] == status


@needs("curl")
async def test_curl_queries_and_resolves_over_doh(https, tmp_path):
    host, port, plain_port = https
    host = f"[{host}]" if ":" in host else host
    curl = ("curl", "-sS", "--fail", "--cacert", ca_file(tmp_path), "--resolve", f"localhost:{port}:{host}")
    query = tmp_path / "query"
    answer = tmp_path / "answer"
    url = f"https://localhost:{port}/dns-query"
    query.write_bytes(QUERY)
    post = ["-H", f"Content-Type: {MESSAGE}", "--data-binary", f"@{query}", url]
    for arguments in ([f"https://localhost:{port}{in_url(QUERY)}"], post):
        await run(*curl, "-o", str(answer), *arguments)
        assert lines(dns.message.from_wire(answer.read_bytes()).answer) == ADDRESSES
    assert '"data":"192.0.2.1"' in await run(*curl, "-H", f"Accept: {DNS_JSON}", f"{url}?name={KEY_NAME}")
    by_us = ("--noproxy", "*", "--doh-insecure", "--doh-url", f"https://{host}:{port}/dns-query")
    url = f"http://here.{KEY_NAME[:-1]}:{plain_port}/resolve?name=aspen.local"
    assert '"Status":0' in await run("curl", "-sS", *by_us, url)
