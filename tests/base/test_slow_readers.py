"""On every transport, a reader that makes progress is served, and one that has stopped is cut off.

The readers turn the clock as they read, so minutes on a slow link pass in a moment.
"""

import asyncio
import itertools
import os
import socket
import ssl
import struct
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse

import dns.message
import pytest
from dns.rcode import NOERROR, NOTAUTH, SERVFAIL
from dns.rdatatype import TXT
from structlog.testing import capture_logs

from aspen.base import limits
from aspen.base.progress_deadline import ProgressDeadline
from aspen.base.send_queue import send_queue_bytes
from aspen.client import Client, NodeClient
from aspen.client.plain import BlockingClusterClient, BlockingNodeClient, finish
from aspen.errors import ClientUnavailable
from aspen.state.store.backup_format import Decoder
from tests.support.http.front_end import dot_address, start_with_workers
from tests.support.http.http2_client import OPERATOR, TOKEN, Http2
from tests.support.http.http_fakes import Connection, get
from tests.support.http.node_helpers import set_keys
from tests.support.state.zone_helpers import load_zone
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

BYTES_PER_S = 4_000
HEAD_RECORDS = 5


class SlowLink:
    """A connection with buffers as small as those of a slow link. It can stand in for asyncio's streams."""

    def __init__(self, sock, turn_clock):
        self.sock = sock
        self.write = sock.sendall
        self._turn_clock = turn_clock

    async def read(self, count=16_384):
        part = await asyncio.to_thread(self.sock.recv, count)
        self._turn_clock(len(part) / BYTES_PER_S)
        return part

    async def readexactly(self, count):
        data = b""
        while len(data) < count:
            part = await self.read(count - len(data))
            if not part:
                raise ConnectionResetError
            data += part
        return data

    async def message(self):
        return await self.readexactly(int.from_bytes(await self.readexactly(2)))

    async def start_transfer(self, zone="zone.example"):
        self.write(dns.message.make_query(zone, "AXFR").to_wire(prepend_length=True))
        return dns.message.from_wire(await self.message(), one_rr_per_rrset=True)


@pytest.fixture
def connect(turn_clock):
    async def connect(address, alpn=None, source="127.0.0.1"):
        sock = stack.enter_context(socket.socket())
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # Close with a reset.
        sock.settimeout(30)
        sock.bind((source, 0))
        sock.connect(address)
        if alpn:
            context = ssl._create_unverified_context()
            context.set_alpn_protocols([alpn])
            sock = stack.enter_context(await asyncio.to_thread(context.wrap_socket, sock))
        return SlowLink(sock, turn_clock)

    with ExitStack() as stack:
        yield connect


async def start(nodes, workers=0, **settings):
    # The clock of a worker isn't turned, so it would seem to answer late.
    return await start_with_workers(nodes, http_workers=workers, FRONT_END_SILENT_POLLS=10**6, **settings)


def texts(kilobytes):
    return "".join(f"h{number} TXT {('x' * 250 + ' ') * 4}\n" for number in range(kilobytes))


def oldest_read_version(environment):
    versions = [line.split()[-1] for line in environment.readers().splitlines()]
    return min((int(version) for version in versions if version.isdigit()), default=2**64)


def outcomes(logs):
    return [(each["event"], each.get("reason")) for each in logs if each["event"].startswith("zone_transfer")]


@pytest.mark.parametrize(
    ("bytes_each_second", "expires_at_s"), [([1_000] * 99, 109), ([500] * 99, 20), ([10**9], 11), ([], 10)]
)
def test_neither_a_trickle_nor_a_burst_buys_much_time(bytes_each_second, expires_at_s):
    deadline = ProgressDeadline(pause_s=10, now_s=0)
    sizes = iter(bytes_each_second)
    now_s = 0
    while now_s < deadline.at_s:
        now_s += 1
        deadline.extend(next(sizes, 0), now_s)
    assert now_s == expires_at_s


@pytest.mark.parametrize(("tls", "workers"), [(False, 0), (True, 0), (True, 1)])
async def test_transfers_are_served_while_they_advance_and_logged_truthfully(
    connect, turn_clock, nodes, tls, workers
):
    node = await start(nodes, workers)
    target = (dot_address(node), "dot") if tls else (node.dns_address,)
    for kilobytes in (60, 250, 900):  # These end in the kernel's buffer, in ours, and in neither.
        await load_zone(node, texts(kilobytes))
        with capture_logs() as logs:
            slow = await connect(*target)
            records = len((await slow.start_transfer()).answer)
            while records < kilobytes + HEAD_RECORDS:
                records += int.from_bytes((await slow.message())[6:8])
            slow.sock.close()
            await eventually(lambda: outcomes(logs))

            leaving = await connect(*target)
            await leaving.start_transfer()
            leaving.sock.close()
            await eventually(lambda: len(outcomes(logs)) == 2)

            await (await connect(*target)).start_transfer()
            await eventually(lambda: turn_clock(10) or len(outcomes(logs)) == 3)
        assert outcomes(logs) == [
            ("zone_transferred", None),
            ("zone_transfer_aborted", "the connection was closed"),
            ("zone_transfer_aborted", "the client stopped reading"),
        ]
    metrics = (await node.get("/metrics")).body
    assert b'aspen_dns_transfers_total{form="AXFR"} 3' in metrics
    assert b"aspen_dns_transfers_aborted_total 6" in metrics


@pytest.mark.source
@pytest.mark.parametrize("readings_before", [0, 1])
async def test_transfer_is_complete_whenever_it_is_acknowledged(connect, nodes, monkeypatch, readings_before):
    """The acknowledgement arrives in the middle of the first measurement, or of any second one."""
    node = await nodes.start()
    await load_zone(node, texts(0))
    link = await connect(node.dns_address)
    readings = itertools.count()

    def acknowledge_and_measure(sock):
        if next(readings) == readings_before:
            link.sock.recv(16_384)
            link.sock.shutdown(socket.SHUT_WR)  # The FIN carries the acknowledgement.
        return send_queue_bytes(sock)

    monkeypatch.setattr("aspen.nameserver.stream.send_queue_bytes", acknowledge_and_measure)
    link.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, False)  # Delay acknowledgements.
    with capture_logs() as logs:
        link.write(dns.message.make_query("zone.example", "AXFR").to_wire(prepend_length=True))
        await eventually(lambda: outcomes(logs))
    assert outcomes(logs) == [("zone_transferred", None)]


async def test_a_slow_secondary_leaves_slots_for_others_and_has_a_time_limit(connect, turn_clock, nodes):
    node = await nodes.start(
        DNS_TRANSFERS=2, DNS_SPARE_TRANSFERS=1, DNS_TRANSFER_WAIT_MS=1, DNS_TCP_WRITE_MS=10**9
    )
    nodes.limit(SHUTDOWN_MS=1)
    await load_zone(node, texts(900))

    async def rcode(host, *zone):
        link = await connect(node.dns_address, source=f"127.0.0.{host}")
        return (await link.start_transfer(*zone)).rcode()

    assert [await rcode(host) for host in (1, 1, 1, 2, 3)] == [NOERROR, NOERROR, SERVFAIL, NOERROR, SERVFAIL]
    assert await rcode(3, "other.example") == NOTAUTH, "a refusal needs no slot"
    turn_clock(limits.DNS_TRANSFER_MS / 1_000)
    await eventually(lambda: node.node.dns.primary.aborted_transfers == 3)
    assert await rcode(1) == NOERROR


@pytest.mark.parametrize("has_space", [True, False])
async def test_a_slow_transfer_ends_its_transaction_and_keeps_its_version(
    connect, turn_clock, nodes, has_space
):
    node = await nodes.start(DNS_TCP_WRITE_MS=10**9)
    await load_zone(node, texts(900))
    if not has_space:
        nodes.limit(SPOOL_RESERVE_BYTES=2**60)
    environment = node.node.store.environment

    with capture_logs() as logs:
        slow = await connect(node.dns_address)
        records = (await slow.start_transfer()).answer
        version = environment.info()["last_txnid"]
        await load_zone(node, texts(1))
        turn_clock(limits.SPOOL_DELAY_MS / 1_000)
        if has_space:
            await eventually(lambda: oldest_read_version(environment) > version, "the end of the transaction")
        else:
            await eventually(lambda: outcomes(logs), "the warning")
            assert outcomes(logs) == [("zone_transfer_not_spooled", "too little space is free")]
    while len(records) < 900 + HEAD_RECORDS:
        records += dns.message.from_wire(await slow.message(), one_rr_per_rrset=True).answer
    assert records[0] == records[-1]
    assert len({record.name for record in records if record.rdtype == TXT}) == 900


@pytest.mark.parametrize("has_space", [True, False])
async def test_slow_exports_and_backups_end_their_transactions(connect, turn_clock, nodes, has_space):
    node = await start(nodes, admin_token=TOKEN)
    await load_zone(node, texts(1_500))
    for name in "abc":
        await set_keys(node, **{name: os.urandom(600_000)})
    if not has_space:
        nodes.limit(SPOOL_RESERVE_BYTES=2**60)
    environment = node.node.store.environment
    powerdns = "/api/v1/servers/localhost/zones/zone.example."
    native = "/v1/zones/zone.example"

    async def download_slowly(path):
        link = await connect(node.https_address, "http/1.1")
        link.write(get(path, f"Authorization: Bearer {TOKEN}\r\nX-API-Key: {TOKEN}\r\n"))
        with closing(HTTPResponse(link.sock)) as response, capture_logs() as logs:
            await asyncio.to_thread(response.begin)
            version = environment.info()["last_txnid"]
            await set_keys(node, later=b"")
            turn_clock(limits.SPOOL_DELAY_MS / 1_000)
            if has_space:
                await eventually(lambda: oldest_read_version(environment) > version, f"the spool of {path}")
            else:
                await eventually(lambda: any(each["event"].endswith("_not_spooled") for each in logs), path)
            return await asyncio.to_thread(response.read)

    for path in (f"{native}/export", f"{native}/source", powerdns, f"{powerdns}/export"):
        assert (await download_slowly(path)).count(b"x" * 250) == 4 * 1_500
    decoder = Decoder()
    list(decoder.feed(await download_slowly("/v1/cluster/backup")))
    assert decoder.trailer is not None


@pytest.mark.parametrize("workers", [0, 1])
async def test_large_http_responses_reach_a_slow_reader(connect, nodes, workers):
    node = await start(nodes, workers, admin_token=TOKEN)
    value = os.urandom(600_000)
    await set_keys(node, large=value)
    await load_zone(node, texts(600))
    fields = "".join(f"{name}: {text}\r\n" for name, text in OPERATOR.items()) + "Connection: close\r\n"
    last_chunk = b"\r\n0\r\n\r\n"
    ends = {"/v1/kv/large": value, "/v1/kv?prefix=l": b"}", "/v1/zones/zone.example/export": last_chunk}
    for path, end in (ends | {"/v1/cluster/backup": last_chunk}).items():
        link = await connect(node.https_address, "http/1.1")
        link.write(get(path, fields))
        response = b""
        while part := await link.read():
            response += part
        assert (len(response) > len(value), response.rstrip().endswith(end.rstrip())) == (True, True), path

    link = await connect(node.https_address, "h2")
    client = Http2(Connection(link, link))
    stream = client.start_request("/v1/kv/large", **OPERATOR)
    for stream_id in (None, stream.id):
        client.h2.increment_flow_control_window(2**24, stream_id)
    while not stream.closed:
        client.flush()
        await client._read_frame()
    assert stream.body == value


async def fetch(kind, addr, client_options, call_options):
    if kind in (NodeClient, Client):
        async with kind(addr if kind is NodeClient else [addr, addr], **client_options) as client:
            return await client.call("GET", "/v1/kv", **call_options)
    client = kind(addr if kind is BlockingNodeClient else [BlockingNodeClient(addr)] * 2, **client_options)
    return await asyncio.to_thread(finish, client.call("GET", "/v1/kv", **call_options))


@pytest.mark.parametrize("kind", [NodeClient, Client, BlockingNodeClient, BlockingClusterClient])
@pytest.mark.parametrize(
    ("part_bytes", "client_options", "call_options", "completes"),
    [
        pytest.param(2_000, {}, {}, True, id="steady"),
        pytest.param(10, {}, {}, False, id="trickle"),
        pytest.param(2_000, {"timeout_ms": limits.CLIENT_REQUEST_MS}, {}, False, id="limit of the client"),
        pytest.param(2_000, {}, {"timeout_ms": limits.CLIENT_REQUEST_MS}, False, id="limit of the call"),
    ],
)
async def test_only_the_default_timeout_is_extended_and_only_for_a_steady_download(
    turn_clock, monkeypatch, kind, part_bytes, client_options, call_options, completes
):
    body = bytes(30 * part_bytes)
    read1 = HTTPResponse.read1

    def read_for_a_second(response, _size):
        turn_clock(1)
        return read1(response, part_bytes)

    async def iterate_each_second(content):
        while part := await content.read(part_bytes):
            turn_clock(1)
            await asyncio.sleep(0.001)  # Let the timers fire that are now due.
            yield part

    async def respond(reader, writer):
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    monkeypatch.setattr(HTTPResponse, "read1", read_for_a_second)
    monkeypatch.setattr("aiohttp.StreamReader.iter_any", iterate_each_second)
    monkeypatch.setattr("aiohttp.StreamReader.is_eof", lambda content: content.at_eof())
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        request = fetch(kind, f"127.0.0.1:{server.sockets[0].getsockname()[1]}", client_options, call_options)
        if completes:
            assert (await request).body == body
        else:
            with pytest.raises(ClientUnavailable, match="timed out"):
                await request
