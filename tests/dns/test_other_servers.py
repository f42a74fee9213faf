"""The servers of a parent zone are found by a resolver, and asked for the DS of a zone: all on loopback."""

import asyncio
from contextlib import ExitStack, closing
from unittest.mock import Mock

import dns.message
import dns.rcode
import dns.rdata
import dns.rrset
import pytest

from aspen.dns.client import PlainDns
from aspen.dns.primary.acme_records import AcmeRecords
from aspen.dns.primary.other_servers import ServerAnswer, ServersByDns
from aspen.dns.wire.name import name_from_text
from aspen.errors import NetworkError

APEX = name_from_text("zone.parent.test")
DS = f"12345 13 2 {'0f' * 32}"
SOA = "ns1.parent.test. h.parent.test. 1 60 60 600 60"
RESOLVER = {
    ("parent.test.", "NS"): ["ns1.parent.test.", "NS2.Parent.test.", "lost.parent.test."],
    ("ns1.parent.test.", "A"): ["127.0.0.2"],
    ("ns2.parent.test.", "A"): ["127.0.0.3"],
}


class Server(asyncio.DatagramProtocol):
    """Answers from records; without any, with the SOA of `zone`."""

    def __init__(self, records: dict, zone: str, rcode: int = dns.rcode.NOERROR) -> None:
        self.records, self.zone, self.rcode = records, zone, rcode

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        reply = dns.message.make_response(query)
        reply.set_rcode(self.rcode)
        asked = query.question[0]
        name, rrtype = asked.name.to_text(), asked.rdtype.name
        if texts := self.records.get((name, rrtype)):
            reply.answer.append(dns.rrset.from_text(name, 7_200, "IN", rrtype, *texts))
        elif self.zone:
            reply.authority.append(dns.rrset.from_text(self.zone, 60, "IN", "SOA", SOA))
        self.transport.sendto(reply.to_wire(), addr)


@pytest.fixture
async def serve():
    """Starts servers at 127.0.0.1, .2 and so on. Who asks with the first as its resolver, and their port."""

    async def start(*servers: Server) -> tuple[ServersByDns, int]:
        listen, port = asyncio.get_running_loop().create_datagram_endpoint, 0
        for number, server in enumerate(servers, 1):
            transport, _ = await listen(lambda server=server: server, local_addr=(f"127.0.0.{number}", port))
            port = stack.enter_context(closing(transport)).get_extra_info("sockname")[1]
        return ServersByDns(PlainDns([("127.0.0.1", port)]), port), port

    with ExitStack() as stack:
        yield start


async def test_each_server_of_the_parent_is_asked(serve):
    with_ds = Server({("zone.parent.test.", "DS"): [DS]}, "parent.test.")
    parents, port = await serve(Server(RESOLVER, "test."), with_ds, Server({}, "parent.test."))
    first, second, third = await parents.ask(APEX, ())
    assert first == ServerAnswer("lost.parent.test.", failure="has no address")
    assert (second.server, second.found.ttl) == ("ns1.parent.test.", 7_200)
    assert second.found.rdatas == (dns.rdata.from_text("IN", "DS", DS).to_wire(),)
    assert third == ServerAnswer("ns2.parent.test.")
    assert await parents.ask(APEX, [f"127.0.0.2:{port}"]) == [second._replace(server=f"127.0.0.2:{port}")]


async def test_what_isn_t_an_answer_of_the_parent(serve):
    for server, failure in (
        (Server({}, "zone.parent.test."), "doesn't serve the parent zone"),
        (Server({}, ""), "doesn't serve the parent zone"),
        (Server({}, "", dns.rcode.REFUSED), "doesn't answer"),
    ):
        parents, port = await serve(server)
        given = f"127.0.0.1:{port}"
        assert await parents.ask(APEX, [given]) == [ServerAnswer(given, failure=failure)]


async def test_zones_without_a_parent(serve):
    parents, _ = await serve(Server({}, "test."))
    assert await parents.ask(name_from_text("."), ()) == []
    with pytest.raises(NetworkError, match="doesn't find the parent zone"):
        await parents.ask(APEX, ())


async def test_the_keys_that_a_zone_s_own_servers_have(serve):
    """Those of the zone's NS records, and those to which resolvers are still sent."""
    resolver = Server(RESOLVER | {("zone.parent.test.", "NS"): ["NS2.parent.test."]}, "test.")
    key = "257 3 13 " + 88 * "A"
    zone = Server({("zone.parent.test.", "DNSKEY"): [key]}, "zone.parent.test.")
    servers, _ = await serve(resolver, zone, Server({}, "zone.parent.test."))
    with_key, without = await servers.keys(APEX, [name_from_text("ns1.parent.test.")])
    assert with_key.found.rdatas == (dns.rdata.from_text("IN", "DNSKEY", key).to_wire(),)
    assert without == ServerAnswer("ns2.parent.test.")


async def test_whether_a_secondary_has_a_version(serve):
    """One that answers with an error has no old one to answer from; one that is silent may."""
    secondary = Server({("zone.parent.test.", "SOA"): ["ns1. hostmaster. 7 7200 900 1209600 300"]}, "")
    asker, port = await serve(Server({}, "", dns.rcode.SERVFAIL), secondary)
    assert await asker.has(APEX, 7, ("127.0.0.1", port))
    assert [await asker.has(APEX, serial, ("127.0.0.2", port)) for serial in (6, 7, 8)] == [True, True, False]
    secondary.transport.close()
    assert not await asker.has(APEX, 7, ("127.0.0.2", port))


async def test_rfc8555_8_4_a_name_server_that_lacks_the_record_of_a_challenge_is_named(serve):
    resolver = Server(RESOLVER | {("zone.test.", "NS"): RESOLVER["parent.test.", "NS"]}, "test.")
    with_text = Server({("_acme-challenge.www.zone.test.", "TXT"): ["old", "new"]}, "zone.test.")
    servers, _ = await serve(resolver, with_text, Server({}, "zone.test."))
    records = AcmeRecords(Mock(), Mock(find=lambda name: Mock(apex=name_from_text("zone.test."))), servers)
    assert await records.lacking("www.zone.test", "new") == ["ns2.parent.test."]
    assert await records.lacking("www.zone.test", "newer") == ["ns1.parent.test.", "ns2.parent.test."]
