"""The relay's names, and a zone's records below a key. Each answer is compared with that of both caches."""

from contextlib import closing
from ipaddress import ip_address

import dns.dnssec
import dns.message
import dns.name
import pytest

from aspen.base.z32 import encode_key
from aspen.dns.answer.cluster_records import PublishedNode
from aspen.state.packets.commands import PacketDelete
from tests.nameserver.cache_site import Site
from tests.support.dns.dns_servers import publication, query_for
from tests.support.dns.dns_zones import wire
from tests.support.dns.packets import KEY

ORIGIN = "dns.example.com."
DEEP = f"relay.eu.{ORIGIN}"
HEAD = "@ 60 SOA ns1 admin 1 3600 600 604800 300\n@ 60 NS ns1\n"
INSIDE = "10.9.9.9"
OUTSIDE = "198.51.100.9"


@pytest.fixture
async def site(tmp_path):
    with closing(Site(tmp_path, origins=(ORIGIN, "consul", "."))) as site:
        yield site


def set_members(site, *members: str, names=(ORIGIN, DEEP)) -> None:
    """Each member is given by the addresses of its HTTPS listener, after a `-` if it isn't ready."""
    site.members.replace(
        PublishedNode(
            node_id,
            bytes([node_id] * 32),
            ((f"10.0.0.{node_id}", 7300),),
            web_hosts=tuple(text.removeprefix("-").split()),
            web_names=tuple(map(wire, names)),
            is_ready=not text.startswith("-"),
        )
        for node_id, text in enumerate(members, 1)
    )
    site.notify()


def ask(site, name, rrtype="A", client=INSIDE, **options) -> dns.message.Message:
    query = query_for(name, rrtype, **options)
    for process in (site.worker, site.node_process) * 3:
        process.ask(query, address=client)
    return dns.message.from_wire(site.node_process._plain_reply(query, "tcp", ip_address(client).packed))


def data(site, name, rrtype="A", client=INSIDE) -> list[str]:
    return sorted(record.to_text() for rrset in ask(site, name, rrtype, client).answer for record in rrset)


def denied_types(site, name, rrtype) -> str:
    [nsec] = (
        each for each in ask(site, name, rrtype, want_dnssec=True).authority if each.rdtype.name == "NSEC"
    )
    return nsec[0].to_text().split(maxsplit=1)[1]


async def import_zone(site, records: str) -> None:
    await site.bring_in(HEAD + records, ORIGIN)
    site.notify()


@pytest.mark.parametrize(
    ("members", "inside", "outside"),
    [
        (["192.0.2.1", "-192.0.2.2", "192.0.2.3"], "192.0.2.1 192.0.2.3", "192.0.2.1 192.0.2.3"),
        (["-192.0.2.1", "-192.0.2.2"], "192.0.2.1 192.0.2.2", "192.0.2.1 192.0.2.2"),
        (["10.1.0.1 192.0.2.1 127.0.0.1 169.254.0.1 0.0.0.0"], "10.1.0.1 192.0.2.1", "192.0.2.1"),
        (["10.1.0.1", "-192.0.2.2"], "10.1.0.1", "192.0.2.2"),
        (["10.1.0.1", "-10.1.0.2"], "10.1.0.1", "10.1.0.1"),
        (["127.0.0.1", "-127.0.0.2"], "", ""),
    ],
)
async def test_name_has_the_reachable_addresses_of_the_ready_members(site, members, inside, outside):
    set_members(site, "203.0.113.1")
    assert data(site, ORIGIN) == ["203.0.113.1"]
    set_members(site, *members)
    for name in (ORIGIN, DEEP):
        assert data(site, name) == inside.split()
        assert data(site, name, client=OUTSIDE) == outside.split()
    assert ask(site, f"eu.{ORIGIN}").rcode().name == "NOERROR"
    assert ask(site, f"us.{ORIGIN}").rcode().name == "NXDOMAIN"


async def test_without_acme_domains_only_an_origin_without_a_zone_has_addresses(site):
    set_members(site, "10.1.0.1 2001:db8::1", names=["elsewhere.example."])
    assert data(site, ORIGIN) + data(site, ORIGIN, "AAAA") == ["10.1.0.1", "2001:db8::1"]
    assert data(site, ORIGIN, client=OUTSIDE) == data(site, f"ns1.{ORIGIN}", client=OUTSIDE) == []
    assert data(site, "consul.") == data(site, ".") == data(site, "elsewhere.example.") == []
    await import_zone(site, "")
    assert data(site, ORIGIN) == []


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ('relay.eu 60 TXT "hello"', ["192.0.2.1"]),
        ("relay.eu 60 A 192.0.2.80", ["192.0.2.80"]),
        ("relay.eu 60 AAAA 2001:db8::80", []),
        ("relay.eu 60 CNAME www.example.net.", ["www.example.net."]),
        ("relay.eu 60 NS ns.example.net.", []),
    ],
)
async def test_operators_addresses_win_and_other_records_are_kept(site, records, expected):
    set_members(site, "192.0.2.1")
    await import_zone(site, f'@ 60 CAA 0 issue "letsencrypt.org"\n{records}\n')
    assert data(site, DEEP) == expected
    assert data(site, ORIGIN) + data(site, ORIGIN, "CAA") == ["192.0.2.1", '0 issue "letsencrypt.org"']
    assert data(site, f"ns1.{ORIGIN}") == data(site, f"ns1.{ORIGIN}", client=OUTSIDE) == ["10.0.0.1"]


async def test_zone_answers_below_a_key_until_the_key_has_a_packet(site):
    key_name = f"{encode_key(KEY)}.{ORIGIN}"
    name = f"_iroh.{key_name}"
    other = f"_iroh.{encode_key(bytes(32))}.{ORIGIN}"
    assert data(site, other, "TXT") == data(site, name, "TXT") == []
    await import_zone(site, f'{name} 60 TXT "zone"\n* 60 TXT "wildcard"\n')
    assert data(site, other, "TXT") == []
    assert data(site, name, "TXT") == ['"zone"']
    assert ask(site, key_name).rcode().name == "NOERROR"
    missing = ask(site, f"www.{key_name}")
    assert (missing.rcode().name, missing.authority[0].ttl) == ("NXDOMAIN", 3)
    assert data(site, other, "TXT") == []

    site.apply(publication('_iroh 30 TXT "packet"'))
    site.notify()
    assert data(site, name, "TXT") == ['"packet"']
    site.apply(PacketDelete(KEY))
    site.notify()
    assert data(site, name, "TXT") == ['"zone"']


async def test_signatures_and_denials_cover_both_kinds_of_name(site):
    name = f"_iroh.{encode_key(KEY)}.{ORIGIN}"
    set_members(site, "192.0.2.1")
    await import_zone(site, f'{name} 60 TXT "zone"\n')
    await site.secure(zone=ORIGIN)
    site.notify()
    keys = {dns.name.from_text(ORIGIN): ask(site, ORIGIN, "DNSKEY").answer[0]}
    for owner, rrtype in ((ORIGIN, "A"), (DEEP, "A"), (name, "TXT")):
        rrset, signatures = ask(site, owner, rrtype, want_dnssec=True).answer
        dns.dnssec.validate(rrset, signatures, keys, now=site.now_s)
    assert denied_types(site, ORIGIN, "AAAA").startswith("A NS SOA")
    assert denied_types(site, DEEP, "AAAA") == "A RRSIG NSEC"
    assert denied_types(site, name, "A") == "TXT RRSIG NSEC"
