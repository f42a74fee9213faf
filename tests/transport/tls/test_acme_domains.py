"""`acme_domains` on a real node: port 443, the certificate that each client gets, and the problems."""

import asyncio
import socket
import ssl

import msgspec
import pytest

from aspen.cluster.config_changes import change_config
from aspen.cluster.level import Process, member_process
from aspen.cluster.member_configs import describe_unequal
from aspen.config import HttpsConfig
from aspen.errors import InputError
from aspen.node import acme
from aspen.operations.config import ConfigChange
from aspen.state.settings import SettingPut
from aspen.transport.tls.order_conditions import NameAddresses, delegation_records
from aspen.transport.tls.order_selection import CertificateRequest, HttpsSettings
from tests.support.cli.runner import aspen
from tests.support.e2e.ports import free_port
from tests.support.http.front_end import workers_ready
from tests.support.real_node import real_node, set_limit, url_of
from tests.support.tls.acme_cluster import CERTIFICATE, Cluster, client_context, make_bundle
from tests.support.waiting import eventually

NAME = "dns.example.com"
ABSENT_CA = "https://127.0.0.1:1/directory"
ISSUED = make_bundle(NAME)


@pytest.fixture
def port(monkeypatch) -> int:
    """The port that stands in for 443."""
    number = free_port()
    monkeypatch.setattr(acme, "STANDARD_HTTPS_PORT", number)
    set_limit(monkeypatch, "TLS_REFRESH_MS", 20)
    return number


def node_with(folder, http_workers=0, **https):
    config = HttpsConfig(**{"port": 0, "dot_port": 0, "doq_port": 0, "acme_directory": ABSENT_CA, **https})
    dns = {"https_config": config, "origins": [NAME], "resolvers": ["127.0.0.1:1"]}
    return real_node(folder, dns=dns, http_workers=http_workers)


async def configure(node, *words: str) -> None:
    await asyncio.to_thread(aspen, "config", *words, "--addr", url_of(node))


async def issue(node) -> None:
    stored = msgspec.msgpack.encode((ABSENT_CA, ISSUED.chain_pem, ISSUED.key_pem))
    await node.proposer.propose(SettingPut(CERTIFICATE, Cluster().seal(CERTIFICATE, stored)))


async def presented(port: int, name: str = "") -> str:
    """Return "issued", "own" or "closed"."""
    try:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client_context("http/1.1"), server_hostname=name
        )
    except ConnectionError:
        return "closed"
    certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return "issued" if certificate == ssl.PEM_cert_to_DER_cert(ISSUED.leaf_pem) else "own"


async def until_presented(expected: str, port: int, name: str = "") -> None:
    async with asyncio.timeout(30):
        while await presented(port, name) != expected:  # noqa: ASYNC110  nothing signals it
            await asyncio.sleep(0.02)


async def problems(node) -> dict[str, str]:
    observations = [each for part in node.parts.all for each in part.observe()]
    return {each.code.name: each.details for each in observations if not each.code.check}


@pytest.mark.parametrize("http_workers", [0, 1])
async def test_the_port_follows_the_setting(tmp_path, port, http_workers):
    async with node_with(tmp_path, http_workers) as node:
        await workers_ready(node)
        own_port = node.http.https_address[1]
        dot = next(part.dot_listener for part in node.parts.all if hasattr(part, "dot_listener"))
        dot_port = dot.acceptor.listening_sockets[0].getsockname()[1]
        assert await presented(port) == "closed"

        await configure(node, "set", "acme_domains", NAME.upper() + ".")
        assert await presented(port, NAME) == "own"
        assert node._replication.process.https_names == (NAME,)
        await issue(node)
        await until_presented("issued", port)
        for other_port in (own_port, dot_port):
            names = ("", "localhost", f"a.{NAME}", NAME.title())
            assert [await presented(other_port, name) for name in names] == ["own", "own", "own", "issued"]
        assert (node.http.tls.accepted == 0) == bool(http_workers)

        await configure(node, "unset", "acme_domains")
        await until_presented("closed", port)
        assert await presented(own_port, NAME) == "own"
        assert node._replication.process.https_names == ()

        await configure(node, "set", "acme_domains", NAME)
        await until_presented("issued", port)


async def test_the_own_certificate_keeps_its_names_on_the_other_ports(tmp_path, port, monkeypatch):
    set_limit(monkeypatch, "TLS_REFRESH_MS", 3_600_000)  # A new certificate doesn't wait for that.
    async with node_with(tmp_path, domains=["*.example.com"]) as node:
        await configure(node, "set", "acme_domains", NAME)
        await issue(node)
        await until_presented("issued", port)
        assert await presented(port, NAME) == "issued"
        assert await presented(node.http.https_address[1], NAME) == "own"


async def test_a_node_that_already_has_the_port_chooses_by_name(tmp_path, port):
    async with node_with(tmp_path, port=port, domains=[NAME, "127.0.0.1"]) as node:
        await issue(node)
        await configure(node, "set", "acme_domains", NAME)
        assert (await presented(port, NAME), await presented(port)) == ("issued", "own")
        assert "https_incomplete" not in await problems(node)
        await configure(node, "unset", "acme_domains")
        assert await presented(port, NAME) == "own"


async def test_a_port_in_use_is_reported_until_it_is_free(tmp_path, port):
    async with node_with(tmp_path) as node:
        with socket.create_server(("127.0.0.1", port)):
            await configure(node, "set", "acme_domains", NAME)
            assert "stop the program that has the port" in (await problems(node))["https_incomplete"]
            assert node._replication.process.https_names == ()
        await eventually(lambda: node._replication.process.https_names)
        assert "https_incomplete" not in await problems(node)


async def test_what_a_member_lacks_is_reported(tmp_path, port, monkeypatch):
    monkeypatch.setattr("aspen.transport.tls.acme.find_spec", lambda name: None)
    async with real_node(tmp_path, dns={"resolvers": ["127.0.0.1:1"]}) as node:
        await configure(node, "set", "acme_directory", ABSENT_CA)
        await configure(node, "set", "acme_domains", NAME)
        assert node.config.dns_server.https_config is None
        details = (await problems(node))["https_incomplete"]
    assert "add [dns_server.https_config]" in details
    assert "install aspen-dns[acme]" in details


async def test_https_on_loopback_is_reported_if_dns_is_not(tmp_path, port, monkeypatch):
    async with node_with(tmp_path) as node:
        await configure(node, "set", "acme_domains", NAME)
        assert "https_incomplete" not in await problems(node)
        monkeypatch.setattr(node.config.dns_server, "host", "192.0.2.1")
        assert "only on loopback" in (await problems(node))["https_incomplete"]


async def test_the_settings_of_the_ca_are_shared(tmp_path):
    async with node_with(tmp_path) as node:
        await configure(node, "set", "acme_profile", "shortlived")
        assert node.config.dns_server.https_config.acme_profile == "shortlived"
        await configure(node, "unset", "acme_profile")
        assert node.config.dns_server.https_config.acme_profile is None
        assert node.live_config.unshared_values()["dns_server.https_config.acme_directory"] == ABSENT_CA


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("acme_domains", "*.example.com", "not a host name"),
        ("acme_domains", "192.0.2.1", "not a host name"),
        ("acme_domains", "https://dns.example.com", "not a host name"),
        ("acme_directory", "http://ca.example", "must be an https:// URL"),
        ("acme_profile", "", "unset it instead"),
        ("acme_eab_hmac_key", "c2VjcmV0", "can't be shared"),
        ("cert_mode", "lets_encrypt", "aspen config set acme_domains NAME"),
    ],
)
async def test_refused_values(name, value, reason):
    cluster = Cluster()
    with pytest.raises(InputError, match=reason):
        await change_config(cluster, cluster.settings, ConfigChange(set={name: value}), bool, None)


async def test_a_member_compares_its_own_certificate_as_the_others_see_it(tmp_path):
    async with node_with(tmp_path) as node:
        part = next(part for part in node.parts.all if isinstance(part, acme.Acme))
        assert part._processes()[1] == member_process(node.settings, 1)
        assert acme._certificate_kind(part._processes()[1]) == "self-signed"


def member(*, has_443=False, acme_domains=(), request=None, name="192.0.2.1") -> Process:
    https = HttpsSettings(has_443, acme_domains, None, None, "http-01")
    return Process(certificate=request, certificate_pem=make_bundle(name).leaf_pem, https=https)


@pytest.mark.parametrize(
    ("other", "acme_names", "expected"),
    [
        (member(name="192.0.2.2"), (), []),
        (member(has_443=True), (), ['port 443 is "closed" on a but "open" on b']),
        (Process(), (), ['the certificate is "self-signed" on a but "absent" on b']),
        (
            member(request=CertificateRequest(ABSENT_CA, (NAME,), None)),
            (),
            ['the certificate is "self-signed" on a but "from ACME" on b'],
        ),
        (member(acme_domains=(NAME,)), (NAME,), [f'acme_domains is [] on a but ["{NAME}"] on b']),
    ],
)
def test_differences_that_matter(other, acme_names, expected):
    members = {"a": member(), "b": other}
    values = {label: acme._values_to_compare(process, acme_names) for label, process in members.items()}
    assert list(describe_unequal(values)) == expected


@pytest.mark.parametrize(
    ("resolved", "traced", "obstacle"),
    [
        (set(), set(), "isn't delegated"),
        (None, set(), "isn't delegated"),  # The delegated servers don't answer.
        (set(), {"203.0.10.1"}, ""),  # The resolver has cached a denial.
        ({"203.0.10.1"}, set(), ""),  # A NAT keeps the node from reaching its own public address.
        ({"203.0.10.1"}, {"203.0.10.2"}, "still leads to 203.0.10.2"),
    ],
)
def test_the_parent_zone_counts_more_than_the_resolver(resolved, traced, obstacle):
    found = NameAddresses(NAME, frozenset({"203.0.10.1"}), resolved, traced).obstacle
    assert obstacle in found
    assert bool(found) == bool(obstacle)


def test_only_servers_within_the_zone_need_glue():
    servers = {f"ns1.{NAME}": ["192.0.2.1", "2001:db8::1"], "ns.otherdns.example.com.": ["192.0.2.9"]}
    assert delegation_records(NAME, servers) == [
        "dns.example.com. NS ns1.dns.example.com.",
        "dns.example.com. NS ns.otherdns.example.com.",
        "ns1.dns.example.com. A 192.0.2.1",
        "ns1.dns.example.com. AAAA 2001:db8::1",
    ]
