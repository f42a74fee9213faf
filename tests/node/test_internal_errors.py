"""Repeated internal errors degrade health, in whichever of a node's processes they occur."""

import asyncio
import socket
import ssl
from contextlib import suppress

import aiohttp
import dns.rcode
import lmdb
import pytest

from aspen.base import limits
from aspen.state.settings import LmdbSettings
from tests.support.e2e.cluster import HOST, NodeProcess, https_settings, wait_settled
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.thorough

BROKEN_LISTING = "aspen.http.server.response_budget.ResponseBudget.try_acquire"
BREAK_WORKERS = """
import ssl
from aspen.dns.cache import responder
del ssl.SSLContext.wrap_bio, responder.answer_request
"""
"""A `sitecustomize` module. The node process is forked, so only its workers import this."""


async def get(node, path):
    async with aiohttp.request("GET", url_of(node) + path) as response:
        return response.status, await response.json(content_type=None)


async def health(node):
    _, report = await get(node, "/health")
    return report["status"], {check["name"]: check["reason"] for check in report["checks"]}["internal_errors"]


async def test_repeated_errors_degrade_health_until_they_stop(turn_clock, tmp_path, monkeypatch):
    monkeypatch.delattr(BROKEN_LISTING)
    async with real_node(tmp_path, dns={"workers": 0}) as node:
        for _ in range(limits.INTERNAL_ERRORS_DEGRADED):
            assert await health(node) == ("healthy", "")
            assert (await get(node, "/v1/zones"))[0] == 500
        reason = "this node has had repeated internal errors: "
        reason += "in the last 5 minutes, its log has `request_failed`"
        assert await health(node) == ("degraded", reason)
        assert node.health.health().ready

        turn_clock(limits.INTERNAL_ERRORS_WINDOW_MS / 1_000)
        assert (await health(node))[1] == ""


async def test_errors_of_clients_and_of_earlier_nodes_do_not_count(tmp_path, monkeypatch):
    monkeypatch.delattr(BROKEN_LISTING)
    for path, status, expected in (("/v1/zones", 500, "degraded"), ("/v1/zones/no.example", 404, "healthy")):
        async with real_node(tmp_path) as node:
            for _ in range(limits.INTERNAL_ERRORS_DEGRADED):
                assert (await get(node, path))[0] == status
            assert (await health(node))[0] == expected


def is_staleness_loop():
    with suppress(RuntimeError):  # Other threads have no event loop.
        task = asyncio.current_task()
        return task is not None and task.get_name() == "staleness"
    return False


async def test_background_loop_outlives_an_unreadable_store(tmp_path, monkeypatch):
    read_settings = LmdbSettings.under
    reads = []

    def fail_at_first(settings, *arguments, **options):
        if is_staleness_loop():
            reads.append(arguments)
            if len(reads) <= limits.INTERNAL_ERRORS_DEGRADED:
                raise lmdb.CorruptedError("MDB_CORRUPTED")
        return read_settings(settings, *arguments, **options)

    async with real_node(tmp_path, dns={"workers": 0}) as node:
        monkeypatch.setattr(LmdbSettings, "under", fail_at_first)
        await eventually(lambda: len(reads) > limits.INTERNAL_ERRORS_DEGRADED)
        assert "`background_task_failed`" in (await health(node))[1]


@pytest.fixture
def broken_workers(tmp_path):
    """A node whose workers can neither answer a UDP query nor start a TLS handshake."""
    (tmp_path / "sitecustomize.py").write_text(BREAK_WORKERS)
    node = NodeProcess(1, tmp_path / "node")
    node.init = True
    node.settings |= {"PYTHONPATH": str(tmp_path), "ASPEN_HTTP_WORKERS": "1"}
    https_port = int(https_settings(node, domains="localhost")["port"])
    with node:
        wait_settled(node)
        yield node, https_port


def internal_errors(node: NodeProcess) -> str:
    checks = node.request("GET", "/health").json["checks"]
    return next(check["reason"] for check in checks if check["name"] == "internal_errors")


@pytest.mark.source
def test_errors_in_a_udp_worker_count(broken_workers):
    node, _ = broken_workers

    def after_a_query() -> str:
        assert node.dig("example.com").rcode() == dns.rcode.SERVFAIL
        return internal_errors(node)

    assert wait_until(after_a_query).endswith("`replica_unreadable`")


@pytest.mark.source
def test_errors_in_a_front_end_worker_count(broken_workers):
    node, https_port = broken_workers
    context = ssl.create_default_context()

    def after_a_handshake() -> str:
        with socket.create_connection((HOST, https_port)) as tcp, suppress(OSError):
            context.wrap_socket(tcp, server_hostname="localhost").close()
        return internal_errors(node)

    assert wait_until(after_a_handshake).endswith("`tls_handshake_failed`")
