"""What a TSIG key may change: its own rules, and the zone's rules for a key's own name."""

import dns.message
import dns.tsig
import dns.update
import pytest
from dns.rcode import NOERROR, REFUSED

from aspen.errors import ZoneError
from tests.support.state.zone_helpers import (
    KEYRING,
    add_tsig_key,
    change_records,
    load_zone,
    op,
    primary_reply,
)

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ZONE = "zone.example."
HOST = "pc.hosts.zone.example"
DHCID = "DHCID AAIBY2/AuCccgoJbsaxcQc9TUapptP69lOjxfNuVAA2kjEA="


async def send(node, key, action, *arguments):
    update = dns.update.UpdateMessage(ZONE, keyring=dns.tsig.Key(key, KEYRING.secret))
    getattr(update, action)(*arguments)
    reply = await primary_reply(node, update.to_wire())
    return dns.message.from_wire(reply, request_mac=update.mac, keyring=update.keyring).rcode()


@pytest.mark.parametrize(
    ("settings", "name", "record", "rcode"),
    [
        ({"update_self": ["* A,AAAA"]}, "pc.hosts", "A 192.0.2.9", NOERROR),
        ({"update_self": ["* A,AAAA"]}, "pc.hosts", "TXT hello", REFUSED),
        ({"update_self": ["*"]}, "other.hosts", "A 192.0.2.9", REFUSED),
        ({"update_self": ["*"]}, "sub.pc.hosts", "A 192.0.2.9", REFUSED),
        ({"update_self": ["*"]}, "pc.hosts", "NS ns.example.net.", REFUSED),
        ({"update_self": ["*.lab.zone.example"]}, "pc.hosts", "A 192.0.2.9", REFUSED),
        ({"update_selfsub": ["*.hosts.zone.example"]}, "pc.hosts", "TXT hello", NOERROR),
        ({"update_selfsub": ["*.hosts.zone.example"]}, "a.sub.pc.hosts", "TXT hello", NOERROR),
        ({"update_selfsub": ["*"]}, "hosts", "TXT hello", REFUSED),
        ({"update_self": ["* A"], "update_keys": [HOST]}, "www", "TXT hello", NOERROR),
    ],
)
async def test_self_rules(tsig_node, settings, name, record, rcode):
    await load_zone(tsig_node, **settings)
    await add_tsig_key(tsig_node, HOST)
    assert await send(tsig_node, HOST, "add", name, 60, *record.split()) == rcode


async def test_rules_of_the_key_narrow_self_rules(tsig_node):
    await load_zone(tsig_node, update_self=["*"])
    await add_tsig_key(tsig_node, HOST, only=["* TXT"])
    assert await send(tsig_node, HOST, "add", "pc.hosts", 60, "A", "192.0.2.9") == REFUSED
    assert await send(tsig_node, HOST, "add", "pc.hosts", 60, "TXT", "hello") == NOERROR


async def test_key_outside_the_zone_cannot_probe_it(tsig_node):
    await load_zone(tsig_node, update_selfsub=["*"])
    assert await send(tsig_node, "transfer.example", "absent", "ns1") == REFUSED


@pytest.mark.parametrize("rule", ["a.*.example", ". A", "* ANY"])
async def test_invalid_self_rule_is_rejected(tsig_node, rule):
    with pytest.raises(ZoneError.RuleBroken, match="update_self"):
        await load_zone(tsig_node, update_self=[rule])


async def test_self_rule_for_an_unknown_key_is_reported(tsig_node):
    await load_zone(tsig_node, update_self=["*.hosts.zone.example A", "typo.zone.example A"])
    assert (await tsig_node.get_json(f"/v1/zones/{ZONE}"))["missing_keys"] == ["typo.zone.example."]


@pytest.mark.parametrize(
    ("records", "name", "rcode"),
    [
        (f"pc.dyn {DHCID}\n", "pc.dyn", NOERROR),
        ("", "pc.dyn", NOERROR),
        (f"pc.dyn {DHCID}\npc.dyn TXT kept\n", "pc.dyn", REFUSED),
        (f"pc {DHCID}\n", "pc", REFUSED),
        ("", "pc", REFUSED),
    ],
)
async def test_name_is_deleted_if_all_its_types_are_permitted(tsig_node, records, name, rcode):
    await load_zone(tsig_node, records, update_keys=["dhcp"])
    await add_tsig_key(tsig_node, "dhcp", only=["*.dyn.zone.example A,AAAA,DHCID"])
    assert await send(tsig_node, "dhcp", "delete", name) == rcode
    remaining = await tsig_node.zones.records(ZONE, name)
    assert len(remaining) == (0 if rcode == NOERROR else records.count("\n"))


async def test_deleting_a_name_spares_a_concurrently_added_type(tsig_node):
    await load_zone(tsig_node, f"pc.dyn {DHCID}\n", update_keys=["dhcp"])
    await add_tsig_key(tsig_node, "dhcp", only=["*.dyn.zone.example DHCID"])

    async def overtaken(command):
        tsig_node.instead = None
        await change_records(tsig_node, op("set", "pc.dyn", "TXT", "kept"), zone=f"/v1/zones/{ZONE}")
        return await tsig_node.propose(command)

    tsig_node.instead = overtaken
    assert await send(tsig_node, "dhcp", "delete", "pc.dyn") == NOERROR
    assert [rrset.type for rrset in await tsig_node.zones.records(ZONE, "pc.dyn")] == ["TXT"]
