"""The servers of a parent zone are found by a resolver, and asked for the DS of a zone: all on loopback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import dns.flags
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

Records = dict[tuple[str, str], list[str]]


class Server(asyncio.DatagramProtocol):
    """Answers from records; without any, with the SOA of `zone`."""

    def __init__(self, records: Records, zone: str, rcode: int = dns.rcode.NOERROR) -> None:
        self.records, self.zone, self.rcode = records, zone, rcode

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        reply = dns.message.make_response(query)
        reply.set_rcode(self.rcode)
        asked = query.question[0]
        name, rrtype = asked.name.to_text(), dns.rdatatype.to_text(asked.rdtype)
        if texts := self.records.get((name, rrtype)):
            reply.answer.append(dns.rrset.from_text(name, 7_200, "IN", rrtype, *texts))
        elif self.zone:
            reply.authority.append(dns.rrset.from_text(self.zone, 60, "IN", "SOA", SOA))
        self.transport.sendto(reply.to_wire(), addr)  # type: ignore[attr-defined]


@asynccontextmanager
async def serving(host: str, port: int, server: Server) -> AsyncIterator[int]:
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: server, local_addr=(host, port))
    try:
        yield transport.get_extra_info("sockname")[1]
    finally:
        transport.close()


RESOLVER: Records = {
    ("parent.test.", "NS"): ["ns1.parent.test.", "NS2.Parent.test.", "lost.parent.test."],
    ("ns1.parent.test.", "A"): ["127.0.0.2"],
    ("ns2.parent.test.", "A"): ["127.0.0.3"],
}


async def test_each_server_of_the_parent_is_asked():
    with_ds = Server({("zone.parent.test.", "DS"): [DS]}, "parent.test.")
    async with (
        serving("127.0.0.1", 0, Server(RESOLVER, "test.")) as resolver,
        serving("127.0.0.2", 0, with_ds) as port,
        serving("127.0.0.3", port, Server({}, "parent.test.")),
    ):
        parents = ServersByDns(PlainDns([("127.0.0.1", resolver)]), port)
        first, second, third = await parents.ask(APEX, ())
        assert first == ServerAnswer("lost.parent.test.", failure="has no address")
        assert second.found is not None
        assert (second.server, second.found.ttl) == ("ns1.parent.test.", 7_200)
        assert second.found.rdatas == (dns.rdata.from_text("IN", "DS", DS).to_wire(),)
        assert third == ServerAnswer("ns2.parent.test.")
        given = f"127.0.0.2:{port}"
        assert await parents.ask(APEX, [given]) == [second._replace(server=given)]


@pytest.mark.parametrize(
    ("server", "failure"),
    [
        (lambda: Server({}, "zone.parent.test."), "doesn't serve the parent zone"),
        (lambda: Server({}, ""), "doesn't serve the parent zone"),
        (lambda: Server({}, "", dns.rcode.REFUSED), "doesn't answer"),
    ],
)
async def test_what_isn_t_an_answer_of_the_parent(server, failure):
    async with serving("127.0.0.1", 0, server()) as port:
        given = f"127.0.0.1:{port}"
        answers = await ServersByDns(PlainDns([("127.0.0.1", port)])).ask(APEX, [given])
        assert answers == [ServerAnswer(given, failure=failure)]


async def test_the_root_has_no_parent():
    assert await ServersByDns(PlainDns([("127.0.0.1", 9)])).ask(name_from_text("."), ()) == []


async def test_a_resolver_that_knows_no_parent():
    async with serving("127.0.0.1", 0, Server({}, "test.")) as port:
        with pytest.raises(NetworkError, match="doesn't find the parent zone"):
            await ServersByDns(PlainDns([("127.0.0.1", port)])).ask(APEX, ())


async def test_the_keys_that_a_zone_s_own_servers_have():
    """Those of the zone's NS records, and those to which resolvers are still sent."""
    resolver_knows = RESOLVER | {("zone.parent.test.", "NS"): ["NS2.parent.test."]}
    key = "257 3 13 " + 88 * "A"
    zone = Server({("zone.parent.test.", "DNSKEY"): [key]}, "zone.parent.test.")
    async with (
        serving("127.0.0.1", 0, Server(resolver_knows, "test.")) as resolver,
        serving("127.0.0.2", 0, zone) as port,
        serving("127.0.0.3", port, Server({}, "zone.parent.test.")),
    ):
        servers = ServersByDns(PlainDns([("127.0.0.1", resolver)]), port)
        with_key, without = await servers.keys(APEX, [name_from_text("ns1.parent.test.")])
        assert with_key.found is not None
        assert with_key.found.rdatas == (dns.rdata.from_text("IN", "DNSKEY", key).to_wire(),)
        assert without == ServerAnswer("ns2.parent.test.")


async def test_whether_a_secondary_has_a_version():
    """One that answers with an error has no old one to answer from; one that is silent may."""
    soa = "ns1. hostmaster. 7 7200 900 1209600 300"
    asker = ServersByDns(PlainDns([("127.0.0.1", 9)]))
    async with serving("127.0.0.1", 0, Server({("zone.parent.test.", "SOA"): [soa]}, "")) as port:
        assert [await asker.has(APEX, serial, ("127.0.0.1", port)) for serial in (6, 7, 8)] == [
            True,
            True,
            False,
        ]
    assert not await asker.has(APEX, 7, ("127.0.0.1", port))
    async with serving("127.0.0.1", 0, Server({}, "", dns.rcode.SERVFAIL)) as port:
        assert await asker.has(APEX, 7, ("127.0.0.1", port))


async def test_rfc8555_8_4_a_name_server_that_lacks_the_record_of_a_challenge_is_named():
    found = RESOLVER | {("zone.test.", "NS"): RESOLVER["parent.test.", "NS"]}
    with_text = Server({("_acme-challenge.www.zone.test.", "TXT"): ["old", "new"]}, "zone.test.")
    zones = Mock(find=lambda name: Mock(apex=name_from_text("zone.test.")))
    async with (
        serving("127.0.0.1", 0, Server(found, "test.")) as resolver,
        serving("127.0.0.2", 0, with_text) as port,
        serving("127.0.0.3", port, Server({}, "zone.test.")),
    ):
        records = AcmeRecords(Mock(), zones, ServersByDns(PlainDns([("127.0.0.1", resolver)]), port))
        assert await records.lacking("www.zone.test", "new") == ["ns2.parent.test."]
        assert await records.lacking("www.zone.test", "newer") == ["ns1.parent.test.", "ns2.parent.test."]
