"""Tests the query log and the per-zone metrics of a running node, over UDP and TCP."""

import json

import pytest

from tests.support.e2e.clients import dns_query
from tests.support.e2e.cluster import running
from tests.support.waiting import wait_until


@pytest.mark.parametrize("workers", [0, 1])
def test_queries_are_logged_and_counted_by_zone(tmp_path, workers):
    settings = {"ASPEN_DNS_SERVER_QUERY_LOG": "queries.jsonl", "ASPEN_DNS_SERVER_QUERY_LOG_EVERY": "2"}
    with running(tmp_path, 1, settings=settings, workers=workers) as (node,):
        file = node.data_dir / "queries.jsonl"
        for _ in range(10):
            dns_query(node.dns_port, "aspen.local", "SOA")
            dns_query(node.dns_port, "nothing.aspen.local", "A", tcp=True)
        wait_until(
            lambda: file.exists() and len(file.read_text().splitlines()) == 10, "ten queries are logged", 30
        )
        lines = [json.loads(line) for line in file.read_text().splitlines()]
        logged = {(line["transport"], line["name"], line["type"], line["rcode"]) for line in lines}
        by_udp = ("udp", "aspen.local.", "SOA", "NOERROR")
        assert logged == {by_udp, ("tcp", "nothing.aspen.local.", "A", "NXDOMAIN")}
        assert {line["client"] for line in lines} == {"127.0.0.1"}
        metrics = node.request("GET", "/metrics").body.decode()
        assert 'aspen_dns_zone_queries_total{zone="aspen.local."} 20.0' in metrics
