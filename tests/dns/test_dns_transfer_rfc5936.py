"""AXFR (RFC 5936) and IXFR (RFC 1995) over real connections, taken in by dnspython."""

import asyncio
import itertools
import random
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import dns.asyncquery
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdatatype
import dns.tsig
import dns.xfr
import dns.zone
import pytest
from dns.rcode import FORMERR, NOERROR, NOTAUTH, REFUSED, SERVFAIL
from dns.rdatatype import SOA
from dns_zones import records_in
from encrypted import SECONDS
from hypothesis import given, settings
from hypothesis import strategies as st
from loopback import eventually
from primaries import HEAD, KEY, OPEN, RecordingProposer, RememberingZone, Step, make_primary, records_of

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.answer.transfer import is_newer, ixfr_serial, plan_transfer, transfer_steps
from aspen.dns.primary.primary import Primary
from aspen.dns.server.stream import TcpServer
from aspen.dns.wire.message import parse_query
from aspen.dns.wire.rrset import Record
from aspen.dns.zones.zone import MemoryZone, ZoneSettings
from aspen.errors import DnsWireError, NoLeader
from aspen.limits import DNS_TRANSFER_MESSAGE_BYTES, DNS_TRANSFER_RECORDS
from aspen.tasks import Pace

ZONE, APEX, CLIENT = "zone.example.", b"\4zone\7example\0", ("127.0.0.1", 5_300)
KEYRING = dns.tsig.Key("transfer.example.", KEY.secret, "hmac-sha256.")
ODD_TYPES = r"""
alias 60 CNAME www.zone.example.
www 60 A 192.0.2.80
www 60 AAAA 2001:db8::80
@ 60 MX 10 Mail.Zone.Example.
@ 60 CAA 0 issue "ca.example"
_sip._tcp 60 SRV 0 5 5060 WWW.zone.example.
_443._tcp 60 TLSA 3 1 0 0123456789abcdef
host 60 SSHFP 4 3 abcdef
old 60 DNAME new.zone.example.
naptr 60 NAPTR 100 10 "u" "E2U+sip" "!^.*$!sip:info@example.com!" .
svc 60 HTTPS 1 . alpn=h2,h3 ipv4hint=192.0.2.1
unknown 60 TYPE65280 \# 4 0a000001
sub 60 NS ns.sub
sub 60 DS 60485 5 1 2BB183AF5F22588179A53B0A98631FAD1A292118
ns.sub 60 A 192.0.2.53
* 60 TXT "wild" "card"
ptr 60 PTR WWW.Zone.Example.
"""
AXFR = dns.message.make_query(ZONE, "AXFR", id=1)


def hosts(count: int, rrtype: int = 16, rdata: bytes = b"\xc8" + bytes(200)) -> list[Record]:
    return [Record(b"\x06%06d" % i + APEX, rrtype, 300, rdata) for i in range(count)]


@pytest.fixture
async def serve():
    servers = []

    async def start(*zones: MemoryZone, primary: Primary | None = None, **options: Any) -> tuple[str, int]:
        defer = (primary or make_primary(*zones)).stream
        servers.append(TcpServer(View.build(None, DnsSettings()), defer=defer, **options))
        return await servers[-1].start("127.0.0.1", 0)

    start.servers = servers
    yield start
    for server in servers:
        await server.close()


async def take(address: tuple[str, int], held: dns.zone.Zone | None = None, **signing: Any) -> dns.zone.Zone:
    """Transfer a zone into one that dnspython holds: AXFR into none, else IXFR."""
    zone = held if held is not None else dns.zone.Zone(ZONE, relativize=False)
    query, _ = dns.xfr.make_query(zone, **signing)
    await dns.asyncquery.inbound_xfr(address[0], zone, query, port=address[1], lifetime=SECONDS)
    return zone


def same(taken: dns.zone.Zone, zone: MemoryZone) -> bool:
    found = {(name.to_wire(), r.rdtype, ttl, r.to_wire()) for name, ttl, r in taken.iterate_rdatas()}
    return found == set(records_in(zone))


def parsed(wire: bytes, **signing: Any) -> dns.message.Message:
    return dns.message.from_wire(wire, xfr=True, one_rr_per_rrset=True, **signing)


async def raw(address: tuple[str, int], *queries: dns.message.Message) -> list[bytes]:
    """The messages that are sent back until the server closes."""
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"".join(query.to_wire(prepend_length=True) for query in queries))
    writer.write_eof()
    messages = []
    async with asyncio.timeout(SECONDS):
        while first := await reader.read(1):
            messages.append(await reader.readexactly(int.from_bytes(first + await reader.readexactly(1))))
    writer.close()
    return messages


async def reply(address: tuple[str, int], query: dns.message.Message) -> dns.message.Message:
    (only,) = await raw(address, query)
    return parsed(only)


def ixfr(serial: int, name: str = ZONE, **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, "IXFR", **options)
    query.authority.append(dns.rrset.from_text(name, 0, "IN", "SOA", f"ns1.{ZONE} h.{ZONE} {serial} 1 1 1 1"))
    return query


# --- AXFR ---------------------------------------------------------------------------------------


async def test_odd_types_and_records_larger_than_a_usual_message_arrive_as_they_are(serve):
    string = f' "{"x" * 250}"'
    zone = RememberingZone(f"{ODD_TYPES}big 60 TXT{string * 200}\nbigger 60 TXT{string * 254}")
    address = await serve(zone)
    for signing in ({}, {"keyring": KEYRING}):
        assert same(taken := await take(address, **signing), zone)
        assert taken.get_rdataset(ZONE, "MX")[0].exchange.labels[0] == b"Mail", "in spite of compression"


async def test_a_large_zone_comes_in_many_messages_each_signed_section_2_2(serve):
    address = await serve(zone := RememberingZone("", more=hosts(400)))
    assert same(await take(address, keyring=KEYRING), zone)
    wires = await raw(address, AXFR, dns.message.make_query("other.example.", "A", id=2))
    assert max(map(len, wires)) <= DNS_TRANSFER_MESSAGE_BYTES
    first, *others = messages = [message for message in map(parsed, wires) if message.id == 1]
    assert len(wires) - 1 == len(messages) > 4
    assert parsed(wires[-1]).id == 1, "another query doesn't wait for its end (RFC 7766 §6.2.1.1)"
    assert [bool(message.question) for message in messages] == [True] + [False] * len(others)
    assert first.answer[0].rdtype == others[-1].answer[-1].rdtype == SOA
    assert all(message.flags & 0x8400 == 0x8400 for message in messages)


async def test_opt_answers_opt_in_the_first_message_section_2_2_5(serve):
    address = await serve(RememberingZone(""))
    for edns in (0, -1):
        assert (await reply(address, dns.message.make_query(ZONE, "AXFR", use_edns=edns))).edns == edns


@pytest.mark.parametrize(
    ("name", "zone_settings", "rcode", "ede"),
    [
        (ZONE, ZoneSettings(), REFUSED, 18),
        (ZONE, ZoneSettings(transfer_acl=("192.0.2.0/24",)), REFUSED, 18),
        (ZONE, ZoneSettings(transfer_keys=("transfer.example",)), REFUSED, 18),
        (ZONE, ZoneSettings(enabled=False, transfer_acl=("0.0.0.0/0",)), NOTAUTH, 20),
        *((name, OPEN, NOTAUTH, 20) for name in (f"www.{ZONE}", "example.", f"not{ZONE}")),
    ],
)
async def test_who_may_not_transfer_hears_why_section_2_2_1(serve, name, zone_settings, rcode, ede):
    address = await serve(RememberingZone("", settings=zone_settings))
    for query in (dns.message.make_query(name, "AXFR", use_edns=0), ixfr(1, name, use_edns=0)):
        told = await reply(address, query)
        assert (told.rcode(), [error.code for error in told.extended_errors()], told.answer) == (
            rcode,
            [ede],
            [],
        )


async def test_a_key_that_the_zone_names_opens_it_and_no_other(serve):
    zone = RememberingZone("", settings=ZoneSettings(transfer_keys=("Transfer.Example",)))
    address = await serve(primary=make_primary(zone, keys=(KEY, KEY._replace(name=b"\x05other\x00"))))
    assert same(await take(address, keyring=KEYRING), zone)
    for name, secret, error, says in (
        ("other.", KEY.secret, dns.xfr.TransferError, "REFUSED"),
        ("transfer.example.", b"not the secret", dns.tsig.PeerBadSignature, None),
        ("unknown.", b"x", dns.tsig.PeerBadKey, None),
    ):
        with pytest.raises(error, match=says):
            await take(address, keyring=dns.tsig.Key(name, secret))


async def test_a_secondary_that_takes_nothing_holds_its_slot_until_it_is_cut_off_and_no_memory(
    serve, monkeypatch
):
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_WAIT_MS", 10)
    walked = []

    class Counting(RememberingZone):
        def walk_served(self) -> Any:
            return (walked.append(each) or each for each in super().walk_served())

    primary = make_primary(Counting("", more=hosts(1_000, 65_280, bytes(15_000))), transfers_max=1)
    address = await serve(primary=primary, write_ms=100)
    _, writer = await asyncio.open_connection(*address, limit=1_024)
    writer.write(AXFR.to_wire(prepend_length=True))
    await eventually(lambda: walked and not serve.servers[0].connection_count)
    writer.close()
    assert len(walked) < 900, "it went only as far as the buffers"
    assert not primary.transfers
    assert (await reply(address, ixfr(1))).rcode() == NOERROR
    sending = asyncio.Event()
    stuck = primary.stream(AXFR.to_wire(), CLIENT, lambda _: sending.set() or asyncio.Future())
    stuck = asyncio.create_task(stuck)
    await asyncio.wait_for(sending.wait(), SECONDS)
    assert (await reply(address, AXFR)).rcode() == SERVFAIL, "too many transfers"
    stuck.cancel()


async def test_a_zone_that_is_to_be_fresh_waits_for_the_barrier_before_it_goes_out(serve):
    fresh = RememberingZone(
        "", settings=ZoneSettings(transfer_acl=("127.0.0.0/8",), consistency="consistent")
    )
    address = await serve(primary=make_primary(fresh, proposer=(proposer := RecordingProposer())))
    await take(address)
    assert proposer.barriers == ["consistent"]
    proposer.barrier_error = NoLeader("none is known")
    assert (await reply(address, AXFR)).rcode() == SERVFAIL


async def test_a_transfer_leaves_others_alone_inside_its_messages(monkeypatch):
    """Counted by a clock that moves a second with every step."""
    rest, send = AsyncMock(), AsyncMock()
    monkeypatch.setattr("aspen.dns.primary.primary.Pace", lambda: Pace(itertools.count().__next__, rest))
    await make_primary(RememberingZone("", more=hosts(2_000, 1, bytes(4)))).stream(
        AXFR.to_wire(), CLIENT, send
    )
    assert sum(int.from_bytes(call.args[0][6:8]) for call in send.await_args_list) == 2_005
    assert rest.await_count >= 2_000 // DNS_TRANSFER_RECORDS > 5 * send.await_count


# --- IXFR ---------------------------------------------------------------------------------------


async def test_ixfr_is_the_differences_or_the_whole_zone_or_the_soa_alone_rfc1995(serve):
    soa = {n: records_of(HEAD.format(serial=n), ZONE)[0] for n in (10, 11, 12)}
    a, b, c, aaaa = records_of("a 60 A 192.0.2.1\nb 60 A 192.0.2.2\nc 60 MX 5 a\nd 90 AAAA ::1", ZONE)
    steps = [Step([a, soa[10]], [c, soa[11]]), Step([soa[11], b], [soa[12], aaaa])]
    before = RememberingZone("b 60 A 192.0.2.3", serial=10, more=[a, b])
    after = RememberingZone("b 60 A 192.0.2.3", serial=12, history={10: steps, 12: []}, more=[c, aaaa])
    old, new = await serve(before), await serve(after)
    for signing in ({}, {"keyring": KEYRING}):
        assert same(await take(new, await take(old), **signing), after)
    for held, serials, count in (
        (10, [12, 10, 11, 11, 12, 12], 10),
        (9, [12, 12], len(records_in(after)) + 1),  # §4: a serial that isn't known
        *((newest, [12], 1) for newest in (12, 13, 2**31 + 11)),  # §2
    ):
        answer = (await reply(new, ixfr(held))).answer
        assert ([rrset[0].serial for rrset in answer if rrset.rdtype == SOA], len(answer)) == (serials, count)
    (by_datagram,) = parsed(await make_primary(after).datagram(ixfr(10).to_wire(), CLIENT)).answer
    assert by_datagram[0].serial == 12, "§2"
    assert (await reply(new, dns.message.make_query(ZONE, "IXFR"))).rcode() == FORMERR, "§3: without an SOA"


def test_serials_are_compared_on_a_circle_rfc1982_3_2():
    assert all(is_newer(*pair) for pair in ((1, 0), (0, 2**32 - 1), (2**31 - 1, 0)))
    assert not any(is_newer(*pair) for pair in ((0, 1), (5, 5), (2**31 + 1, 0)))


@given(st.binary(max_size=120))
def test_garbage_after_an_ixfr_question_is_formerr_or_a_serial(garbage):
    wire = ixfr(7).to_wire()
    with suppress(DnsWireError):
        assert 0 <= ixfr_serial(wire[: 12 + len(APEX) + 4] + garbage, parse_query(wire)) < 2**32


# --- the rest that a primary answers ------------------------------------------------------------


@pytest.mark.parametrize(("name", "rrtype", "fits"), [(ZONE, "SOA", True), (f"many.{ZONE}", "A", False)])
async def test_a_signed_query_is_answered_signed_or_sent_to_tcp_rfc8945_5_3(serve, name, rrtype, fits):
    primary = make_primary(RememberingZone("\n".join(f"many 60 A 192.0.2.{i}" for i in range(25))))
    query = dns.message.make_query(name, rrtype, use_edns=0 if fits else -1)
    query.use_tsig(KEYRING)
    datagram = await primary.datagram(query.to_wire(), CLIENT)
    message = parsed(datagram, keyring=KEYRING, request_mac=query.mac)
    assert len(datagram) <= 512
    assert (message.had_tsig, bool(message.answer), not message.flags & dns.flags.TC) == (True, fits, fits)
    (streamed,) = await raw(await serve(primary=primary), query)
    message = parsed(streamed, keyring=KEYRING, request_mac=query.mac)
    assert (message.had_tsig, message.answer[0].rdtype) == (True, query.question[0].rdtype)


async def test_axfr_by_datagram_section_4_2_and_notify_rfc1996_3_10_are_turned_down():
    primary = make_primary(RememberingZone(""))
    assert parsed(await primary.datagram(AXFR.to_wire(), CLIENT)).rcode() == FORMERR
    for name, rcode in ((ZONE, REFUSED), ("a.example.", NOTAUTH)):
        query = dns.message.make_query(name, "SOA")
        query.set_opcode(dns.opcode.NOTIFY)
        message = parsed(await primary.datagram(query.to_wire(), CLIENT))
        assert (message.rcode(), query.is_response(message)) == (rcode, True)


LABELS = st.text("abcdefghij-0123456789", min_size=1, max_size=20).map(lambda t: t.strip("-") or "x")
NAMES = st.lists(st.lists(LABELS, min_size=1, max_size=4).map(".".join), max_size=60, unique=True)


@settings(max_examples=60)
@given(names=NAMES, seed=st.integers(0, 2**32), room=st.integers(0, 400))
def test_any_zone_survives_the_codec(names, seed, room):
    rng = random.Random(seed)
    data = ["A 192.0.2.1", "MX 1 {}", f'TXT "{"y" * rng.randrange(200)}"', "NS ns1"]
    zone = RememberingZone(
        "\n".join(f"{name} 60 {rng.choice(data).format(rng.choice(names))}" for name in names)
    )
    query = dns.message.make_query(ZONE, "AXFR", use_edns=rng.choice([-1, 0])).to_wire()
    records = plan_transfer(zone, parse_query(query), None, DnsTransport.TCP).records
    found = []
    for wire in filter(None, transfer_steps(query, parse_query(query), records, room)):
        assert len(wire) + room <= 65_535
        found += [(r.name.to_wire(), r.rdtype, r.ttl, r[0].to_wire()) for r in parsed(wire).answer]
    assert (found[0], sorted(found[1:])) == (found[-1], sorted(records_in(zone)))
