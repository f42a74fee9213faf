"""In-memory zones (RFC 4034 §6, RFC 4592 §2.2.2), and their equivalence with zones in the replica."""

import asyncio
import socket

import pytest

from aspen.errors import DnsWireError
from tests.support.dns.cached_replies import decoded
from tests.support.dns.differential import generate, query_bytes
from tests.support.dns.dns_servers import Served, outline
from tests.support.dns.dns_zones import creation, records_in, wire, zone_from_text, zone_of
from tests.support.real_node import real_node

pytestmark = pytest.mark.both_loops


def zone(apex, *owners, rrtype=1, rdatas=(b"\1\2\3\4",)):
    soa = wire(apex), 6, 60, bytes(22)
    return zone_of(apex, [soa, *((wire(owner), rrtype, 60, rdata) for owner in owners for rdata in rdatas)])


def test_names_are_lower_cased_and_empty_non_terminals_exist():
    served = Served(zones=[zone("Example.", "a.b.C.example."), zone(".", "a.b.")])
    outlines = [outline(served.ask(name, "A")) for name in ("b.c.example.", "c.example.", "b.", ".")]
    assert outlines == [("NOERROR", 0, 1)] * 4
    assert outline(served.ask("d.c.example.", "A"))[0] == "NXDOMAIN"
    assert served.ask("a.b.c.example.", "A").answer[0].to_text() == "a.b.c.example. 60 IN A 1.2.3.4"
    assert zone_from_text("example.", "").serial == 1


def test_walking_is_in_canonical_order_rfc4034_6_1():
    names = ["example.", "a.example.", "yljkjljk.a.example.", "Z.a.example.", "zABC.a.EXAMPLE.", "z.example."]
    names += ["\\001.z.example.", "*.z.example.", "\\200.z.example."]
    walked = [record.owner for record in records_in(zone("example.", *reversed(names[1:])))]
    assert walked == [wire(text).lower() for text in names]


def test_rdata_is_sorted_and_unique_by_its_canonical_form_rfc4034_6_3():
    upper, lower, other = map(wire, ("NS.example.", "ns.example.", "a.example."))
    _, *records = records_in(zone(".", "a.", rrtype=2, rdatas=[upper, lower, other]))
    assert [record.rdata for record in records] == [other, upper]
    # In types newer than RFC 4034, names that differ only in case are distinct.
    assert len(records_in(zone(".", "a.", rrtype=65, rdatas=[b"\0\1" + upper, b"\0\1" + lower]))) == 3


def test_invalid_zone_is_rejected():
    soa = wire("example."), 6, 60, bytes(22)
    for records in ([], [soa, (wire("notexample."), 1, 60, bytes(4))], [soa, (soa[0], 1, 60, b"\x01")]):
        with pytest.raises(DnsWireError):
            zone_of("example.", records)


async def test_generated_zones_answer_alike_in_memory_and_in_a_node(tmp_path):
    generated = generate(60, seed=5)
    seen = set()
    memory = Served(zones=[zone_from_text(each.apex, each.text()) for each in generated])
    async with real_node(tmp_path) as node:
        for each in generated:
            await node.proposer.propose(creation(each.apex, each.text()))
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect(node.dns_address)
            for question in (question for each in generated for question in each.questions(20)):
                reply = memory.ask_wire(query := query_bytes(*question, 1232, 1))
                for _ in range(2):  # the second pass uses the cache
                    client.send(query)
                    async with asyncio.timeout(30):
                        received = await asyncio.get_running_loop().sock_recv(client, 2_000)
                    assert decoded(received) == decoded(reply), question
                seen.add(reply[3] & 15)
    assert {0, 3} <= seen
