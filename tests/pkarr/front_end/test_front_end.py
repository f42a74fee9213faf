"""Front-end workers: clients get the same service as from the node itself, also when a worker fails.

Starting a worker takes much longer than starting a node, so each test checks several related things.
"""

import asyncio
import itertools
import os
import signal
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import dns.message
import pytest
from structlog.testing import capture_logs

from aspen.config.sections import PkarrConfig
from aspen.errors import ConfigError
from aspen.http.server.connection import FRONT_END_HANDOVER_PUTS
from aspen.nameserver.queries.core.summary import Row, Selection
from aspen.pkarr.front_end.connection import FRONT_END_BUSY_CLIENTS, FRONT_END_BUSY_PROXY_PUTS
from tests.support.http.front_end import (
    available_cores,
    dot_address,
    is_in_node,
    start_with_workers,
    workers_of,
)
from tests.support.http.http2_client import connect_tls, http2
from tests.support.http.http_fakes import Connection, EventStream, get
from tests.support.http.pkarr_helpers import metric_value, put
from tests.support.net.proxy_headers import proxy_header
from tests.support.state.signed_packets import PATH, edited, later, packet, somebody
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

TOKEN = "the admin token of these tests"
ADMIN = f"Authorization: Bearer {TOKEN}\r\n"
FORGED = put(edited(71, b"\1"))
MIB = 1_048_576


def new_key(number: int, fields: str = "") -> bytes:
    signed = packet(by=somebody(number))
    return put(signed.payload, f"/pkarr/{signed.z32}", fields)


async def status_of(conn: Connection, request: bytes) -> int:
    await conn.send(request)
    return (await conn.response()).status


def has_loaded_utls(pid: int) -> bool:
    return "/utls/_utls" in Path(f"/proc/{pid}/maps").read_text()


def trusting_context(node) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=node.node.config.data_path / "tls" / "self-signed.pem")


async def test_worker_keeps_a_connection_while_it_carries_valid_puts(nodes, monkeypatch, tmp_path):
    # A library's stray output must not be taken as a message from the worker.
    (tmp_path / "sitecustomize.py").write_text("print('instrumentation loaded', flush=True)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    node = await start_with_workers(nodes)
    plain = await node.connect()
    for conn in plain, await connect_tls(node):
        assert [await status_of(conn, put(later(step))) for step in (2, 1)] == [204, 409]
        assert not is_in_node(conn)
        await conn.send(FORGED)
        assert (await conn.response()).error == (400, "signature")
        assert is_in_node(conn)
        await conn.send(get(PATH))
        assert (await conn.response()).body == later(2)

    for number in range(FRONT_END_HANDOVER_PUTS + 1):
        assert await status_of(plain, new_key(number)) == 204
    assert not is_in_node(plain)

    # A forged packet gains nothing from following a valid one, and a half-closed client gets all responses.
    pipelined = await node.send_and_hold(new_key(100))
    await pipelined.send(FORGED + new_key(101))
    pipelined.writer.write_eof()
    node.held.set()
    assert [(await pipelined.response()).status for _ in range(3)] == [204, 400, 204]
    assert await pipelined.wait_closed()

    fragmented = await node.connect(new_key(102)[:-9])
    stalled = await connect_tls(node, new_key(103)[:-9])
    assert await status_of(fragmented, new_key(102)[-9:]) == 204
    await eventually(lambda: is_in_node(stalled))
    assert await status_of(stalled, new_key(103)[-9:]) == 204

    async def publish(number: int) -> int:
        return await status_of(await connect_tls(node), new_key(number))

    # Unfinished handshakes make the node wait for more packets, but not forever.
    for _ in range(FRONT_END_BUSY_CLIENTS):
        await Connection.open(node.https_address)
    assert set(await asyncio.gather(*map(publish, range(200, 240)))) == {204}


async def test_closing_publishing_reaches_a_workers_open_connection(nodes):
    node = await start_with_workers(nodes)
    conn = await node.connect()
    assert await status_of(conn, new_key(1)) == 204
    assert not is_in_node(conn)
    assert (await node.send("PATCH", "/v1/config", {"set": {"open_publishing": False}})).status == 200
    assert await status_of(conn, new_key(2)) == 403


async def test_busy_proxy_is_delayed_only_for_new_clients(nodes):
    node = await start_with_workers(nodes, trusted_proxies=["127.0.0.1"])
    route = node.node.http.router.find("/pkarr/key")[0].routes["PUT"]
    handler = route._handler
    delayed = []

    def record(call, key):
        delayed.append(call.request.expects_more)
        return handler(call, key)

    route._handler = record
    count = FRONT_END_BUSY_PROXY_PUTS * len(workers_of(node).pids)
    connections = [await node.connect() for _ in range(count)]
    keys = itertools.count()

    async def publish_from(network: str) -> None:
        delayed.clear()
        node.held = asyncio.Event()
        for host, conn in enumerate(connections, start=1):
            await conn.send(new_key(next(keys), f"X-Forwarded-For: {network}.{host}\r\n"))
        await eventually(lambda: len(delayed) == count, "all PUTs have reached the node")
        node.held.set()
        assert {(await conn.response()).status for conn in connections} == {204}

    await publish_from("192.0.2")
    await publish_from("198.51.100")
    assert any(delayed)
    await publish_from("198.51.100")
    assert not any(delayed)


@pytest.mark.parametrize("library", ["ssl", "utls"])
async def test_every_protocol_works_through_a_worker(nodes, library):
    node = await start_with_workers(nodes, {"tls_library": library}, admin_token=TOKEN)
    assert has_loaded_utls(workers_of(node).pids[0]) == (library == "utls")
    watcher = await connect_tls(node, get(f"/v1/packets/watch?key={somebody(1).z32}"))
    events = EventStream(watcher, await watcher.response())
    assert await status_of(await connect_tls(node), new_key(1)) == 204
    assert somebody(1).z32 in str((await events.next_change()).data)

    query = dns.message.make_query("example.com", "A")
    client = await http2(node)
    doh = await client.request("/dns-query", "POST", query.to_wire(), content_type="application/dns-message")
    assert query.is_response(dns.message.from_wire(bytes(doh.body)))
    context = trusting_context(node)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    dot = await Connection.open(dot_address(node), ssl=context, server_hostname="localhost")
    await dot.send(query.to_wire(prepend_length=True))
    length = int.from_bytes(await dot.reader.readexactly(2))
    assert query.is_response(dns.message.from_wire(await dot.reader.readexactly(length)))
    top = await node.node.dns.queries.summary("5m", Selection(), 10)
    assert top.names.rows == (Row("example.com.", 2, example_client="127.0.0.1"),)
    assert top.clients.rows == (Row("127.0.0.1", 2),)

    # A client that doesn't read holds up its own responses in the node, and nobody else's.
    value = os.urandom(MIB // 2)
    slow = await connect_tls(node)
    slow.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 131_072)
    assert await status_of(slow, put(value, "/v1/kv/large", ADMIN)) == 200
    await slow.send(get("/v1/kv/large", ADMIN + "Accept: application/octet-stream\r\n") * 20)
    await eventually(lambda: any(getattr(each, "stalled_since", None) for each in node.node.http.pool))
    assert (await client.request("/healthz")).status == 200
    for _ in range(20):
        assert (await slow.response()).body == value

    await Connection.close_all()
    await eventually(lambda: not node.connections)

    nodes.limit(TLS_SELF_SIGNED_DAYS=900, TLS_SELF_SIGNED_RENEW_DAYS=500)
    assert node.node.certificates.refresh()

    async def connect_with_the_new_certificate() -> Connection | None:
        with suppress(ssl.SSLCertVerificationError):
            return await connect_tls(node)

    await eventually(connect_with_the_new_certificate)
    assert node.node.http.tls.accepted == 0, "the worker has done every handshake"


async def test_missing_tls_library_stops_the_node_from_starting(nodes, monkeypatch):
    def fail(name: str) -> None:
        raise ModuleNotFoundError(f"No module named {name!r}")

    monkeypatch.setattr("aspen.transport.tls.contexts.import_module", fail)
    with pytest.raises(ConfigError, match=r"install aspen-dns\[utls\]"):
        await start_with_workers(nodes, {"tls_library": "utls"})


async def test_limits_apply_to_the_real_client(nodes):
    node = await start_with_workers(
        nodes,
        proxy_from=["127.0.0.9"],
        trusted_proxies=["127.0.0.8"],
        pkarr=PkarrConfig(puts_per_address=0.001, puts_per_address_burst=1),
        HTTP_CONNECTIONS_PER_CLIENT=1,
        FRONT_END_POLL_MS=250,
        FRONT_END_SILENT_POLLS=240,
        FRONT_END_START_POLLS=240,
    )

    async def through_balancer(header: bytes) -> Connection:
        conn = await Connection.open(node.address, local_addr=("127.0.0.9", 0))
        await conn.send(header)
        return conn

    first = await through_balancer(proxy_header("192.0.2.1"))
    assert await status_of(first, new_key(1)) == 204
    assert await status_of(await through_balancer(proxy_header("192.0.2.1")), new_key(2)) == 429
    assert await first.wait_closed()
    proxy = await connect_tls(node, local_addr=("127.0.0.8", 0))
    assert await status_of(proxy, new_key(3, "X-Forwarded-For: 192.0.2.1\r\n")) == 429
    assert await status_of(proxy, new_key(3, "X-Forwarded-For: 192.0.2.2\r\n")) == 204
    assert await (await through_balancer(new_key(4))).wait_closed()

    await eventually(lambda: metric_value(node, "proxy_headers_rejected_total"))
    assert await metric_value(node, "http_connections_evicted_total") == 1
    assert await metric_value(node, "http_connections") >= node.connections + 2

    # A client's connections to the node and to the workers count towards the same limit.
    in_node = await through_balancer(proxy_header("192.0.2.3"))
    assert await status_of(in_node, get("/healthz")) == 200
    second = await through_balancer(proxy_header("192.0.2.3"))
    await second.send(new_key(5))

    async def has_evicted_another() -> bool:
        return await metric_value(node, "http_connections_evicted_total") == 2

    await eventually(has_evicted_another)


async def test_full_worker_passes_a_connection_on_with_its_request(nodes):
    node = await start_with_workers(nodes, proxy_from=["127.0.0.9"], HTTP_CONNECTIONS_PER_CLIENT=1)
    node.held = asyncio.Event()
    connections = []
    for number in 1, 2:
        conn = await Connection.open(node.address, local_addr=("127.0.0.9", 0))
        connections.append(conn)
        await conn.send(proxy_header("192.0.2.1") + new_key(number))
        await eventually(lambda: len(node.commands) == len(connections))
    node.held.set()
    assert [(await conn.response()).status for conn in connections] == [204, 204]
    assert [is_in_node(conn) for conn in connections] == [False, True]


async def test_client_at_its_limit_loses_idle_connections_before_new_ones(nodes):
    node = await start_with_workers(nodes, proxy_from=["127.0.0.9"], HTTP_CONNECTIONS_PER_CLIENT=4)

    async def connect() -> Connection:
        conn = await Connection.open(node.address, local_addr=("127.0.0.9", 0))
        await conn.send(proxy_header("192.0.2.1"))
        return conn

    silent = await connect()
    unfinished = await connect()
    await unfinished.send(new_key(1)[:-9])
    idle = []
    for _ in range(4):
        idle.append(await connect())
        assert await status_of(idle[-1], get("/healthz")) == 200
    assert [await conn.wait_closed() for conn in idle[:2]] == [True, True]
    assert await status_of(silent, get("/healthz")) == 200
    assert await status_of(unfinished, new_key(1)[-9:]) == 204


async def test_dead_or_hung_worker_is_replaced_and_reported(nodes):
    node = await start_with_workers(nodes)
    workers = workers_of(node)
    tunnelled = await connect_tls(node)
    assert [await status_of(tunnelled, request) for request in (put(later(1)), get("/"))] == [204, 200]
    with capture_logs() as logs:
        os.kill(workers.pids[0], signal.SIGKILL)
        assert await tunnelled.wait_closed()
        assert (await node.get(PATH)).body == later(1)
        await eventually(lambda: workers.failures == 1 and workers.reports)
        conn = await connect_tls(node)
        assert await status_of(conn, new_key(1)) == 204
        assert not is_in_node(conn)

        nodes.limit(FRONT_END_SILENT_POLLS=1, FRONT_END_POLL_MS=10)
        os.kill(workers.pids[0], signal.SIGSTOP)
        await eventually(lambda: workers.failures >= 2)
    assert [entry["status"] for entry in logs if entry["event"] == "put_worker_ended"][:2] == [-9, -9]
    assert b"a front-end worker failed" in (await node.get("/health")).body


async def test_node_serves_its_ports_if_no_worker_can_start(nodes, monkeypatch, tmp_path):
    monkeypatch.setattr("aspen.pkarr.front_end.supervisor._COMMAND", [str(tmp_path / "missing")])
    with capture_logs() as logs:
        node = await nodes.start_https(http_workers=1)
        await eventually(lambda: metric_value(node, "http_worker_failures_total"))
    assert "put_worker_cannot_start" in [entry["event"] for entry in logs]
    assert await status_of(await connect_tls(node), new_key(1)) == 204


async def test_stopping_node_answers_the_requests_in_its_workers(nodes):
    node = await start_with_workers(nodes, admin_token=TOKEN)
    pid = workers_of(node).pids[0]
    idle = await connect_tls(node)
    assert await status_of(idle, new_key(1)) == 204
    node.held = asyncio.Event()
    busy = [await connect_tls(node, request) for request in (new_key(2), put(b"v", "/v1/kv/k", ADMIN))]
    await eventually(lambda: len(node.commands) == 3)
    os.kill(pid, signal.SIGTERM)  # A service manager may signal all processes.
    stopping = asyncio.create_task(node.stop())
    assert await idle.wait_closed()
    node.held.set()
    assert [(await conn.response()).status for conn in busy] == [204, 200]
    await stopping
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_workers_start_under_load_by_default(nodes, monkeypatch):
    monkeypatch.setattr("aspen.node.front_end.available_cores", lambda: 8)
    monkeypatch.setattr("aspen.node.front_end.available_bytes", lambda: 300 * MIB)
    nodes.limit(FRONT_END_START_LOAD=1, FRONT_END_POLL_MS=10)
    nodes.limit(FRONT_END_START_POLLS=6_000, FRONT_END_SILENT_POLLS=6_000)  # Each allows a minute.
    embedded = await nodes.start()
    node = await nodes.start(dns={"workers": 1})
    assert (await embedded.exchange(new_key(1))).status == 204
    assert workers_of(node).count == 0
    assert (await node.exchange(new_key(1))).status == 204
    await eventually(lambda: workers_of(node).pids)
    assert (workers_of(node).count, workers_of(embedded).count) == (1, 0)


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, 8),
        ("0::/a/b", {"a/b/cpu.max": "400000 100000", "a/cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "1600000 100000"}, 8),
        ("3:cpu,cpuacct:/a", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
        ("3:cpu,cpuacct:/a", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
    ],
)
def test_cores_follow_the_cgroup(tmp_path, monkeypatch, membership, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert available_cores(tmp_path) == cores
