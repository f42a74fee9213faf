"""The caches in front of the header parsers change nothing: `hpack` and aiohttp's server are the oracles."""

import asyncio
import random
from unittest.mock import Mock

import hpack
import pytest
from aiohttp import web

from aspen.base import limits
from aspen.http.server.aiohttp_setup import ALREADY_SENT, create_protocol
from aspen.http.server.heads import END_OF_HEAD, read_head
from aspen.http.server.hpack_cache import HTTP2_CACHED_BLOCKS, HeaderDecoder
from aspen.http.server.http2_messages import _SMALL_HEADS, RequestTranslator
from tests.support.tiers import scaled, seeds

# --- HTTP/2 ---------------------------------------------------------------------------------------

FIRST_DYNAMIC_INDEX = 62  # RFC 7541 §2.3.3


def random_block(rng: random.Random) -> bytes:
    """Return a header block (RFC 7541 §6). There are few, so the same one meets many different tables."""

    def literal(first_byte: bytes) -> bytes:
        value = rng.choice([b"x", b"y", b"z" * 30])
        return first_byte + b"\x01" + rng.choice([b"a", b"b"]) + bytes([len(value)]) + value

    def field() -> bytes:
        dynamic = bytes([0x80 | FIRST_DYNAMIC_INDEX + rng.choice([0, 0, 0, 1, 2])])
        return rng.choice([b"\x82", dynamic, dynamic, dynamic, literal(b"\x40"), literal(b"\x00")])

    # These set the table's size to 0, 40, 70, 110 and 4,096 bytes. A short entry takes 34.
    resizes = [b"\x20", b"\x3f\x09", b"\x3f\x27", b"\x3f\x4f", b"\x3f\xe1\x1f"]
    updates = rng.choices(resizes, k=rng.choice([0] * 8 + [1, 2]))
    return b"".join(updates + [field() for _ in range(rng.choice([1, 1, 1, 2]))])


def outcome_of(decode, *arguments):
    try:
        return [tuple(field) for field in decode(*arguments)]
    except hpack.HPACKError as error:
        return type(error)


@pytest.mark.parametrize("seed", seeds(3, large=20))
def test_cached_decoder_agrees_with_a_plain_one(seed):
    rng = random.Random(seed)

    def connect():
        return HeaderDecoder(), hpack.Decoder(limits.HTTP2_HEADER_LIST_BYTES)

    connections = [connect() for _ in range(5)]
    for _ in range(10_000):
        number = rng.randrange(len(connections))
        cached, plain = connections[number]
        block = random_block(rng)
        for _ in range(rng.choice([1, 3])):
            expected = outcome_of(plain.decode, block, True)
            assert outcome_of(cached.decode, block) == expected
            if not isinstance(expected, list):  # An error ends the connection (RFC 9113 §4.3).
                connections[number] = connect()
                break


def test_large_http2_head_is_not_cached():
    for scheme, is_cached in ((b"x" * limits.HTTP_SMALL_HEAD_BYTES, False), (b"cached", True)):
        RequestTranslator(
            [(b":method", b"GET"), (b":scheme", scheme), (b":authority", b"a"), (b":path", b"/")]
        )
        assert any(scheme in key for key in _SMALL_HEADS) == is_cached


def test_connections_keep_their_own_headers_when_the_cache_overflows():
    newest_entry = bytes([0x80 | FIRST_DYNAMIC_INDEX])
    decoders = {}
    for number in range(max(HTTP2_CACHED_BLOCKS, limits.HTTP_HEAD_CACHE_SIZE) + 10):
        field = (b"x-token", b"%d" % number)
        decoders[field] = HeaderDecoder()
        decoders[field].decode(hpack.Encoder().encode([field], huffman=False))
    for _ in range(2):
        for field, decoder in decoders.items():
            fields = decoder.decode(newest_entry)
            assert fields == [field]
            assert decoder.decode(newest_entry) is fields


# --- HTTP/1.1 -------------------------------------------------------------------------------------

METHODS = [b"GET", b"PUT", b"POST", b"DELETE"]
TARGETS = [b"/", b"/v1/kv/a%2Fb?x=1", b"/%zz", b"//a:b/c", b"//@", b"/?", b"/a;b=c"]
LINES = [
    *(b"Content-Length: " + value for value in (b"0", b"3", b"03", b"+3", b"3, 3", b"1_0", b"9" * 30, b"")),
    *(b"Connection: " + value for value in (b"close", b"keep-alive", b"upgrade", b"a, Close")),
    b"Transfer-Encoding: chunked",
    b"Host: other",
    b"Authorization: Bearer a",
    b"Content-Type: a/b",
    b"Accept:\t*/* ",
    b"X-Text: \xc3\xa9\xff",
    b"X-Empty:",
    b" folded",
]
INSERTS = [b"\r", b"\n", b"\r\n", b"\0", b"\x0b", b"\x7f", b"\x85", b"", *(b"%c" % c for c in b" \t:/#[%0")]


def random_head(rng: random.Random) -> bytes:
    lines = [b"Host: a", *rng.choices(LINES, k=rng.randrange(4))]
    if rng.random() < 0.02:
        lines += [b"A: b"] * (limits.HTTP_HEADERS + rng.randrange(-5, 2))
    rng.shuffle(lines)
    head = bytearray(b"\r\n".join([b"%s %s HTTP/1.1" % (rng.choice(METHODS), rng.choice(TARGETS)), *lines]))
    for _ in range(rng.choice([0, 1, 1, 2])):
        at = rng.randrange(len(head) + 1)
        head[at : at + rng.randrange(2)] = rng.choice(INSERTS)
    return (bytes(head) + END_OF_HEAD).partition(END_OF_HEAD)[0] + END_OF_HEAD


async def served_by_aiohttp(head: bytes) -> web.BaseRequest | None:
    """Return the request that aiohttp's server gives its handler, or None if it writes an error instead."""
    loop = asyncio.get_running_loop()
    served = loop.create_future()

    async def handle(request):
        served.set_result(request)
        return ALREADY_SENT

    transport = Mock(**{"get_extra_info.return_value": None, "is_closing.return_value": False})
    transport.write = transport.writelines = lambda _: served.done() or served.set_result(None)
    protocol = create_protocol(handle, lambda *parts: web.BaseRequest(*parts, loop), keep_alive=True)
    protocol.connection_made(transport)
    protocol.data_received(head)
    try:
        return await asyncio.wait_for(served, 30)
    finally:
        protocol.connection_lost(None)


@pytest.mark.parametrize("seed", seeds(2, large=8))
async def test_small_head_is_one_that_aiohttp_accepts_and_reads_alike(seed):
    rng = random.Random(seed)
    heads = [random_head(rng) for _ in range(scaled(3_000, large=20_000))]
    accepted = {head: small for head in heads if (small := read_head(head)) is not None}
    assert len(heads) / 20 < len(accepted) < len(heads) / 2
    for head, small in accepted.items():
        request = await served_by_aiohttp(head)
        assert request is not None, head
        assert (small.method, small.target) == (request.method, request.raw_path), head
        assert list(small.headers.items()) == list(request.headers.items()), head
        assert small.keeps_alive == request.keep_alive, head
        assert small.body_bytes == (request.content_length or 0), head
        assert bool(small.body_bytes) == request.body_exists, head
    assert await served_by_aiohttp(b"GET / HTTP/1.1\r\nHost : a\r\n\r\n") is None
