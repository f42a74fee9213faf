"""Tests the settings that take several addresses."""

import re

import pytest

from aspen.config.security import security_report
from aspen.config.sources import load_config
from aspen.errors import ConfigError

BOTH = ("192.0.2.1", "2001:db8::1")


@pytest.fixture
def load(tmp_path):
    def load_text(text: str = "", environment=None, **flags):
        (file := tmp_path / "aspen.toml").write_text(text)
        flags |= {"init": True, "cluster_secret": "only-for-this-test"}
        return load_config(config_file=file, environment=environment or {}, flags=flags).config

    return load_text


def test_every_source_takes_several_addresses(load):
    for config in (
        load('host = ["192.0.2.1", "2001:db8::1"]'),
        load(environment={"ASPEN_HOST": "192.0.2.1, 2001:db8::1"}),
        load('host = "::"', host="192.0.2.1,2001:db8::1"),
    ):
        config.validate()
        assert isinstance(config.host, str)
        assert config.dns_hosts == config.encrypted_dns_hosts == BOTH
        assert config.dns_host == config.quic_host == "192.0.2.1"
        assert config.http_addresses == (("127.0.0.1", 8080),)


@pytest.mark.parametrize(("host", "quic_host"), [("::1,192.0.2.1", "192.0.2.1"), ("::1,127.0.0.1", "::1")])
def test_quic_prefers_an_address_that_peers_can_reach(load, host, quic_host):
    assert load(host=host).quic_host == quic_host


def test_every_source_takes_advertised_addresses(load):
    for config in (
        load('advertise_addr = ["203.0.113.1", "ns1.example:17300"]'),
        load(environment={"ASPEN_ADVERTISE_ADDR": "203.0.113.1, ns1.example:17300"}),
        load(advertise_addr="203.0.113.1,ns1.example:17300"),
    ):
        config.validate()
        assert config.advertised_addresses(7301) == (("203.0.113.1", 7301), ("ns1.example", 17300))


def test_advertising_ipv6_from_an_ipv4_listener_gets_a_warning(load):
    assert "advertise_addr" in str(load(advertise_addr="2001:db8::1").validate())
    assert "advertise_addr" not in str(load(advertise_addr="2001:db8::1", quic_host="::").validate())


def test_an_explicit_wildcard_is_not_the_default(load):
    assert load().replace(quic_port=1).has_default_quic_host
    for config in (load(host="0.0.0.0"), load(quic_host="0.0.0.0"), load().replace(quic_host="0.0.0.0")):
        assert not config.replace(quic_port=1).has_default_quic_host


def test_https_binds_each_host_of_http_once(load):
    config = load(http_addr="127.0.0.1:81,[::1]:81,[::1]:82,0.0.0.0:82")
    config.validate()
    assert config.https_hosts == ("::1", "0.0.0.0")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('host = ["::1", "0::1"]', "host: ::1 is listed twice"),
        ('host = ["192.0.2.1", "::ffff:192.0.2.1"]', "host: 192.0.2.1 is listed twice"),
        ('host = ["0.0.0.0", "::"]', "host: :: means all IPv4 and IPv6 addresses, which includes 0.0.0.0"),
        ('dns_server.host = ["0.0.0.0", "192.0.2.1"]', "dns_server.host: 0.0.0.0 means all IPv4 addresses"),
        ('dns_server.https_config.host = ["a.test", "A.test"]', "https_config.host: a.test is listed twice"),
        ('dns_server.http_addr = ["[::1]:81", "[::]:81"]', "http_addr: :: means all"),
        ('host = ["192.0.2.1:53", "::1"]', "host: '192.0.2.1:53' is not an IP address or a host name"),
        ('http_addr = ["127.0.0.1:81", "::1"]', "http_addr: '::1' is not host:port"),
        # An empty host would mean all addresses.
        ('dns_server.host = "::1,"', "dns_server.host: '' is not an IP address"),
        ("dns_server.host = []", "one or more non-empty strings"),
        ('dns_server.host = [""]', "one or more non-empty strings"),
        ("host = [1]", "one or more non-empty strings"),
        (f"host = {[f'192.0.2.{n}' for n in range(17)]}", "at most 16 addresses are allowed, but got 17"),
        ('advertise_addr = "0.0.0.0"', "advertise_addr: '0.0.0.0' is not an address or a host name that"),
        ('advertise_addr = "192.0.2.444"', "that other nodes can dial"),
        ('advertise_addr = "fe80::1"', "that other nodes can dial"),
        ('advertise_addr = "192.0.2.1:0"', "is not a host or host:port"),
        ('advertise_addr = "http://192.0.2.1"', "is not a host or host:port"),
        (f"advertise_addr = {[f'192.0.2.{n}' for n in range(17)]}", "at most 16 addresses"),
        ('quic_host = "192.0.2.1,::1"', "quic_host takes a single address"),
        ('admin_addr = ["127.0.0.1:81", "[2001:db8::1]:81"]', "admin_addr [2001:db8::1]:81 is not loopback"),
        (
            '[dns_server]\nhost = ["127.0.0.1", "::1"]\nforward_for = ["::1"]\nresolvers = ["[::1]:5300"]',
            "is this node's own DNS address",
        ),
    ],
)
def test_invalid_list_is_explained(load, text, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        load(text).validate()


def test_one_public_address_makes_a_listener_public(load):
    config = load(http_addr="127.0.0.1:81,192.0.2.1:81", host="127.0.0.1,2001:db8::1")
    assert any("192.0.2.1:81 is not a loopback address" in warning for warning in config.validate())
    report = security_report(config, lambda _setting: "default")
    assert report["admin"].startswith("not served")
    assert "everybody at [2001:db8::1]:5300 and this machine at 127.0.0.1:5300" in report["dns"]


@pytest.mark.parametrize(
    ("text", "warns"),
    [
        ("", True),
        ('host = "127.0.0.1"', False),
        ('dns_server.host = "127.0.0.1"', False),
        ("dns_server.enable = false", False),
    ],
)
def test_public_http_warns_if_dns_is_left_on_loopback(load, text, warns):
    config = load(f'dns_server.http_addr = "0.0.0.0:8080"\n{text}')
    assert config.dns_hosts == ("127.0.0.1",)
    assert any("DNS listens only on 127.0.0.1: set host" in warning for warning in config.validate()) is warns


@pytest.mark.parametrize(("advertised", "warns"), [("ns1.example", True), ("ns1.example,192.0.2.1", False)])
def test_advertising_only_a_name_warns_of_missing_records(load, advertised, warns):
    warnings = load(advertise_addr=advertised).validate()
    assert any("advertise_addr has no IP address" in warning for warning in warnings) is warns
