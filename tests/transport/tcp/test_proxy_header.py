"""The parser of PROXY headers, and which address counts as the client."""

import random
from ipaddress import ip_address

import pytest

from aspen.base.limits import PROXY_HEADER_BYTES
from aspen.errors import ProxyHeaderError
from aspen.transport.tcp.proxy_header import ProxyHeader, client_address, parse_header
from tests.support.net.proxy_headers import LOCAL_HEADER, SIGNATURE, proxy_header
from tests.support.tiers import scaled, seeded

HEADERS = [
    proxy_header("192.0.2.7"),
    proxy_header("2001:db8::7"),
    proxy_header("192.0.2.7", extensions=b"\x04\x00\x03abc"),
    LOCAL_HEADER,
]


@pytest.mark.parametrize("client", ["192.0.2.7", "2001:db8::7"])
def test_client_is_read(client):
    header = proxy_header(client, 1234, extensions=b"\x04\x00\x01x")
    assert parse_header(header + b"payload") == (len(header), ip_address(client).packed, 1234)


def test_local_header_names_nobody():
    with_addresses = proxy_header("192.0.2.7").replace(b"\x21\x11", b"\x20\x11")
    assert parse_header(with_addresses) == ProxyHeader(len(with_addresses))


@pytest.mark.parametrize("header", HEADERS)
def test_every_prefix_is_incomplete(header):
    assert all(parse_header(header[:end]) is None for end in range(len(header)))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"G", "no PROXY header"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 1 53\r\n", "version 1"),
        (SIGNATURE + b"\x31\x11\x00\x0c", "unknown version"),
        (SIGNATURE + b"\x22\x11\x00\x0c", "unknown version or command"),
        (SIGNATURE + b"\x21\x00\x00\x00", "no IP address"),
        (SIGNATURE + b"\x21\x31\x00\xd8", "no IP address"),
        (SIGNATURE + b"\x21\x21\x00\x0c", "too short"),
        (SIGNATURE + b"\x21\x11\xff\xff", "longer than"),
        (SIGNATURE + b"\x20\x00\xff\xff", "longer than"),
    ],
)
def test_bad_header_is_rejected_at_once(data, reason):
    with pytest.raises(ProxyHeaderError, match=reason):
        parse_header(data)


def mutated(rng: random.Random) -> bytes:
    data = bytearray(rng.choice(HEADERS) + rng.randbytes(rng.choice((0, 8, PROXY_HEADER_BYTES))))
    for _ in range(rng.randrange(4)):
        position = rng.randrange(len(SIGNATURE) - 1, 20)
        data[position : position + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
    return bytes(data)


def outcome(data: bytes) -> ProxyHeader | str | None:
    try:
        return parse_header(data)
    except ProxyHeaderError:
        return "rejected"


def test_fuzzed_headers():
    """The parser never waits beyond the limit, and further data never changes its decision."""
    rng = random.Random(seeded(45))
    kinds = set()
    for _ in range(scaled(10_000, large=500_000)):
        data = mutated(rng)
        result = outcome(data)
        kinds.add(type(result))
        assert outcome(data[: rng.randrange(40)]) in (None, result), data
        if result is None:
            assert len(data) < PROXY_HEADER_BYTES, data
        elif result != "rejected":
            assert result.size <= min(len(data), PROXY_HEADER_BYTES), data
            assert len(result.address) in (0, 4, 16), data
            assert outcome(data[: result.size]) == result, data
    assert len(kinds) == 3


@pytest.mark.parametrize(
    ("named", "proxy", "client"),
    [
        ("192.0.2.7", "10.0.0.10", "192.0.2.7"),
        ("::ffff:192.0.2.7", "10.0.0.10", "192.0.2.7"),
        ("127.0.0.1", "10.0.0.10", "10.0.0.10"),
        ("::ffff:127.0.0.1", "::ffff:10.0.0.10", "10.0.0.10"),
        ("::1", "10.0.0.10", "10.0.0.10"),
        ("127.0.0.1", "127.0.0.2", "127.0.0.1"),
    ],
)
def test_loopback_means_the_proxys_machine(named, proxy, client):
    header = parse_header(proxy_header(named))
    assert client_address(header, ip_address(proxy).packed) == ip_address(client).packed
