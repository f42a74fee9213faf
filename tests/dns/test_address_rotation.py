"""The zone setting `rotate_addresses`, on a node with a UDP worker."""

import dns.dnssec
import dns.message
import dns.query
import pytest

from tests.support.e2e.clients import HOST, texts
from tests.support.e2e.secondaries import Knot
from tests.support.e2e.zone_primary import ZONE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ADDRESSES = {
    "A": ["192.0.2.1", "192.0.2.2", "192.0.2.3"],
    "AAAA": ["2001:db8::1", "2001:db8::2", "2001:db8::3"],
}
RECORDS = [
    *(
        f"{owner} 300 {rrtype} {text}"
        for owner in ("www", "*.w")
        for rrtype in ADDRESSES
        for text in ADDRESSES[rrtype]
    ),
    "alias 300 CNAME www",
    "www 300 TXT one",
    "www 300 TXT two",
]


def create(node, zone: str, *options: str) -> dict:
    records = [word for record in RECORDS for word in ("--record", record)]
    created = node.cli_json("zone", "create", zone, "--ns", "ns.example.net.", *records, *options)
    wait_until(lambda: node.dig(f"www.{zone}", "A").answer, "the zone is served")
    return created


def first_records(node, name: str, rrtype: str = "A", *, tcp: bool = False) -> set[str]:
    """Return the records that came first in any of several answers."""
    return {node.dig(name, rrtype, tcp=tcp).answer[-1][0].to_text() for _ in range(12)}


@pytest.fixture(scope="module")
def rotating(_one):
    [node] = _one
    create(node, "rotating.example", "--rotate-addresses")
    return node


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("rrtype", ADDRESSES)
@pytest.mark.parametrize("label", ["www", "alias", "any.w"])
def test_each_address_comes_first(rotating, label, rrtype, tcp):
    name = f"{label}.rotating.example"
    assert first_records(rotating, name, rrtype, tcp=tcp) == set(ADDRESSES[rrtype])
    assert texts(rotating.dig(name, rrtype, tcp=tcp), rrtype) == ADDRESSES[rrtype]


def test_other_types_keep_their_order(rotating):
    assert first_records(rotating, "www.rotating.example", "TXT") == {'"one"'}


def test_rotation_is_off_by_default(single_node):
    assert create(single_node, "plain.example")["settings"]["rotate_addresses"] is False
    assert first_records(single_node, "www.plain.example") == {"192.0.2.1"}


def test_setting_takes_effect_despite_cached_answers(single_node):
    create(single_node, "switched.example")
    for option, count in (("--rotate-addresses", 3), ("--no-rotate-addresses", 1)):
        single_node.cli_json("zone", "configure", "switched.example", option)
        wait_until(
            lambda count=count: len(first_records(single_node, "www.switched.example")) == count, option
        )


def test_rotated_answers_validate(single_node):
    create(single_node, "signed.example", "--rotate-addresses")
    single_node.cli_json("zone", "secure", "signed.example")
    keys = wait_until(lambda: single_node.dig("signed.example", "DNSKEY").answer, "the zone is signed")[0]
    query = dns.message.make_query("www.signed.example", "A", want_dnssec=True)
    first = set()
    for _ in range(12):
        records, signatures = dns.query.udp(query, HOST, 30, single_node.dns_port).answer
        dns.dnssec.validate(records, signatures, {keys.name: keys})
        first.add(records[0].address)
    assert first == set(ADDRESSES["A"])


def test_secondary_zone_keeps_rotating_after_a_transfer(single_node, tmp_path):
    with Knot(tmp_path, key=False, notified=[single_node.dns_port]) as primary:
        primary.publish(1, RECORDS)
        primary.wait_serial(1)
        single_node.cli_json("zone", "secondary", ZONE, "--primary", primary.address)
        single_node.cli_json("zone", "configure", ZONE, "--rotate-addresses")
        primary.publish(2, [*RECORDS, "new A 192.0.2.9"])
        wait_until(lambda: single_node.dig(f"new.{ZONE}", "A").answer, "the change has arrived")
    assert first_records(single_node, f"www.{ZONE}") == set(ADDRESSES["A"])


def test_undoing_a_deletion_restores_the_setting(single_node):
    create(single_node, "deleted.example", "--rotate-addresses")
    single_node.cli_json("zone", "delete", "deleted.example")
    single_node.cli_json("zone", "undo", "deleted.example", "--yes")
    assert single_node.cli_json("zone", "show", "deleted.example")["settings"]["rotate_addresses"] is True
