"""Nonstandard syntax in other providers' exports, and the negative TTL of a new zone."""

import pytest

from tests.support.state.zone_helpers import HEAD, ZONE, change_records, create_zone, op

pytestmark = pytest.mark.both_loops


async def records_of(node, rrtype):
    rrsets = await node.zones.records("example.com", rrtype=rrtype)
    return [f"{rrset.name} {data}" for rrset in rrsets for data in rrset.data]


async def import_line(node, line):
    """Import a zone with this record, and return the reasons of the warnings."""
    imported = await node.send("POST", f"{ZONE}/import", f"{HEAD.format(1)}{line}\n".encode())
    return [warning["reason"] for warning in imported.json.get("warnings", ())]


@pytest.mark.parametrize(
    ("line", "stored"),
    [
        ("_sip._tls.@ SRV 1 1 443 ns1", "_sip._tls.example.com. 1 1 443 ns1.example.com."),
        ("www CNAME ns1.@", "www.example.com. ns1.example.com."),
    ],
)
async def test_final_at_sign_is_the_origin(tsig_node, line, stored):
    [warning] = await import_line(tsig_node, line)
    assert "@ was read as" in warning
    assert await records_of(tsig_node, line.split()[1]) == [stored]


async def test_escaped_at_sign_stays_a_label(tsig_node):
    await import_line(tsig_node, r"a.\@ TXT hello")
    assert await records_of(tsig_node, "TXT") == [r'a.\@.example.com. "hello"']


async def test_edit_reads_final_at_sign_as_the_apex(tsig_node):
    await create_zone(tsig_node)
    await change_records(tsig_node, op("set", "_dmarc.@", "TXT", "hello"))
    assert await records_of(tsig_node, "TXT") == ['_dmarc.example.com. "hello"']


async def test_import_leaves_out_automatic_hints(tsig_node):
    [warning] = await import_line(tsig_node, '@ HTTPS 1 . port=8443 ipv4hint=auto ipv6hint="auto"')
    assert "`auto` was left out" in warning
    assert await records_of(tsig_node, "HTTPS") == ['example.com. 1 . port="8443"']


async def test_edit_refuses_automatic_hints(tsig_node):
    await create_zone(tsig_node)
    refused = await change_records(tsig_node, op("set", "@", "HTTPS", "1 . ipv4hint=auto"))
    assert "only PowerDNS supports ipv4hint=auto" in refused.json["reason"]


async def test_new_zone_takes_a_negative_ttl(tsig_node):
    await create_zone(tsig_node, negative_ttl_s=300)
    [soa] = await records_of(tsig_node, "SOA")
    assert soa.endswith(" 1209600 300")
