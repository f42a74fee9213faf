"""Finding a parent zone's servers through a resolver and querying them for a DS, all on loopback."""

from contextlib import ExitStack

import dns.rcode
import dns.rdata
import pytest

from aspen.dns.wire.rrset import RRset
from tests.support.dns.dns_zones import wire
from tests.support.dns.name_servers import NameServer
from tests.support.dns.signed_world import ServerProbe

pytestmark = pytest.mark.both_loops

ZONE = "zone.parent.test."
DS = f"12345 13 2 {'0f' * 32}"
RESOLVER = {
    ("parent.test.", "NS"): ["ns1.parent.test.", "NS2.Parent.test.", "lost.parent.test."],
    ("ns1.parent.test.", "A"): ["127.0.0.2"],
    ("ns2.parent.test.", "A"): ["127.0.0.3"],
}


@pytest.fixture
def serve(member):
    """Yield a function that starts servers on 127.0.0.1, .2 and so on.

    It returns a client that uses the first server as its resolver, followed by the servers.
    """

    def start(*served: tuple, zone: str = ZONE) -> tuple:
        servers = []
        port = 0
        for number, each in enumerate(served, 1):
            servers.append(stack.enter_context(NameServer(*each, at=(f"127.0.0.{number}", port))))
            port = servers[0].server_address[1]
        return ServerProbe(member, port, zone), *servers

    with ExitStack() as stack:
        yield start


def rrset(rrtype: str, text: str) -> RRset:
    return RRset(3_600, (dns.rdata.from_text("IN", rrtype, text).to_wire(),))


async def test_every_parent_server_is_queried(serve):
    parent = "parent.test."
    asker, _, ns1, _ = serve((RESOLVER, "test."), ({(ZONE, "DS"): [DS]}, parent), ({}, parent))
    lost = "lost.parent.test.", None, "has no address", False
    without = "ns2.parent.test.", None, "", False
    assert await asker.ds() == [lost, ("ns1.parent.test.", rrset("DS", DS), "", False), without]
    assert await asker.ds(ns1.address) == [(ns1.address, rrset("DS", DS), "", False)]


async def test_invalid_parent_answers_are_reported(serve):
    not_served = "doesn't serve the parent zone"
    for *served, failure in ((ZONE, not_served), ("", not_served), ("", dns.rcode.REFUSED, "doesn't answer")):
        asker, server = serve(({}, *served))
        assert await asker.ds(server.address) == [(server.address, None, failure, False)]


async def test_zones_without_a_parent(serve):
    assert await serve(({}, "test."), zone=".")[0].ds() == []
    not_found = "its servers", None, "can't be found: the resolver can't find the parent zone", False
    assert await serve(({}, ""))[0].ds() == [not_found]


async def test_resolver_answers_only_if_no_parent_server_does(serve):
    resolver = RESOLVER | {(ZONE, "DS"): [DS]}
    asker, _, ns1 = serve((resolver, "test."), ({}, "parent.test."))
    assert [server for server, *_, failure, _ in await asker.ds() if not failure] == ["ns1.parent.test."]
    ns1.rcode = dns.rcode.REFUSED
    assert (await asker.ds())[-1] == ("the resolver", rrset("DS", DS), "", False)
    assert await asker.ds(ns1.address) == [(ns1.address, None, "doesn't answer", False)]


async def test_dnskeys_are_fetched_from_the_zones_servers(serve):
    """Both the servers in the zone's NS records and those that resolvers are still referred to are
    queried."""
    resolver = RESOLVER | {(ZONE, "NS"): ["NS2.parent.test."]}
    key = "257 3 13 " + 88 * "A"
    asker, *_ = serve((resolver, "test."), ({(ZONE, "DNSKEY"): [key]}, ZONE), ({}, ZONE))
    expected = [("ns1.parent.test.", rrset("DNSKEY", key), "", False), ("ns2.parent.test.", None, "", False)]
    assert await asker.keys([wire("ns1.parent.test.")]) == expected


async def test_secondary_serial_check(serve):
    """A secondary that fails or is unreachable may come back with an old version."""
    soa = {(ZONE, "SOA"): ["ns1. hostmaster. 7 7200 900 1209600 300"]}
    asker, failing, server = serve(({}, "", dns.rcode.SERVFAIL), (soa, ""))
    assert await asker.serials(failing.address) is None
    assert await asker.serials(server.address) == [7]
    assert await asker.serials(f"{server.address}#deleted-key") is None
    server.server_close()
    assert await asker.serials(server.address) is None


@pytest.mark.parametrize("rcode", ["REFUSED", "NOTAUTH", "NXDOMAIN", "NOERROR"])
async def test_answer_from_a_view_without_the_zone_confirms_nothing(serve, rcode):
    asker, server = serve(({}, "parent.test.", dns.rcode.from_text(rcode)))
    assert await asker.serials(server.address) is None


async def test_rfc8555_8_4_server_without_the_challenge_is_reported(serve, member):
    await member.create(zone=ZONE)
    resolver = RESOLVER | {(ZONE, "NS"): RESOLVER["parent.test.", "NS"]}
    texts = {(f"_acme-challenge.www.{ZONE}", "TXT"): ["old", "new"]}
    name = f"www.{ZONE[:-1]}"
    asker, *_ = serve((resolver, "test."), (texts, ZONE), ({}, ZONE))
    assert await asker.lacking_challenge(name, "new") == ["ns2.parent.test."]
    assert await asker.lacking_challenge(name, "newer") == ["ns1.parent.test.", "ns2.parent.test."]
