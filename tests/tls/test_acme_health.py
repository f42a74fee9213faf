"""What a real node reports about its ACME certificate, in its health and its metrics."""

import socket

import aiohttp
import msgspec
import pytest

from aspen.config import HttpsConfig
from aspen.state.settings import SettingPut
from tests.support.real_node import real_node, url_of
from tests.support.tls.acme_cluster import CERTIFICATE, Cluster, make_bundle
from tests.support.waiting import eventually


@pytest.fixture
def absent_ca(monkeypatch):
    """The URL of a CA that refuses connections."""
    monkeypatch.setattr("aspen.tls.acme.AcmeRenewalTask.interval_ms", 20)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        yield f"https://127.0.0.1:{closed_port.getsockname()[1]}/directory"


def node_for(folder, ca_url: str, *domains: str):
    ports = {"port": 0, "dot_port": 0, "doq_port": 0}
    https = HttpsConfig(cert_mode="acme", domains=list(domains), acme_directory=ca_url, **ports)
    return real_node(folder, dns={"https_config": https})


def certificate_check(node):
    return next(check for check in node.health.health().checks if check.name == "certificate")


async def test_failed_order_shows_in_health_and_metrics(tmp_path, absent_ca):
    async with node_for(tmp_path, absent_ca, "a.example") as node:
        await eventually(lambda: "order failed" in certificate_check(node).reason)
        assert certificate_check(node).status == "degraded"
        assert "self-signed" in certificate_check(node).reason
        async with aiohttp.request("GET", f"{url_of(node)}/metrics") as response:
            lines = (await response.text()).splitlines()
    for name in ("orders_total", "order_failures_total", "last_order_failed", "uncovered_names"):
        assert f"aspen_acme_{name} 1.0" in lines


async def test_uncovered_name_degrades_health(tmp_path, absent_ca):
    bundle = make_bundle("a.example")
    stored = msgspec.msgpack.encode((absent_ca, bundle.chain_pem, bundle.key_pem))
    async with node_for(tmp_path, absent_ca, "a.example", "b.example") as node:
        await node.proposer.propose(SettingPut(CERTIFICATE, Cluster().seal(CERTIFICATE, stored)))
        node.certificates.refresh()
        assert "doesn't cover b.example" in certificate_check(node).reason
