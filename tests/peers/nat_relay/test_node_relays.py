"""A node selects NAT relays from its settings and from its peers' announcements."""

import pytest

from aspen.config import ClusterBootstrapConfig, IrohConfig
from aspen.errors import ConfigError
from tests.support.nat_relay.peers import COOKIE, relays_of

CONFIGURED = "https://given.example"


def config(tmp_path, iroh) -> ClusterBootstrapConfig:
    return ClusterBootstrapConfig(node_id=1, cookie=COOKIE, data_dir=tmp_path / "n", iroh=IrohConfig(**iroh))


@pytest.mark.parametrize(
    ("iroh", "hosts"),
    [
        ({"relay_url": CONFIGURED, "relay_urls": ["https://z.example"]}, ["given", "z", "a", "b"]),
        ({}, ["a", "b"]),  # There is no built-in relay.
        ({"relay_url": CONFIGURED, "relay_mode": "custom"}, ["given"]),
        ({"relay_url": CONFIGURED, "relay_mode": "disabled"}, []),
    ],
)
async def test_configured_relays_precede_sorted_announced_relays(tmp_path, iroh, hosts):
    announced = ("https://b.example", None, "wss://a.example/relay", "https://a.example", "not a URL")
    dialled, peer_relays = await relays_of(config(tmp_path, iroh), announced)
    assert dialled == [f"{host}.example" for host in hosts]
    assert peer_relays == ["wss://b.example/relay", None, *["wss://a.example/relay"] * 2, None, None]


@pytest.mark.parametrize(
    ("iroh", "message"),
    [
        ({"relay_url": "relay.example.com"}, "iroh.relay_url: 'relay.example.com' is not a relay URL"),
        ({"relay_urls": ["https://a?b"]}, "iroh.relay_urls: 'https://a?b' is not a relay URL"),
        (
            {"relay_urls": [f"https://{i}.example" for i in range(5)]},
            "at most 4 relays are allowed, but got 5",
        ),
        ({"relay_mode": "custom"}, "iroh.relay_urls is empty"),
        ({"relay_server_url": CONFIGURED}, "iroh.relay_server is off"),
    ],
)
def test_invalid_relay_settings_are_rejected(iroh, message, tmp_path):
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, iroh).validate()
    assert message in str(caught.value)


def test_ineffective_relay_settings_cause_warnings(tmp_path):
    unused = config(tmp_path, {"relay_mode": "disabled", "relay_url": CONFIGURED})
    assert "the configured relays are not used" in str(unused.validate())
    assert "the relay is not announced" in str(config(tmp_path, {"relay_server": True}).validate())
