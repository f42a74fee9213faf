"""The rules by which the cluster's values combine with a node's own configuration."""

import pytest

from aspen.config import SECRET_SETTINGS, ClusterBootstrapConfig, DnsServerConfig
from aspen.config.received import RECEIVED_FILE, Received, write_received
from aspen.config.shared import adopt, local_sources, shareable_name, shareable_settings, with_received
from aspen.config.sources import load_config
from aspen.errors import ConfigError

RATE = "dns_server.rrl_rate"
SLIP = "dns_server.rrl_slip"
ORIGINS = "dns_server.origins"
RESOLVERS = "dns_server.resolvers"


def load(data_dir, **variables):
    environment = {f"ASPEN_DNS_SERVER_{name.upper()}": value for name, value in variables.items()}
    return load_config(config_file=None, environment=environment, flags={"data_dir": str(data_dir)})


def test_short_names_are_unambiguous_and_no_secret_is_shareable():
    for name in shareable_settings():
        assert shareable_name(name.rpartition(".")[2]) == name
    assert SECRET_SETTINGS.isdisjoint(shareable_settings())


def test_a_local_value_wins_even_as_the_default_or_under_an_alias(tmp_path):
    shared = {RATE: 9, SLIP: 9, ORIGINS: ["shared.test"]}
    inherited = {SLIP: 5, RESOLVERS: ["192.0.2.53"]}
    write_received(tmp_path, Received(inherited=inherited, shared=shared, adopted=inherited | shared))
    loaded = with_received(load(tmp_path, rrl_rate="0", origin="own.test"))
    dns = loaded.config.dns_server
    assert (dns.rrl_rate, dns.rrl_slip, dns.all_origins) == (0, 9, ("own.test",))
    assert (loaded.origin(SLIP), loaded.origin(RESOLVERS)) == ("cluster", "inherited")


def test_a_program_sets_the_values_that_differ_from_the_defaults():
    config = ClusterBootstrapConfig(dns_server=DnsServerConfig(rrl_rate=0, rrl_slip=3))
    assert local_sources(config) == {SLIP: "program"}


def test_received_values_do_not_hide_an_error_that_stops_the_node(tmp_path):
    write_received(tmp_path, Received(adopted={RESOLVERS: ["192.0.2.53"]}))
    with pytest.raises(ConfigError, match="forward_for requires"):
        with_received(load(tmp_path, forward_for="10.0.0.0/8")).validate()


def test_a_damaged_file_is_named(tmp_path):
    (tmp_path / RECEIVED_FILE).write_text("{")
    with pytest.raises(ConfigError, match=f"{RECEIVED_FILE} is damaged"):
        with_received(load(tmp_path))


@pytest.mark.parametrize(
    ("wanted", "last", "values", "unusable"),
    [
        ({"b": 2}, {"a": 1, "b": 1}, {"b": 2}, []),
        ({"b": 2, "c": "bad"}, {"c": 1}, {"b": 2, "c": 1}, ["c"]),
        ({"a": 2, "b": 2, "c": "bad"}, {}, {"a": 2, "b": 2}, ["c"]),
        ({"a": 2, "b": "bad"}, {}, {}, ["a", "b"]),
        ({"b": "bad", "c": "bad"}, {"b": 1, "c": "bad"}, {"b": 1}, ["b", "c"]),
        ({"a": 1}, {"a": 1, "b": 1}, {"a": 1, "b": 1}, ["b"]),
    ],
)
def test_only_the_unusable_settings_keep_their_last_values(wanted, last, values, unusable):
    def find_error(candidate):
        if "a" in candidate and "b" not in candidate:
            return "a requires b"
        return "bad value" if "bad" in candidate.values() else ""

    adoption = adopt(wanted, last, find_error)
    assert (adoption.values, list(adoption.errors)) == (values, unusable)
