"""Keeping a packet published, and resolving packets from several fake sources."""

import asyncio
import socket
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from hypothesis import given
from hypothesis import strategies as st

from aspen.errors import ConfigError, NetworkError
from aspen.identity import format_address
from aspen.pkarr.client import PkarrRelayClient, Publisher, Resolver, parse_relay_url
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import EndpointInfo, build_message, parse_address
from tests.support.state.signed_packets import ALICE, BOB, KEY, NOW_US, packet, refused

HOUR_US = 3_600_000_000
HERE = '_iroh TXT "addr=192.0.2.1:7300"'
THERE = '_iroh TXT "addr=192.0.2.2:7300"'
OLD = packet(HERE)
NEW = packet(HERE, later_us=1)


class FakeTarget:
    """A fake target and source. It fails `fail` times, and returns `has` after `delay_s`."""

    def __init__(self, name: str, has: SignedPacket | None = None, fail: int = 0, delay_s: float = 0) -> None:
        self.name = name
        self.has = has
        self.fail = fail
        self.delay_s = delay_s
        self.queue = asyncio.Queue[SignedPacket]()

    async def publish(self, packet: SignedPacket) -> SignedPacket | None:
        self.queue.put_nowait(packet)
        self._fail()
        return self.has if self.has is not None and self.has.more_recent_than(packet) else None

    async def find(self, public_key: bytes) -> SignedPacket | None:
        await asyncio.sleep(self.delay_s)
        self._fail()
        return self.has

    def _fail(self) -> None:
        self.fail -= 1
        if self.fail >= 0:
            raise NetworkError("relay_unreachable", "nobody there")

    async def wait_published(self, count: int) -> list[SignedPacket]:
        return [await asyncio.wait_for(self.queue.get(), 30) for _ in range(count)]


@pytest.fixture
async def owner():
    """Yield a clock, a record, and a `start` function that starts a publisher for the record."""

    def start(*targets: FakeTarget, republish_ms: int = 600_000, retry_ms: int = 1) -> Publisher:
        times = {"wall_us": lambda: instance.now_us, "republish_ms": republish_ms, "retry_ms": retry_ms}
        instance.publisher = Publisher(ALICE, targets, lambda: [instance.record], chance=lambda: 0.5, **times)
        instance.publisher.start()
        return instance.publisher

    instance = SimpleNamespace(now_us=NOW_US, record=HERE, start=start)
    yield instance
    await instance.publisher.close()


async def test_publishes_immediately_and_republishes_the_same_packet(owner):
    publisher = owner.start(place := FakeTarget("a"), republish_ms=5)
    assert (await place.wait_published(3), publisher.progress["a"].published) == ([OLD] * 3, OLD)


async def test_change_is_published_immediately_and_invalid_records_are_survived(owner):
    owner.record = "nonsense"
    publisher = owner.start(place := FakeTarget("a"), retry_ms=600_000)
    await asyncio.sleep(0)
    assert publisher.progress["a"].failures == 1
    for owner.record, later_us in ((HERE, 0), (THERE, 7)):
        owner.now_us += later_us
        publisher.changed()
        assert await place.wait_published(1) == [packet(owner.record, later_us=later_us)]


async def test_failing_target_is_retried_without_blocking_others(owner):
    publisher = owner.start(good := FakeTarget("good"), bad := FakeTarget("bad", fail=3))
    await bad.wait_published(4)
    assert (good.queue.qsize(), bad.queue.qsize(), publisher.progress["bad"].failures) == (1, 0, 0)


async def test_backoff_doubles_up_to_the_republish_interval(owner, monkeypatch):
    pauses = asyncio.Queue()
    timeout = asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: pauses.put_nowait(seconds) or timeout(0))
    owner.start(FakeTarget("a", fail=6), republish_ms=10_000, retry_ms=1_000)
    assert [await pauses.get() for _ in range(7)] == [1, 2, 4, 8, 10, 10, 10]


async def test_newer_remote_packet_is_superseded(owner):
    owner.start(place := FakeTarget("a", packet(THERE, later_us=HOUR_US)))
    assert await place.wait_published(2) == [OLD, packet(HERE, later_us=HOUR_US + 1)]


async def test_packet_is_signed_again_daily_with_monotonic_timestamps(owner):
    publisher = owner.start()
    times = (0, HERE, 0), (23, HERE, 0), (25, HERE, 25 * HOUR_US), (9, THERE, 25 * HOUR_US + 1)
    for hours, owner.record, later_us in times:
        owner.now_us = NOW_US + hours * HOUR_US
        assert publisher.current() == packet(owner.record, later_us=later_us)


async def test_unaccepted_postdated_packet_is_replaced(owner):
    owner.now_us = NOW_US + 720 * HOUR_US
    place = FakeTarget("a", fail=2)
    publisher = owner.start(place)
    await place.wait_published(1)
    owner.now_us = NOW_US
    await publisher.wait_published()
    assert publisher.progress["a"].published == OLD


# --- relays -----------------------------------------------------------------------------------


@pytest.fixture
async def relay():
    """Yield a client of a pkarr relay that has `body` under Alice's key, or responds with `status`."""

    async def handle(request: web.BaseRequest) -> web.Response:
        assert request.path == f"/pkarr/{ALICE.z32}"
        if fake.status:
            return web.Response(status=fake.status, text="as told")
        if request.method == "GET":
            return web.Response(status=404) if fake.body is None else web.Response(body=fake.body)
        payload = await request.read()
        fake.body = max(payload, fake.body or b"", key=lambda each: each[64:])
        return web.Response(status=204 if fake.body == payload else 409)

    async with RawTestServer(handle) as server, PkarrRelayClient(str(server.make_url("/pkarr"))) as client:
        fake = SimpleNamespace(status=0, body=None, find=client.find, publish=client.publish)
        yield fake


async def test_relay_stores_and_returns_the_newest_packet(relay):
    assert (await relay.find(KEY), await relay.publish(NEW)) == (None, None)
    assert await relay.find(KEY) == await relay.publish(OLD) == NEW


async def test_unexpected_relay_response_is_reported(relay):
    codes = {400: "refused", 413: "refused", 429: "busy"} | dict.fromkeys((302, 500, 503), "unreachable")
    for relay.status, code in codes.items():
        for action, argument in ((relay.publish, OLD), (relay.find, KEY)):
            with refused(NetworkError, f"relay_{code}", f"status {relay.status}: as told"):
                await action(argument)


async def test_relay_url_without_irohs_path_gets_a_hint():
    async def handle(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=404)

    async with RawTestServer(handle) as server, PkarrRelayClient(str(server.make_url(""))) as client:
        with refused(NetworkError, "relay_refused", f"use the URL {server.make_url('/pkarr')}"):
            await client.publish(NEW)


async def test_invalid_or_oversized_relay_response_is_rejected(relay):
    for relay.body in (b"", b"x" * 72, bytes(2_000_000), packet(by=BOB).payload):
        with refused(NetworkError, "relay_lied"):
            await relay.find(KEY)


async def test_packet_that_arrives_in_two_pieces_is_found():
    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": str(len(NEW.payload))})
        await response.prepare(request)
        await response.write(NEW.payload[:-10])
        await asyncio.sleep(0.05)  # The client reads the first piece meanwhile.
        await response.write(NEW.payload[-10:])
        return response

    async with RawTestServer(handle) as server, PkarrRelayClient(str(server.make_url("/pkarr"))) as client:
        assert await client.find(KEY) == NEW


async def test_down_or_unresponsive_relay_is_unreachable():
    with socket.socket() as away, socket.create_server(("127.0.0.1", 0)) as silent:
        away.bind(("127.0.0.1", 0))
        for end in (away, silent):
            async with PkarrRelayClient("http://{}:{}".format(*end.getsockname()), timeout_ms=100) as client:
                with refused(NetworkError, "relay_unreachable"):
                    await client.publish(OLD)


def test_relay_urls():
    assert str(parse_relay_url("https://dns.iroh.link/pkarr/") / "key") == "https://dns.iroh.link/pkarr/key"
    assert str(parse_relay_url("https://relay.pkarr.org") / "key") == "https://relay.pkarr.org/key"
    for text in ("relay.pkarr.org", "ftp://x", "http://", "http://x/?q", "http://x/#f", "http://x:notaport"):
        with pytest.raises(ConfigError):
            parse_relay_url(text)


# --- resolving, and endpoint records ----------------------------------------------------------


async def test_newest_packet_wins_even_if_it_arrives_last():
    result = await Resolver([FakeTarget("quick", OLD), FakeTarget("slow", NEW, delay_s=0.02)]).resolve(KEY)
    assert (result.packet, result.source, result.verified) == (NEW, "slow", True)
    assert result.info == EndpointInfo((("192.0.2.1", 7300),))


async def test_failing_or_hanging_source_is_reported_and_skipped():
    targets = [FakeTarget("failing", fail=1), FakeTarget("hanging", NEW, delay_s=60), FakeTarget("good", OLD)]
    result = await Resolver(targets, timeout_ms=10).resolve(KEY)  # the others answer before any timer
    assert result.source == "good"
    assert result.failures == ("failing: nobody there", "hanging: timed out after 0.01 seconds")


async def test_dns_is_used_only_if_no_source_has_a_packet():
    info = EndpointInfo((("192.0.2.53", 1),))
    dns = SimpleNamespace(name="dns:keys.test", find_info=lambda key: asyncio.sleep(0, info))
    assert (await Resolver([FakeTarget("relay", OLD)], [dns]).resolve(KEY)).verified
    by_dns = await Resolver([FakeTarget("relay")], [dns]).resolve(KEY)
    assert (by_dns, by_dns.verified) == ((None, info, "dns:keys.test", ()), False)
    assert await Resolver([FakeTarget("relay")]).resolve(KEY) == (None, None, "", ())


@given(
    st.lists(st.tuples(st.ip_addresses().map(str), st.integers(1, 65_535)), max_size=4, unique=True),
    st.lists(st.sampled_from(["https://a.example./", "https://b.example./"]), max_size=2, unique=True),
    st.none() | st.text(st.characters(codec="utf-8", exclude_categories=("Cs",)), max_size=40),
)
def test_endpoint_info_round_trips(where, relays, user_data):
    info = EndpointInfo(tuple(where), tuple(relays), user_data)
    packet = SignedPacket.sign(ALICE, build_message(ALICE.endpoint_id, info.records()), NOW_US)
    assert EndpointInfo.of_packet(packet) == info


def test_addresses_match_iroh_and_unknown_attributes_are_ignored():
    texts = ["addr=192.0.2.1:1", "addr=nonsense", "addr=[::1]:2", "new=thing", "", "relay=https://r./"]
    assert EndpointInfo.of_attributes(texts) == EndpointInfo((("192.0.2.1", 1), ("::1", 2)), ("https://r./",))
    assert (format_address(("::1", 7)), format_address(("192.0.2.1", 7))) == ("[::1]:7", "192.0.2.1:7")
    ends = "", ":", ":0", ":65536"
    for text in ("", "::1:80", "host:80", "[::1]", ":1", *(f"192.0.2.1{end}" for end in ends)):
        assert parse_address(text) is None
