"""Refresh, retry and expiry of zones that follow primaries (RFC 1034 §4.3.5), NOTIFY (RFC 1996)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from dns_zones import MemoryZones
from one_member import OneMember
from primaries import RememberingZone, Step, make_primary

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.primary.primary import Primary, Send
from aspen.dns.secondary.following import FollowedZones, Notices, ZoneRefresher
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.server.stream import TcpServer
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.rrset import Record
from aspen.errors import NoLeader, ZoneError
from aspen.http.admin.health import Check, HealthState
from aspen.limits import ZONE_REFRESH_LATE_MS, ZONE_REFRESHES_BEGUN
from aspen.node.health import check_followed
from aspen.state.commands import Command
from aspen.state.packets.table import LmdbRecords
from aspen.state.zones.reader import FollowedZone

ZONE = "zone.example."
APEX = name_from_text(ZONE)
REFRESH_S, RETRY_S, EXPIRE_S = 3_600, 600, 86_400
"""Of the zone in `primaries`."""


class Server:
    """A primary whose zone can be exchanged."""

    def __init__(self) -> None:
        self.primary = make_primary()
        self.server = TcpServer(View.build(None, DnsSettings()), defer=self._answer)  # type: ignore[arg-type]
        self.address = ""
        self.ixfr_rcode: int | None = None
        """Of its answers to IXFR, which have no records; None if it knows IXFR."""
        self.silent: list[bytes] = []
        """Zones that it doesn't answer for."""

    async def _answer(self, message: bytes, client: Any, send: Send) -> None:
        query = dns.message.from_wire(message)
        if query.question[0].name.to_wire() in self.silent:
            await asyncio.Event().wait()
        if self.ixfr_rcode is None or query.question[0].rdtype != dns.rdatatype.IXFR:
            await self.primary.stream(message, client, send)
            return
        reply = dns.message.make_response(query)
        reply.set_rcode(self.ixfr_rcode)
        await send(reply.to_wire())

    async def start(self, serial: int) -> None:
        self.has(serial)
        host, port = await self.server.start("127.0.0.1", 0)
        self.address = f"{host}:{port}"

    def has(self, serial: int) -> None:
        zone = RememberingZone(f"www 300 TXT {serial}", serial=serial)
        self.primary._zones = MemoryZones([zone])  # type: ignore[assignment]


class Member(OneMember):
    """With a refresher."""

    def __init__(self) -> None:
        super().__init__()
        self.term: int | None = 1
        self.error: Exception | None = None
        self.refused = 0
        self.moved = asyncio.Event()
        transfers = TransferClient({}, lambda: self.time_ms / 1_000)
        self.followed = FollowedZones(self, self.zones, transfers)
        self.notices = Notices(self, self.zones)
        self.refresher = ZoneRefresher(self.zones, self, transfers, lambda: self.term, lambda: self.time_ms)

    async def propose(self, command: Command) -> Any:
        if self.error is not None:
            self.refused += 1
            self.moved.set()
            raise self.error
        result = await super().propose(command)
        self.moved.set()
        self.refresher.progressed()
        return result

    def zone(self) -> FollowedZone:
        (zone,) = self.zones.followed()
        return zone

    def serial(self) -> int:
        zone = self.zones.get(APEX)
        assert zone is not None
        return zone.serial

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(20):
            while not condition():
                self.moved.clear()
                await self.moved.wait()

    async def is_due_after(self, seconds: int) -> bool:
        await asyncio.gather(*self.refresher._tasks.values())
        self.time_ms += seconds * 1_000
        self.refresher._look()
        return bool(self.refresher._tasks)

    def pass_time(self, seconds: float) -> None:
        self.time_ms += int(seconds * 1_000)
        self.refresher.progressed()


@pytest.fixture
async def servers():
    started: list[Server] = []

    async def start(*serials: int) -> list[Server]:
        for serial in serials:
            started.append(Server())
            await started[-1].start(serial)
        return started

    yield start
    for server in started:
        await server.server.close()


@pytest.fixture
async def member():
    member = Member()
    member.refresher.start()
    yield member
    await member.refresher.close()


Servers = Callable[..., Awaitable[list[Server]]]


async def test_the_timers_of_the_soa_decide(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    assert (member.serial(), member.zone().primaries) == (5, (server.address,))
    server.has(6)
    assert not await member.is_due_after(REFRESH_S - 1)
    member.pass_time(1)
    await member.until(lambda: member.serial() == 6)
    server.has(5)
    member.pass_time(REFRESH_S)
    await member.until(lambda: member.zone().state.error != "")
    server.has(7)
    assert not await member.is_due_after(RETRY_S - 1)
    member.pass_time(1)
    await member.until(lambda: member.serial() == 7)
    assert not member.zone().state.error
    await server.server.close()
    member.pass_time(EXPIRE_S - 1)
    await member.until(lambda: "no server answers at" in member.zone().state.error)
    assert not member.zone().expired
    member.pass_time(1)
    await member.until(lambda: member.zone().expired)


async def test_an_expired_zone_is_servfail_until_a_primary_is_back(servers, member):
    first, second = await servers(5, 5)
    await member.followed.follow(APEX, [first.address])
    await first.server.close()
    view = View.build(LmdbRecords(member.store), DnsSettings(), member.zones)

    def ask() -> dns.message.Message:
        reply = respond(
            dns.message.make_query(f"www.{ZONE}", "TXT", use_edns=0).to_wire(), view, DnsTransport.UDP
        )
        assert reply is not None
        return dns.message.from_wire(reply)

    assert ask().answer
    member.pass_time(EXPIRE_S)
    await member.until(lambda: member.zone().expired)
    answer = ask()
    assert (answer.rcode(), [int(option.code) for option in answer.options]) == (dns.rcode.SERVFAIL, [24])
    onward = Primary(member.zones, {}, member, lambda: view, lambda: 0.0)
    messages: list[bytes] = []

    async def send(message: bytes) -> None:
        messages.append(message)

    await onward.stream(dns.message.make_query(ZONE, "AXFR").to_wire(), ("127.0.0.1", 1), send)
    assert dns.message.from_wire(messages[0]).rcode() == dns.rcode.SERVFAIL
    await member.followed.follow(APEX, [second.address])
    await member.until(lambda: not member.zone().expired)
    assert ask().answer


async def test_after_a_notify_the_newest_of_several_primaries_counts(servers, member):
    one, two, three = await servers(5, 5, 5)
    await member.followed.follow(APEX, [one.address, two.address, three.address])
    await one.server.close()
    two.has(6)
    three.has(7)
    await asyncio.gather(*(member.notices.notified(APEX) for _ in range(20)))
    await member.until(lambda: member.serial() == 7)
    await member.until(lambda: member.zone().state.handled == 1)
    assert member.zone().state.notices == 1, "they were stored together"


async def test_a_flood_of_notify_costs_few_writes(servers, member, monkeypatch):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    await member.notices.notified(APEX)
    monkeypatch.setattr("aspen.limits.ZONE_NOTICES_APART_MS", 60_000)
    later = asyncio.ensure_future(member.notices.notified(APEX))
    assert not (await asyncio.wait({later}, timeout=0.2))[0]
    assert member.zone().state.notices == 1
    waiting = (later, *member.notices._waiting.values())
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_a_new_leader_goes_on(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    member.term = None
    member.refresher.progressed()
    server.has(6)
    await member.notices.notified(APEX)
    assert not await member.is_due_after(REFRESH_S), "a follower transfers nothing"
    member.term = 2
    member.refresher.progressed()
    await member.until(lambda: member.serial() == 6)
    member.error = NoLeader("none is known")
    server.has(7)
    member.pass_time(REFRESH_S)
    await member.until(lambda: member.refused > 0)
    member.error = None
    member.pass_time(1)
    await member.until(lambda: member.serial() == 7)


async def test_an_older_serial_at_the_primary_is_an_error(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    server.has(4)
    await member.notices.notified(APEX)
    await member.until(lambda: "has serial 4, older than 5 here" in member.zone().state.error)
    server.has(6)
    await member.notices.notified(APEX)
    await member.until(lambda: member.zone().state.error == "")
    assert member.serial() == 6


@pytest.mark.parametrize("first", [5, 4], ids=["not exact", "of another serial"])
async def test_the_whole_zone_comes_if_a_difference_can_not_be_used(servers, member, first):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    soa = {
        n: next(record for record in RememberingZone("", serial=n).all() if record[1] == 6)
        for n in (first, 6)
    }
    unknown = Record(name_from_text(f"unknown.{ZONE}"), 1, 300, bytes(4))
    step = Step([Record(*soa[first]), unknown], [Record(*soa[6])])
    server.primary._zones = MemoryZones([RememberingZone("", serial=6, history={5: [step]})])  # type: ignore[assignment]
    await member.notices.notified(APEX)
    await member.until(lambda: member.serial() == 6)
    assert member.refresher.results["axfr"] == 1
    assert not member.refresher.results["ixfr"]


@pytest.mark.parametrize("rcode", ["NOERROR", "FORMERR", "SERVFAIL", "NOTIMP", "REFUSED", "NOTAUTH"])
async def test_the_whole_zone_comes_from_a_primary_that_can_not_answer_ixfr(servers, member, rcode):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    server.ixfr_rcode = dns.rcode.from_text(rcode)
    server.has(6)
    await member.notices.notified(APEX)
    await member.until(lambda: member.serial() == 6)


async def test_a_refused_zone_leaves_nothing_staged(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    server.has(6)
    zone = server.primary._zones.get(APEX)
    assert isinstance(zone, RememberingZone)
    del zone._nodes[APEX][dns.rdatatype.NS]
    await member.notices.notified(APEX)
    await member.until(lambda: member.zone().state.error != "")
    assert not member.zones.imports(APEX)


async def test_silent_primaries_hold_up_no_other_zone(servers, member, monkeypatch):
    monkeypatch.setattr("aspen.limits.ZONE_REFRESH_BEGUN_MS", 50)
    (server,) = await servers(5)
    silent = [name_from_text(f"silent{number}.example.") for number in range(ZONE_REFRESHES_BEGUN + 1)]
    for apex in (*silent, APEX):
        zone = RememberingZone("", name_to_text(apex), serial=5)
        server.primary._zones = MemoryZones([zone])  # type: ignore[assignment]
        await member.followed.follow(apex, [server.address])
    server.has(6)
    server.silent = silent
    for apex in silent:
        await member.notices.notified(apex)
    await member.notices.notified(APEX)
    await member.until(lambda: member.serial() == 6)
    assert set(silent) <= set(member.refresher._tasks)


async def test_health_names_zones_that_are_not_refreshed(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    assert check_followed(member.zones, member.time_ms) == Check("followed")
    late_ms = member.time_ms + 1_000 * (REFRESH_S + RETRY_S) + ZONE_REFRESH_LATE_MS + 1
    assert check_followed(member.zones, late_ms).status is HealthState.DEGRADED
    await server.server.close()
    member.pass_time(REFRESH_S)
    await member.until(lambda: member.zone().state.error != "")
    failed = check_followed(member.zones, member.time_ms)
    assert (failed.status, "zone.example." in failed.reason) == (HealthState.DEGRADED, True)
    member.pass_time(EXPIRE_S)
    await member.until(lambda: member.zone().expired)
    assert "zone.example. (expired)" in check_followed(member.zones, member.time_ms).reason


async def test_following_fails_at_once_and_changes_nothing(servers, member):
    with pytest.raises(ZoneError.TransferFailed, match="no server answers"):
        await member.followed.follow(APEX, ["127.0.0.1:1"])
    with pytest.raises(ZoneError.RuleBroken, match="at least one primary"):
        await member.followed.follow(APEX, [])
    with pytest.raises(ZoneError.NotFound):
        await member.followed.unfollow(APEX)
    assert not member.zones.count()


def notify(serial: int | None, rrtype: str = "SOA") -> bytes:
    message = dns.message.make_query(ZONE, rrtype)
    message.set_opcode(dns.opcode.NOTIFY)
    if serial is not None:
        text = f"ns1. h. {serial} 0 0 0 0"
        message.answer.append(dns.rrset.from_text(ZONE, 0, "IN", "SOA", text))
    return message.to_wire()


async def test_notify_is_taken_from_primaries_only(servers, member):
    (server,) = await servers(5)
    await member.followed.follow(APEX, [server.address])
    primary = Primary(member.zones, {}, member, lambda: View.build(None, DnsSettings()), lambda: 0.0)  # type: ignore[arg-type]
    heard: list[bytes] = []

    async def notified(apex: bytes) -> None:
        heard.append(apex)
        if member.error is not None:
            raise member.error

    primary.notified = notified

    async def tell(message: bytes, host: str = "127.0.0.1") -> dns.message.Message | None:
        reply = await primary.datagram(message, (host, 1))
        return None if reply is None else dns.message.from_wire(reply)

    for serial, count in ((5, 0), (4, 0), (6, 1), (None, 2)):
        reply = await tell(notify(serial))
        assert reply is not None
        assert (reply.rcode(), reply.opcode(), len(heard)) == (dns.rcode.NOERROR, dns.opcode.NOTIFY, count)
        assert reply.flags & dns.flags.AA
    stranger = await tell(notify(6), "192.0.2.7")
    assert stranger is not None
    assert (stranger.rcode(), len(heard)) == (dns.rcode.REFUSED, 2)
    member.error = NoLeader("none is known")
    assert await tell(notify(6)) is None, "the primary tries again"
