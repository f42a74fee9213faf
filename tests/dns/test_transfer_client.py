"""Transfers from other servers to this one: RFC 5936, RFC 1995 and RFC 8945 §5.3.1 from the client's side."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import chain, repeat
from typing import Any

import dns.message
import dns.rrset
import pytest
from primaries import KEY, RememberingZone, Step, make_primary, records_of

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.transfer import Form
from aspen.dns.secondary.transfer_client import TransferClient, parse_primary
from aspen.dns.server.stream import TcpServer
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import Record
from aspen.dns.wire.tsig import TsigSigner, read_tsig, unsigned_form
from aspen.dns.zones.rules import SOA, ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.limits import TSIG_UNSIGNED

ZONE = name_from_text("zone.example.")
OTHER = KEY._replace(name=name_from_text("other.example."))
MANY = [Record(b"\x06%06d" % i + ZONE, 16, 300, b"\xc8" + bytes(200)) for i in range(9_000)]
Serve = Callable[..., Awaitable[str]]
AnswerWith = Callable[[Callable[[bytes], Awaitable[list[bytes]]]], Awaitable[str]]


@pytest.fixture
async def serve():
    servers: list[Any] = []

    async def start(*zones: RememberingZone, **options: Any) -> str:
        primary = make_primary(*zones, **options)
        server = TcpServer(View.build(None, DnsSettings()), defer=primary.stream)  # type: ignore[arg-type]
        servers.append(server)
        host, port = await server.start("127.0.0.1", 0)
        return f"{host}:{port}"

    yield start
    for server in servers:
        await server.close()


@pytest.fixture
async def answer_with():
    """A server that answers each query with the messages that a function makes of it, then hangs up."""
    servers: list[asyncio.Server] = []
    ended: list[asyncio.Event] = []

    async def start(make: Callable[[bytes], Awaitable[list[bytes]]]) -> str:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            ended.append(end := asyncio.Event())
            try:
                query = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
                for message in await make(query):
                    writer.write(len(message).to_bytes(2, "big") + message)
                await writer.drain()
            except OSError:
                pass  # the client has enough
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
            end.set()

        server = await asyncio.start_server(answer, "127.0.0.1", 0)
        servers.append(server)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    yield start
    for end in ended:
        await end.wait()
    for server in servers:
        server.close()


async def take(address: str, *keys: Any, soa: ZoneRecord | None = None, now_s: float | None = None) -> Any:
    """(form, records, differences)."""
    client = TransferClient({key.name: key for key in keys}, lambda: now_s or time.time())
    async with client.transfer(ZONE, parse_primary(address), soa) as transfer:
        if transfer.reader.form is Form.AXFR:
            records = [record async for batch in transfer.batches() for record in batch]
            return Form.AXFR, records, []
        await transfer.finish()
        return transfer.reader.form, [], transfer.reader.differences


def soa(serial: int) -> ZoneRecord:
    return ZoneRecord(
        *next(record for record in RememberingZone("", serial=serial).all() if record[1] == SOA)
    )


async def test_a_whole_zone_comes_with_and_without_a_key(serve):
    zone = RememberingZone("", more=MANY[:500])
    address = await serve(zone)
    for given in (address, f"{address}#Transfer.Example"):
        form, records, _ = await take(given, KEY)
        assert form is Form.AXFR
        assert set(records) == set(zone.all())
        assert len(records) == len(set(records))


async def test_rfc2181_8_a_ttl_with_the_top_bit_is_zero(serve):
    other = Record(b"\x01a" + ZONE, 16, 2**31, b"\x01a")
    _, records, _ = await take(await serve(RememberingZone("", more=[other])))
    assert ZoneRecord(*other._replace(ttl=0)) in records


@pytest.mark.parametrize(
    ("every", "last", "is_good"),
    [(7, True, True), (TSIG_UNSIGNED + 1, True, True), (TSIG_UNSIGNED + 2, True, False), (7, False, False)],
)
async def test_a_signed_answer_may_have_unsigned_messages_rfc8945_5_3_1(answer_with, every, last, is_good):
    """One message of `every` is signed, and perhaps the `last`."""
    primary = make_primary(RememberingZone("", more=MANY))

    async def signed_now_and_then(query: bytes) -> list[bytes]:
        tsig = read_tsig(query)
        assert tsig is not None
        plain: list[bytes] = []

        async def send(message: bytes) -> None:
            plain.append(message)

        await primary.stream(query[:2] + unsigned_form(query, tsig)[2:], ("127.0.0.1", 1), send)
        assert len(plain) > TSIG_UNSIGNED + 3
        assert (len(plain) - 1) % 7
        mac, sent, between = tsig.mac, [], b""
        for number, message in enumerate(plain):
            if number % every and not (last and number == len(plain) - 1):
                sent.append(message)
                between += message
                continue
            signer = _Covering(mac, between, first=not number)
            sent.append(signer.sign(message))
            mac, between = signer.mac, b""
        return sent

    taking = take(await answer_with(signed_now_and_then) + "#transfer.example", KEY)
    if is_good:
        assert len((await taking)[1]) > len(MANY)
    else:
        with pytest.raises(ZoneError.TransferFailed, match="isn't signed"):
            await taking


class _Covering:
    """Signs a message, with the unsigned ones before it."""

    def __init__(self, mac: bytes, between: bytes, *, first: bool) -> None:
        self.mac, self._between, self._first = mac, between, first

    def sign(self, message: bytes) -> bytes:
        import hmac

        now = int(time.time())
        if self._first:
            signer = TsigSigner(KEY, self.mac)
            signed = signer.sign(message, now)
            self.mac = signer.mac
            return signed
        times = now.to_bytes(6, "big") + (300).to_bytes(2, "big")
        data = len(self.mac).to_bytes(2, "big") + self.mac + self._between + message + times
        self.mac = hmac.digest(KEY.secret, data, "sha256")
        rdata = KEY.algorithm.wire + times + len(self.mac).to_bytes(2, "big") + self.mac
        rdata += message[:2] + bytes(4)
        count = int.from_bytes(message[10:12], "big") + 1
        record = KEY.name + b"\x00\xfa\x00\xff" + bytes(4) + len(rdata).to_bytes(2, "big") + rdata
        return message[:10] + count.to_bytes(2, "big") + message[12:] + record


async def test_differences_come_by_ixfr_and_are_what_was_changed(serve):
    one, two = (records_of(f"www 300 A 192.0.2.{n}", "zone.example.") for n in (1, 2))
    steps = [Step([soa(1), *one], [soa(2)]), Step([soa(2)], [soa(3), *two])]
    zone = RememberingZone("www 300 A 192.0.2.2", serial=3, history={1: steps})  # type: ignore[arg-type]
    address = await serve(zone)
    form, _, differences = await take(address, soa=soa(1))
    assert form is Form.IXFR
    assert [(list(map(tuple, removed)), list(map(tuple, added))) for removed, added in differences] == [
        (list(map(tuple, step.removed)), list(map(tuple, step.added))) for step in steps
    ]
    form, records, _ = await take(address, soa=soa(2))
    assert form is Form.AXFR, "the primary has no differences from 2"
    assert set(records) == set(zone.all())
    for same_or_newer in (3, 4):
        assert (await take(address, soa=soa(same_or_newer)))[0] is Form.SOA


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
async def test_a_refusal_says_what_to_do(serve, given, keys, reason):
    zone = RememberingZone("", settings=ZoneSettings(transfer_keys=("transfer.example",)))
    address = await serve(zone, keys=(KEY, OTHER))
    with pytest.raises(ZoneError.TransferFailed, match=reason):
        await take(address + given, *keys)


async def test_other_failures_are_told_apart(serve):
    address = await serve(RememberingZone("", "other.example."))
    with pytest.raises(ZoneError.TransferFailed, match="is not authoritative for zone"):
        await take(address)
    with pytest.raises(ZoneError.TransferFailed, match=r"differ by over 300 s \(BADTIME\)"):
        await take(f"{address}#transfer.example", KEY, now_s=time.time() - 1_000)
    closed = await asyncio.start_server(lambda _reader, _writer: None, "127.0.0.1", 0)
    port = closed.sockets[0].getsockname()[1]
    closed.close()
    await closed.wait_closed()
    with pytest.raises(ZoneError.TransferFailed, match=f"no server answers at 127.0.0.1:{port}: Connection"):
        await take(f"127.0.0.1:{port}")
    with pytest.raises(ZoneError.RuleBroken, match="is not a primary: ADDRESS"):
        await take("ns1.example")


async def test_a_silent_primary_is_given_up(answer_with, monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_SILENCE_MS", 50)
    given_up = asyncio.Event()

    async def late(_query: bytes) -> list[bytes]:
        await given_up.wait()
        return []

    address = await answer_with(late)
    with pytest.raises(ZoneError.TransferFailed, match="s, before its first record"):
        await take(address)
    given_up.set()


async def test_a_slow_primary_is_given_up_however_it_began(monkeypatch):
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_SILENCE_MS", 300)
    monkeypatch.setattr("aspen.limits.DNS_TRANSFER_BYTES_PER_S", 100_000)
    left = asyncio.Event()

    async def trickle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        (begin,) = await _answers((_SOA.format(1), _A))(query)
        (more,) = await _answers((_A,))(query)
        with suppress(OSError):
            for message in chain([begin], repeat(more, 2_000)):
                writer.write(len(message).to_bytes(2, "big") + message)
            while not reader.at_eof():
                writer.write(len(more).to_bytes(2, "big") + more)
                await writer.drain()
                await asyncio.sleep(0.02)
        writer.close()
        left.set()

    async with await asyncio.start_server(trickle, "127.0.0.1", 0) as server:
        with pytest.raises(ZoneError.TransferFailed, match=r"nothing or too little for .* after 2"):
            await take(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await left.wait()


def _answers(*messages: tuple[str, ...]) -> Callable[[bytes], Awaitable[list[bytes]]]:
    async def make(query: bytes) -> list[bytes]:
        answers = []
        for lines in messages:
            message = dns.message.make_response(dns.message.from_wire(query))
            for line in lines:
                owner, rrtype, data = line.split(None, 2)
                message.answer.append(dns.rrset.from_text(owner, 300, "IN", rrtype, data))
            answers.append(message.to_wire())
        return answers

    return make


_SOA = "zone.example. SOA ns1.zone.example. h.zone.example. {} 3600 600 86400 300"
_A = "www.zone.example. A 192.0.2.1"


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([], "ended the transfer before its first record"),
        ([(_SOA.format(1), _A)], "ended the transfer after 2 records"),
        ([(_A,)], "begins with the zone's SOA"),
        ([()], "a message without records"),
        ([(_SOA.format(1), _A), ()], "a message without records"),
        ([(_SOA.format(1), _A), (_SOA.format(2),)], "ends with another SOA"),
        ([(_SOA.format(1), _A), (_SOA.format(1),), (_A,)], None),
        ([(_SOA.format(1), _A), (_SOA.format(1), _A)], "records behind the end"),
    ],
)
async def test_a_transfer_is_whole_or_fails(answer_with, messages, reason):
    address = await answer_with(_answers(*messages))
    if reason is None:
        assert len((await take(address))[1]) == 2, "what comes after the end isn't read"
        return
    with pytest.raises(ZoneError.TransferFailed, match=reason):
        await take(address)


async def test_a_server_may_send_the_whole_zone_though_nothing_is_newer(answer_with):
    address = await answer_with(_answers((_SOA.format(1), _A), (_SOA.format(1),)))
    assert (await take(address, soa=soa(1)))[0] is Form.SOA


@pytest.mark.parametrize(
    "spoil",
    [
        lambda message: b"\xff\xff" + message[2:],
        lambda message: message[:2] + bytes([message[2] | 0x02]) + message[3:],
        lambda message: message[:40],
        lambda message: b"",
        lambda message: message[:6] + b"\xff\xff" + message[8:],
    ],
)
async def test_garbage_is_no_transfer(answer_with, spoil):
    async def make(query: bytes) -> list[bytes]:
        return [spoil(message) for message in await _answers((_SOA.format(1), _A))(query)]

    address = await answer_with(make)
    with pytest.raises(ZoneError.TransferFailed, match="can't be read"):
        await take(address)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ((3, 2), "another serial than the last one ended with"),
        ((3, 1, _A, 2, 1), "another serial than the last one ended with"),
        ((3, 1, 2, 2, 1), "doesn't lead to a newer serial"),
    ],
)
async def test_differences_that_do_not_fit_together_are_refused(answer_with, lines, reason):
    # One record a message: dnspython would sort them into RRsets.
    texts = [_SOA.format(each) if isinstance(each, int) else each for each in lines]
    address = await answer_with(_answers(*((text,) for text in texts)))
    with pytest.raises(ZoneError.TransferFailed, match=reason):
        await take(address, soa=soa(1))
