"""What a real node reports about its ACME certificate, in its health and its metrics."""

import asyncio
import socket

import aiohttp
import msgspec
import pytest
from structlog.testing import capture_logs

from aspen.config import HttpsConfig
from aspen.state.settings import SettingPut
from tests.support.cli.runner import aspen
from tests.support.real_node import real_node, url_of
from tests.support.tls.acme_cluster import CERTIFICATE, Cluster, make_bundle
from tests.support.waiting import eventually


@pytest.fixture
def absent_ca(monkeypatch):
    """The URL of a CA that refuses connections."""
    monkeypatch.setattr("aspen.transport.tls.acme.AcmeRenewalTask.interval_ms", 20)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        yield f"https://127.0.0.1:{closed_port.getsockname()[1]}/directory"


def node_for(folder, ca_url: str, *domains: str, origins=(), **settings):
    ports = {"port": 0, "dot_port": 0, "doq_port": 0}
    https = HttpsConfig(cert_mode="acme", domains=list(domains), acme_directory=ca_url, **ports, **settings)
    return real_node(
        folder, dns={"https_config": https, "origins": list(origins), "resolvers": ["127.0.0.1:1"]}
    )


def certificate_check(node):
    return next(check for check in node.health.health().checks if check.name == "certificate")


async def test_failed_order_shows_in_health_and_metrics(tmp_path, absent_ca):
    async with node_for(tmp_path, absent_ca, "a.example", origins=["."]) as node:
        await eventually(lambda: "order failed" in certificate_check(node).reason)
        assert certificate_check(node).status == "degraded"
        assert "self-signed" in certificate_check(node).reason
        assert certificate_check(node).result().codes == ("acme_failing",)
        async with aiohttp.request("GET", f"{url_of(node)}/metrics") as response:
            lines = (await response.text()).splitlines()
    for name in ("orders_total", "order_failures_total", "last_order_failed", "uncovered_names"):
        assert f"aspen_acme_{name} 1.0" in lines


async def test_nothing_is_failing_while_the_leader_looks_at_the_names(tmp_path, absent_ca, monkeypatch):
    monkeypatch.setattr("aspen.node.acme.NameInspector.addresses", lambda *_: asyncio.Event().wait())
    async with node_for(tmp_path, absent_ca, "a.example") as node:
        assert certificate_check(node).result().codes == ("certificate_pending",)


async def test_uncovered_name_degrades_health(tmp_path, absent_ca):
    bundle = make_bundle("a.example")
    stored = msgspec.msgpack.encode((absent_ca, bundle.chain_pem, bundle.key_pem))
    async with node_for(tmp_path, absent_ca, "a.example", "b.example") as node:
        await node.proposer.propose(SettingPut(CERTIFICATE, Cluster().seal(CERTIFICATE, stored)))
        node.certificates.refresh()
        assert "doesn't cover b.example" in certificate_check(node).reason


@pytest.mark.parametrize("challenge", ["tls-alpn-01", "dns-01"])
async def test_order_waits_for_the_zone(tmp_path, absent_ca, challenge):
    zone_file = tmp_path / "zone"
    zone_file.write_text("@ 60 SOA @ admin 1 7200 900 604800 60\n@ 60 NS www\nwww 60 A 192.0.2.1\n")
    settings = {"origins": ["a.example"], "acme_challenge": challenge}
    with capture_logs() as logs:
        async with node_for(tmp_path / "node", absent_ca, "www.a.example", **settings) as node:
            await eventually(lambda: any(line["event"] == "acme_order_postponed" for line in logs))
            assert not any(line["event"] == "acme_order_started" for line in logs)
            await asyncio.to_thread(aspen, "zone", "import", "a.example", zone_file, "--addr", url_of(node))
            await eventually(lambda: "order failed" in certificate_check(node).reason)


async def test_certificate_file_is_used_until_one_is_issued(tmp_path, absent_ca):
    old, issued = make_bundle("a.example"), make_bundle("a.example")
    file = tmp_path / "old.pem"
    file.write_bytes(old.key_pem + old.chain_pem)
    files = {"cert_file": str(file), "key_file": str(file)}
    stored = msgspec.msgpack.encode((absent_ca, issued.chain_pem, issued.key_pem))
    async with node_for(tmp_path / "node", absent_ca, "a.example", **files) as node:
        assert node.certificates.bundle.chain == old.chain
        assert "read from cert_file until" in certificate_check(node).reason
        await node.proposer.propose(SettingPut(CERTIFICATE, Cluster().seal(CERTIFICATE, stored)))
        node.certificates.refresh()
        assert node.certificates.bundle.chain == issued.chain
