"""Three nodes with front-end workers run as a user who has 1,024 open files and no capabilities.

Root is exempt from several limits of the kernel, such as the one on descriptors in transit between processes.
"""

import os
import re
import resource
import selectors
import socket
import ssl
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, suppress
from http.client import HTTPResponse
from pathlib import Path

import pytest

from tests.packaging import unprivileged
from tests.packaging.unprivileged import OPEN_FILES
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings, started, wait_settled
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.processes import children
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

UID = 64_024
"""No other test has this user, because one of these exhausts a limit that all its processes share."""
WORKERS = 2
BURST = 1_500
"""More connections than a process may open, but fewer than the backlog holds."""
GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
HOLD_DESCRIPTORS_IN_TRANSIT = """
import errno, socket, sys

sender, receiver = socket.socketpair()
try:
    while True:
        socket.send_fds(sender, [b"x"], [0] * 100)
except OSError as error:
    print(errno.errorcode[error.errno], flush=True)
sys.stdin.read()
"""


def as_user(home: Path, *command: str) -> list[str]:
    return [sys.executable, unprivileged.__file__, f"--uid={UID}", f"--home={home}", *command]


def metric(node: NodeProcess, name: str) -> float:
    return float(re.search(rf"^{name} (\S+)", node.request("GET", "/metrics").body.decode(), re.MULTILINE)[1])


def has_workers(node: NodeProcess) -> bool:
    return metric(node, "aspen_http_workers") == WORKERS


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    if os.geteuid() != 0:
        pytest.skip("only root can run nodes as another user")
    cluster = Cluster(tmp_path_factory.mktemp("nodes"), 3, settings={"ASPEN_HTTP_WORKERS": str(WORKERS)})
    for node in cluster:
        https_settings(node, host=HOST)
        node.settings["ASPEN_DNS_SERVER_HOST"] = HOST
        node.command = as_user(node.data_dir, *node.command()).copy
    with started(cluster):
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    """Yield the cluster, and check afterwards that none of its processes has failed."""
    shared_cluster.restore()
    shared_cluster.wait_each(has_workers, "has its workers")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # The clients need more files than the nodes.
    yield shared_cluster
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    for node in shared_cluster:
        assert metric(node, "aspen_http_worker_failures_total") == 0
        assert not re.search(r'Traceback|"exception"', node.log())


def send_get(node: NodeProcess, stack: ExitStack) -> socket.socket:
    connection = stack.enter_context(socket.create_connection((HOST, node.http_port), timeout=60))
    connection.sendall(GET)
    return connection


def read_status(connection: socket.socket) -> int:
    with connection, HTTPResponse(connection) as response:
        response.begin()
        return response.status


def test_processes_have_no_privileges(cluster):
    for node in cluster:
        for pid in {node.pid, *children(node.pid)}:
            status = Path(f"/proc/{pid}/status").read_text()
            assert f"Uid:\t{UID}\t{UID}\t" in status
            assert re.search(r"CapPrm:\t0+\n", status)
            limits = Path(f"/proc/{pid}/limits").read_text()
            assert re.search(rf"Max open files +{OPEN_FILES} +{OPEN_FILES} ", limits)


def test_burst_waits_for_a_stalled_node(cluster):
    node = cluster.followers()[0]
    with ExitStack() as stack:
        with node.paused():
            connections = [send_get(node, stack) for _ in range(BURST)]
        assert Counter(map(read_status, connections)) == {200: BURST}


@pytest.mark.nightly
def test_burst_over_https_waits_for_a_stalled_node(cluster):
    """Clients connect one by one until the workers make one wait. They keep their connections to the end."""
    node = cluster.followers()[0]
    address = HOST, int(node.settings["ASPEN_DNS_SERVER_HTTPS_CONFIG_PORT"])
    context = ssl._create_unverified_context()
    connections = []
    with ExitStack() as stack:

        def send_over_tls(timeout_s: float) -> None:
            connection = context.wrap_socket(socket.create_connection(address, timeout_s))
            connections.append(stack.enter_context(connection))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.settimeout(60)
            connection.sendall(GET)

        with node.paused(), suppress(TimeoutError):
            while len(connections) < BURST:
                send_over_tls(timeout_s=1)
        assert len(connections) < OPEN_FILES
        while len(connections) < BURST:
            send_over_tls(timeout_s=60)
        assert Counter(map(read_status, connections)) == {200: BURST}


@pytest.mark.nightly
def test_client_waits_while_another_program_has_too_many_descriptors_in_transit(cluster, tmp_path):
    node = cluster.leader()
    command = as_user(tmp_path, sys.executable, "-c", HOLD_DESCRIPTORS_IN_TRANSIT)
    with ExitStack() as stack:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
            assert other.stdout.readline() == "ETOOMANYREFS\n"
            connection = send_get(node, stack)
            before_s = cpu_time_s(children(node.pid))
            with selectors.DefaultSelector() as selector:
                selector.register(connection, selectors.EVENT_READ)
                assert not selector.select(timeout=2)
            assert cpu_time_s(children(node.pid)) - before_s < 0.4, "a worker is in a busy loop"
        assert read_status(connection) == 200
    assert "front_end_channel_delayed" in node.log()


def cpu_time_s(pids: set[int]) -> float:
    ticks = 0
    for pid in pids:
        user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")


def test_restarted_node_catches_up(cluster):
    before, meanwhile = sign("before"), sign("meanwhile")
    node = cluster.leader()
    assert node.put(before).status == 204
    assert node.stop() == 0
    assert cluster.leader().put(meanwhile).status == 204
    cluster.restore()
    wait_until(lambda: has_workers(node))
    assert node.resolves(before)
    assert node.resolves(meanwhile)


def test_backup_can_be_restored(cluster, tmp_path):
    leader = cluster.leader()
    assert leader.put(packet := sign("saved")).status == 204
    backup = str(tmp_path / "backup")
    restored = NodeProcess(1, tmp_path / "restored")
    restored.command = as_user(tmp_path, *restored.command()).copy
    for arguments in (
        ["backup", backup, "--addr", leader.addr],
        ["restore", backup, "--data-dir", str(restored.data_dir), "--node-id", "1"],
    ):
        subprocess.run(as_user(tmp_path, *ASPEN, "cluster", *arguments), check=True)
    with restored:
        wait_settled(restored)
        assert restored.resolves(packet)
