"""The servers of a parent zone are found by a resolver, and asked for the DS of a zone: all on loopback."""

from contextlib import ExitStack

import dns.rcode
import dns.rdata
import pytest

from aspen.dns.wire.rrset import RRset
from aspen.errors import NetworkError
from tests.support.dns.dns_zones import wire
from tests.support.dns.name_servers import NameServer
from tests.support.dns.signed_world import Asker

ZONE, DS = "zone.parent.test.", f"12345 13 2 {'0f' * 32}"
RESOLVER = {
    ("parent.test.", "NS"): ["ns1.parent.test.", "NS2.Parent.test.", "lost.parent.test."],
    ("ns1.parent.test.", "A"): ["127.0.0.2"],
    ("ns2.parent.test.", "A"): ["127.0.0.3"],
}


@pytest.fixture
def serve(world):
    """Starts servers at 127.0.0.1, .2 and so on. Who asks with the first as its resolver, and the servers."""

    def start(*served: tuple, zone: str = ZONE) -> tuple:
        servers, port = [], 0
        for number, each in enumerate(served, 1):
            servers.append(stack.enter_context(NameServer(*each, at=(f"127.0.0.{number}", port))))
            port = servers[0].server_address[1]
        return Asker(world, port, zone), *servers

    with ExitStack() as stack:
        yield start


def rrset(rrtype: str, text: str) -> RRset:
    return RRset(3_600, (dns.rdata.from_text("IN", rrtype, text).to_wire(),))


async def test_each_server_of_the_parent_is_asked(serve):
    parent = "parent.test."
    asker, _, ns1, _ = serve((RESOLVER, "test."), ({(ZONE, "DS"): [DS]}, parent), ({}, parent))
    lost = "lost.parent.test.", None, "has no address", False
    without = "ns2.parent.test.", None, "", False
    assert await asker.ds() == [lost, ("ns1.parent.test.", rrset("DS", DS), "", False), without]
    assert await asker.ds(ns1.address) == [(ns1.address, rrset("DS", DS), "", False)]


async def test_what_isn_t_an_answer_of_the_parent(serve):
    not_served = "doesn't serve the parent zone"
    for *served, failure in ((ZONE, not_served), ("", not_served), ("", dns.rcode.REFUSED, "doesn't answer")):
        asker, server = serve(({}, *served))
        assert await asker.ds(server.address) == [(server.address, None, failure, False)]


async def test_zones_without_a_parent(serve):
    assert await serve(({}, "test."), zone=".")[0].ds() == []
    with pytest.raises(NetworkError, match="can't find the parent zone"):
        await serve(({}, "test."))[0].ds()


async def test_the_keys_that_a_zone_s_own_servers_have(serve):
    """Those of the zone's NS records, and those to which resolvers are still sent."""
    resolver, key = RESOLVER | {(ZONE, "NS"): ["NS2.parent.test."]}, "257 3 13 " + 88 * "A"
    asker, *_ = serve((resolver, "test."), ({(ZONE, "DNSKEY"): [key]}, ZONE), ({}, ZONE))
    expected = [("ns1.parent.test.", rrset("DNSKEY", key), "", False), ("ns2.parent.test.", None, "", False)]
    assert await asker.keys([wire("ns1.parent.test.")]) == expected


async def test_whether_a_secondary_has_a_version(serve):
    """One that answers with an error has no old one to answer from; one that is silent may."""
    soa = {(ZONE, "SOA"): ["ns1. hostmaster. 7 7200 900 1209600 300"]}
    asker, failing, server = serve(({}, "", dns.rcode.SERVFAIL), (soa, ""))
    assert await asker.has(7, failing.server_address)
    assert [await asker.has(serial, server.server_address) for serial in (6, 7, 8)] == [True, True, False]
    server.server_close()
    assert not await asker.has(7, server.server_address)


async def test_rfc8555_8_4_a_name_server_that_lacks_the_record_of_a_challenge_is_named(serve, world):
    await world.create(zone=ZONE)
    resolver = RESOLVER | {(ZONE, "NS"): RESOLVER["parent.test.", "NS"]}
    texts, name = {(f"_acme-challenge.www.{ZONE}", "TXT"): ["old", "new"]}, f"www.{ZONE[:-1]}"
    asker, *_ = serve((resolver, "test."), (texts, ZONE), ({}, ZONE))
    assert await asker.lacking_challenge(name, "new") == ["ns2.parent.test."]
    assert await asker.lacking_challenge(name, "newer") == ["ns1.parent.test.", "ns2.parent.test."]
