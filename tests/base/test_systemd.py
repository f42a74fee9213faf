"""Tests the protocol between a node and its service manager.

These tests simulate systemd. The tests in tests/packaging boot a real one.
"""

import ctypes
import fcntl
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path
from socket import SOCK_DGRAM, SOCK_STREAM

import dns.message
import dns.query
import pytest

from aspen.base.systemd import ActivatedSockets, ServiceManager, passed_descriptors, watchdog_ms
from aspen.errors import ConfigError
from tests.support.e2e.clients import http_request, sign
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import children, command_line
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

AS_THE_MANAGER = """
import os, sys
for at, descriptor in enumerate(sys.argv[1].split(",")):
    os.dup2(int(descriptor), 3 + at)
os.environ["LISTEN_PID"] = str(os.getpid())
os.execv(sys.argv[2], sys.argv[2:])
"""
"""A launcher that moves the sockets to descriptors 3, 4, …, sets LISTEN_PID and executes the node."""


@pytest.fixture
def bound(request):
    """Return a function that binds a loopback socket, with a descriptor above those that systemd uses."""

    def make(kind: socket.SocketKind, port: int = 0, host: str = "127.0.0.1") -> socket.socket:
        with socket.socket(type=kind) as low:
            sock = socket.socket(fileno=fcntl.fcntl(low, fcntl.F_DUPFD, 50))
        request.addfinalizer(sock.close)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        sock.bind((host, port))
        if kind == SOCK_STREAM:
            sock.listen()
        return sock

    return make


def test_passed_descriptors_are_named_and_bound_to_a_pid():
    """See sd_listen_fds(3)."""
    listening = {"LISTEN_PID": "42", "LISTEN_FDS": "2", "LISTEN_FDNAMES": "dns:http"}
    assert passed_descriptors(listening, 42) == [(3, "dns"), (4, "http")]
    assert passed_descriptors(listening, 43) == passed_descriptors({}, 43) == []
    for name, invalid in (("FDS", "two"), ("FDS", "3"), ("FDNAMES", ""), ("FDNAMES", "dns")):
        with pytest.raises(ConfigError):
            passed_descriptors(listening | {f"LISTEN_{name}": invalid}, 42)


def test_watchdog_variables_are_not_inherited():
    """See sd_watchdog_enabled(3)."""
    watched = {"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "42"}
    assert watchdog_ms(watched, 42) == 3_000
    assert watchdog_ms(watched, 43) is watchdog_ms({"WATCHDOG_USEC": "0"}, 42) is watchdog_ms({}, 42) is None
    environment = {"WATCHDOG_USEC": "3000000", "NOTIFY_SOCKET": "/nowhere", "HOME": "/"}
    manager = ServiceManager.from_environment(environment, 42)
    assert (environment, manager.is_connected, manager.watchdog_ms) == ({"HOME": "/"}, True, 3_000)
    manager.notify_ready()  # a missing notification socket is harmless


def test_sockets_are_selected_by_name_and_type(bound):
    udp = bound(SOCK_DGRAM)
    tcp = bound(SOCK_STREAM)
    doq = bound(SOCK_DGRAM)
    inherited = ActivatedSockets([("dns", udp), ("dns", tcp), ("doq", doq)])
    assert (inherited.udp_count("dns"), inherited.addresses("dns")) == (1, [tcp.getsockname()])
    assert (inherited.take_tcp("dns"), inherited.take_udp("dns")) == ([tcp], [udp])
    with pytest.raises(ConfigError, match="doq, which this node's settings don't enable"):
        inherited.check_all_taken()
    assert inherited.take_udp("doq") == [doq]
    inherited.check_all_taken()


def test_unusable_sockets_are_rejected(bound):
    for name, kinds, says in (
        ("aspen.socket", [SOCK_STREAM], "is one of dns, http, admin, https, dot, doq"),
        ("doq", [SOCK_STREAM], "wrong kind"),
        ("http", [SOCK_DGRAM], "wrong kind"),
        ("dns", [SOCK_DGRAM], "needs both"),
        ("dns", [SOCK_STREAM], "needs both"),
    ):
        with pytest.raises(ConfigError, match=says):
            ActivatedSockets((name, bound(kind)) for kind in kinds)


@pytest.fixture
def service(request, tmp_path):
    """Return a function that starts a node as a service manager would.

    That function returns the process and a function that waits for a notification.
    """

    def start(sockets: list[tuple[str, socket.socket]], *options: str):
        environment = os.environ | {
            "ASPEN_COOKIE": "5e1f0c3a-only-for-this-test",
            "NOTIFY_SOCKET": notify.getsockname(),
            "WATCHDOG_USEC": "900000",
            "LISTEN_FDS": str(len(sockets)),
            "LISTEN_FDNAMES": ":".join(name for name, _ in sockets),
        }
        node = "-m aspen.cli.main node run --node-id 1 --init --profile lan --host 127.0.0.1 --quic-port 0"
        node += f" --disable-mdns --data-dir {tmp_path}/data"
        descriptors = [sock.fileno() for _, sock in sockets]
        manager = [sys.executable, "-c", AS_THE_MANAGER, ",".join(map(str, descriptors)), sys.executable]
        process = subprocess.Popen([*manager, *node.split(), *options], env=environment, pass_fds=descriptors)
        request.addfinalizer(process.wait)
        request.addfinalizer(process.kill)
        return process, wait_notified

    def wait_notified(pattern: str) -> None:
        deadline = time.monotonic() + 60
        while not re.search(pattern, notify.recv(65_536).decode()):
            assert time.monotonic() < deadline, f"no notification matched {pattern}"

    with socket.socket(socket.AF_UNIX, SOCK_DGRAM) as notify:
        notify.bind(str(tmp_path / "notify"))
        notify.settimeout(60)
        yield start


@pytest.mark.slow
def test_socket_activation_and_status_notifications(service, bound):
    port = free_port()
    query = dns.message.make_query("version.bind", "TXT", "CH")
    early = bound(SOCK_DGRAM)
    http = bound(SOCK_STREAM, host="0.0.0.0")
    sockets = [("dns", bound(SOCK_DGRAM, port)), ("dns", bound(SOCK_STREAM, port)), ("http", http)]
    early.settimeout(60)
    early.sendto(query.to_wire(), ("127.0.0.1", port))  # queued before the node starts
    node, wait_notified = service(sockets, "--workers", "2", "--dns-port", "1", "--http-addr", "127.0.0.1:1")
    wait_notified(r"EXTEND_TIMEOUT_USEC=\d+")
    wait_notified(r"^READY=1$")
    # After READY=1, every query must succeed without a retry. The two workers share one socket.
    for ask in [dns.query.udp] * 8 + [dns.query.tcp]:
        assert ask(query, "127.0.0.1", port=port, timeout=30).answer
    assert dns.message.from_wire(early.recv(4_096)).id == query.id
    # The socket's address overrides the setting, so this public listener has no admin routes.
    for path, status in (("/healthz", 200), ("/v1/cluster/status", 404)):
        assert http_request(http.getsockname()[1], "GET", path).status == status
    for _ in range(3):
        wait_notified(r"^WATCHDOG=1$")
    workers = children(node.pid)
    assert len(workers) == 2
    for worker in workers:
        os.kill(worker, signal.SIGSTOP)
    wait_notified(r"^STATUS=.*UDP workers .*respond")
    for worker in workers:
        os.kill(worker, signal.SIGCONT)
    # Sent only once, so wait for it first.
    wait_notified(r"^STATUS=node 1, leader, leader is node 1, term \d+, applied \d+")
    wait_notified(r"^WATCHDOG=1$")
    node.send_signal(signal.SIGHUP)
    wait_notified(r"^RELOADING=1\nMONOTONIC_USEC=\d+$")
    wait_notified(r"^READY=1$")
    node.terminate()
    wait_notified(r"^STOPPING=1$")
    assert node.wait(60) == 0


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "1"])
def test_node_asks_for_time_to_scan_a_large_store(service, bound, tmp_path, workers):
    def run_until(*notifications: str) -> None:
        port = free_port()
        sockets = [("dns", bound(SOCK_DGRAM, port)), ("dns", bound(SOCK_STREAM, port))]
        node, wait_notified = service([*sockets, ("http", bound(SOCK_STREAM))], "--workers", workers)
        for pattern in notifications:
            wait_notified(pattern)
        node.terminate()
        assert node.wait(60) == 0

    run_until(r"^READY=1$")
    [data_file] = tmp_path.glob("data/state-*/data.mdb")
    os.truncate(data_file, 300 * 2**20)
    run_until(r"^EXTEND_TIMEOUT_USEC=300000000$", r"^READY=1$")


@pytest.mark.nightly
@pytest.mark.slow
def test_socket_activation_with_several_addresses(service, bound):
    port = free_port()
    hosts = ("127.0.0.1", "127.0.0.2")
    sockets = [("dns", bound(kind, port, host)) for host in hosts for kind in (SOCK_DGRAM, SOCK_STREAM)]
    http = [bound(SOCK_STREAM), bound(SOCK_STREAM, host="0.0.0.0")]
    node, wait_notified = service([*sockets, *(("http", sock) for sock in http)], "--workers", "2")
    wait_notified(r"^READY=1$")
    query = dns.message.make_query("version.bind", "TXT", "CH")
    for host in hosts:
        for ask in (dns.query.udp, dns.query.tcp):
            assert ask(query, host, port=port, timeout=30).answer
    for sock in http:  # One public socket is enough to turn off the admin routes.
        for path, status in (("/healthz", 200), ("/v1/cluster/status", 404)):
            assert http_request(sock.getsockname()[1], "GET", path).status == status
    assert len(children(node.pid)) == 2
    node.terminate()
    assert node.wait(60) == 0


@pytest.mark.slow
def test_front_end_workers_share_an_activated_socket_and_end_with_the_node(service, bound, monkeypatch):
    monkeypatch.setenv("ASPEN_HTTP_WORKERS", "2")
    http = bound(SOCK_STREAM)
    port = http.getsockname()[1]
    node, wait_notified = service([("http", http)], "--workers", "0", "--dns-port", "0")
    wait_notified(r"^READY=1$")
    wait_until(lambda: b"\naspen_http_workers 2" in http_request(port, "GET", "/metrics").body)
    packet = sign("through=worker")
    wait_until(lambda: http_request(port, "PUT", packet.path, packet.payload).status == 204)
    workers = children(node.pid)
    assert len(workers) == 2
    descriptors = [path for pid in workers for path in Path(f"/proc/{pid}/fd").iterdir()]
    assert "data.mdb" not in {path.resolve().name for path in descriptors if path.is_file()}
    node.kill()
    wait_until(lambda: not any(map(command_line, workers)), "the workers have ended")


def test_socket_for_a_disabled_listener_is_a_configuration_error(service, bound, capfd):
    node, _ = service([("https", bound(SOCK_STREAM))], "--dns-port", "0", "--http-addr", "127.0.0.1:0")
    assert node.wait(60) == 2
    assert "https, which this node's settings don't enable" in "".join(capfd.readouterr())


WITHHELD = "watchdog_keepalive_withheld"


def drop_short_datagrams(sock: socket.socket, below_bytes: int) -> None:
    """Attach a socket filter (socket(7)). The length includes the UDP header of 8 bytes."""
    load_length = 0x80
    jump_if_at_least = 0x35
    accept_bytes = 0x06
    so_attach_filter = 26
    steps = [
        (load_length, 0, 0, 0),
        (jump_if_at_least, 0, 1, below_bytes),
        (accept_bytes, 0, 0, 0xFFFF),
        (accept_bytes, 0, 0, 0),
    ]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    sock.setsockopt(
        socket.SOL_SOCKET, so_attach_filter, struct.pack("HP", len(steps), ctypes.addressof(program))
    )


@pytest.mark.slow
def test_watchdog_follows_answers_when_probes_are_lost(service, bound, capfd):
    port = free_port()
    udp = bound(SOCK_DGRAM, port)
    sockets = [("dns", udp), ("dns", bound(SOCK_STREAM, port))]
    _, wait_notified = service(sockets, "--workers", "0", "--http-addr", "127.0.0.1:0")
    wait_notified(r"^READY=1$")
    drop_short_datagrams(udp, 64)  # drops the node's own probes, which query the root
    wait_until(lambda: WITHHELD in "".join(capfd.readouterr()), "a node that answers nothing is stalled")
    for _ in range(8):  # more than can be left over from before the stall
        dns.query.udp(dns.message.make_query("a" * 63, "A"), "127.0.0.1", 30, port)
        wait_notified(r"^WATCHDOG=1$")
