"""Zones in memory (RFC 4034 §6, RFC 4592 §2.2.2), and that those in the replica answer the same."""

from contextlib import closing

import pytest
from differential import NoRecords, generate, query_bytes
from dns_zones import MemoryZones, records_in, zone_from_text
from one_member import OneMember
from zone_world import n, soa

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.networks import UNKNOWN
from aspen.dns.zones.zone import MemoryZone, ZoneSettings, make_rrset
from aspen.errors import DnsWireError
from aspen.state.store.environment import Store
from aspen.state.zones.commands import ZoneCreate


def zone(apex: str, *owners: str) -> MemoryZone:
    addresses = [(name_from_text(owner), 1, 60, b"\1\2\3\4") for owner in owners]
    return MemoryZone(
        name_from_text(apex), [soa("example.", 7)._replace(owner=name_from_text(apex)), *addresses]
    )


def test_names_are_folded_and_empty_non_terminals_exist_also_below_the_root():
    reader, root = zone("Example.", "a.b.C.example."), zone(".", "a.b.")
    assert (reader.apex, reader.serial) == (n("example."), 7)
    nodes = [reader.node(n(f"{name}.example.")) for name in ("b.c", "c", "d.c", "a.b.c")]
    assert nodes == [{}, {}, None, {1: (60, (b"\1\2\3\4",))}]
    assert (set(root.node(b"\0")), root.node(n("b."))) == ({6}, {})


def test_walking_is_in_canonical_order_rfc4034_6_1():
    names = ["example.", "a.example.", "yljkjljk.a.example.", "Z.a.example.", "zABC.a.EXAMPLE.", "z.example."]
    names += ["\\001.z.example.", "*.z.example.", "\\200.z.example."]
    walked = [owner for owner, _ in zone("example.", *reversed(names[1:])).walk()]
    assert walked == [name_from_text(text).lower() for text in names]


def test_rdata_is_sorted_and_unique_by_its_canonical_form_rfc4034_6_3():
    upper, lower, other = (name_from_text(text) for text in ("NS.example.", "ns.example.", "a.example."))
    assert make_rrset(2, 60, [upper, lower, other]).rdatas == (other, upper)
    # Types younger than RFC 4034 keep names that differ in case apart.
    https = [b"\x00\x01" + upper, b"\x00\x01" + lower]
    assert len(make_rrset(65, 60, https).rdatas) == 2


def test_what_is_no_zone_is_refused():
    with pytest.raises(DnsWireError):
        MemoryZone(name_from_text("example."), [])
    with pytest.raises(DnsWireError):
        zone("example.", "notexample.")
    with pytest.raises(DnsWireError):
        make_rrset(1, 60, [b"\x01"])


def test_generated_zones_answer_alike_in_memory_and_in_the_replica_and_by_the_shortcuts(tmp_path):
    generated, seen = generate(60, seed=5), set()
    kept = [zone_from_text(each.apex, each.text()) for each in generated]
    with closing(Store.open(tmp_path)) as store:
        member = OneMember(store)
        member.apply(*(ZoneCreate(each.apex, ZoneSettings(), records_in(each)) for each in kept))
        replica, memory = (
            View.build(NoRecords(), DnsSettings(), z) for z in (member.zones, MemoryZones(kept))
        )
        fast = UdpAnswers(replica, caching=False)
        for name, rrtype in (question for each in generated for question in each.questions(20)):
            query = query_bytes(name, rrtype, 1232, 1)
            reply = respond(query, memory, DnsTransport.UDP)
            assert respond(query, replica, DnsTransport.UDP) == reply, (name, rrtype)
            for _ in range(2):  # the second time with a plan at hand
                assert fast.reply_to(query, UNKNOWN) == reply[2:], (name, rrtype)
            seen.add(reply[3] & 15)
    assert {0, 3} <= seen
