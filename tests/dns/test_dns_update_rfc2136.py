"""UPDATE messages (RFC 2136), made by dnspython: how they are read, and what becomes of them."""

import asyncio
from collections.abc import Callable
from typing import Any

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
from hypothesis import given
from hypothesis import strategies as st
from primaries import KEY, OPEN, RecordingProposer, RememberingZone, make_primary

from aspen.dns.primary.primary import Primary
from aspen.dns.primary.update import parse_update, parse_update_zone
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import CommandError, DnsWireError, NoLeader, OutcomeUnknown
from aspen.state.commands import Rejected
from aspen.state.zones.commands import (
    ChangeKind,
    Prerequisite,
    PrerequisiteKind,
    RecordUpdate,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)

CLIENT = ("127.0.0.1", 5_353)
KEYRING = dns.tsig.Key("transfer.example.", KEY.secret, "hmac-sha256.")
WWW = name_from_text("www.zone.example.")
A = dns.rdata.from_text("IN", "A", "192.0.2.1").to_wire()


def message(**options: Any) -> dns.update.UpdateMessage:
    return dns.update.UpdateMessage("zone.example.", **options)


def read(update: dns.message.Message | bytes) -> ZoneUpdate:
    wire = update if isinstance(update, bytes) else update.to_wire()
    return parse_update(wire, parse_update_zone(wire))


# --- reading ------------------------------------------------------------------------------------


def test_the_five_prerequisites_section_2_4():
    update = message()
    update.present("www", "A")
    update.present("www")
    update.absent("www", "TXT")
    update.absent("nobody")
    update.present("WWW", "A", "192.0.2.1")
    update.present("www", dns.rdata.from_text("IN", "A", "192.0.2.2"))
    kinds = PrerequisiteKind
    assert read(update).prerequisites == (
        Prerequisite(kinds.RRSET_EXISTS, WWW, 1),
        Prerequisite(kinds.NAME_IN_USE, WWW),
        Prerequisite(kinds.RRSET_ABSENT, WWW, 16),
        Prerequisite(kinds.NAME_NOT_IN_USE, name_from_text("nobody.zone.example.")),
        Prerequisite(kinds.RRSET_IS, WWW, 1, (A, A[:3] + b"\x02")),
    )


def test_the_four_changes_in_their_order_section_2_5():
    update = message()
    update.delete("www")
    update.delete("www", "A")
    update.delete("www", "A", "192.0.2.1")
    update.add("www", 300, "A", "192.0.2.1")
    update.add("@", 300, "MX", "10 Mail.zone.example.")
    apex = name_from_text("zone.example.")
    mail = b"\x00\x0a\x04Mail\x04zone\x07example\x00"
    assert read(update).changes == (
        RecordUpdate(ChangeKind.DELETE_NAME, WWW),
        RecordUpdate(ChangeKind.DELETE_RRSET, WWW, 1),
        RecordUpdate(ChangeKind.DELETE_RECORD, WWW, 1, 0, A),
        RecordUpdate(ChangeKind.ADD, WWW, 1, 300, A),
        RecordUpdate(ChangeKind.ADD, apex, 15, 300, mail),
    )


def raw(
    prerequisites: bytes = b"", updates: bytes = b"", *, zone: bytes = b"\x00\x06\x00\x01", zones: int = 1
) -> bytes:
    """A message with at most one record a section, as bytes."""
    counts = (zones, bool(prerequisites), bool(updates), 0)
    head = b"\x00\x01\x28\x00" + b"".join(int(count).to_bytes(2, "big") for count in counts)
    return head + name_from_text("zone.example.") + zone + prerequisites + updates


def record(rrtype: int, rrclass: int, ttl: int, rdata: bytes, owner: str = "www.zone.example.") -> bytes:
    fixed = rrtype.to_bytes(2, "big") + rrclass.to_bytes(2, "big") + ttl.to_bytes(4, "big")
    return name_from_text(owner) + fixed + len(rdata).to_bytes(2, "big") + rdata


IN, NONE, ANY = 1, 254, 255


@pytest.mark.parametrize(
    ("wire", "why"),
    [
        (raw(zones=0), "3.1.1: one zone"),
        (raw(zone=b"\x00\x01\x00\x01"), "3.1.1: ZTYPE is SOA"),
        (raw(prerequisites=record(1, ANY, 1, b"")), "3.2.5: TTL of a prerequisite"),
        (raw(prerequisites=record(1, IN, 1, A)), "3.2.5: TTL of a prerequisite"),
        (raw(prerequisites=record(1, ANY, 0, A)), "3.2.5: RDATA of class ANY"),
        (raw(prerequisites=record(1, NONE, 0, A)), "3.2.5: RDATA of class NONE"),
        (raw(prerequisites=record(1, 3, 0, A)), "3.2.5: another class"),
        (raw(prerequisites=record(255, IN, 0, b"")), "3.2.5: a meta type with a value"),
        (raw(prerequisites=record(252, ANY, 0, b"")), "a meta type"),
        (raw(updates=record(255, IN, 0, A)), "3.4.1.3: ANY can't be added"),
        (raw(updates=record(252, IN, 0, A)), "3.4.1.3: AXFR can't be added"),
        (raw(updates=record(41, IN, 0, b"")), "OPT can't be added"),
        (raw(updates=record(1, IN, 0, A[:3])), "RDATA of wrong form"),
        (raw(updates=record(1, ANY, 1, b"")), "3.4.1.3: TTL of a deletion"),
        (raw(updates=record(1, ANY, 0, A)), "3.4.1.3: RDATA of class ANY"),
        (raw(updates=record(253, ANY, 0, b"")), "3.4.1.3: MAILB"),
        (raw(updates=record(1, NONE, 1, A)), "3.4.1.3: TTL of a deletion"),
        (raw(updates=record(255, NONE, 0, b"")), "3.4.1.3: ANY of class NONE"),
        (raw(updates=record(1, 3, 0, A)), "3.4.1.3: another class"),
        (raw(updates=record(1, IN, 0, A)) + b"x", "bytes after the end"),
        (raw(updates=record(1, IN, 0, A))[:-1], "cut off"),
    ],
)
def test_what_the_prescan_calls_formerr(wire, why):
    with pytest.raises(DnsWireError) as caught:
        read(wire)
    assert caught.value.rcode == dns.rcode.FORMERR, why


@pytest.mark.parametrize(
    "wire",
    [
        raw(prerequisites=record(1, ANY, 0, b"", "www.other.example.")),
        raw(updates=record(1, IN, 0, A, "notzone.example.")),
        raw(updates=record(1, IN, 0, A, "example.")),
    ],
)
def test_names_outside_the_zone_are_notzone_section_3_2_4(wire):
    with pytest.raises(DnsWireError) as caught:
        read(wire)
    assert caught.value.rcode == dns.rcode.NOTZONE


LABEL = st.text("abcXYZ019", min_size=1, max_size=12)
RDATAS = st.sampled_from(
    [
        "A 192.0.2.7",
        "AAAA ::7",
        "MX 5 Mail.zone.example.",
        'TXT "a b" "c"',
        "SRV 1 2 3 Host",
        r"TYPE65280 \# 2 abcd",
    ]
)


@given(
    st.lists(
        st.tuples(st.sampled_from(["add", "delete", "one", "present", "absent", "is"]), LABEL, RDATAS),
        max_size=30,
    )
)
def test_whatever_dnspython_writes_is_read_as_meant(steps):
    update = message()
    changes: list[RecordUpdate] = []
    wanted: list[Prerequisite] = []
    valued: dict[tuple[bytes, int], list[bytes]] = {}
    for action, label, text in steps:
        rrtype, rdata_text = text.split(" ", 1)
        rdata = dns.rdata.from_text(
            "IN", rrtype, rdata_text, origin=dns.name.from_text("zone.example."), relativize=False
        )
        owner = name_from_text(f"{label}.zone.example.".lower())
        kind, octets = int(rdata.rdtype), rdata.to_wire()
        if action == "add":
            update.add(label, 77, rdata)
            changes.append(RecordUpdate(ChangeKind.ADD, owner, kind, 77, octets))
        elif action == "delete":
            update.delete(label, rdata.rdtype)
            changes.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, kind))
        elif action == "one":
            update.delete(label, rdata)
            changes.append(RecordUpdate(ChangeKind.DELETE_RECORD, owner, kind, rdata=octets))
        elif action == "present":
            update.present(label, rdata.rdtype)
            wanted.append(Prerequisite(PrerequisiteKind.RRSET_EXISTS, owner, kind))
        elif action == "absent":
            update.absent(label, rdata.rdtype)
            wanted.append(Prerequisite(PrerequisiteKind.RRSET_ABSENT, owner, kind))
        else:
            update.present(label, rdata)
            valued.setdefault((owner, kind), []).append(octets)
    command = read(update)
    assert command.changes == tuple(changes)
    assert command.prerequisites[: len(wanted)] == tuple(wanted)
    assert {(p.owner, p.rrtype): p.rdatas for p in command.prerequisites[len(wanted) :]} == {
        of: tuple(octets) for of, octets in valued.items()
    }


@given(st.binary(max_size=200))
def test_garbage_is_refused_by_one_exception(garbage):
    for wire in (
        garbage,
        raw()[:-4] + garbage,
        raw()[:4] + b"\x00\x01\x00\x01\x00\x01\x00\x00" + raw()[12:] + garbage,
    ):
        try:
            read(wire)
        except DnsWireError:
            pass


# --- what becomes of them -----------------------------------------------------------------------

Make = Callable[..., tuple[Primary, RecordingProposer]]


def make(
    outcome: Any = None, settings: ZoneSettings = OPEN, **options: Any
) -> tuple[Primary, RecordingProposer]:
    proposer = RecordingProposer() if outcome is None else RecordingProposer(outcome)
    return make_primary(RememberingZone("", settings=settings), proposer=proposer, **options), proposer


def adding(**options: Any) -> dns.update.UpdateMessage:
    update = message(**options)
    update.add("www", 300, "A", "192.0.2.1")
    return update


async def ask(
    primary: Primary, update: dns.message.Message, client: Any = CLIENT, **reading: Any
) -> dns.message.Message:
    reply = await primary.datagram(update.to_wire(), client)
    assert reply is not None
    parsed = dns.message.from_wire(reply, request_mac=update.mac, **reading)
    assert update.is_response(parsed)
    return parsed


async def test_an_update_is_one_command_and_its_rcode_the_answer():
    primary, proposer = make()
    reply = await ask(primary, adding())
    assert reply.rcode() == dns.rcode.NOERROR
    assert reply.opcode() == dns.opcode.UPDATE
    assert len(proposer.commands) == 1


@pytest.mark.parametrize(
    ("outcome", "rcode"),
    [
        (ZoneResult(ZoneStatus.PREREQUISITE, at=0, rcode=6, reason="in use"), dns.rcode.YXDOMAIN),
        (ZoneResult(ZoneStatus.PREREQUISITE, at=0, rcode=8, reason="no such RRset"), dns.rcode.NXRRSET),
        (ZoneResult(ZoneStatus.REFUSED, at=0, rcode=5, reason="rule"), dns.rcode.REFUSED),
        (ZoneResult(ZoneStatus.NO_ZONE, rcode=9), dns.rcode.NOTAUTH),
        (OutcomeUnknown("the leader died"), dns.rcode.SERVFAIL),
        (NoLeader("none"), dns.rcode.SERVFAIL),
        (CommandError("too many changes"), dns.rcode.REFUSED),
        (Rejected("oddly"), dns.rcode.SERVFAIL),
    ],
)
async def test_every_outcome_has_its_rcode_section_2_2(outcome, rcode):
    primary, _ = make(outcome)
    assert (await ask(primary, adding())).rcode() == rcode


SHORT_DS = bytes.fromhex("ec450802") + bytes(20)
SIGNED = "Aspen makes its own. Import the zone with --presigned"


@pytest.mark.parametrize(
    ("wire", "rcode", "rule", "told"),
    [
        (
            raw(updates=record(43, IN, 300, SHORT_DS)),
            dns.rcode.FORMERR,
            "rdata",
            f"www.zone.example. 300 IN DS \\# 24 {SHORT_DS.hex()}: no DS data: digest length inconsistent",
        ),
        (
            raw(updates=record(51, IN, 300, bytes.fromhex("0100000000"), "zone.example.")),
            dns.rcode.REFUSED,
            "signed",
            f"zone.example. 300 IN NSEC3PARAM 1 0 0 -: NSEC3PARAM is of a signed zone, and {SIGNED}",
        ),
        (
            raw(updates=record(2, IN, 300, WWW, "*.zone.example.")),
            dns.rcode.REFUSED,
            "ns-at-wildcard",
            "*.zone.example. 300 IN NS www.zone.example.: a wildcard can't be delegated",
        ),
        (
            raw(updates=record(61, IN, 300, b"", "www.zone.example.")),
            dns.rcode.FORMERR,
            "rdata",
            "www.zone.example. 300 IN OPENPGPKEY",
        ),
    ],
)
async def test_a_record_that_may_not_be_added_is_named_with_the_reason(wire, rcode, rule, told):
    primary, proposer = make()
    wire = wire[:11] + b"\1" + wire[12:] + b"\0\0\x29\x04\xd0" + bytes(6)  # an OPT record
    with structlog.testing.capture_logs() as logs:
        reply = dns.message.from_wire(await primary.datagram(wire, CLIENT) or b"")
    assert (reply.rcode(), proposer.commands) == (rcode, [])
    (error,) = reply.extended_errors()
    assert (error.text or "").startswith(told)
    (line,) = logs
    assert (line["event"], line["rule"], line["zone"]) == ("update_record_refused", rule, "zone.example.")
    assert error.text == f"{line['record']}: {line['reason']}"


async def test_of_an_update_with_one_bad_record_nothing_is_made():
    primary, proposer = make()
    update = adding()
    update.add("sub", 300, dns.rdata.GenericRdata(IN, dns.rdatatype.DS, SHORT_DS))
    assert (await ask(primary, update)).rcode() == dns.rcode.FORMERR
    assert not proposer.commands


async def test_what_may_not_be_added_may_be_deleted():
    primary, proposer = make()
    update = message()
    update.delete("sub", dns.rdata.GenericRdata(IN, dns.rdatatype.DS, SHORT_DS))
    update.delete("@", "DNSKEY")
    update.delete("@", "NSEC3PARAM", "1 0 0 -")
    assert (await ask(primary, update)).rcode() == dns.rcode.NOERROR
    (command,) = proposer.commands
    sub = name_from_text("sub.zone.example.")
    assert command.changes[0] == RecordUpdate(ChangeKind.DELETE_RECORD, sub, 43, 0, SHORT_DS)
    assert len(command.changes) == 3


async def test_an_unknown_outcome_says_so_to_who_speaks_edns():
    primary, _ = make(OutcomeUnknown("the leader died"))
    update = adding()
    update.use_edns(0)
    (error,) = (await ask(primary, update)).options
    assert "not known" in str(error.text)


async def test_who_may_not_update_learns_nothing_section_3_3():
    primary, proposer = make(
        settings=ZoneSettings(transfer_acl=("0.0.0.0/0",), update_keys=("transfer.example",))
    )
    refused = adding()
    refused.present("secret.zone.example.")
    assert (await ask(primary, refused)).rcode() == dns.rcode.REFUSED
    assert not proposer.commands
    signed = adding()
    signed.use_tsig(KEYRING)
    reply = await ask(primary, signed, keyring=KEYRING)
    assert reply.had_tsig
    assert reply.rcode() == dns.rcode.NOERROR


@pytest.mark.parametrize("zone", ["other.example.", "www.zone.example.", "example."])
async def test_a_zone_that_is_not_ours_is_notauth_section_3_1_2(zone):
    primary, _ = make()
    assert (await ask(primary, dns.update.UpdateMessage(zone))).rcode() == dns.rcode.NOTAUTH


async def test_badkey_badsig_and_badtime_change_nothing():
    late = [0.0]
    primary, proposer = make(now_s=lambda: late[0])
    import time

    late[0] = time.time() + 1_000
    update = adding()
    update.use_tsig(KEYRING)
    reply = await primary.datagram(update.to_wire(), CLIENT)
    with pytest.raises(dns.tsig.PeerBadTime):
        dns.message.from_wire(reply or b"", keyring=KEYRING, request_mac=update.mac)
    for key in (dns.tsig.Key("transfer.example.", b"wrong"), dns.tsig.Key("nobody.", b"x")):
        update = adding()
        update.use_tsig(key)
        reply = await primary.datagram(update.to_wire(), CLIENT)
        with pytest.raises((dns.tsig.PeerBadSignature, dns.tsig.PeerBadKey)):
            dns.message.from_wire(reply or b"", keyring=key, request_mac=update.mac)
    assert not proposer.commands


@pytest.mark.parametrize("make_request", [adding, lambda: dns.message.make_query("zone.example.", "SOA")])
async def test_who_signs_by_another_algorithm_than_the_key_s_is_told_both(
    make_request,
):
    request = make_request()
    request.use_edns()
    primary, _ = make()
    key = dns.tsig.Key("transfer.example.", KEY.secret, dns.tsig.HMAC_MD5)
    request.use_tsig(key)
    with structlog.testing.capture_logs() as logs:
        reply = await primary.datagram(request.to_wire(), CLIENT)
    message = dns.message.from_wire(reply or b"", keyring=False)
    assert (message.rcode(), message.tsig_error) == (dns.rcode.NOTAUTH, dns.rcode.BADKEY)
    (told,) = message.extended_errors()
    assert told.text == "signed by hmac-md5, and the key is for hmac-sha256"
    assert [(log["event"], log["algorithm"], log["key_algorithm"]) for log in logs] == [
        ("tsig_badkey", "hmac-md5", "hmac-sha256")
    ]


async def test_a_retransmission_is_not_carried_out_again():
    proposer = RecordingProposer(gate=asyncio.Event())
    primary = make_primary(RememberingZone("", settings=OPEN), proposer=proposer)
    wire = adding().to_wire()
    both = [asyncio.ensure_future(primary.datagram(wire, CLIENT)) for _ in range(3)]
    await asyncio.sleep(0)
    assert proposer.gate is not None
    proposer.gate.set()
    replies = await asyncio.gather(*both)
    replies.append(await primary.datagram(wire, CLIENT))
    assert len(set(replies)) == 1
    assert len(proposer.commands) == 1
    assert await primary.datagram(wire, ("127.0.0.1", 5_354)) is not None
    assert len(proposer.commands) == 2, "another client"


async def test_a_recorded_signed_update_is_not_carried_out_for_whoever_sends_it():
    now = [0.0]
    primary, proposer = make(now_s=lambda: now[0])
    import time

    now[0] = time.time()
    update = adding()
    update.use_tsig(KEYRING)
    wire = update.to_wire()
    for client in (CLIENT, ("127.0.0.9", 1)):
        assert dns.message.from_wire(
            await primary.datagram(wire, client) or b"", keyring=KEYRING, request_mac=update.mac
        )
    assert len(proposer.commands) == 1
    now[0] += 400
    with pytest.raises(dns.tsig.PeerBadTime):
        dns.message.from_wire(
            await primary.datagram(wire, CLIENT) or b"", keyring=KEYRING, request_mac=update.mac
        )
    assert len(proposer.commands) == 1


async def test_unsigned_updates_of_one_connection_are_all_carried_out():
    primary, proposer = make()
    sent: list[bytes] = []

    async def send(reply: bytes) -> None:
        sent.append(reply)

    wire = adding(id=0).to_wire()
    for _ in range(2):
        await primary.stream(wire, CLIENT, send)
    assert len(sent) == len(proposer.commands) == 2


async def test_a_client_that_goes_away_does_not_stop_what_was_begun():
    proposer = RecordingProposer(gate=asyncio.Event())
    primary = make_primary(RememberingZone("", settings=OPEN), proposer=proposer)
    wire = adding().to_wire()
    first = asyncio.ensure_future(primary.datagram(wire, CLIENT))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    assert proposer.gate is not None
    proposer.gate.set()
    reply = await primary.datagram(wire, CLIENT)
    assert dns.message.from_wire(reply or b"").rcode() == dns.rcode.NOERROR
    assert len(proposer.commands) == 1


async def test_an_answer_or_half_a_header_is_met_with_silence():
    primary, _ = make()
    answer = adding()
    answer.flags |= dns.flags.QR
    assert await primary.datagram(answer.to_wire(), CLIENT) is None
    assert await primary.datagram(b"\x00\x01\x28", CLIENT) is None
