"""Inbound zone transfers: the client side of RFC 5936, RFC 1995 and RFC 8945 §5.3.1."""

import asyncio
import hmac
import socket
import time
from typing import Any

import pytest

from aspen.api import RecordChange
from aspen.base.limits import DNS_TRANSFER_IDLE_MS
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.tsig import TSIG_UNSIGNED, TsigSigner, read_tsig, strip_tsig
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import ZoneError
from tests.support.dns.scripted_primary import KEY, SOA, ZONE, answer_with, records_of, scripted
from tests.support.dns.zone_parts import take
from tests.support.state.zone_helpers import HEAD, add_tsig_key, load_zone
from tests.support.waiting import OUTLASTS_STALL_MS

pytestmark = pytest.mark.both_loops

OTHER = KEY._replace(name=name_from_text("other.example."))


def soa(serial: int) -> ZoneRecord:
    return ZoneRecord(*records_of(SOA.format(serial))[0])


def failing(reason: str) -> Any:
    return pytest.raises(ZoneError.TransferFailed, match=reason)


async def take_messages(messages: Any, key: str = "", *keys: Any, since: int = 0) -> Any:
    async with scripted(messages) as address:
        return await take(address + key, *keys, since=soa(since) if since else None)


def message_of(query: bytes, records: str) -> bytes:
    """Build a message. `A` is an address, `L` one with the top TTL bit set, and a digit an SOA with that
    serial.
    """
    lines = {"A": "www 300 A 192.0.2.1", "L": f"www {2**31} A 192.0.2.1"}
    return answer_with(query, [lines.get(each) or SOA.format(each) for each in records])


def responding(*messages: str, corrupt: Any = bytes) -> Any:
    async def make(query: bytes, _reader: Any):
        for records in messages:
            yield corrupt(message_of(query, records))

    return make


async def test_axfr_with_and_without_tsig_and_spooling(tsig_node, monkeypatch):
    await load_zone(tsig_node, text := "".join(f"h{number} TXT {'x' * 200}\n" for number in range(500)))
    for key in ("", "#Transfer.Example"):
        form, records = await take(tsig_node.dns_host_port + key, KEY)
        assert (form, sorted(records)) == ("AXFR", sorted(records_of(HEAD.format(1) + text)))
        monkeypatch.setattr("aspen.zones.secondary.transfer_client.DNS_TRANSFER_SPOOL_BYTES", 50_000)


async def test_rfc2181_8_a_ttl_with_the_top_bit_is_zero():
    assert [record.ttl for record in (await take_messages(responding("1L", "1")))[1]] == [300, 0]


def signed_later(message: bytes, mac: bytes, unsigned: bytes) -> tuple[bytes, bytes]:
    """Sign a later message together with the unsigned ones before it. Return the message and its MAC."""
    times = int(time.time()).to_bytes(6) + (300).to_bytes(2)
    mac = hmac.digest(KEY.secret, len(mac).to_bytes(2) + mac + unsigned + message + times, "sha256")
    rdata = KEY.algorithm.wire + times + len(mac).to_bytes(2) + mac + message[:2] + bytes(4)
    record = KEY.name + b"\x00\xfa\x00\xff" + bytes(4) + len(rdata).to_bytes(2) + rdata
    return message[:10] + (int.from_bytes(message[10:12]) + 1).to_bytes(2) + message[12:] + record, mac


@pytest.mark.parametrize(
    ("every", "last", "is_good"),
    [(7, True, True), (TSIG_UNSIGNED + 1, True, True), (TSIG_UNSIGNED + 2, True, False), (7, False, False)],
)
async def test_rfc8945_5_3_1_unsigned_intermediate_messages(every, last, is_good):
    """Every `every`-th message is signed, and the final one if `last` is set."""

    async def signed_now_and_then(query: bytes, _reader: Any):
        plain = query[:2] + strip_tsig(query, tsig := read_tsig(query))[2:]
        first = message_of(plain, "1")
        others = [*[message_of(plain, "A")] * 110, message_of(plain, "1")]
        signer = TsigSigner(KEY, tsig.mac)
        yield signer.sign(first, int(time.time()))
        mac = signer.mac
        unsigned = b""
        for number, message in enumerate(others, 1):
            if number % every and not (last and number == len(others)):
                unsigned += message
            else:
                (message, mac) = signed_later(message, mac, unsigned)
                unsigned = b""
            yield message

    taking = take_messages(signed_now_and_then, "#transfer.example", KEY)
    if is_good:
        assert len((await taking)[1]) == 111
    else:
        with failing("isn't signed"):
            await taking


async def test_ixfr_returns_the_diffs(tsig_node):
    one, two = (records_of(f"www 300 A 192.0.2.{n}") for n in (1, 2))
    await load_zone(tsig_node, "www A 192.0.2.1", 5)
    for change in (RecordChange("delete", "www"), RecordChange("add", "www", "A", ("192.0.2.2",), 300)):
        await tsig_node.zones.change(ZONE, [change])
    steps = [([soa(5), *one], [soa(6)]), ([soa(6)], [soa(7), *two])]
    assert await take(tsig_node.dns_host_port, since=soa(5)) == ("IXFR", steps)
    form, records = await take(tsig_node.dns_host_port, since=soa(2))
    assert (form, set(records)) == ("AXFR", {*records_of(HEAD.format(7)), *two}), (
        "there are no diffs since serial 2"
    )
    for same_or_newer in (7, 8):
        assert (await take(tsig_node.dns_host_port, since=soa(same_or_newer)))[0] == "SOA"


async def test_failures_have_specific_messages(tsig_node):
    with failing("is not authoritative for zone"):
        await take(tsig_node.dns_host_port)
    await load_zone(tsig_node, transfer_keys=("transfer.example",))
    await add_tsig_key(tsig_node, "other.example")
    for key_suffix, keys, reason in (
        ("", (), "refuses to transfer zone.example.: allow this node's address there, or allow a TSIG key"),
        ("#other.example", (OTHER,), "refuses to transfer zone.example.: allow the key other.example there"),
        ("#transfer.example", (), "there is no TSIG key transfer.example here"),
        ("#strange", (KEY._replace(name=b"\x07strange\x00"),), "doesn't know the key strange, .*BADKEY"),
        ("#transfer.example", (KEY._replace(secret=bytes(32)),), "has another secret for the key .*BADSIG"),
    ):
        with failing(reason):
            await take(tsig_node.dns_host_port + key_suffix, *keys)
    with failing(r"differ by over 300 s \(BADTIME\)"):
        await take(tsig_node.dns_host_port + "#transfer.example", KEY, late_s=1_000)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed_port.getsockname()[1]}"
        with failing(f"no server answers at {address}: Connection"):
            await take(address)
    with pytest.raises(ZoneError.RuleBroken, match="is not a primary: ADDRESS"):
        await take("ns1.example")


async def test_stalled_or_slow_primary_times_out(turn_clock, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.DNS_TRANSFER_BYTES_PER_S", 100_000)

    async def silent(_query: bytes, reader: asyncio.StreamReader):
        turn_clock(DNS_TRANSFER_IDLE_MS / 1_000)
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
    monkeypatch.setattr("aspen.base.limits.DNS_TRANSFER_IDLE_MS", OUTLASTS_STALL_MS)
    with failing(r"nothing or too little for .* after 2"):
        await take_messages(trickle)


async def test_incomplete_or_inconsistent_transfer_fails():
    for reason, since, *transfers in (
        ("ended the transfer before its first record", 0, []),
        ("ended the transfer after 2 records", 0, ["1A"]),
        ("must begin with the zone's SOA", 0, ["A"]),
        ("a message without records", 0, [""], ["1A", ""]),
        ("ends with a different SOA", 0, ["1A", "2"]),
        ("records after the end", 0, ["1A", "1A"]),
        # Build some messages from single records, because dnspython would group records into RRsets.
        ("start at the serial where the previous one ended", 1, "32", "31A21"),
        ("doesn't lead to a newer serial", 1, "31221"),
    ):
        for messages in transfers:
            with failing(reason):
                await take_messages(responding(*messages), since=since)


async def test_trailing_messages_are_ignored_and_garbage_fails():
    assert len((await take_messages(responding("1A", "1", "A")))[1]) == 2
    assert (await take_messages(responding("1A", "1"), since=1))[0] == "SOA"
    for corrupt in (
        lambda message: bytes([message[0] ^ 1]) + message[1:],
        lambda message: message[:2] + bytes([message[2] | 0x02]) + message[3:],
        lambda message: message[:40],
        lambda message: b"",
        lambda message: message[:6] + b"\xff\xff" + message[8:],
    ):
        with failing("can't be read"):
            await take_messages(responding("1A", corrupt=corrupt))
