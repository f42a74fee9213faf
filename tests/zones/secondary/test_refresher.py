"""Refresh, retry and expiry of secondary zones (RFC 1034 §4.3.5), and incoming NOTIFY (RFC 1996)."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import AsyncMock

import dns.message
import pytest
from dns.edns import GenericOption
from dns.rcode import FORMERR, NOERROR, NOTAUTH, NOTIMP, REFUSED, SERVFAIL

from aspen.dns.wire.name import name_from_text
from aspen.errors import NoLeader, ZoneError
from aspen.node.zones import ZONE_REFRESH_LATE_MS
from aspen.state.commands import ClockRewind
from aspen.state.zones.commands import (
    ZoneChunk,
    ZoneReconfigure,
    ZoneRefresh,
    ZoneResult,
    ZoneSecondaryStatus,
    ZoneSetPrimaries,
    ZoneStatus,
)
from aspen.zones.secondary.refresh import ZONE_REFRESH_START_SLOTS
from tests.support.dns.loopback import exchange
from tests.support.dns.scripted_primary import SOA, ZONE, answer_with, scripted
from tests.support.dns.zone_parts import APEX, RefreshingLeader
from tests.support.node_handle import quiet_node, unwrapped
from tests.support.real_node import set_limit
from tests.support.state.zone_helpers import (
    OPEN,
    change_records,
    create_zone,
    expire_history,
    op,
    primary_reply,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

REFRESH_S = 3_600
RETRY_S = 600
EXPIRE_S = 86_400
"""The timers in `SOA`."""
EXPIRE_OPTION = 9
PATH = f"/v1/zones/{ZONE}"


class Server(AsyncExitStack):
    """A fake primary that serves any zone."""

    serial = 5
    records = ("@ 300 NS ns.elsewhere.example.",)
    silent = ()
    ixfr: Any = None
    """The records and RCODE of the IXFR response. If None, the full zone is sent."""
    has_edns = True
    expire_s: int | None = None
    """The value of the EXPIRE option, which is sent only if the query has that option."""

    async def answer(self, query: bytes, reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
        request = dns.message.from_wire(query)
        (question,) = request.question
        soa = SOA.format(self.serial)
        if question.name.to_wire() in self.silent:
            await reader.read()
        elif request.opt and not self.has_edns:
            yield answer_with(query, [], FORMERR)
        elif self.expire_s is not None and GenericOption(EXPIRE_OPTION, b"") in request.options:
            wire = answer_with(query, [soa, *self.records, soa])
            reply = dns.message.from_wire(wire, one_rr_per_rrset=True)
            reply.use_edns(options=[GenericOption(EXPIRE_OPTION, self.expire_s.to_bytes(4))])
            yield reply.to_wire()
        elif self.ixfr and question.rdtype == dns.rdatatype.IXFR:
            yield answer_with(query, *self.ixfr)
        else:
            yield answer_with(query, [soa, *self.records, f"www 300 TXT {self.serial}", soa])


@pytest.fixture
async def servers():
    async with Server() as first, Server() as second, Server() as third:
        for server in (first, second, third):
            server.address = await server.enter_async_context(scripted(server.answer))
        yield first, second, third


@pytest.fixture
def server(servers):
    return servers[0]


@pytest.fixture
async def member(server):
    """A member with a secondary zone of `server`, at serial 5."""
    member = RefreshingLeader()
    await member.follow(APEX, [server.address])
    yield member
    await member.close()


@pytest.fixture
async def secondary(turn_clock, tmp_path, server):
    """A node with a secondary zone of `server`."""
    async with quiet_node(tmp_path) as node:
        await node.send("POST", PATH + "/primaries", {"primaries": [server.address]})
        yield node


async def notify(node: Any, serial: int | None = None, host: str = "127.0.0.1") -> Any:
    message = dns.message.make_query(ZONE, "SOA")
    message.set_opcode(dns.opcode.NOTIFY)
    if serial is not None:
        message.answer.append(dns.rrset.from_text(ZONE, 0, "IN", "SOA", f"ns1. h. {serial} 0 0 0 0"))
    reply = await primary_reply(node, message.to_wire(), (host, 1))
    return reply and dns.message.from_wire(reply)


async def promote(node: Any) -> None:
    response = await node.send("DELETE", PATH + "/primaries")
    assert response.status == 200, response


async def follow_all(member: RefreshingLeader, servers: Any) -> None:
    await member.follow(APEX, [server.address for server in servers])
    await member.run_until(
        lambda: member.copy().state.handled_notify_count == member.copy().state.notify_count
    )


async def refresh_after(member: RefreshingLeader, seconds: int) -> None:
    """Advance the clock, and wait for the successful refresh that this triggers."""
    refreshed_at_ms = member.copy().state.refreshed_at_ms
    assert await member.polls_after(seconds)
    await member.run_until(lambda: member.copy().state.refreshed_at_ms > refreshed_at_ms)
    assert not await member.polls_after(0)


def query_for(rrtype: str, serial: int = 5) -> dns.message.Message:
    """Build a query with the EXPIRE option. `serial` is used only for IXFR."""
    query = dns.message.make_query(ZONE, rrtype, options=[GenericOption(EXPIRE_OPTION, b"")])
    if rrtype == "IXFR":
        query.authority.append(dns.rrset.from_text(ZONE, 0, "IN", "SOA", f"ns1. h. {serial} 0 0 0 0"))
    return query


async def ask_for_expire(node: Any, rrtype: str) -> int:
    reply = await exchange(node.dns_address[1], query_for(rrtype).to_wire(), tcp=rrtype != "SOA")
    (option,) = reply.options
    return int.from_bytes(option.to_wire())


async def test_refresh_follows_the_soa_timers(server, member):
    assert (member.zones.existing(APEX).serial, member.copy().primaries) == (5, (server.address,))
    server.serial = 6
    assert [await member.polls_after(seconds) for seconds in (REFRESH_S - 1, 1)] == [False, True]
    await member.wait_for_serial(6)
    server.serial = 5
    assert await member.polls_after(REFRESH_S)
    await member.wait_for_error("has serial 5, older than 6 here")
    server.serial = 7
    assert [await member.polls_after(seconds) for seconds in (RETRY_S - 1, 1)] == [False, True]
    await member.wait_for_serial(7)
    assert not member.copy().state.error
    await server.aclose()
    assert await member.polls_after(EXPIRE_S - 1)
    await member.wait_for_error("no server answers at")
    assert not member.copy().expired
    assert await member.polls_after(1)
    await member.run_until(lambda: member.copy().expired)


async def test_health_reports_overdue_failing_and_expired_zones(server, member):
    late_ms = 1_000 * (REFRESH_S + RETRY_S) + ZONE_REFRESH_LATE_MS
    complains = [bool(member.health_reason(later_ms)) for later_ms in (0, late_ms, late_ms + 1)]
    assert complains == [False, False, True]
    await server.aclose()
    assert await member.polls_after(REFRESH_S)
    await member.wait_for_error("no server answers at")
    assert "the zone zone.example can't be refreshed" in member.health_reason()
    assert await member.polls_after(EXPIRE_S - REFRESH_S)
    await member.run_until(lambda: member.copy().expired)
    assert "the zone zone.example has expired" in member.health_reason()


async def test_clock_rewind_reschedules_the_refresh(server, member):
    assert await member.polls_after(30 * EXPIRE_S)
    assert not await member.polls_after(-30 * EXPIRE_S)
    await member.propose(ClockRewind())
    assert await member.polls_after(REFRESH_S)


async def test_a_retry_is_not_postponed_by_a_clock_that_goes_back(server, member):
    await server.aclose()
    assert await member.polls_after(30 * EXPIRE_S)
    await member.wait_for_error("no server answers at")
    assert await member.polls_after(REFRESH_S - 30 * EXPIRE_S)


async def test_an_expired_zone_is_servfail_until_a_primary_is_back(turn_clock, secondary, servers):
    async def ask(condition: Any, rrtype: str = "TXT", name: str = f"www.{ZONE}") -> dns.message.Message:
        """Wait until the zone's status satisfies `condition`, and then query it."""
        await eventually(
            lambda: secondary.get_json(PATH), "a new status", until=lambda zone: condition(zone["secondary"])
        )
        query = dns.message.make_query(name, rrtype, use_edns=0)
        return await exchange(secondary.dns_address[1], query.to_wire(), tcp=True)

    await secondary.zones.configure(ZONE, **OPEN)
    await servers[0].aclose()
    await notify(secondary)
    assert (await ask(lambda zone: zone["error"])).answer
    turn_clock(EXPIRE_S)
    await secondary.zones.configure(ZONE, default_ttl_s=1)  # any change makes the refresher check the clock
    for question in ((), ("AXFR", ZONE)):
        reply = await ask(lambda zone: zone["expired"], *question)
        assert (reply.rcode(), [option.code for option in reply.options]) == (SERVFAIL, [24])
    await secondary.send("POST", PATH + "/primaries", {"primaries": [servers[1].address]})
    assert (await ask(lambda zone: not zone["expired"])).answer


async def test_notify_selects_the_primary_with_the_newest_serial(servers, member):
    await follow_all(member, servers)
    notices = member.copy().state.notify_count
    await servers[0].aclose()
    servers[1].serial = 6
    servers[2].serial = 7
    await asyncio.gather(*(member.notified(APEX) for _ in range(20)))
    await member.wait_for_serial(7)
    await member.run_until(lambda: member.copy().state.handled_notify_count == notices + 1)
    assert member.copy().state.notify_count == notices + 1, "the notifications must be coalesced"


async def test_notify_clears_an_error_and_is_rate_limited(server, member, monkeypatch):
    monkeypatch.setattr("aspen.zones.primary.notify.NOTIFY_RECORD_INTERVAL_MS", 400)
    began_s = time.monotonic()
    server.serial = 4
    await member.notified(APEX)
    await member.wait_for_error("has serial 4, older than 5 here")
    server.serial = 6
    await member.notified(APEX)
    assert time.monotonic() - began_s >= 0.4
    await member.wait_for_serial(6)
    assert not member.copy().state.error


async def test_new_leader_resumes_refreshing(server, member):
    member.term = None
    server.serial = 6
    await member.notified(APEX)
    assert not await member.polls_after(REFRESH_S), "a follower transfers nothing"
    member.term = 2
    await member.wait_for_serial(6)
    member.refuses = [ZoneChunk, ZoneRefresh]
    server.serial = 7
    assert await member.polls_after(REFRESH_S)
    await member.run_until(lambda: not member.refuses)
    assert await member.polls_after(1)
    await member.wait_for_serial(7)


@pytest.mark.parametrize("first", [5, 4], ids=["not exact", "of another serial"])
async def test_falls_back_to_axfr_on_an_unusable_diff(server, member, first):
    old = SOA.format(first)
    server.serial = 6
    server.ixfr = ([new := SOA.format(6), old, "unknown 300 A 0.0.0.0", new, new],)
    await member.notified(APEX)
    await member.wait_for_serial(6)
    assert (member.results["axfr"], member.results["ixfr"]) == (1, 0)


async def test_falls_back_to_axfr_if_ixfr_fails(server, member):
    for rcode in (NOERROR, FORMERR, SERVFAIL, NOTIMP, REFUSED, NOTAUTH):
        server.ixfr = ([], rcode)
        server.serial = server.serial + 1
        assert await member.polls_after(REFRESH_S)
        await member.wait_for_serial(server.serial)


async def test_rejected_zone_leaves_nothing_staged(server, member):
    server.serial = 6
    server.records = ()
    await member.notified(APEX)
    await member.wait_for_error("NS")
    assert not member.zones.imports(APEX)


async def test_unresponsive_primaries_do_not_block_other_zones(server, member, monkeypatch):
    monkeypatch.setattr("aspen.zones.secondary.refresh.ZONE_REFRESH_START_MS", 200)
    silent = [name_from_text(f"silent{number}.example.") for number in range(ZONE_REFRESH_START_SLOTS + 1)]
    for apex in silent:
        await member.follow(apex, [server.address])
    server.serial = 6
    server.silent = silent
    asked = member.asked.call_count
    await asyncio.gather(*map(member.notified, silent))
    await member.run_until(lambda: member.asked.call_count >= asked + ZONE_REFRESH_START_SLOTS)
    await member.notified(APEX)
    await member.wait_for_serial(6)
    assert member.asked.call_count == asked + len(silent) + 1, "no refresh was abandoned"
    assert not member.results["failed"]


async def test_failed_secondary_setup_changes_nothing(server):
    member = RefreshingLeader()
    await server.aclose()
    with pytest.raises(ZoneError.TransferFailed, match="no server answers"):
        await member.follow(APEX, [server.address])
    with pytest.raises(ZoneError.RuleBroken, match="at least one primary"):
        await member.follow(APEX, [])
    with pytest.raises(ZoneError.NotFound):
        await member.unfollow(APEX)
    assert not member.zones.count()
    await member.close()


async def test_notify_is_accepted_only_from_primaries(secondary, monkeypatch):
    def stored() -> int:
        return sum(
            isinstance(command, ZoneSecondaryStatus) and command.notified for command in secondary.applied
        )

    monkeypatch.setattr("aspen.zones.primary.notify.NOTIFY_RECORD_INTERVAL_MS", 0)
    for serial, count in ((5, 0), (4, 0), (6, 1), (None, 2)):
        reply = await notify(secondary, serial)
        assert (reply.rcode(), reply.opcode(), stored()) == (NOERROR, dns.opcode.NOTIFY, count)
        assert reply.flags & dns.flags.AA
    assert ((await notify(secondary, 6, "127.0.0.7")).rcode(), stored()) == (REFUSED, 2)
    secondary.instead = AsyncMock(side_effect=NoLeader("none is known"))
    assert await notify(secondary, 6) is None, "without a reply, the primary retries"


async def test_lower_serial_is_reported_with_the_command(server, member):
    server.serial = 4
    assert await member.polls_after(REFRESH_S)
    await member.wait_for_error(f"older than 5 here: to accept it, run `aspen zone retransfer {ZONE}`")
    assert member.zones.existing(APEX).serial == 5


async def test_highest_lower_serial_is_accepted_at_expiry(servers, member):
    await follow_all(member, servers)
    for server, serial in zip(servers, (2, 4, 3), strict=True):
        server.serial = serial
    assert await member.polls_after(EXPIRE_S)
    await member.wait_for_serial(4)
    assert not member.copy().expired


async def test_expired_zone_accepts_a_lower_serial(server, member):
    server.serial = 6
    server.records = ()  # The zone is invalid, so the refresh fails.
    assert await member.polls_after(EXPIRE_S)
    await member.run_until(lambda: member.copy().expired)
    server.serial = 4
    server.records = Server.records
    assert await member.polls_after(RETRY_S)
    await member.wait_for_serial(4)
    assert not member.copy().expired


async def test_current_primary_wins_over_a_lower_serial(servers, member):
    await follow_all(member, servers)
    servers[0].serial = 4
    await refresh_after(member, EXPIRE_S)
    assert member.zones.existing(APEX).serial == 5


@pytest.mark.parametrize("serial", [4, 5, 6])
async def test_retransfer_accepts_any_serial(secondary, server, serial):
    server.serial = serial
    server.records = (*Server.records, "new 300 A 192.0.2.1")
    assert (await secondary.send("POST", PATH + "/retransfer")).json["serial"] == serial
    assert await secondary.zones.records(ZONE, "new")


async def test_retransfer_discards_diffs_of_the_old_serials(secondary, server):
    await secondary.zones.configure(ZONE, **OPEN)
    for server.serial in (6, 3, 7):
        await secondary.send("POST", PATH + "/retransfer")
    for serial, is_full_zone in ((5, True), (6, True), (3, False)):
        reply = await exchange(secondary.dns_address[1], query_for("IXFR", serial).to_wire(), tcp=True)
        assert any(rrset.rdtype == dns.rdatatype.NS for rrset in reply.answer) == is_full_zone


def overtake_next(node: Any, command_type: type, *requests: tuple) -> None:
    """Complete `requests` just before the node proposes its next command of this type."""

    async def overtake(command: Any) -> Any:
        if isinstance(unwrapped(command), command_type):
            node.instead = None
            for request in requests:
                assert (await node.send(*request)).status == 200
        return await node.propose(command)

    node.instead = overtake


async def test_settings_sent_with_primaries_keep_a_concurrent_change(secondary, server):
    overtake_next(secondary, ZoneReconfigure, ("PATCH", PATH, {"settings": {"query_acl": ["10.0.0.0/8"]}}))
    body = {"primaries": [server.address], "settings": {"transfer_acl": ["192.0.2.0/24"]}}
    response = await secondary.send("POST", PATH + "/primaries", body)
    assert response.status == 200, response
    settings = response.json["settings"]
    assert (settings["query_acl"], settings["transfer_acl"]) == (["10.0.0.0/8"], ["192.0.2.0/24"])


async def test_retransfer_succeeds_after_a_concurrent_transfer(secondary, server):
    async def transfer_older_version_first(command: Any) -> Any:
        if isinstance(unwrapped(command), ZoneRefresh):
            secondary.instead = None
            server.serial = 6
            assert (await secondary.send("POST", PATH + "/retransfer")).status == 200
            serials.append((await secondary.get_json(PATH))["serial"])
        return await secondary.propose(command)

    serials = []
    server.serial = 7
    secondary.instead = transfer_older_version_first
    response = await secondary.send("POST", PATH + "/retransfer")
    assert response.status == 200, response
    serials.append((await secondary.get_json(PATH))["serial"])
    assert serials == [6, 7]
    assert response.json["serial"] == 7


async def test_retransfer_gives_up_if_the_zone_keeps_changing(secondary, monkeypatch):
    async def conflict(command: Any) -> Any:
        if isinstance(unwrapped(command), ZoneRefresh):
            return ZoneResult(ZoneStatus.CONFLICT)
        return await secondary.propose(command)

    set_limit(monkeypatch, "ZONE_CONFLICT_RETRY_MS", 0)
    secondary.instead = conflict
    response = await secondary.send("POST", PATH + "/retransfer")
    assert response.status == 409, response
    assert "try again" in response.json["reason"]


async def test_retransfer_spares_a_zone_that_was_promoted_meanwhile(secondary, server):
    server.serial = 9
    overtake_next(secondary, ZoneRefresh, ("DELETE", PATH + "/primaries"))
    response = await secondary.send("POST", PATH + "/retransfer")
    assert response.status == 409, response
    assert "promoted or recreated" in response.json["reason"]
    assert (await secondary.get_json(PATH))["serial"] == 5


async def test_retransfer_spares_a_zone_that_was_recreated_meanwhile(secondary, servers):
    old, new, _ = servers
    old.serial = 9
    recreate = ("POST", PATH + "/primaries", {"primaries": [new.address]})
    overtake_next(secondary, ZoneRefresh, ("DELETE", PATH), recreate)
    response = await secondary.send("POST", PATH + "/retransfer")
    assert response.status == 409, response
    assert "promoted or recreated" in response.json["reason"]
    assert (await secondary.get_json(PATH))["serial"] == 5


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_private_transfer_is_not_served_by_another_zone(secondary, server, is_recreated):
    await secondary.send("DELETE", PATH)
    body = {"primaries": [server.address]}
    recreation = [("POST", PATH + "/primaries", body)] if is_recreated else []
    overtake_next(secondary, ZoneSetPrimaries, ("DELETE", PATH), *recreation)
    private = {**body, "settings": {"query_acl": ["10.0.0.0/8"]}}
    response = await secondary.send("POST", PATH + "/primaries", private)
    assert response.status == (409 if is_recreated else 404), response
    assert (await secondary.send("GET", PATH)).status == (200 if is_recreated else 404)


async def test_setting_that_was_lifted_during_the_transfer_is_applied(secondary, server):
    private = {"settings": {"query_acl": ["10.0.0.0/8"]}}
    await secondary.send("DELETE", PATH + "/primaries")
    await secondary.send("PATCH", PATH, private)
    overtake_next(secondary, ZoneChunk, ("PATCH", PATH + "?publish=true", {"settings": {"query_acl": []}}))
    body = {"primaries": [server.address], "replace": True, **private}
    response = await secondary.send("POST", PATH + "/primaries", body)
    assert response.json["settings"]["query_acl"] == ["10.0.0.0/8"]


@pytest.mark.parametrize("query_acl", [[], ["192.0.2.0/24"]])
async def test_refused_replacement_keeps_the_audience(secondary, server, query_acl):
    await secondary.send("DELETE", PATH + "/primaries")
    before = (await secondary.send("PATCH", PATH, {"settings": {"query_acl": ["10.0.0.0/8"]}})).json
    await secondary.send("POST", PATH + "/dnssec", {})
    body = {"primaries": [server.address], "replace": True, "settings": {"query_acl": query_acl}}
    assert (await secondary.send("POST", PATH + "/primaries?publish=true", body)).json["rule"] == "signed"
    assert (await secondary.get_json(PATH))["settings"] == before["settings"]


async def test_failed_retransfer_changes_nothing(secondary, server):
    await server.aclose()
    assert (await secondary.send("POST", PATH + "/retransfer")).status == 424
    assert (await secondary.get_json(PATH))["serial"] == 5


async def test_primary_zone_is_not_retransferred(secondary):
    await promote(secondary)
    response = await secondary.send("POST", PATH + "/retransfer")
    assert (response.status, response.json["reason"]) == (422, f"{ZONE} is not a secondary zone")


async def test_primary_without_edns_is_asked_again(server, member):
    server.has_edns = False
    server.serial = 6
    await member.notified(APEX)
    await member.wait_for_serial(6)


async def test_zone_expires_with_its_primary(server, member):
    server.serial = 6
    server.expire_s = 100
    await refresh_after(member, REFRESH_S)
    await server.aclose()
    assert await member.polls_after(99)
    await member.wait_for_error("no server answers at")
    assert not member.copy().expired
    assert await member.polls_after(1)
    await member.run_until(lambda: member.copy().expired)


@pytest.mark.parametrize(
    ("option_s", "lifetime_s"),
    [(100, EXPIRE_S - REFRESH_S), (EXPIRE_S - 1, EXPIRE_S - 1), (2 * EXPIRE_S, EXPIRE_S)],
    ids=["never earlier", "later", "capped"],
)
async def test_confirmation_moves_the_expiry(server, member, option_s, lifetime_s):
    server.expire_s = option_s
    await refresh_after(member, REFRESH_S)
    assert member.copy().state.expire_s == pytest.approx(lifetime_s, abs=1)


async def test_latest_expiry_of_all_primaries_applies(servers, member):
    await follow_all(member, servers)
    for server, expire_s in zip(servers, (100, 300, 200), strict=True):
        server.serial = 6
        server.expire_s = expire_s
    await refresh_after(member, REFRESH_S)
    assert member.copy().state.expire_s == 300


@pytest.mark.parametrize("rrtype", ["SOA", "AXFR", "IXFR"])
async def test_expire_option_has_the_remaining_time(secondary, server, rrtype):
    server.expire_s = 1_000
    await secondary.zones.configure(ZONE, **OPEN)
    await secondary.send("POST", PATH + "/retransfer")
    assert 900 < await ask_for_expire(secondary, rrtype) <= 1_000


@pytest.mark.parametrize("rrtype", ["SOA", "AXFR", "IXFR"])
async def test_expire_option_of_a_primary_zone_is_from_the_soa(secondary, rrtype):
    await secondary.zones.configure(ZONE, **OPEN)
    await secondary.send("DELETE", PATH + "/primaries")
    assert await ask_for_expire(secondary, rrtype) == EXPIRE_S


async def test_one_primary_cannot_take_all_refresh_slots(servers, monkeypatch):
    set_limit(monkeypatch, "ZONE_REFRESHES", 2)
    set_limit(monkeypatch, "ZONE_REFRESHES_PER_PRIMARY", 1)
    set_limit(monkeypatch, "DNS_TRANSFER_IDLE_MS", 60_000)
    fast, slow, _ = servers
    member = RefreshingLeader()
    stalled = [name_from_text(f"stalled{number}.example.") for number in range(2)]
    for apex in stalled:
        await member.follow(apex, [slow.address])
    await member.follow(APEX, [fast.address])
    slow.silent = stalled
    asked = member.asked.call_count
    await asyncio.gather(*map(member.notified, stalled))
    await member.run_until(lambda: member.asked.call_count > asked)
    fast.serial = 6
    await member.notified(APEX)
    await member.wait_for_serial(6)
    await member.close()


async def test_ixfr_falls_back_to_axfr_without_memory(server, member, monkeypatch):
    set_limit(monkeypatch, "DNS_IXFR_TOTAL_BYTES", 0)
    server.serial = 6
    server.ixfr = ([SOA.format(serial) for serial in (6, 5, 6, 6)],)
    await member.notified(APEX)
    await member.wait_for_serial(6)
    assert (member.results["axfr"], member.results["ixfr"]) == (1, 0)


@pytest.mark.parametrize("ixfr", [None, ([SOA.format(serial) for serial in (6, 5, 6, 6)],)])
async def test_transfer_is_not_stored_on_a_full_disk(server, secondary, monkeypatch, ixfr):
    set_limit(monkeypatch, "ZONE_TRANSFER_RESERVE_PERCENT", 100)
    set_limit(monkeypatch, "ZONE_TRANSFER_RESERVE_BYTES", 1 << 60)
    server.serial = 6
    server.ixfr = ixfr
    await notify(secondary, 6)
    await eventually(lambda: "MiB free" in secondary.node.zones.secondary_zones()[0].state.error)
    assert (await secondary.get_json(PATH))["serial"] == 5


async def test_deleted_secondary_zone_is_evicted_first(secondary, monkeypatch):
    await create_zone(secondary, "example.com")
    for name in ("example.com", ZONE):
        await secondary.zones.delete(name)
    set_limit(monkeypatch, "HISTORY_COPY_RECORDS", 3)
    await expire_history(secondary)
    assert (await secondary.send("POST", "/v1/zones/example.com/undo", {})).status == 200


async def test_formerr_for_a_notify_repeats_the_question(secondary):
    message = dns.message.make_query(ZONE, "A")
    message.set_opcode(dns.opcode.NOTIFY)
    reply = dns.message.from_wire(await primary_reply(secondary, message.to_wire()))
    assert (reply.rcode(), reply.question) == (FORMERR, message.question)


async def test_import_by_transfer_reports_the_aliases_that_it_keeps(secondary, server):
    await create_zone(secondary, "example.com")
    await change_records(secondary, op("set", "app", "ALIAS", "ns1"))
    response = await secondary.send("POST", f"/v1/zones/example.com/import?from={server.address}")
    assert "keeps its ALIAS at app.example.com." in str(response.json["warnings"])
