"""UDP on real sockets, served by the node process or by worker processes with a real store."""

import os
import random
import signal
import socket
import subprocess
import sys
from pathlib import Path

import dns.message
import pytest
import structlog.testing
from dns.flags import TC

from tests.support.dns.dns_servers import IROH, KEY_NAME, lines, outline, query_for, unreadable
from tests.support.dns.encrypted import SECONDS
from tests.support.dns.loopback import exchange, in_process
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

QUERY = query_for()
OF_A_WHOLE_NODE = "aspen.node aspen.http aspen.raft aspen.peers"
HEAVY = {
    "aspen.nameserver.worker": "dns dnslib",
    "aspen.base.telemetry.logs, aspen.cluster.early_start": (
        f"aiohttp aioquic rich pydantic {OF_A_WHOLE_NODE}"
    ),
}


def client_of(port):
    """Use a single client socket, so that all queries reach the same worker."""
    client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(SECONDS)
    client.connect(("127.0.0.1", port))
    return client


def socket_at(port):
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind(("127.0.0.1", port))
    return sock


async def assert_every_worker_answers(port):
    for _ in range(16):  # the kernel spreads clients over the sockets by their ports
        assert "relay.example" in (await exchange(port, query_for(IROH, "TXT"))).answer[0].to_text()


def reading(replica, pids):
    """Return the processes that have an open read transaction on the store."""
    readers = [line.split() for line in replica.store.environment.readers().splitlines()[1:]]
    return {int(pid) for pid, _thread, txn in readers if txn != "-"} & set(pids)


def status_of(pid):
    """Return the fields of /proc/PID/stat after the name, or nothing once the process is reaped."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


async def test_node_process_survives_garbage_and_serves_new_packets_immediately(replica):
    rng = random.Random(1)
    new = query_for(f"new.{KEY_NAME}", "TXT")
    async with in_process(replica.context()) as port:
        with client_of(port) as client:
            for size in (*range(0, 600, 3), 5_000):  # the last is longer than any query
                client.send(rng.randbytes(size))
                if size % 100 == 0:
                    assert (await exchange(port, QUERY)).answer
        assert outline(await exchange(port, new))[0] == "NXDOMAIN"
        replica.put('new 30 TXT "fresh"', timestamp_us=2)
        assert lines((await exchange(port, new)).answer) == [f'new.{KEY_NAME} 30 IN TXT "fresh"']


async def test_node_process_returns_servfail_for_unreadable_replica():
    async with in_process(unreadable().context) as port:
        with structlog.testing.capture_logs() as logs:
            assert [outline(await exchange(port, QUERY))[0] for _ in range(3)] == ["SERVFAIL"] * 3
        assert [entry["event"] for entry in logs] == ["replica_unreadable"]  # logged at most once a minute
        assert outline(await exchange(port, query_for("x.aspen.local")))[0] == "NXDOMAIN"


async def test_workers_count_queries_track_the_store_and_stop(replica):
    (replica.data_dir / "dns-nodes").write_bytes(b"\x93nonsense")  # corrupt the member list
    replica.page.members_version += 1
    async with replica.workers(count=2) as (udp, port):
        pids = udp.pids
        with client_of(port) as client:
            for _ in range(100):
                client.send(QUERY)
                client.recv(2_000)
            client.send(b"junk")
            await eventually(lambda: replica.counted("ignored") == 1)
            hits = replica.counted("hits")
            misses = replica.counted("misses")
            assert (hits >= 90, hits + misses, replica.counted("failures")) == (True, 101, 0)
            await assert_every_worker_answers(port)
            replica.page.epoch += 1  # as when the store is replaced
            replica.page.note_changes(None)
            await assert_every_worker_answers(port)
            for timestamp_us in range(2, 30):
                replica.put(f"@ 30 A 192.0.2.{timestamp_us}", timestamp_us=timestamp_us)
                for _ in range(3):  # looked up, then cached
                    client.send(QUERY)
                    reply = dns.message.from_wire(client.recv(2_000))
                    assert lines(reply.answer) == [f"{KEY_NAME} 30 IN A 192.0.2.{timestamp_us}"]
        # An idle worker pins no pages for more than a second.
        await eventually(lambda: not reading(replica, pids))
        assert (len(pids), udp.pids, udp.restarts) == (2, pids, 0)
    assert not any(map(status_of, pids))
    socket_at(port).close()


async def test_killed_worker_releases_pages_and_is_restarted(replica):
    async with replica.workers(count=2, on_crash=replica.store.forget_dead_readers) as (udp, port):
        pids = udp.pids
        for pid in pids:
            while not reading(replica, [pid]):  # it has just answered
                replica.page.note_changes(None)
                assert (await exchange(port, QUERY)).answer
            os.kill(pid, signal.SIGKILL)
            await eventually(lambda pid=pid: pid not in udp.pids)
        await eventually(lambda: udp.restarts == 2)
        assert not reading(replica, pids)
        await assert_every_worker_answers(port)


async def test_bad_datagrams_do_not_harm_a_worker(replica):
    rng = random.Random(5)
    good = query_for(IROH, "TXT", use_edns=0)
    pages = []
    async with replica.workers() as (udp, port):
        (pid,) = udp.pids
        with client_of(port) as client:
            for number in range(10_000):
                data = bytearray(good if number % 4 else rng.randbytes(rng.randrange(1, 200)))
                for _ in range(rng.randrange(1, 4)):
                    data[rng.randrange(len(data))] = rng.randrange(256)
                client.send(data)
                if number % 100 == 99:  # before any queue overflows
                    assert (await exchange(port, QUERY)).answer
                    pages.append(int(status_of(pid)[21]))  # resident
        assert (udp.pids, udp.restarts) == ([pid], 0)
        os.kill(pid, signal.SIGKILL)  # only this ends it
        await eventually(lambda: udp.restarts == 1)
    assert pages[-1] - pages[24] < 16 * 1_048_576 // os.sysconf("SC_PAGE_SIZE")


async def test_a_worker_limits_the_rate_and_counts(replica):
    slips = 0
    async with replica.workers(rrl={"rate": 20, "slip": 1, "exempt": ()}) as (_, port):
        for _ in range(300):
            slips += bool((await exchange(port, QUERY)).flags & TC)
    assert 3 <= slips == replica.counted("slipped")


@pytest.mark.parametrize(("host", "others"), [("0.0.0.0", "127.0.0.1"), ("::", "::1")])
async def test_reply_comes_from_the_queried_address(replica, host, others):
    async with replica.workers(host) as (_, of_worker), in_process(replica.context(), host) as of_node:
        for port in (of_worker, of_node):
            for asked in (others, "127.0.0.7") * 2:
                assert (await exchange(port, QUERY, host=asked)).answer


PARENT = """
import json, os, socket, subprocess, sys
_, pair = ends = socket.socketpair(type=socket.SOCK_DGRAM)
options = json.loads(sys.argv[1]) | {"parent_pid": os.getpid(), "forward_descriptor": pair.fileno()}
worker = [sys.executable, "-m", "aspen.nameserver.worker", json.dumps(options)]
descriptors = [*options["descriptors"], options["status_descriptor"], pair.fileno()]
print(subprocess.Popen(worker, pass_fds=descriptors).pid, flush=True)
sys.stdin.read()
"""


async def test_worker_exits_with_its_parent(replica):
    sock = socket_at(0)
    command = [sys.executable, "-c", PARENT, replica.worker_options(sock.fileno())]
    pipes = {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.PIPE,
        "pass_fds": [sock.fileno(), replica.page.descriptor],
    }
    with sock, subprocess.Popen(command, **pipes) as parent:  # noqa: ASYNC220
        pid = int(parent.stdout.readline())
        assert (await exchange(sock.getsockname()[1], QUERY)).answer
        parent.kill()
    await eventually(lambda: status_of(pid)[:1] in ([], ["Z"]))


def test_worker_exits_with_its_parent_during_import(tmp_path):
    blocking = 'import signal\nsignal.alarm(60)\nprint("importing", flush=True)\nsignal.pause()'
    (tmp_path / "structlog.py").write_text(blocking)
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"}
    start = "import subprocess, sys; subprocess.run([sys.executable, '-m', 'aspen.nameserver.worker'])"
    with subprocess.Popen([sys.executable, "-c", start], env=environment, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"importing\n"
        parent.kill()
        parent.communicate(timeout=SECONDS)  # until the worker, too, has closed its output


@pytest.mark.parametrize(("modules", "heavy"), HEAVY.items())
def test_early_start_avoids_heavy_imports(modules, heavy):
    script = f"import sys, {modules}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not set(loaded) & set(heavy.split())
