"""Re-exports the end-to-end test helpers that the benchmarks use to run Aspen nodes."""

from __future__ import annotations

from tests.support.e2e.clients import HOST, Published, dns_query, http_request, now_us, sign, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, running, started
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import end_with_parent
from tests.support.e2e.status_page import status_page_of
from tests.support.waiting import wait_until

__all__ = [
    "HOST",
    "Cluster",
    "NodeProcess",
    "Published",
    "dns_query",
    "end_with_parent",
    "free_port",
    "http_request",
    "now_us",
    "running",
    "sign",
    "started",
    "status_page_of",
    "texts",
    "wait_until",
]
