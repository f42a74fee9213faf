"""A node's pkarr settings and the address it publishes. See pkarr/test_relay_rules.py for DHT behaviour."""

import socket

import pytest

from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.config.sections import PkarrConfig
from aspen.config.sources import load_config
from aspen.errors import ConfigError
from tests.support.pkarr.small_dht import advertised_and_published
from tests.support.state.signed_packets import ALICE


def test_advertises_the_bound_address_or_a_source_address_for_wildcards(monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", lambda probe, _: probe.bind(("127.0.0.7", 0)))
    assert advertised_and_published("node.example") == (["node.example"], [])  # host names are not published
    for host in ("192.0.2.1", "2001:db8::1"):
        assert advertised_and_published(host) == ([host], [host])
    for wildcard in ("0.0.0.0", "::"):
        assert advertised_and_published(wildcard) == (["127.0.0.7"], ["127.0.0.7"])


def test_settings_come_from_toml_and_environment(tmp_path):
    file = tmp_path / "aspen.toml"
    section = f'retention_secs = 60\nstrict_ttl = true\nputs_per_address = 3\ndenied_keys = ["{ALICE.z32}"]'
    file.write_text(f'trusted_proxies = ["10.0.0.0/8"]\n[pkarr]\n{section}')
    environment = {"ASPEN_PKARR_PUTS_PER_ADDRESS_BURST": "7", "ASPEN_PKARR_GETS_PER_ADDRESS": "0.5"}
    config = load_config(config_file=file, environment=environment, flags={}).config
    from_file = {"retention_secs": 60, "strict_ttl": True, "puts_per_address": 3, "denied_keys": [ALICE.z32]}
    assert config.pkarr == PkarrConfig(**from_file, puts_per_address_burst=7, gets_per_address=0.5)
    assert (config.pkarr.gets_per_address_burst, config.trusted_proxies) == (500, ["10.0.0.0/8"])


def test_invalid_settings_are_reported(tmp_path):
    config = ClusterBootstrapConfig(node_id=1, cookie="a-cookie-of-this-test", data_dir=tmp_path / "n")
    config.validate()
    for name, value, named in (
        ("pkarr", PkarrConfig(denied_keys=["nobody"]), "pkarr.denied_keys: 'nobody'"),
        ("pkarr", PkarrConfig(allowed_keys=[ALICE.z32.upper()]), "pkarr.allowed_keys"),
        ("pkarr", PkarrConfig(retention_secs=0), "pkarr.retention_secs"),
        ("pkarr", PkarrConfig(puts_per_key=-1), "pkarr.puts_per_key"),
        ("trusted_proxies", ["10.0.0.1/8"], "trusted_proxies"),
        ("iroh", IrohConfig(pkarr_relay_url="dns.iroh.link"), "pkarr_relay_url"),
        ("iroh", IrohConfig(pkarr_relay_urls=["https://a.example", "ftp://b.example"]), "ftp://b.example"),
        ("iroh", IrohConfig(enable_pkarr=True, pkarr_republish_delay_secs=0), "pkarr_republish_delay_secs"),
        ("dns_server", DnsServerConfig(dht_bootstrap_nodes=["router"]), "dht_bootstrap_nodes"),
    ):
        with pytest.raises(ConfigError, match=named):
            config.replace(**{name: value}).validate()


def test_dht_publishing_defaults_to_the_nodes_own_setting():
    def publishes(asked: bool | None, **iroh: bool) -> bool:
        dns = DnsServerConfig(enable_dht_publish=asked)
        return ClusterBootstrapConfig(dns_server=dns, iroh=IrohConfig(**iroh)).publishes_to_dht

    assert not publishes(None)
    assert publishes(None, enable_pkarr=True)
    assert not publishes(None, enable_pkarr=True, enable_pkarr_dht=False)
    assert publishes(True)
    assert not publishes(False, enable_pkarr=True)
