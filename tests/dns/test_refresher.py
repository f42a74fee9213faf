"""Refresh, retry and expiry of zones that follow primaries (RFC 1034 §4.3.5), NOTIFY (RFC 1996)."""

import asyncio
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from one_member import OneMember
from primaries import HEAD, OPEN, NoRecords, RememberingZone, Step, make_primary, records_of, streamed

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.primary.primary import Primary, Send
from aspen.dns.secondary.following import FollowedZones, Notices, ZoneRefresher
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.server.stream import TcpServer
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.zone import MemoryZone
from aspen.errors import NoLeader, ZoneError
from aspen.http.admin.health import Check, HealthState
from aspen.limits import ZONE_NOTICES_APART_MS, ZONE_REFRESH_LATE_MS, ZONE_REFRESHES_BEGUN
from aspen.node.health import check_followed
from aspen.state.zones.commands import ZoneChunk, ZoneRefresh

ZONE = "zone.example."
APEX = name_from_text(ZONE)
REFRESH_S, RETRY_S, EXPIRE_S = 3_600, 600, 86_400
"""Of the zone in `primaries`."""


class Server:
    """A primary whose zone can be exchanged."""

    def __init__(self) -> None:
        self.tcp = TcpServer(View.build(NoRecords(), DnsSettings()), defer=self._answer)
        self.ixfr_rcode: int | None = None
        """Of its answers to IXFR, which have no records; None if it knows IXFR."""
        self.silent: list[bytes] = []
        """Zones that it doesn't answer for."""
        self.has(5)

    async def _answer(self, message: bytes, client: Any, send: Send) -> None:
        query = dns.message.from_wire(message)
        if query.question[0].name.to_wire() in self.silent:
            await asyncio.Event().wait()
        elif self.ixfr_rcode is None or query.question[0].rdtype != dns.rdatatype.IXFR:
            await self.primary.stream(message, client, send)
        else:
            reply = dns.message.make_response(query)
            reply.set_rcode(self.ixfr_rcode)
            await send(reply.to_wire())

    def has(self, serial: int, zone: str = ZONE, **options: Any) -> None:
        self.primary = make_primary(RememberingZone(f"www 300 TXT {serial}", zone, serial, **options))


class Member(OneMember):
    """With a refresher."""

    def __init__(self) -> None:
        super().__init__()
        self.term: int | None = 1
        self.refuses: list[type] = []
        """Commands that find no leader, once each."""
        self.looked = asyncio.Event()
        self.transfers = Mock(wraps=TransferClient({}, time.time))
        self.followed = FollowedZones(self, self.zones, self.transfers)
        self.notices = Notices(self, self.zones)
        self.refresher = ZoneRefresher(self.zones, self, self.transfers, self._term, lambda: self.time_ms)
        self.view = View.build(NoRecords(), DnsSettings(), self.zones)
        self.primary = Primary(self.zones, {}, self, lambda: self.view, time.time)

    def _term(self) -> int | None:
        self.looked.set()
        return self.term

    async def propose(self, command: Any) -> Any:
        if type(command) in self.refuses:
            self.refuses.remove(type(command))
            raise NoLeader("none is known")
        return await super().propose(command)

    def zone(self) -> Any:
        return next(zone for zone in self.zones.followed() if zone.apex == APEX)

    async def look(self) -> None:
        """Have the refresher look for what is due."""
        self.looked.clear()
        self.refresher.progressed()
        await self.looked.wait()

    async def until(self, condition: Callable[[], Any]) -> None:
        """And until the refresh that brought it about is over."""
        async with asyncio.timeout(30):
            while not condition():
                await self.look()
            await self.look()

    async def gets(self, serial: int) -> None:
        await self.until(lambda: self.zones.existing(APEX).serial == serial)

    async def fails(self, reason: str) -> None:
        await self.until(lambda: reason in self.zone().state.error)

    async def asks_after(self, seconds: int) -> bool:
        """Whether a primary is asked when this time has passed."""
        refreshes = (task for task in asyncio.all_tasks() if task.get_name() == "refresh of a zone")
        await asyncio.gather(*refreshes)  # one that ends later would count from the later time
        asked = self.transfers.transfer.call_count
        self.time_ms += seconds * 1_000
        for _ in range(2):
            await self.look()
        return self.transfers.transfer.call_count > asked


@pytest.fixture
async def servers():
    started = [Server() for _ in range(3)]
    for server in started:
        server.address = "{}:{}".format(*await server.tcp.start("127.0.0.1", 0))
    yield started
    for server in started:
        await server.tcp.close()


@pytest.fixture
def server(servers):
    return servers[0]


@pytest.fixture
async def member(server):
    """It follows the server, and has serial 5."""
    member = Member()
    member.refresher.start()
    await member.followed.follow(APEX, [server.address])
    yield member
    await member.refresher.close()


async def test_the_timers_of_the_soa_decide(server, member):
    assert (member.zones.existing(APEX).serial, member.zone().primaries) == (5, (server.address,))
    server.has(6)
    assert [await member.asks_after(seconds) for seconds in (REFRESH_S - 1, 1)] == [False, True]
    await member.gets(6)
    server.has(5)
    assert await member.asks_after(REFRESH_S)
    await member.fails("has serial 5, older than 6 here")
    server.has(7)
    assert [await member.asks_after(seconds) for seconds in (RETRY_S - 1, 1)] == [False, True]
    await member.gets(7)
    assert not member.zone().state.error
    await server.tcp.close()
    assert await member.asks_after(EXPIRE_S - 1)
    await member.fails("no server answers at")
    assert not member.zone().expired
    assert await member.asks_after(1)
    await member.until(lambda: member.zone().expired)


async def test_an_expired_zone_is_named_by_health_and_servfail_until_a_primary_is_back(servers, member):
    def ask() -> dns.message.Message:
        query = dns.message.make_query(f"www.{ZONE}", "TXT", use_edns=0)
        return dns.message.from_wire(respond(query.to_wire(), member.view, DnsTransport.UDP))

    assert check_followed(member.zones, member.time_ms) == Check("followed")
    late_ms = member.time_ms + 1_000 * (REFRESH_S + RETRY_S) + ZONE_REFRESH_LATE_MS + 1
    assert check_followed(member.zones, late_ms).status is HealthState.DEGRADED
    await servers[0].tcp.close()
    assert await member.asks_after(REFRESH_S)
    await member.fails("no server answers at")
    failed = check_followed(member.zones, member.time_ms)
    assert (failed.status, ZONE in failed.reason) == (HealthState.DEGRADED, True)
    assert ask().answer
    assert await member.asks_after(EXPIRE_S - REFRESH_S)
    await member.until(lambda: member.zone().expired)
    assert "zone.example. (expired)" in check_followed(member.zones, member.time_ms).reason
    assert (ask().rcode(), [option.code for option in ask().options]) == (dns.rcode.SERVFAIL, [24])
    (onward,) = await streamed(member.primary, dns.message.make_query(ZONE, "AXFR").to_wire())
    assert dns.message.from_wire(onward).rcode() == dns.rcode.SERVFAIL
    await member.followed.follow(APEX, [servers[1].address])
    await member.until(lambda: not member.zone().expired)
    assert ask().answer


async def test_after_a_notify_the_newest_of_several_primaries_counts(servers, member):
    await member.followed.follow(APEX, [server.address for server in servers])
    await member.until(lambda: member.zone().state.handled == member.zone().state.notices)
    notices = member.zone().state.notices
    await servers[0].tcp.close()
    servers[1].has(6)
    servers[2].has(7)
    await asyncio.gather(*(member.notices.notified(APEX) for _ in range(20)))
    await member.gets(7)
    await member.until(lambda: member.zone().state.handled == notices + 1)
    assert member.zone().state.notices == notices + 1, "they were stored together"


async def test_a_notify_ends_an_error_and_a_flood_of_them_costs_few_writes(server, member):
    began_s = time.monotonic()
    server.has(4)
    await member.notices.notified(APEX)
    await member.fails("has serial 4, older than 5 here")
    server.has(6)
    await member.notices.notified(APEX)
    assert time.monotonic() - began_s >= ZONE_NOTICES_APART_MS / 1_000
    await member.gets(6)
    assert not member.zone().state.error


async def test_a_new_leader_goes_on(server, member):
    member.term = None
    server.has(6)
    await member.notices.notified(APEX)
    assert not await member.asks_after(REFRESH_S), "a follower transfers nothing"
    member.term = 2
    await member.gets(6)
    member.refuses = [ZoneChunk, ZoneRefresh]
    server.has(7)
    assert await member.asks_after(REFRESH_S)
    await member.until(lambda: not member.refuses)
    assert await member.asks_after(1)
    await member.gets(7)


@pytest.mark.parametrize("first", [5, 4], ids=["not exact", "of another serial"])
async def test_the_whole_zone_comes_if_a_difference_can_not_be_used(server, member, first):
    old, new = (records_of(HEAD.format(serial=serial), ZONE)[0] for serial in (first, 6))
    server.has(6, history={5: [Step([old, *records_of("unknown 300 A 0.0.0.0", ZONE)], [new])]})
    await member.notices.notified(APEX)
    await member.gets(6)
    assert (member.refresher.results["axfr"], member.refresher.results["ixfr"]) == (1, 0)


@pytest.mark.parametrize("rcode", ["NOERROR", "FORMERR", "SERVFAIL", "NOTIMP", "REFUSED", "NOTAUTH"])
async def test_the_whole_zone_comes_from_a_primary_that_can_not_answer_ixfr(server, member, rcode):
    server.ixfr_rcode = dns.rcode.from_text(rcode)
    server.has(6)
    await member.notices.notified(APEX)
    await member.gets(6)


async def test_a_refused_zone_leaves_nothing_staged(server, member):
    records = [each for each in records_of(HEAD.format(serial=6), ZONE) if each[1] != dns.rdatatype.NS]
    server.primary, server.ixfr_rcode = make_primary(MemoryZone(APEX, records, OPEN)), dns.rcode.NOTIMP
    await member.notices.notified(APEX)
    await member.fails("NS")
    assert not member.zones.imports(APEX)


async def test_silent_primaries_hold_up_no_other_zone(server, member):
    silent = [name_from_text(f"silent{number}.example.") for number in range(ZONE_REFRESHES_BEGUN + 1)]
    for apex in silent:
        server.has(5, name_to_text(apex))
        await member.followed.follow(apex, [server.address])
    server.has(6)
    server.silent, asked = silent, member.transfers.transfer.call_count
    await asyncio.gather(*map(member.notices.notified, silent))
    await member.until(lambda: member.transfers.transfer.call_count >= asked + ZONE_REFRESHES_BEGUN)
    await member.notices.notified(APEX)
    await member.gets(6)
    assert member.transfers.transfer.call_count == asked + len(silent) + 1, "none was given up"
    assert not member.refresher.results["failed"]


async def test_following_fails_at_once_and_changes_nothing(server):
    member = Member()
    await server.tcp.close()
    with pytest.raises(ZoneError.TransferFailed, match="no server answers"):
        await member.followed.follow(APEX, [server.address])
    with pytest.raises(ZoneError.RuleBroken, match="at least one primary"):
        await member.followed.follow(APEX, [])
    with pytest.raises(ZoneError.NotFound):
        await member.followed.unfollow(APEX)
    assert not member.zones.count()


async def test_notify_is_taken_from_primaries_only(member):
    heard = member.primary.notified = AsyncMock()

    async def tell(serial: int | None, host: str = "127.0.0.1") -> Any:
        message = dns.message.make_query(ZONE, "SOA")
        message.set_opcode(dns.opcode.NOTIFY)
        if serial is not None:
            message.answer.append(dns.rrset.from_text(ZONE, 0, "IN", "SOA", f"ns1. h. {serial} 0 0 0 0"))
        reply = await member.primary.datagram(message.to_wire(), (host, 1))
        return reply and dns.message.from_wire(reply)

    for serial, count in ((5, 0), (4, 0), (6, 1), (None, 2)):
        reply = await tell(serial)
        assert (reply.rcode(), reply.opcode(), heard.await_count) == (0, dns.opcode.NOTIFY, count)
        assert reply.flags & dns.flags.AA
    assert ((await tell(6, "192.0.2.7")).rcode(), heard.await_count) == (dns.rcode.REFUSED, 2)
    heard.side_effect = NoLeader("none is known")
    assert await tell(6) is None, "the primary tries again"
