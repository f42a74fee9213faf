"""What DNS workers and front-end workers have in common: they name their node, and never outlive it."""

import json
import os
import signal
import socket
from contextlib import closing
from pathlib import Path

import pytest

from aspen.state.store.status_page import HEARTBEAT_COUNTER
from tests.support.e2e.cluster import COOKIE, environment_without_aspen
from tests.support.e2e.forked import ForkedAspen
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import children, dns_workers, session_members
from tests.support.e2e.status_page import status_page_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def test_workers_name_their_node_and_die_with_it_even_if_stopped(tmp_path):
    log = tmp_path / "log"
    log.touch()
    port, dns_port = free_port(), free_port()
    settings = {"ASPEN_CLUSTER_SECRET": COOKIE, "ASPEN_HTTP_WORKERS": "1", "ASPEN_PROXY_FROM": "127.0.0.1"}
    # The node has no ID when it starts its DNS worker. Its HTTP socket sees IPv4-mapped addresses.
    command = (
        f"node run --init --data-dir {tmp_path / 'data'} --host 127.0.0.1 --dns-port {dns_port} "
        f"--quic-port 0 --http-addr [::ffff:127.0.0.1]:{port} --disable-mdns"
    )
    environment = environment_without_aspen() | settings
    node = ForkedAspen(command.split(), environment, stdout=log, stderr=log, start_new_session=True)

    def logged(event: str, index: int = 0) -> dict:
        def find() -> list[str]:
            return [line for line in log.read_text().splitlines() if f'"{event}"' in line][index:]

        return json.loads(wait_until(find, f"the node has logged {event}", timeout_s=60)[0])

    try:
        assert logged("node_started")["node"] == logged("put_workers_ready")["node"] == 1
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"GET / HTTP/1.1\r\n\r\n")
            rejection = logged("proxy_header_rejected")
        assert (rejection["node"], rejection["proxy"]) == (1, "127.0.0.1")

        with closing(status_page_of(node.pid)) as page:
            beats = page.worker(0).get(HEARTBEAT_COUNTER)
            wait_until(lambda: page.worker(0).get(HEARTBEAT_COUNTER) > beats + 1, "the DNS worker has the ID")
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.sendto(bytes(32), ("127.0.0.1", dns_port))
        assert logged("proxy_header_rejected", 1)["node"] == 1

        workers = children(node.pid)
        assert (len(workers), len(dns_workers(node.pid))) == (2, 1)
        for pid in workers:
            os.kill(pid, signal.SIGSTOP)
        statuses = [Path(f"/proc/{pid}/status") for pid in workers]
        wait_until(
            lambda: all("(stopped)" in file.read_text() for file in statuses), "the workers have stopped"
        )
        node.kill()
        wait_until(lambda: not session_members(node.pid), "the workers have ended")
    finally:
        for pid in session_members(node.pid):
            os.kill(pid, signal.SIGKILL)
        node.wait(60)
