"""The section `[pkarr]`: from every source into the parts of the relay."""

import pytest

from aspen.config import ClusterBootstrapConfig
from aspen.config.sections import PkarrConfig
from aspen.config.sources import load_config
from aspen.errors import ConfigError
from aspen.identity import Identity
from aspen.node.pkarr import _publish_rules, packet_life
from aspen.ratelimit import Rate
from aspen.state.packets.table import PacketLife

ALICE = Identity.from_seed(b"a" * 32)


def test_settings_come_from_toml_and_environment_and_reach_the_relay(tmp_path):
    file = tmp_path / "aspen.toml"
    file.write_text(
        f"""
        trusted_proxies = ["10.0.0.0/8"]
        [pkarr]
        retention_secs = 60
        strict_ttl = true
        puts_per_address = 3
        denied_keys = ["{ALICE.z32}"]
        """
    )
    environment = {"ASPEN_PKARR_PUTS_PER_ADDRESS_BURST": "7", "ASPEN_PKARR_GETS_PER_ADDRESS": "0.5"}
    config = load_config(config_file=file, environment=environment, flags={}).config
    assert packet_life(config.pkarr) == PacketLife(60_000, True)
    rules = _publish_rules(config)
    assert rules.put_per_address == Rate(3.0, 7)
    assert rules.get_per_address == Rate(0.5, 500)
    assert rules.denied == {ALICE.endpoint_id}
    assert [str(network) for network in rules.trusted_proxies] == ["10.0.0.0/8"]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"pkarr": PkarrConfig(denied_keys=["nobody"])}, "pkarr.denied_keys: 'nobody'"),
        ({"pkarr": PkarrConfig(allowed_keys=[ALICE.z32.upper()])}, "pkarr.allowed_keys"),
        ({"pkarr": PkarrConfig(retention_secs=0)}, "pkarr.retention_secs"),
        ({"pkarr": PkarrConfig(puts_per_key=-1)}, "pkarr.puts_per_key"),
        ({"trusted_proxies": ["10.0.0.1/8"]}, "trusted_proxies"),
    ],
)
def test_what_will_not_do_is_named(tmp_path, changes, named):
    config = ClusterBootstrapConfig(node_id=1, cookie="a-cookie-of-this-test", data_dir=tmp_path / "n")
    config.validate()
    with pytest.raises(ConfigError) as refused:
        config.replace(**changes).validate()
    assert named in str(refused.value)
