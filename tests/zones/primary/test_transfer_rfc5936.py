"""Outbound AXFR (RFC 5936) and IXFR (RFC 1995), also over TLS (RFC 9103), with dnspython as the client."""

import asyncio
import random
import socket
from itertools import takewhile
from typing import Any

import dns.asyncquery
import dns.message
import dns.tsig
import dns.xfr
import dns.zone
import pytest
from dns.rcode import FORMERR, NOERROR, NOTAUTH, REFUSED, SERVFAIL
from dns.rdatatype import SOA
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.api import RecordChange
from aspen.base.limits import DNS_TRANSFERS
from aspen.config import HttpsConfig
from aspen.dns.answer.transfer import DNS_TRANSFER_MESSAGE_BYTES, DNS_TRANSFER_RECORDS
from aspen.errors import NoLeader
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneEdit
from tests.support.dns.encrypted import SECONDS, ca_file, client_context, run
from tests.support.dns.loopback import next_message
from tests.support.dns.scripted_primary import ZONE, records_in, records_of
from tests.support.dns.zone_parts import APEX, transfer_of
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.programs import found
from tests.support.state.zone_helpers import (
    HEAD,
    KEYRING,
    OPEN,
    add_tsig_key,
    dns_connections,
    hook_transfer_yields,
    load_zone,
    primary_reply,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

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


def hosts(count: int, data: str = "A 192.0.2.1") -> str:
    return "".join(f"h{number} {data}\n" for number in range(count))


async def take(node: NodeHandle, held: dns.zone.Zone | None = None, **signing: Any) -> dns.zone.Zone:
    """Transfer the zone with dnspython: by IXFR into `held` if given, otherwise by AXFR."""
    zone = held if held is not None else dns.zone.Zone(ZONE, relativize=False)
    query, _ = dns.xfr.make_query(zone, **signing)
    await dns.asyncquery.inbound_xfr(
        node.dns_address[0], zone, query, port=node.dns_address[1], lifetime=SECONDS
    )
    return zone


def same(taken: dns.zone.Zone, text: str, serial: int = 1) -> bool:
    return set(records_in(taken)) == set(records_of(HEAD.format(serial) + text))


def parsed(wire: bytes, **signing: Any) -> dns.message.Message:
    return dns.message.from_wire(wire, xfr=True, one_rr_per_rrset=True, **signing)


async def raw(node: NodeHandle, *queries: dns.message.Message) -> list[bytes]:
    """Send the queries and return all messages received until the server closes."""
    reader, writer = await asyncio.open_connection(*node.dns_address)
    writer.write(b"".join(query.to_wire(prepend_length=True) for query in queries))
    writer.write_eof()
    messages = []
    async with asyncio.timeout(SECONDS):
        while first := await reader.read(1):
            messages.append(await reader.readexactly(int.from_bytes(first + await reader.readexactly(1))))
    writer.close()
    return messages


async def reply(node: NodeHandle, query: dns.message.Message) -> dns.message.Message:
    (only,) = await raw(node, query)
    return parsed(only)


def ixfr(serial: int, name: str = ZONE, **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, "IXFR", **options)
    query.authority.append(dns.rrset.from_text(name, 0, "IN", "SOA", f"ns1.{ZONE} h.{ZONE} {serial} 1 1 1 1"))
    return query


# --- AXFR ---------------------------------------------------------------------------------------


async def test_unusual_types_and_large_records_arrive_unchanged(tsig_node):
    string = f' "{"x" * 250}"'
    await load_zone(tsig_node, text := f"{ODD_TYPES}big 60 TXT{string * 200}\nbigger 60 TXT{string * 254}")
    for signing in ({}, {"keyring": KEYRING}):
        assert same(taken := await take(tsig_node, **signing), text)
        assert taken.get_rdataset(ZONE, "MX")[0].exchange.labels[0] == b"Mail", (
            "compression must preserve case"
        )


async def test_2_2_large_zone_is_sent_in_many_signed_messages(tsig_node):
    await load_zone(tsig_node, text := hosts(400, "TXT " + "x" * 200))
    assert same(await take(tsig_node, keyring=KEYRING), text)
    wires = await raw(tsig_node, AXFR, dns.message.make_query("other.example.", "A", id=2))
    assert max(map(len, wires)) <= DNS_TRANSFER_MESSAGE_BYTES
    first, *others = messages = [message for message in map(parsed, wires) if message.id == 1]
    assert len(wires) - 1 == len(messages) > 4
    assert parsed(wires[-1]).id == 1, "a pipelined query must not wait for the transfer (RFC 7766 §6.2.1.1)"
    assert [bool(message.question) for message in messages] == [True] + [False] * len(others)
    assert first.answer[0].rdtype == others[-1].answer[-1].rdtype == SOA
    assert all(message.flags & 0x8400 == 0x8400 for message in messages)


async def test_2_2_5_opt_is_echoed_and_2_2_1_refusal_has_a_reason(tsig_node):
    await load_zone(tsig_node)
    for edns in (0, -1):
        assert (await reply(tsig_node, dns.message.make_query(ZONE, "AXFR", use_edns=edns))).edns == edns
    for name, changed, rcode, ede in (
        *((name, {}, NOTAUTH, 20) for name in (f"www.{ZONE}", "example.", f"not{ZONE}")),
        (ZONE, {"transfer_acl": ()}, REFUSED, 18),
        (ZONE, {"transfer_acl": ("192.0.2.0/24",)}, REFUSED, 18),
        (ZONE, {"transfer_acl": (), "transfer_keys": ("transfer.example",)}, REFUSED, 18),
        (ZONE, {"enabled": False, **OPEN}, NOTAUTH, 20),
    ):
        await tsig_node.zones.configure(ZONE, **changed)
        for query in (dns.message.make_query(name, "AXFR", use_edns=0), ixfr(1, name, use_edns=0)):
            response = await reply(tsig_node, query)
            codes = [error.code for error in response.extended_errors()]
            assert (response.rcode(), codes, response.answer) == (rcode, [ede], []), (name, changed)


async def test_only_the_zones_tsig_keys_may_transfer(tsig_node):
    await load_zone(tsig_node, transfer_keys=("Transfer.Example",))
    await add_tsig_key(tsig_node, "other")
    assert same(await take(tsig_node, keyring=KEYRING), "")
    for name, secret, error, pattern in (
        ("other.", KEYRING.secret, dns.xfr.TransferError, "REFUSED"),
        ("transfer.example.", b"not the secret", dns.tsig.PeerBadSignature, None),
        ("unknown.", b"x", dns.tsig.PeerBadKey, None),
    ):
        with pytest.raises(error, match=pattern):
            await take(tsig_node, keyring=dns.tsig.Key(name, secret))


async def test_stalled_secondary_is_disconnected_with_bounded_buffering(turn_clock, tsig_node):
    await load_zone(tsig_node)
    owners = [b"\3%03d" % number + APEX for number in range(300)]
    large = [RecordUpdate(ChangeKind.ADD, owner, 65_280, 60, bytes(50_000)) for owner in owners]
    for first in range(0, len(large), 15):
        await tsig_node.propose(ZoneEdit(APEX, tuple(large[first : first + 15])))
    reader, writer = await asyncio.open_connection(*tsig_node.dns_address, limit=1_024)
    writer.write(AXFR.to_wire(prepend_length=True))
    await reader.readexactly(2)
    for _ in takewhile(lambda _: dns_connections(tsig_node), range(5_000)):
        turn_clock(0.2)
        await asyncio.sleep(0.005)
    assert not dns_connections(tsig_node)
    writer.close()
    assert b'form="AXFR"' not in (await tsig_node.send("GET", "/metrics")).body
    assert (await reply(tsig_node, ixfr(21))).rcode() == NOERROR
    assert b'form="SOA"} 1' in (await tsig_node.send("GET", "/metrics")).body


async def test_transfer_waits_for_the_barrier_and_concurrency_is_limited(tsig_node, monkeypatch):
    await load_zone(tsig_node, consistency="consistent", **OPEN)
    tsig_node.barrier.reset_mock()
    await take(tsig_node)
    tsig_node.barrier.assert_awaited_once_with("consistent")
    tsig_node.barrier.side_effect = NoLeader("none is known")
    assert (await reply(tsig_node, AXFR)).rcode() == SERVFAIL
    gate = asyncio.Event()

    async def held(_consistency: Any) -> None:
        await gate.wait()

    tsig_node.barrier.side_effect = held
    waiting = asyncio.gather(*(reply(tsig_node, AXFR) for _ in range(DNS_TRANSFERS)))
    await eventually(lambda: tsig_node.barrier.await_count == 2 + DNS_TRANSFERS)
    with monkeypatch.context() as patch:
        patch.setattr("aspen.base.limits.DNS_TRANSFER_WAIT_MS", 10)
        assert (await reply(tsig_node, AXFR)).rcode() == SERVFAIL, "too many transfers"
    gate.set()
    assert {each.rcode() for each in (*await waiting, await reply(tsig_node, AXFR))} == {NOERROR}


async def test_transfer_yields_to_the_event_loop_within_a_message(tsig_node, monkeypatch):
    await load_zone(tsig_node, hosts(2_000))
    rest = hook_transfer_yields(monkeypatch)
    wires = await raw(tsig_node, AXFR)
    assert sum(int.from_bytes(wire[6:8]) for wire in wires) == 2_005
    assert rest.await_count >= 2_000 // DNS_TRANSFER_RECORDS > 5 * len(wires)


async def test_rfc9103_multi_message_transfer_over_tls(tmp_path):
    held = socket.socket()  # reserve the port
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    port = held.getsockname()[1]
    records = []
    https = HttpsConfig(port=0, dot_port=port, enable_doq=False)
    async with quiet_node(tmp_path, dns={"https_config": https}) as node:
        held.close()
        await load_zone(node, hosts(400, "TXT " + "x" * 200))
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client_context(tmp_path, "dot"))
        writer.write(AXFR.to_wire(prepend_length=True))
        async with asyncio.timeout(SECONDS):
            while len(records) < 2 or records[-1].rdtype != SOA:
                records += parsed(await next_message(reader)).answer
        writer.close()
        assert len(records) == 405
        if found("kdig"):
            trust = f"+tls-ca={ca_file(tmp_path)}", "+tls-host=localhost"
            response = await run("kdig", "@127.0.0.1", "-p", str(port), *trust, ZONE, "AXFR")
            assert response.count("x" * 200) == 400


# --- IXFR ---------------------------------------------------------------------------------------


async def test_rfc1995_ixfr_returns_diffs_full_zone_or_soa(tsig_node):
    await load_zone(tsig_node, "a 60 A 192.0.2.1\nb 60 A 192.0.2.2\nb 60 A 192.0.2.3", 10)
    copies = [(await take(tsig_node), signing) for signing in ({}, {"keyring": KEYRING})]
    for name, address, *added in (("a", 1, "c", "MX", ("5 a",), 60), ("b", 2, "d", "AAAA", ("::1",), 90)):
        removal = RecordChange("delete", name, "A", (f"192.0.2.{address}",))
        await tsig_node.zones.change(ZONE, [removal, RecordChange("add", *added)])
    for copy, signing in copies:
        assert same(
            await take(tsig_node, copy, **signing), "b 60 A 192.0.2.3\nc 60 MX 5 a\nd 90 AAAA ::1", 12
        )
    for held, serials, count in (
        (10, [12, 10, 11, 11, 12, 12], 10),
        # §4, with serial arithmetic (RFC 1982)
        *((unknown, [12, 12], 8) for unknown in (9, 2**32 - 1, 2**31 + 13)),
        *((newest, [12], 1) for newest in (12, 13, 2**31 + 11)),  # §2
    ):
        answer = (await reply(tsig_node, ixfr(held))).answer
        assert ([rrset[0].serial for rrset in answer if rrset.rdtype == SOA], len(answer)) == (serials, count)
    (by_datagram,) = parsed(await primary_reply(tsig_node, ixfr(10).to_wire())).answer
    assert by_datagram[0].serial == 12, "§2"
    assert (await reply(tsig_node, dns.message.make_query(ZONE, "IXFR"))).rcode() == FORMERR, (
        "§3: without an SOA"
    )


async def test_garbage_after_an_ixfr_question_is_formerr_or_a_serial(tsig_node):
    @given(st.binary(max_size=120))
    def check(garbage):
        response = tsig_node.run(primary_reply(tsig_node, ixfr(7).to_wire()[: 12 + len(APEX) + 4] + garbage))
        assert parsed(response).rcode() in (FORMERR, NOERROR)

    await load_zone(tsig_node)
    await asyncio.to_thread(check)


# --- other queries to a primary -----------------------------------------------------------------


@pytest.mark.parametrize(("name", "rrtype", "fits"), [(ZONE, "SOA", True), (f"many.{ZONE}", "A", False)])
async def test_rfc8945_5_3_signed_query_gets_signed_or_truncated_answer(tsig_node, name, rrtype, fits):
    await load_zone(tsig_node, "\n".join(f"many 60 A 192.0.2.{i}" for i in range(25)))
    query = dns.message.make_query(name, rrtype, use_edns=0 if fits else -1)
    query.use_tsig(KEYRING)
    datagram = await primary_reply(tsig_node, query.to_wire())
    message = parsed(datagram, keyring=KEYRING, request_mac=query.mac)
    assert len(datagram) <= 512
    assert (message.had_tsig, bool(message.answer), not message.flags & dns.flags.TC) == (True, fits, fits)
    (streamed,) = await raw(tsig_node, query)
    message = parsed(streamed, keyring=KEYRING, request_mac=query.mac)
    assert (message.had_tsig, message.answer[0].rdtype) == (True, query.question[0].rdtype)


async def test_4_2_axfr_over_udp_and_rfc1996_3_10_notify_are_rejected(tsig_node):
    await load_zone(tsig_node)
    assert parsed(await primary_reply(tsig_node, AXFR.to_wire())).rcode() == FORMERR
    for name, rcode in ((ZONE, REFUSED), ("a.example.", NOTAUTH)):
        query = dns.message.make_query(name, "SOA")
        query.set_opcode(dns.opcode.NOTIFY)
        message = parsed(await primary_reply(tsig_node, query.to_wire()))
        assert (message.rcode(), query.is_response(message)) == (rcode, True)


LABELS = st.text("abcdefghij-0123456789", min_size=1, max_size=20).map(lambda t: t.strip("-") or "x")
NAMES = st.lists(st.lists(LABELS, min_size=1, max_size=4).map(".".join), max_size=60, unique=True)


@settings(max_examples=60)
@given(names=NAMES, seed=st.integers(0, 2**32), room=st.integers(0, 400))
def test_any_zone_round_trips(names, seed, room):
    rng = random.Random(seed)
    data = ["A 192.0.2.1", "MX 1 {}", f'TXT "{"y" * rng.randrange(200)}"', "NS ns1"]
    lines = [f"{name} 60 {rng.choice(data).format(rng.choice(names))}\n" for name in names]
    records = records_of(HEAD.format(1) + "".join(lines))
    query = dns.message.make_query(ZONE, "AXFR", use_edns=rng.choice([-1, 0])).to_wire()
    decoded = []
    for wire in transfer_of(records, query, room):
        assert len(wire) + room <= 65_535
        decoded += [(r.name.to_wire(), r.rdtype, r.ttl, r[0].to_wire()) for r in parsed(wire).answer]
    assert (decoded[0], sorted(decoded[1:])) == (decoded[-1], sorted(records))
