"""Which relays a node uses, by its settings and by what others announce."""

import pytest

from aspen.config import ClusterBootstrapConfig, IrohConfig
from aspen.errors import ConfigError
from tests.support.nat_relay.peers import COOKIE, relays_of

GIVEN = "https://given.example"


def config(tmp_path, iroh) -> ClusterBootstrapConfig:
    return ClusterBootstrapConfig(node_id=1, cookie=COOKIE, data_dir=tmp_path / "n", iroh=IrohConfig(**iroh))


@pytest.mark.parametrize(
    ("iroh", "hosts"),
    [
        ({"relay_url": GIVEN, "relay_urls": ["https://z.example"]}, ["given", "z", "a", "b"]),
        ({}, ["a", "b"]),  # none is built in
        ({"relay_url": GIVEN, "relay_mode": "custom"}, ["given"]),
        ({"relay_url": GIVEN, "relay_mode": "disabled"}, []),
    ],
)
async def test_given_relays_come_before_those_announced_which_have_one_order(tmp_path, iroh, hosts):
    announced = ("https://b.example", None, "wss://a.example/relay", "https://a.example", "not a URL")
    dialled, looked_at = await relays_of(config(tmp_path, iroh), announced)
    assert dialled == [f"{host}.example" for host in hosts]
    assert looked_at == ["wss://b.example/relay", None, *["wss://a.example/relay"] * 2, None, None]


@pytest.mark.parametrize(
    ("iroh", "says"),
    [
        ({"relay_url": "relay.example.com"}, "iroh.relay_url: 'relay.example.com' is not a relay URL"),
        ({"relay_urls": ["https://a?b"]}, "iroh.relay_urls: 'https://a?b' is not a relay URL"),
        (
            {"relay_urls": [f"https://{i}.example" for i in range(5)]},
            "at most 4 relays are allowed, but got 5",
        ),
        ({"relay_mode": "custom"}, "iroh.relay_urls is empty"),
        ({"relay_server_url": GIVEN}, "iroh.relay_server is off"),
    ],
)
def test_what_cannot_be_is_said_before_a_node_starts(iroh, says, tmp_path):
    with pytest.raises(ConfigError) as caught:
        config(tmp_path, iroh).validate()
    assert says in str(caught.value)


def test_what_is_probably_a_mistake_is_warned_of(tmp_path):
    unused = config(tmp_path, {"relay_mode": "disabled", "relay_url": GIVEN})
    assert "the configured relays are not used" in str(unused.validate())
    assert "the relay is not announced" in str(config(tmp_path, {"relay_server": True}).validate())
