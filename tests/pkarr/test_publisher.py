"""Keeping a packet published, and finding packets by several sources, which are fakes here."""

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
HERE, THERE = '_iroh TXT "addr=192.0.2.1:7300"', '_iroh TXT "addr=192.0.2.2:7300"'
OLD, NEW = packet(HERE), packet(HERE, later_us=1)


class Place:
    """Has a packet, or none. Fails so many times, and takes so long to find it."""

    def __init__(self, name: str, has: SignedPacket | None = None, fail: int = 0, delay_s: float = 0) -> None:
        self.name, self.has, self.fail, self.delay_s = name, has, fail, delay_s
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

    async def told(self, count: int) -> list[SignedPacket]:
        return [await asyncio.wait_for(self.queue.get(), 30) for _ in range(count)]


@pytest.fixture
async def world():
    """A clock and a record, and `start` for a publisher of that."""

    def start(*places: Place, republish_ms: int = 600_000, retry_ms: int = 1) -> Publisher:
        times = {"wall_us": lambda: made.now_us, "republish_ms": republish_ms, "retry_ms": retry_ms}
        made.publisher = Publisher(ALICE, places, lambda: [made.record], chance=lambda: 0.5, **times)
        made.publisher.start()
        return made.publisher

    made = SimpleNamespace(now_us=NOW_US, record=HERE, start=start)
    yield made
    await made.publisher.close()


async def test_it_publishes_at_once_and_again_after_the_delay_the_same_octets(world):
    publisher = world.start(place := Place("a"), republish_ms=5)
    assert (await place.told(3), publisher.progress["a"].published) == ([OLD] * 3, OLD)


async def test_a_change_is_published_now_and_records_that_make_no_packet_end_nothing(world):
    world.record = "nonsense"
    publisher = world.start(place := Place("a"), retry_ms=600_000)
    await asyncio.sleep(0)
    assert publisher.progress["a"].failures == 1
    for world.record, later_us in ((HERE, 0), (THERE, 7)):
        world.now_us += later_us
        publisher.changed()
        assert await place.told(1) == [packet(world.record, later_us=later_us)]


async def test_a_failing_target_is_tried_again_and_holds_up_no_other(world):
    publisher = world.start(good := Place("good"), bad := Place("bad", fail=3))
    await bad.told(4)
    assert (good.queue.qsize(), bad.queue.qsize(), publisher.progress["bad"].failures) == (1, 0, 0)


async def test_pauses_after_failures_double_up_to_the_delay(world, monkeypatch):
    pauses, timeout = asyncio.Queue(), asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: pauses.put_nowait(seconds) or timeout(0))
    world.start(Place("a", fail=6), republish_ms=10_000, retry_ms=1_000)
    assert [await pauses.get() for _ in range(7)] == [1, 2, 4, 8, 10, 10, 10]


async def test_a_more_recent_packet_under_the_key_is_signed_over(world):
    world.start(place := Place("a", packet(THERE, later_us=HOUR_US)))
    assert await place.told(2) == [OLD, packet(HERE, later_us=HOUR_US + 1)]


async def test_a_packet_is_signed_anew_after_a_day_and_timestamps_rise_if_the_clock_goes_back(world):
    publisher = world.start()
    times = (0, HERE, 0), (23, HERE, 0), (25, HERE, 25 * HOUR_US), (9, THERE, 25 * HOUR_US + 1)
    for hours, world.record, later_us in times:
        world.now_us = NOW_US + hours * HOUR_US
        assert publisher.current() == packet(world.record, later_us=later_us)


async def test_a_postdated_packet_that_nobody_accepted_is_replaced(world):
    world.now_us = NOW_US + 720 * HOUR_US
    place = Place("a", fail=2)
    publisher = world.start(place)
    await place.told(1)
    world.now_us = NOW_US
    await publisher.wait_published()
    assert publisher.progress["a"].published == OLD


# --- relays -----------------------------------------------------------------------------------


@pytest.fixture
async def relay():
    """A client of a relay that has a `body` under Alice's key, or answers with a `status`."""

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


async def test_a_relay_takes_gives_and_keeps_the_most_recent(relay):
    assert (await relay.find(KEY), await relay.publish(NEW)) == (None, None)
    assert await relay.find(KEY) == await relay.publish(OLD) == NEW


async def test_what_a_relay_answers_otherwise_is_an_error_that_says_it(relay):
    codes = {400: "refused", 413: "refused", 429: "busy"} | dict.fromkeys((302, 500, 503), "unreachable")
    for relay.status, code in codes.items():
        for action, argument in ((relay.publish, OLD), (relay.find, KEY)):
            with refused(NetworkError, f"relay_{code}", f"status {relay.status}: as told"):
                await action(argument)


async def test_what_is_not_the_keys_packet_is_not_believed_nor_read_whole(relay):
    for relay.body in (b"", b"x" * 72, bytes(2_000_000), packet(by=BOB).payload):
        with refused(NetworkError, "relay_lied"):
            await relay.find(KEY)


async def test_a_relay_that_is_away_or_silent_is_unreachable():
    with socket.socket() as away, socket.create_server(("127.0.0.1", 0)) as silent:
        away.bind(("127.0.0.1", 0))
        for end in (away, silent):
            async with PkarrRelayClient("http://{}:{}".format(*end.getsockname()), timeout_ms=100) as client:
                with refused(NetworkError, "relay_unreachable"):
                    await client.publish(OLD)


def test_urls_of_relays():
    assert str(parse_relay_url("https://dns.iroh.link/pkarr/") / "key") == "https://dns.iroh.link/pkarr/key"
    assert str(parse_relay_url("https://relay.pkarr.org") / "key") == "https://relay.pkarr.org/key"
    for text in ("relay.pkarr.org", "ftp://x", "http://", "http://x/?q", "http://x/#f", "http://x:notaport"):
        with pytest.raises(ConfigError):
            parse_relay_url(text)


# --- resolving, and what endpoints say --------------------------------------------------------


async def test_the_most_recent_wins_though_it_comes_last():
    found = await Resolver([Place("quick", OLD), Place("slow", NEW, delay_s=0.02)]).resolve(KEY)
    assert (found.packet, found.source, found.verified) == (NEW, "slow", True)
    assert found.info == EndpointInfo((("192.0.2.1", 7300),))


async def test_a_source_that_fails_or_hangs_is_a_line_and_no_obstacle():
    places = [Place("failing", fail=1), Place("hanging", NEW, delay_s=60), Place("good", OLD)]
    found = await Resolver(places, timeout_ms=10).resolve(KEY)  # the others answer before any timer
    assert found.source == "good"
    assert found.failures == ("failing: nobody there", "hanging: timed out after 0.01 seconds")


async def test_dns_counts_only_where_nobody_has_a_packet():
    info = EndpointInfo((("192.0.2.53", 1),))
    dns = SimpleNamespace(name="dns:keys.test", find_info=lambda key: asyncio.sleep(0, info))
    assert (await Resolver([Place("relay", OLD)], [dns]).resolve(KEY)).verified
    by_dns = await Resolver([Place("relay")], [dns]).resolve(KEY)
    assert (by_dns, by_dns.verified) == ((None, info, "dns:keys.test", ()), False)
    assert await Resolver([Place("relay")]).resolve(KEY) == (None, None, "", ())


@given(
    st.lists(st.tuples(st.ip_addresses().map(str), st.integers(1, 65_535)), max_size=4, unique=True),
    st.lists(st.sampled_from(["https://a.example./", "https://b.example./"]), max_size=2, unique=True),
    st.none() | st.text(st.characters(codec="utf-8", exclude_categories=("Cs",)), max_size=40),
)
def test_what_an_endpoint_says_is_read_back(where, relays, user_data):
    info = EndpointInfo(tuple(where), tuple(relays), user_data)
    packet = SignedPacket.sign(ALICE, build_message(ALICE.endpoint_id, info.records()), NOW_US)
    assert EndpointInfo.of_packet(packet) == info


def test_addresses_are_written_and_read_as_iroh_does_and_what_else_others_write_is_passed_over():
    texts = ["addr=192.0.2.1:1", "addr=nonsense", "addr=[::1]:2", "new=thing", "", "relay=https://r./"]
    assert EndpointInfo.of_attributes(texts) == EndpointInfo((("192.0.2.1", 1), ("::1", 2)), ("https://r./",))
    assert (format_address(("::1", 7)), format_address(("192.0.2.1", 7))) == ("[::1]:7", "192.0.2.1:7")
    ends = "", ":", ":0", ":65536"
    for text in ("", "::1:80", "host:80", "[::1]", ":1", *(f"192.0.2.1{end}" for end in ends)):
        assert parse_address(text) is None
