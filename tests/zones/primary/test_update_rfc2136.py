"""Dynamic updates (RFC 2136) built with dnspython: parsing, authorization and outcomes."""

import asyncio
import itertools
import random
import struct
import time
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.tsig
import dns.update
import pytest
import structlog.testing
from dns.rcode import FORMERR, NOERROR, NOTAUTH, NOTZONE, NXRRSET, REFUSED, SERVFAIL, YXDOMAIN
from hypothesis import example, given
from hypothesis import strategies as st

from aspen.base.limits import DNS_UDP_EDNS_BYTES
from aspen.dns.wire.message import validate_message
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.tsig import TsigSigner
from aspen.errors import CommandError, NoLeader, OutcomeUnknown
from aspen.state.commands import Rejected
from aspen.state.zones import commands as c
from tests.support.dns.loopback import framed, receive
from tests.support.dns.scripted_primary import KEY, ZONE
from tests.support.node_handle import NodeHandle
from tests.support.state.zone_helpers import (
    KEYRING,
    add_tsig_key,
    change_records,
    follow_aliases,
    load_zone,
    op,
    primary_reply,
)
from tests.support.tiers import seeded
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

WWW = name_from_text("www.zone.example.")
A = dns.rdata.from_text("IN", "A", "192.0.2.1").to_wire()
IN = 1
NONE = 254
ANY = 255
PORTS = itertools.count(2)
message = partial(dns.update.UpdateMessage, ZONE)


@pytest.fixture
async def update_node(tsig_node):
    """A node whose updates succeed without being applied."""
    await load_zone(tsig_node)
    tsig_node.instead = AsyncMock(return_value=c.ZoneResult(c.ZoneStatus.DONE, 2))
    return tsig_node


async def rcode_of(node: NodeHandle, wire: bytes) -> int | None:
    """Send from a new port, so that the message is not a retransmission, and return the RCODE."""
    reply = await primary_reply(node, wire, ("127.0.0.1", next(PORTS)))
    return reply and reply[3] & 0x0F


def raw(prerequisite: bytes = b"", update: bytes = b"", *, ztype: int = 6, zones: int = 1) -> bytes:
    """Build an UPDATE with at most one record per section."""
    head = struct.pack("!6H", 1, 0x2800, zones, bool(prerequisite), bool(update), 0)
    return head + name_from_text(ZONE) + struct.pack("!HH", ztype, IN) + prerequisite + update


def record(rrtype: int, rrclass: int, ttl: int, rdata: bytes = b"", owner: str = f"www.{ZONE}") -> bytes:
    return name_from_text(owner) + struct.pack("!HHIH", rrtype, rrclass, ttl, len(rdata)) + rdata


# --- parsing ------------------------------------------------------------------------------------

REFUSED_BY_THE_PRESCAN = [
    ("3.1.1: one zone, of type SOA", FORMERR, [raw(zones=0), raw(ztype=1), raw()[:-1]]),
    ("3.2.5: TTL of a prerequisite", FORMERR, [raw(record(1, ANY, 1)), raw(record(1, IN, 1, A))]),
    ("3.2.5: RDATA of another class", FORMERR, [raw(record(1, of, 0, A)) for of in (ANY, NONE, 3)]),
    ("3.2.5: a meta type", FORMERR, [raw(record(255, IN, 0)), raw(record(252, ANY, 0))]),
    ("3.4.1.3: adding ANY or AXFR", FORMERR, [raw(update=record(meta, IN, 0, A)) for meta in (255, 252)]),
    ("adding OPT", FORMERR, [raw(update=record(41, IN, 0))]),
    ("RDATA of wrong form", FORMERR, [raw(update=record(1, IN, 0, A[:3]))]),
    ("3.4.1.3: TTL of a deletion", FORMERR, [raw(b"", record(1, ANY, 1)), raw(b"", record(1, NONE, 1, A))]),
    ("3.4.1.3: RDATA of another class", FORMERR, [raw(update=record(1, of, 0, A)) for of in (ANY, 3)]),
    ("3.4.1.3: a meta type", FORMERR, [raw(update=record(253, ANY, 0)), raw(update=record(255, NONE, 0))]),
    ("too long, cut off", FORMERR, [(whole := raw(update=record(1, IN, 0, A))) + b"x", whole[:-1]]),
    ("3.2.4", NOTZONE, [raw(record(1, ANY, 0, b"", "www.other.example."))]),
    ("3.4.1.3", NOTZONE, [raw(update=record(1, IN, 0, A, name)) for name in (f"not{ZONE}", "example.")]),
]


async def test_prescan_rejects_malformed_updates(update_node):
    for why, rcode, wires in REFUSED_BY_THE_PRESCAN:
        assert ({await rcode_of(update_node, wire) for wire in wires}, update_node.applied) == (
            {rcode},
            [],
        ), why


KINDS = [*c.ChangeKind, *c.PrerequisiteKind]
RDATAS = ["A 192.0.2.7", "A 192.0.2.8", "AAAA ::7", f"MX 5 Mail.{ZONE}", 'TXT "a b" "c"', "SRV 1 2 3 Host."]
RDATAS += [r"TYPE65280 \# 2 abcd"]
LABELS = st.text("abcXYZ019", min_size=1, max_size=12) | st.just("@")


@given(st.lists(st.tuples(st.sampled_from(KINDS), LABELS, st.sampled_from(RDATAS)), max_size=30))
@example([(kind, *each) for kind in KINDS for each in zip(("w", "W", "@"), RDATAS, strict=False)])
def check_parsing(node, steps):
    update = message()
    changes = []
    prerequisites = []
    valued = {}
    for kind, label, text in steps:
        rdata = dns.rdata.from_text("IN", *text.split(" ", 1))
        owner = dns.name.from_text(label.lower(), dns.name.from_text(ZONE)).to_wire()
        rrtype = rdata.rdtype
        octets = rdata.to_wire()
        write, arguments, fields = {
            "ADD": (update.add, (77, rdata), (rrtype, 77, octets)),
            "DELETE_RECORD": (update.delete, (rdata,), (rrtype, 0, octets)),
            "DELETE_RRSET": (update.delete, (rrtype,), (rrtype,)),
            "DELETE_NAME": (update.delete, (), ()),
            "RRSET_IS": (update.present, (rdata,), ()),
            "RRSET_EXISTS": (update.present, (rrtype,), (rrtype,)),
            "NAME_IN_USE": (update.present, (), ()),
            "RRSET_ABSENT": (update.absent, (rrtype,), (rrtype,)),
            "NAME_NOT_IN_USE": (update.absent, (), ()),
        }[kind.name]
        write(label, *arguments)
        if kind is c.PrerequisiteKind.RRSET_IS:
            valued.setdefault((kind, owner, rrtype), []).append(octets)
        elif isinstance(kind, c.ChangeKind):
            changes.append(c.RecordUpdate(kind, owner, *fields))
        else:
            prerequisites.append(c.Prerequisite(kind, owner, *fields))
    prerequisites += [c.Prerequisite(*of, tuple(rdatas)) for of, rdatas in valued.items()]
    assert node.run(rcode_of(node, update.to_wire())) == NOERROR
    command = node.applied.pop()
    assert (command.changes, command.prerequisites) == (tuple(changes), tuple(prerequisites))


async def test_2_4_and_2_5_all_prerequisites_and_changes_are_parsed(update_node):
    await asyncio.to_thread(check_parsing, update_node)


async def test_garbage_is_rejected(update_node):
    @given(st.binary(max_size=200))
    def check(garbage):
        for head in (raw()[:3], raw()[:-4], raw(b"1", b"1")[:-2]):
            if head + garbage != raw():  # skip the one valid case, an empty update
                assert update_node.run(rcode_of(update_node, head + garbage)) in (
                    None,
                    FORMERR,
                    NOTZONE,
                    NOTAUTH,
                )

    await asyncio.to_thread(check)


# --- outcomes -----------------------------------------------------------------------------------


def adding(**options: Any) -> dns.update.UpdateMessage:
    update = message(**options)
    update.add("www", 300, "A", "192.0.2.1")
    update.use_edns(0)
    return update


async def ask(node: NodeHandle, update: dns.message.Message) -> dns.message.Message:
    reply = await primary_reply(node, update.to_wire(), ("127.0.0.1", next(PORTS)))
    parsed = dns.message.from_wire(reply, request_mac=update.mac, keyring=update.keyring)
    assert update.is_response(parsed)
    return parsed


async def test_2_2_each_outcome_maps_to_an_rcode(update_node):
    for outcome, rcode in (
        (c.ZoneResult(c.ZoneStatus.DONE, 2), NOERROR),
        (c.ZoneResult(c.ZoneStatus.PREREQUISITE, at=0, rcode=6, reason="in use"), YXDOMAIN),
        (c.ZoneResult(c.ZoneStatus.PREREQUISITE, at=0, rcode=8, reason="no such RRset"), NXRRSET),
        (c.ZoneResult(c.ZoneStatus.REFUSED, at=0, rcode=5, reason="rule"), REFUSED),
        (c.ZoneResult(c.ZoneStatus.NO_ZONE, rcode=9), NOTAUTH),
        *((error, SERVFAIL) for error in (OutcomeUnknown("it died"), NoLeader("none"), Rejected("oddly"))),
        (CommandError("too many changes"), REFUSED),
    ):
        update_node.instead = AsyncMock(side_effect=[outcome])
        reply = await ask(update_node, adding())
        assert (reply.rcode(), update_node.instead.await_count) == (rcode, 1), outcome
        is_unknown = any("not known" in str(each.text) for each in reply.options)
        assert is_unknown is isinstance(outcome, OutcomeUnknown)


SHORT_DS = bytes.fromhex("ec450802") + bytes(20)
NO_DS = "invalid DS data: digest length inc"
SIGNED = "NSEC3PARAM is a DNSSEC record, which Aspen generates itself. Import the zone with"


@pytest.mark.parametrize(
    ("owner", "rrtype", "rdata", "rcode", "rule", "error_text"),
    [
        ("www.", 43, SHORT_DS, FORMERR, "rdata", f"DS \\# 24 {SHORT_DS.hex()}: {NO_DS}"),
        ("", 51, b"\1\0\0\0\0", REFUSED, "signed", f"NSEC3PARAM 1 0 0 -: {SIGNED}"),
        ("*.", 2, WWW, REFUSED, "ns-at-wildcard", f"NS www.{ZONE}: a wildcard can't be delegated"),
        ("www.", 61, b"", FORMERR, "rdata", "OPENPGPKEY"),
    ],
)
async def test_forbidden_record_is_reported_but_can_be_deleted(
    update_node, owner, rrtype, rdata, rcode, rule, error_text
):
    commands = update_node.applied
    owner = owner + ZONE
    update = adding()
    deletion = message()
    data = dns.rdata.GenericRdata(IN, rrtype, rdata)
    update.add(owner, 300, data)
    with structlog.testing.capture_logs() as logs:
        reply = await ask(update_node, update)
    (error,) = reply.extended_errors()
    (line,) = [each for each in logs if "client" in each]
    assert (reply.rcode(), commands) == (rcode, [])
    assert error.text.startswith(f"{owner} 300 IN {error_text}")
    assert (line["event"], line["rule"], line["zone"]) == ("update_record_refused", rule, ZONE)
    assert error.text == f"{line['record']}: {line['reason']}"
    deletion.delete(owner, data)
    deletion.delete("@", "DNSKEY")
    assert (await ask(update_node, deletion)).rcode() == NOERROR
    first, _ = commands[0].changes
    assert first == c.RecordUpdate(c.ChangeKind.DELETE_RECORD, name_from_text(owner), rrtype, 0, rdata)


async def test_3_1_2_and_3_3_unauthorized_client_learns_nothing(update_node):
    update_node.instead = None
    await load_zone(
        update_node, transfer_acl=("0.0.0.0/0",), update_acl=(), update_keys=("transfer.example",)
    )
    refused = adding()
    refused.present("secret")
    assert (await ask(update_node, refused)).rcode() == REFUSED
    for zone in ("other.example.", f"www.{ZONE}", "example."):
        assert (await ask(update_node, dns.update.UpdateMessage(zone))).rcode() == NOTAUTH
    with pytest.raises(dns.tsig.PeerBadSignature):
        await ask(update_node, adding(keyring=dns.tsig.Key("transfer.example.", b"wrong")))
    with pytest.raises(dns.tsig.PeerBadKey):
        await ask(update_node, adding(keyring=dns.tsig.Key("nobody.", b"x")))
    assert not update_node.applied
    reply = await ask(update_node, adding(keyring=KEYRING))
    assert (reply.rcode(), reply.had_tsig) == (NOERROR, True)


@pytest.mark.parametrize("asked", [adding(), dns.message.make_query(ZONE, "SOA", use_edns=0)])
async def test_wrong_tsig_algorithm_reports_both_algorithms(update_node, asked):
    asked.use_tsig(dns.tsig.Key("transfer.example.", KEY.secret, dns.tsig.HMAC_MD5))
    with structlog.testing.capture_logs() as logs:
        reply = dns.message.from_wire(await primary_reply(update_node, asked.to_wire()), keyring=False)
    (error,) = reply.extended_errors()
    (line,) = [each for each in logs if "client" in each]
    assert (reply.rcode(), reply.tsig_error) == (NOTAUTH, dns.rcode.BADKEY)
    assert error.text == "signed with hmac-md5, but the key is for hmac-sha256"
    assert line["event"] == "tsig_badkey"
    assert (line["algorithm"], line["key_algorithm"]) == ("hmac-md5", "hmac-sha256")


async def test_retransmission_is_applied_once_even_if_the_first_is_cancelled(update_node):
    gate = asyncio.Event()
    wire = adding(id=0).to_wire()
    commands = update_node.applied

    async def held(command: Any) -> Any:
        await gate.wait()
        return await update_node.propose(command)

    update_node.instead = AsyncMock(side_effect=held)
    first, *others = [asyncio.create_task(primary_reply(update_node, wire)) for _ in range(3)]
    await eventually(lambda: update_node.instead.await_count)
    first.cancel()
    await asyncio.wait([first])
    gate.set()
    (reply,) = {*await asyncio.gather(*others), await primary_reply(update_node, wire)}
    assert (dns.message.from_wire(reply).rcode(), len(commands)) == (NOERROR, 1)
    assert await primary_reply(update_node, wire, ("127.0.0.1", 5_354)) is not None
    assert len(commands) == 2, "the same message from another client is applied"
    reader, writer = await asyncio.open_connection(*update_node.dns_address)
    writer.write(2 * framed(wire))
    assert [(await receive(reader)).rcode() for _ in range(2)] == [NOERROR] * 2
    writer.close()
    assert len(commands) == 4, "unsigned updates over TCP are not deduplicated"


async def test_replayed_signed_update_is_applied_once(turn_clock, update_node):
    wire = (update := adding(keyring=KEYRING)).to_wire()
    signed = {"keyring": KEYRING, "request_mac": update.mac}
    for host in ("127.0.0.1", "127.0.0.9"):
        assert dns.message.from_wire(await primary_reply(update_node, wire, (host, 1)), **signed).had_tsig
    other = adding(keyring=KEYRING, id=update.id ^ 1).to_wire()
    turn_clock(400, timers=False)
    for late in (wire, other):
        assert (
            dns.message.from_wire(await primary_reply(update_node, late), keyring=False).tsig_error
            == dns.rcode.BADTIME
        )
    assert len(update_node.applied) == 1


IGNORED_CHANGES = [
    ("add", "@", 60, "CNAME", "balancer.example.net."),
    ("replace", "@", 60, "CNAME", "balancer.example.net."),
    ("add", "text", 60, "CNAME", "balancer.example.net."),
    ("add", "link", 60, "A", "192.0.2.1"),
    ("add", "text", 60, "SOA", "ns. admin. 1000 1 1 1 1"),
    ("add", "@", 60, "SOA", "ns. admin. 0 1 1 1 1"),
    ("delete", "@", "SOA"),
    ("delete", "@", "NS"),
]


@pytest.mark.parametrize("view", ["", "office"])
@pytest.mark.parametrize("is_signed", [False, True])
async def test_3_4_2_ignored_change_does_not_block_the_others(tsig_node, is_signed, view):
    await load_zone(tsig_node, "text 60 TXT a\nlink 60 CNAME text\n")
    await change_records(tsig_node, op("set", "@", "ALIAS", "text"), zone=f"/v1/zones/{ZONE}")
    if is_signed:
        assert (await tsig_node.send("POST", f"/v1/zones/{ZONE}/dnssec", {})).status == 200
    if view:
        await tsig_node.send("PUT", f"/v1/views/{view}", {"keys": ["transfer.example"]})

    async def records() -> set[tuple[str, str]]:
        listed = await tsig_node.get_json(f"/v1/zones/{ZONE}{view and '.'}{view}/records")
        return {(rrset["name"], data.split()[0]) for rrset in listed["records"] for data in rrset["data"]}

    expected = await records()
    for number, (method, *arguments) in enumerate(IGNORED_CHANGES):
        update = message(keyring=KEYRING)
        getattr(update, method)(*arguments)
        assert (await ask(tsig_node, update)).rcode() == NOERROR, arguments
        update.add(f"shop{number}", 60, "A", "192.0.2.8")
        assert (await ask(tsig_node, update)).rcode() == NOERROR, arguments
        expected.add((f"shop{number}.{ZONE}", "192.0.2.8"))
        assert await records() == expected, arguments


# --- TSIG key rules -----------------------------------------------------------------------------


async def test_key_rules_round_trip_and_unmatchable_rules_are_rejected(update_node):
    update_node.instead = None
    await load_zone(update_node, zone=".", update_keys=("transfer.example",))
    for typed, shown, owner in (
        ("WWW.Example.com. txt", "www.example.com TXT", "www.example.com"),
        (". TXT", ". TXT", "."),
        (r"a\. TXT", r"a\. TXT", r"a\."),
        ("*.dyn.test A, txt", "*.dyn.test A, TXT", "a.b.dyn.test"),
        ("_acme-challenge.* TXT", "_acme-challenge.* TXT", "_acme-challenge.a.test"),
    ):
        for rule in (typed, shown):
            await add_tsig_key(update_node, only=[rule])
            assert (await update_node.get_json("/v1/tsig-keys"))["keys"][0]["only"] == [shown]
        update = dns.update.UpdateMessage(".", keyring=KEYRING)
        update.use_edns(0)
        update.add(owner, 60, "TXT", "own")
        assert (await ask(update_node, update)).rcode() == NOERROR
        update.add("other.", 60, "TXT", "other")
        (error,) = (await ask(update_node, update)).extended_errors()
        assert error.text.endswith("may not make this change at other.")
    for never_matches in ("@ TXT", "www*.test", "www.*.test A", "*.dyn.* A", "www.test:A"):
        assert "is not a valid rule" in (await add_tsig_key(update_node, only=[never_matches])).json["reason"]


@pytest.mark.parametrize("channel", ["http", "powerdns", "update"])
@pytest.mark.parametrize("types", ["CNAME", "CNAME,A,AAAA"])
async def test_cname_replaces_alias_only_with_address_permission(update_node, channel, types):
    update_node.instead = None
    await load_zone(update_node, zone="a.test", update_keys=("transfer.example",))
    await change_records(update_node, op("set", "app", "ALIAS", "nowhere"), zone="/v1/zones/a.test")
    permissions = {"write": ["zone:*"], "only": [f"app.a.test {types}"]}
    token = (await update_node.send("PUT", "/v1/tokens/app", permissions)).json["token"]
    if channel == "update":
        await add_tsig_key(update_node, only=permissions["only"])
        update = dns.update.UpdateMessage("a.test", keyring=KEYRING)
        update.add("app", 60, "CNAME", "b.test.")
        await ask(update_node, update)
    elif channel == "http":
        body = {"changes": [op("set", "app", "CNAME", "b.test.")]}
        await update_node.send("POST", "/v1/zones/a.test/records", body, Authorization=f"Bearer {token}")
    else:
        rrset = {"name": "app.a.test.", "type": "CNAME", "ttl": 60, "changetype": "REPLACE"}
        body = {"rrsets": [rrset | {"records": [{"content": "b.test."}]}]}
        await update_node.send(
            "PATCH", "/api/v1/servers/localhost/zones/a.test.", body, **{"X-API-Key": token}
        )
    await follow_aliases(update_node)
    (left,) = (await update_node.get_json("/v1/zones/a.test/records?name=app"))["records"]
    assert left["type"] == ("ALIAS" if types == "CNAME" else "CNAME")


# --- fuzzing ------------------------------------------------------------------------------------


def corpus(now_s: int) -> list[bytes]:
    update = message(id=1)
    update.present("www", "A")
    update.absent("nobody")
    update.add("www", 300, "MX", "5 mail")
    update.delete("old", "A", "192.0.2.1")
    notify, ixfr, axfr = (dns.message.make_query(ZONE, rrtype, id=2) for rrtype in ("SOA", "IXFR", "AXFR"))
    notify.set_opcode(dns.opcode.NOTIFY)
    ixfr.use_edns(0)
    ixfr.authority.append(dns.rrset.from_text(ZONE, 0, "IN", "SOA", ". . 1 0 0 0 0"))
    plain = dns.message.make_query(f"ns1.{ZONE}", "A", id=5, use_edns=0, want_dnssec=True)
    unsigned = [each.to_wire() for each in (update, notify, ixfr, axfr, plain)]
    return unsigned + [TsigSigner(KEY).sign(wire, now_s) for wire in unsigned]


def mutated(rng: random.Random, message: bytes) -> bytes:
    octets = bytearray(message)
    for _ in range(rng.choice((1, 1, 2, 5))):
        at = rng.randrange(len(octets) or 1)
        match rng.randrange(5):
            case 0 if octets:
                octets[at] ^= 1 << rng.randrange(8)
            case 1 if octets:
                octets[at] = rng.choice((0, 1, 0x3F, 0x40, 0xC0, 0xFA, 0xFB, 0xFE, 0xFF))
            case 2:
                del octets[at:]
            case 3:
                octets[at:at] = rng.randbytes(rng.randrange(1, 12))
            case _:
                del octets[at : at + rng.randrange(1, 5)]
    return bytes(octets)


async def test_mutated_messages_get_valid_replies_or_none(turn_clock, update_node):
    turn_clock(2_000_000_000 - time.time(), timers=False)
    rng = random.Random(seeded(20_260))
    messages = corpus(2_000_000_000)
    commands = update_node.applied
    for _ in range(6_000):
        wire = mutated(rng, rng.choice(messages))
        before = len(commands)
        reply = await primary_reply(update_node, wire)
        if len(wire) < 12 or wire[2] & 0x80:
            assert (reply, len(commands)) == (None, before)
        else:
            assert (reply[:2], reply[2] & 0xF8) == (wire[:2], 0x80 | wire[2] & 0x78), wire.hex()
            assert len(reply) <= DNS_UDP_EDNS_BYTES
            validate_message(reply)
    assert commands, "some updates must survive the mutation"
