"""UPDATE messages (RFC 2136), made by dnspython: how they are read, and what becomes of them."""

import asyncio
import random
import struct
import time
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdatatype
import dns.tsig
import dns.update
import pytest
import structlog.testing
from dns.rcode import FORMERR, NOERROR, NOTAUTH, NOTZONE, NXRRSET, REFUSED, SERVFAIL, YXDOMAIN
from hypothesis import example, given
from hypothesis import strategies as st
from loopback import eventually
from primaries import KEY, OPEN, RecordingProposer, RememberingZone, make_primary

from aspen.dns.primary.primary import Primary
from aspen.dns.primary.update import parse_update, parse_update_zone
from aspen.dns.wire.message import validate_message
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.tsig import TsigSigner
from aspen.dns.zones.update_rules import checked_rule, first_forbidden
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import CommandError, DnsWireError, InputError, NoLeader, OutcomeUnknown
from aspen.limits import DNS_UDP_EDNS_BYTES
from aspen.state.commands import Rejected
from aspen.state.zones import commands as c

ZONE, CLIENT = "zone.example.", ("127.0.0.1", 5_353)
KEYRING = dns.tsig.Key("transfer.example.", KEY.secret, "hmac-sha256.")
WWW = name_from_text("www.zone.example.")
A = dns.rdata.from_text("IN", "A", "192.0.2.1").to_wire()
IN, NONE, ANY = 1, 254, 255


def message(**options: Any) -> dns.update.UpdateMessage:
    return dns.update.UpdateMessage(ZONE, **options)


def read(wire: bytes) -> c.ZoneUpdate:
    return parse_update(wire, parse_update_zone(wire))


def raw(prerequisite: bytes = b"", update: bytes = b"", *, ztype: int = 6, zones: int = 1) -> bytes:
    """A message with at most one record a section."""
    head = struct.pack("!6H", 1, 0x2800, zones, bool(prerequisite), bool(update), 0)
    return head + name_from_text(ZONE) + struct.pack("!HH", ztype, IN) + prerequisite + update


def record(rrtype: int, rrclass: int, ttl: int, rdata: bytes = b"", owner: str = f"www.{ZONE}") -> bytes:
    return name_from_text(owner) + struct.pack("!HHIH", rrtype, rrclass, ttl, len(rdata)) + rdata


# --- reading ------------------------------------------------------------------------------------

REFUSED_BY_THE_PRESCAN = [
    ("3.1.1: one zone, of type SOA", FORMERR, [raw(zones=0), raw(ztype=1)]),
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


@pytest.mark.parametrize(("why", "rcode", "wires"), REFUSED_BY_THE_PRESCAN)
def test_what_the_prescan_refuses(why, rcode, wires):
    for wire in wires:
        with pytest.raises(DnsWireError) as caught:
            read(wire)
        assert caught.value.rcode == rcode, why


KINDS = [*c.ChangeKind, *c.PrerequisiteKind]
RDATAS = ["A 192.0.2.7", "A 192.0.2.8", "AAAA ::7", f"MX 5 Mail.{ZONE}", 'TXT "a b" "c"', "SRV 1 2 3 Host."]
RDATAS += [r"TYPE65280 \# 2 abcd"]
LABELS = st.text("abcXYZ019", min_size=1, max_size=12) | st.just("@")


@given(st.lists(st.tuples(st.sampled_from(KINDS), LABELS, st.sampled_from(RDATAS)), max_size=30))
@example(
    [(kind, label, text) for kind in KINDS for label, text in zip(("w", "W", "@"), RDATAS, strict=False)]
)
def test_the_five_prerequisites_and_four_changes_are_read_as_meant_sections_2_4_and_2_5(steps):
    update, changes, wanted, valued = message(), [], [], {}
    for kind, label, text in steps:
        rdata = dns.rdata.from_text("IN", *text.split(" ", 1))
        owner = dns.name.from_text(label.lower(), dns.name.from_text(ZONE)).to_wire()
        rrtype, octets = rdata.rdtype, rdata.to_wire()
        write, arguments, meant = {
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
            changes.append(c.RecordUpdate(kind, owner, *meant))
        else:
            wanted.append(c.Prerequisite(kind, owner, *meant))
    wanted += [c.Prerequisite(*of, tuple(rdatas)) for of, rdatas in valued.items()]
    command = read(update.to_wire())
    assert (command.changes, command.prerequisites) == (tuple(changes), tuple(wanted))


@given(st.binary(max_size=200))
def test_garbage_is_refused_by_one_exception(garbage):
    for head in (b"", raw()[:-4], raw(b"1", b"1")[:-2]):
        with suppress(DnsWireError):
            read(head + garbage)


# --- what becomes of them -----------------------------------------------------------------------


def make(proposer: Any = None, settings: ZoneSettings = OPEN, **options: Any) -> tuple[Primary, list[Any]]:
    """A primary, and the commands that it proposes."""
    proposer = proposer or RecordingProposer()
    return make_primary(
        RememberingZone("", settings=settings), proposer=proposer, **options
    ), proposer.commands


def adding(**options: Any) -> dns.update.UpdateMessage:
    update = message(**options)
    update.add("www", 300, "A", "192.0.2.1")
    update.use_edns(0)
    return update


async def ask(primary: Primary, update: dns.message.Message) -> dns.message.Message:
    reply = await primary.datagram(update.to_wire(), CLIENT)
    parsed = dns.message.from_wire(reply, request_mac=update.mac, keyring=update.keyring)
    assert update.is_response(parsed)
    return parsed


@pytest.mark.parametrize(
    ("outcome", "rcode"),
    [
        (c.ZoneResult(c.ZoneStatus.DONE, 2), NOERROR),
        (c.ZoneResult(c.ZoneStatus.PREREQUISITE, at=0, rcode=6, reason="in use"), YXDOMAIN),
        (c.ZoneResult(c.ZoneStatus.PREREQUISITE, at=0, rcode=8, reason="no such RRset"), NXRRSET),
        (c.ZoneResult(c.ZoneStatus.REFUSED, at=0, rcode=5, reason="rule"), REFUSED),
        (c.ZoneResult(c.ZoneStatus.NO_ZONE, rcode=9), NOTAUTH),
        *((error, SERVFAIL) for error in (OutcomeUnknown("it died"), NoLeader("none"), Rejected("oddly"))),
        (CommandError("too many changes"), REFUSED),
    ],
)
async def test_an_update_is_one_command_and_every_outcome_has_its_rcode_section_2_2(outcome, rcode):
    primary, commands = make(RecordingProposer(outcome))
    reply = await ask(primary, adding())
    assert (reply.rcode(), len(commands)) == (rcode, 1)
    assert any("not known" in str(each.text) for each in reply.options) is isinstance(outcome, OutcomeUnknown)


SHORT_DS = bytes.fromhex("ec450802") + bytes(20)
SIGNED = "NSEC3PARAM is of a signed zone, and Aspen makes its own. Import the zone with --presigned"


@pytest.mark.parametrize(
    ("owner", "rrtype", "rdata", "rcode", "rule", "told"),
    [
        (
            "www.",
            43,
            SHORT_DS,
            FORMERR,
            "rdata",
            f"DS \\# 24 {SHORT_DS.hex()}: no DS data: digest length inc",
        ),
        ("", 51, b"\1\0\0\0\0", REFUSED, "signed", f"NSEC3PARAM 1 0 0 -: {SIGNED}"),
        ("*.", 2, WWW, REFUSED, "ns-at-wildcard", f"NS www.{ZONE}: a wildcard can't be delegated"),
        ("www.", 61, b"", FORMERR, "rdata", "OPENPGPKEY"),
    ],
)
async def test_a_record_that_may_not_be_added_is_named_and_may_be_deleted(
    owner, rrtype, rdata, rcode, rule, told
):
    (primary, commands), owner = make(), owner + ZONE
    update, deletion, data = adding(), message(), dns.rdata.GenericRdata(IN, rrtype, rdata)
    update.add(owner, 300, data)
    with structlog.testing.capture_logs() as logs:
        reply = await ask(primary, update)
    (error,), (line,) = reply.extended_errors(), logs
    assert (reply.rcode(), commands) == (rcode, [])
    assert error.text.startswith(f"{owner} 300 IN {told}")
    assert (line["event"], line["rule"], line["zone"]) == ("update_record_refused", rule, ZONE)
    assert error.text == f"{line['record']}: {line['reason']}"
    deletion.delete(owner, data)
    deletion.delete("@", "DNSKEY")
    assert (await ask(primary, deletion)).rcode() == NOERROR
    first, _ = commands[0].changes
    assert first == c.RecordUpdate(c.ChangeKind.DELETE_RECORD, name_from_text(owner), rrtype, 0, rdata)


async def test_who_may_not_update_learns_nothing_sections_3_1_2_and_3_3():
    primary, commands = make(
        settings=ZoneSettings(transfer_acl=("0.0.0.0/0",), update_keys=("transfer.example",))
    )
    refused = adding()
    refused.present("secret")
    assert (await ask(primary, refused)).rcode() == REFUSED
    for zone in ("other.example.", f"www.{ZONE}", "example."):
        assert (await ask(primary, dns.update.UpdateMessage(zone))).rcode() == NOTAUTH
    with pytest.raises(dns.tsig.PeerBadSignature):
        await ask(primary, adding(keyring=dns.tsig.Key("transfer.example.", b"wrong")))
    with pytest.raises(dns.tsig.PeerBadKey):
        await ask(primary, adding(keyring=dns.tsig.Key("nobody.", b"x")))
    assert not commands
    reply = await ask(primary, adding(keyring=KEYRING))
    assert (reply.rcode(), reply.had_tsig) == (NOERROR, True)


@pytest.mark.parametrize("asked", [adding(), dns.message.make_query(ZONE, "SOA", use_edns=0)])
async def test_who_signs_by_another_algorithm_than_the_key_s_is_told_both(asked):
    asked.use_tsig(dns.tsig.Key("transfer.example.", KEY.secret, dns.tsig.HMAC_MD5))
    with structlog.testing.capture_logs() as logs:
        reply = dns.message.from_wire(await make()[0].datagram(asked.to_wire(), CLIENT), keyring=False)
    (told,), (line,) = reply.extended_errors(), logs
    assert (reply.rcode(), reply.tsig_error) == (NOTAUTH, dns.rcode.BADKEY)
    assert told.text == "signed by hmac-md5, and the key is for hmac-sha256"
    assert (line["event"], line["algorithm"], line["key_algorithm"]) == (
        "tsig_badkey",
        "hmac-md5",
        "hmac-sha256",
    )


async def test_a_retransmission_is_not_carried_out_again_though_who_began_it_has_gone():
    gate, wire = asyncio.Event(), adding(id=0).to_wire()
    primary, commands = make(RecordingProposer(gate=gate))
    first, *others = [asyncio.create_task(primary.datagram(wire, CLIENT)) for _ in range(3)]
    await eventually(lambda: commands)
    first.cancel()
    await asyncio.wait([first])
    gate.set()
    (reply,) = {*await asyncio.gather(*others), await primary.datagram(wire, CLIENT)}
    assert (dns.message.from_wire(reply).rcode(), len(commands)) == (NOERROR, 1)
    assert await primary.datagram(wire, ("127.0.0.1", 5_354)) is not None
    assert len(commands) == 2, "another client"
    send = AsyncMock()
    for _ in range(2):
        await primary.stream(wire, ("127.0.0.1", 5_355), send)
    assert (send.await_count, len(commands)) == (2, 4), "unsigned ones of a connection are all carried out"


async def test_a_recorded_signed_update_is_not_carried_out_for_whoever_sends_it():
    now_s, update = time.time(), adding(keyring=KEYRING)
    (primary, commands), wire = make(now_s=lambda: now_s), update.to_wire()
    signed = {"keyring": KEYRING, "request_mac": update.mac}
    for client in (CLIENT, ("127.0.0.9", 1)):
        assert dns.message.from_wire(await primary.datagram(wire, client), **signed).had_tsig
    now_s += 400
    with pytest.raises(dns.tsig.PeerBadTime):
        dns.message.from_wire(await primary.datagram(wire, CLIENT), **signed)
    with pytest.raises(dns.tsig.PeerBadTime):
        await ask(primary, adding(keyring=KEYRING))
    assert len(commands) == 1


# --- rules of keys ------------------------------------------------------------------------------


def test_a_rule_that_was_shown_is_read_as_the_same_rule_and_one_that_never_matches_is_refused():
    for typed, shown, owner in (
        ("WWW.Example.com. txt", "www.example.com TXT", "www.example.com"),
        (". TXT", ". TXT", "."),
        (r"a\. TXT", r"a\. TXT", r"a\."),
        ("*.dyn.test A, txt", "*.dyn.test A, TXT", "a.b.dyn.test"),
        ("_acme-challenge.* TXT", "_acme-challenge.* TXT", "_acme-challenge.a.test"),
    ):
        assert checked_rule(typed) == checked_rule(shown) == shown
        own, other = (c.RecordUpdate(c.ChangeKind.ADD, name_from_text(name), 16) for name in (owner, ZONE))
        assert (first_forbidden([own], [shown]), first_forbidden([own, other], [shown])) == (None, other)
    for never_matches in ("@ TXT", "www*.test", "www.*.test A", "*.dyn.* A", "www.test:A"):
        with pytest.raises(InputError, match="is no rule"):
            checked_rule(never_matches)


# --- whatever comes by datagram -----------------------------------------------------------------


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


async def test_mutated_messages_are_answered_rightly_but_an_answer_or_half_a_header_not_at_all():
    rng, messages = random.Random(20_260), corpus(1_700_000_000)
    primary, commands = make(now_s=lambda: 1_700_000_000)
    for _ in range(6_000):
        wire, before = mutated(rng, rng.choice(messages)), len(commands)
        reply = await primary.datagram(wire, CLIENT)
        if len(wire) < 12 or wire[2] & 0x80:
            assert (reply, len(commands)) == (None, before)
        else:
            assert (reply[:2], reply[2] & 0xF8) == (wire[:2], 0x80 | wire[2] & 0x78), wire.hex()
            assert len(reply) <= DNS_UDP_EDNS_BYTES
            validate_message(reply)
    assert commands, "some updates came through whole"
