"""Transfers from other servers to this one: RFC 5936, RFC 1995 and RFC 8945 §5.3.1 from the client's side."""

import asyncio
import hmac
import socket
import time
from contextlib import aclosing, suppress
from typing import Any

import dns.message
import dns.rrset
import pytest
from loopback import serving
from primaries import HEAD, KEY, NoRecords, RememberingZone, Step, make_primary, records_of, streamed

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.transfer import Form
from aspen.dns.secondary.transfer_client import TransferClient, parse_primary
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import Record
from aspen.dns.wire.tsig import TsigSigner, read_tsig, unsigned_form
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.limits import TSIG_UNSIGNED

ZONE = "zone.example."
APEX = name_from_text(ZONE)
OTHER = KEY._replace(name=name_from_text("other.example."))
ADDRESS = f"www.{ZONE}", 300, "IN", "A", "192.0.2.1"
MANY = [Record(b"\x06%06d" % i + APEX, 16, 300, b"\xc8" + bytes(200)) for i in range(9_000)]


def soa(serial: int) -> ZoneRecord:
    return ZoneRecord(*records_of(HEAD.format(serial=serial), ZONE)[0])


def failing(reason: str) -> Any:
    return pytest.raises(ZoneError.TransferFailed, match=reason)


async def take(address: str, *keys: Any, since: int = 0, late_s: int = 0) -> tuple[Form, list[Any]]:
    """The form, and the records or the differences."""
    client = TransferClient({key.name: key for key in keys}, lambda: time.time() - late_s)
    async with client.transfer(APEX, parse_primary(address), soa(since) if since else None) as transfer:
        if transfer.reader.form is Form.AXFR:
            return Form.AXFR, [record async for batch in transfer.batches() for record in batch]
        await transfer.finish()
        return transfer.reader.form, transfer.reader.differences


async def take_zone(zone: RememberingZone, key: str = "", *keys: Any, **options: Any) -> Any:
    """From a primary of ours."""
    async with serving(View.build(NoRecords(), DnsSettings()), make_primary(zone, keys=(KEY, OTHER))) as port:
        return await take(f"127.0.0.1:{port}{key}", *keys, **options)


async def take_messages(messages: Any, key: str = "", *keys: Any, **options: Any) -> Any:
    """From a server that answers with what a generator makes of the query, and then hangs up."""
    ended = asyncio.Event()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        with suppress(OSError):  # the client has enough
            async with aclosing(messages(query, reader)) as made:
                async for message in made:
                    writer.write(len(message).to_bytes(2) + message)
                    await writer.drain()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        ended.set()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        try:
            return await take(f"127.0.0.1:{server.sockets[0].getsockname()[1]}{key}", *keys, **options)
        finally:
            await asyncio.wait_for(ended.wait(), 30)


def message_of(query: bytes, records: str) -> bytes:
    """`A` stands for an address, a digit for the SOA with this serial."""
    message = dns.message.make_response(dns.message.from_wire(query))
    for each in records:
        soa = ZONE, 300, "IN", "SOA", f"ns1.{ZONE} h.{ZONE} {each} 3600 600 86400 300"
        message.answer.append(dns.rrset.from_text(*(ADDRESS if each == "A" else soa)))
    return message.to_wire()


def saying(*messages: str, spoil: Any = bytes) -> Any:
    async def make(query: bytes, _reader: Any):
        for records in messages:
            yield spoil(message_of(query, records))

    return make


@pytest.mark.parametrize("key", ["", "#Transfer.Example"])
async def test_a_whole_zone_comes_with_and_without_a_key(key):
    zone = RememberingZone("", more=MANY[:500])
    form, records = await take_zone(zone, key, KEY)
    assert (form, sorted(records)) == (Form.AXFR, sorted(zone.all()))


async def test_rfc2181_8_a_ttl_with_the_top_bit_is_zero():
    other = Record(b"\x01a" + APEX, 16, 2**31, b"\x01a")
    assert other._replace(ttl=0) in (await take_zone(RememberingZone("", more=[other])))[1]


def signed_later(message: bytes, mac: bytes, unsigned: bytes) -> tuple[bytes, bytes]:
    """A message after the first, signed with the unsigned ones before it; and its MAC."""
    times = int(time.time()).to_bytes(6) + (300).to_bytes(2)
    mac = hmac.digest(KEY.secret, len(mac).to_bytes(2) + mac + unsigned + message + times, "sha256")
    rdata = KEY.algorithm.wire + times + len(mac).to_bytes(2) + mac + message[:2] + bytes(4)
    record = KEY.name + b"\x00\xfa\x00\xff" + bytes(4) + len(rdata).to_bytes(2) + rdata
    return message[:10] + (int.from_bytes(message[10:12]) + 1).to_bytes(2) + message[12:] + record, mac


@pytest.mark.parametrize(
    ("every", "last", "is_good"),
    [(7, True, True), (TSIG_UNSIGNED + 1, True, True), (TSIG_UNSIGNED + 2, True, False), (7, False, False)],
)
async def test_a_signed_answer_may_have_unsigned_messages_rfc8945_5_3_1(every, last, is_good):
    """One message of `every` is signed, and perhaps the `last`."""

    async def signed_now_and_then(query: bytes, _reader: Any):
        tsig, primary = read_tsig(query), make_primary(RememberingZone("", more=MANY))
        first, *others = await streamed(primary, query[:2] + unsigned_form(query, tsig)[2:])
        signer = TsigSigner(KEY, tsig.mac)
        yield signer.sign(first, int(time.time()))
        mac, unsigned = signer.mac, b""
        for number, message in enumerate(others, 1):
            if number % every and not (last and number == len(others)):
                unsigned += message
            else:
                (message, mac), unsigned = signed_later(message, mac, unsigned), b""
            yield message

    taking = take_messages(signed_now_and_then, "#transfer.example", KEY)
    if is_good:
        assert len((await taking)[1]) > len(MANY)
    else:
        with failing("isn't signed"):
            await taking


async def test_differences_come_by_ixfr_and_are_what_was_changed():
    one, two = (records_of(f"www 300 A 192.0.2.{n}", ZONE) for n in (1, 2))
    steps = [([soa(1), *one], [soa(2)]), ([soa(2)], [soa(3), *two])]
    zone = RememberingZone("www 300 A 192.0.2.2", serial=3, history={1: [Step(*step) for step in steps]})
    form, differences = await take_zone(zone, since=1)
    assert (form, [(list(removed), list(added)) for removed, added in differences]) == (Form.IXFR, steps)
    form, records = await take_zone(zone, since=2)
    assert (form, set(records)) == (Form.AXFR, set(zone.all())), "the primary has no differences from 2"
    for same_or_newer in (3, 4):
        assert (await take_zone(zone, since=same_or_newer))[0] is Form.SOA


@pytest.mark.parametrize(
    ("given", "keys", "reason"),
    [
        ("", (), "refuses to transfer zone.example.: allow this node's address there, or a TSIG key"),
        ("#other.example", (OTHER,), "refuses to transfer zone.example.: allow the key other.example there"),
        ("#transfer.example", (), "there is no TSIG key transfer.example here"),
        ("#strange", (KEY._replace(name=b"\x07strange\x00"),), "doesn't know the key strange, .*BADKEY"),
        ("#transfer.example", (KEY._replace(secret=bytes(32)),), "has another secret for the key .*BADSIG"),
    ],
)
async def test_a_refusal_says_what_to_do(given, keys, reason):
    zone = RememberingZone("", settings=ZoneSettings(transfer_keys=("transfer.example",)))
    with failing(reason):
        await take_zone(zone, given, *keys)


async def test_other_failures_are_told_apart():
    with failing("is not authoritative for zone"):
        await take_zone(RememberingZone("", "other.example."))
    with failing(r"differ by over 300 s \(BADTIME\)"):
        await take_zone(RememberingZone(""), "#transfer.example", KEY, late_s=1_000)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        with failing(f"no server answers at {address}: Connection"):
            await take(address)
    with pytest.raises(ZoneError.RuleBroken, match="is not a primary: ADDRESS"):
        await take("ns1.example")


async def test_a_silent_primary_is_given_up_and_a_slow_one_however_it_began(monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_SILENCE_MS", 500)
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_BYTES_PER_S", 100_000)

    async def silent(_query: bytes, reader: asyncio.StreamReader):
        yield await reader.read()

    async def trickle(query: bytes, reader: asyncio.StreamReader):
        more = message_of(query, "A")
        for message in (message_of(query, "1A"), *[more] * 2_000):
            yield message
        while not reader.at_eof():
            yield more
            await asyncio.sleep(0.02)

    with failing("s, before its first record"):
        await take_messages(silent)
    with failing(r"nothing or too little for .* after 2"):
        await take_messages(trickle)


@pytest.mark.parametrize(
    ("since", "messages", "reason"),
    [
        (0, [], "ended the transfer before its first record"),
        (0, ["1A"], "ended the transfer after 2 records"),
        (0, ["A"], "begins with the zone's SOA"),
        (0, [""], "a message without records"),
        (0, ["1A", ""], "a message without records"),
        (0, ["1A", "2"], "ends with another SOA"),
        (0, ["1A", "1A"], "records behind the end"),
        # One record a message: dnspython would sort them into RRsets.
        (1, "32", "another serial than the last one ended with"),
        (1, "31A21", "another serial than the last one ended with"),
        (1, "31221", "doesn't lead to a newer serial"),
    ],
)
async def test_a_transfer_is_whole_and_fits_together_or_fails(since, messages, reason):
    with failing(reason):
        await take_messages(saying(*messages), since=since)


async def test_what_comes_after_the_end_or_though_nothing_is_newer_isn_t_read():
    assert len((await take_messages(saying("1A", "1", "A")))[1]) == 2
    assert (await take_messages(saying("1A", "1"), since=1))[0] is Form.SOA


async def test_garbage_is_no_transfer():
    for spoil in (
        lambda message: bytes([message[0] ^ 1]) + message[1:],
        lambda message: message[:2] + bytes([message[2] | 0x02]) + message[3:],
        lambda message: message[:40],
        lambda message: b"",
        lambda message: message[:6] + b"\xff\xff" + message[8:],
    ):
        with failing("can't be read"):
            await take_messages(saying("1A", spoil=spoil))
