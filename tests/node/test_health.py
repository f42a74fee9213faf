"""Tests the health endpoints and watchdog notifications of a real node under real faults."""

import select
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dns.query
import dns.update
import pytest

from tests.support.e2e.clients import HOST
from tests.support.e2e.cluster import running
from tests.support.e2e.forked import run_aspen, with_limits
from tests.support.waiting import OUTLASTS_STALL_MS, wait_until

pytestmark = pytest.mark.slow

ZONE = "updates.example."
RECORDS = 3_900
"""The number of A records to add to one name. They nearly fill a DNS message."""


@pytest.mark.nightly
def test_stuck_worker_fails_the_liveness_probe(tmp_path):
    with running(tmp_path, 1, enter=with_limits(DNS_WORKER_STUCK_MS=OUTLASTS_STALL_MS)) as (node,):
        wait_until(lambda: node.probe("/healthz").status == 200, "the liveness probe passes")
        with node.paused(*node.workers_alive()):
            wait_until(lambda: node.probe("/healthz").status == 503, "the liveness probe fails")
            answer = node.request("GET", "/health")
            assert answer.status == node.request("GET", "/readyz?for=dns").status == 503
            assert "not responding: 0 (of 1)" in answer.json["reason"]
            result = run_aspen("health", "--addr", node.addr)
            assert result.returncode == 1
            assert "not responding" in result.stdout
        wait_until(lambda: node.probe("/healthz").status == 200, "the liveness probe passes again")


def fill(node, name):
    """Add `RECORDS` records to a name in one UPDATE (RFC 2136), retrying if a busy node returns SERVFAIL."""
    message = dns.update.UpdateMessage(ZONE)
    for number in range(RECORDS):
        message.add(name, 300, "A", f"10.0.{number >> 8}.{number & 255}")
    wait_until(lambda: not dns.query.tcp(message, HOST, 30, node.dns_port).rcode(), f"{name} is there", 60)


@pytest.mark.nightly
def test_concurrent_large_updates_do_not_starve_the_watchdog(tmp_path):
    settings = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "3000000"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(settings["NOTIFY_SOCKET"])
        manager.settimeout(60)
        with running(tmp_path, 1, settings=settings) as (node,):
            wait_until(lambda: b"READY=1" in manager.recv(65_536).splitlines(), "the node is ready")
            new = {"name": ZONE, "nameservers": ["ns1"], "settings": {"update_acl": [f"{HOST}/32"]}}
            assert node.request("POST", "/v1/zones", new).status == 201
            names = [f"full{number}" for number in range(7)]
            with ThreadPoolExecutor(len(names)) as pool:
                list(pool.map(partial(fill, node), names))
            while select.select([manager], [], [], 0)[0]:
                manager.recv(65_536)
            wait_until(
                lambda: b"WATCHDOG=1" in manager.recv(65_536).splitlines(), "a new watchdog keepalive arrives"
            )
            for name in names:
                assert len(node.dig(f"{name}.{ZONE}", "A", tcp=True).answer[0]) == RECORDS


def test_one_stuck_worker_stops_the_watchdog(tmp_path):
    settings = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "900000"}
    impatient = with_limits(DNS_WORKER_STUCK_MS=2_000)
    with running(tmp_path, 1, settings=settings, workers=2, enter=impatient) as (node,):
        wait_until(lambda: "service_ready" in node.log(), "the node is ready")
        with node.paused(min(node.workers_alive())):
            wait_until(
                lambda: "UDP workers that don't respond" in node.log(), "the watchdog keepalive is withheld"
            )
