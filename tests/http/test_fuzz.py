"""Random and mutated requests must not cause a 5xx, a crash or a leak."""

import asyncio
import gc
import random
import re
from collections.abc import Iterator

import pytest

from aspen.config.sections import PkarrConfig
from tests.support.http.http_fakes import Client, Connection
from tests.support.state.signed_packets import ALICE, MESSAGE, PACKET, PATH, PAYLOAD, signed
from tests.support.tiers import scaled, seeded
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

SEED = seeded(20_261_121)
WORKERS = 20
BODIES = scaled(1_200, large=3_000)
REQUESTS = scaled(800, large=2_000)
HOST = b"Host: localhost\r\n"
JSON = b'{"pairs": [{"key": "YQ==", "value": "YQ=="}]}'
DATE = b"Tue, 14 Nov 2023 22:13:20 GMT"
CONDITIONS = b'If-None-Match: "x", W/"y"\r\nIf-Modified-Since: %b\r\nAccept: */*\r\n' % DATE
HEADS = [
    b"PUT %b HTTP/1.1\r\n%bContent-Length: %d\r\n\r\n%b" % (PATH.encode(), HOST, len(PAYLOAD), PAYLOAD),
    b"GET %b HTTP/1.1\r\n%b%b\r\n" % (PATH.encode(), HOST, CONDITIONS),
    b"PUT /v1/kv/a%%2Fb HTTP/1.1\r\n%bTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n" % HOST,
    b"GET /v1/kv?prefix=%%00&limit=10&consistency=stale HTTP/1.1\r\n%bConnection: close\r\n\r\n" % HOST,
    b"POST /v1/kv HTTP/1.1\r\n%bContent-Length: %d\r\n\r\n%b" % (HOST, len(JSON), JSON),
    b"OPTIONS /%b HTTP/1.1\r\n%bOrigin: null\r\n\r\n" % (ALICE.z32.encode(), HOST),
    b"GET /healthz HTTP/1.1\r\n%bExpect: 100-continue\r\nUpgrade: h2c\r\nConnection: Upgrade\r\n\r\n" % HOST,
    b"DELETE http://localhost/v1/kv/%ff HTTP/1.0\r\n\r\n",
]
STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3}) ")


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Return `data` with a few small random mutations."""
    octets = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        position = rng.randrange(len(octets) + 1)
        match rng.randrange(6):
            case 0 if position < len(octets):
                octets[position] = rng.randrange(256)
            case 1:
                octets[position:position] = rng.randbytes(rng.randint(1, 8))
            case 2:
                del octets[position : position + rng.randint(1, 20)]
            case 3:
                octets[position:position] = octets[: rng.randint(0, 60)]
            case 4:
                octets[position:position] = rng.choice((b"\r\n", b"\0", b"\r\n\r\n", b": ", b"%", b"\xff"))
            case _:
                del octets[position:]
    return bytes(octets)


def bodies(rng: random.Random) -> Iterator[bytes]:
    """Yield mutated payloads, random payloads, and validly signed mutated messages."""
    for _ in range(BODIES // 3):
        yield mutated(rng, PACKET.payload)
        yield rng.randbytes(rng.randint(0, 1_200))
        yield signed(mutated(rng, MESSAGE)[:1_000], PACKET.timestamp_us - rng.randint(0, 9))


async def test_fuzzed_packet_bodies(nodes):
    node = await nodes.start(pkarr=PkarrConfig(puts_per_key=0))
    work = bodies(random.Random(SEED))

    async def worker(client: Client) -> None:
        for body in work:
            response = await client.put(PATH, body)
            assert response.status == 204 or response.error[0] in (400, 409, 413)
        await client.close()

    await asyncio.gather(*(worker(Client(node.address)) for _ in range(WORKERS)))
    await eventually(lambda: node.connections == 0)


async def test_fuzzed_requests(nodes):
    node = await nodes.start(pkarr=PkarrConfig(puts_per_key=0))
    rng = random.Random(SEED + 1)
    statuses = set()
    tasks = len(asyncio.all_tasks())
    work = (
        mutated(rng, rng.choice(HEADS)) if rng.random() < 0.9 else rng.randbytes(rng.randint(1, 300))
        for _ in range(REQUESTS)
    )

    async def worker() -> None:
        for data in work:
            conn = await Connection.open(node.address)
            await conn.send(data)
            conn.writer.write_eof()
            responses = await conn.reader.read()
            await conn.close()
            for status in STATUS_LINE.findall(responses):
                statuses.add(int(status))
                assert int(status) < 500, (data, responses)

    await asyncio.gather(*(worker() for _ in range(WORKERS)))
    await eventually(lambda: node.connections == 0)
    assert {200, 204, 400, 404} <= statuses
    gc.collect()
    assert len(asyncio.all_tasks()) < tasks + 9
