"""The same answers, wherever a zone is kept and whichever way is taken: in memory or in the replica, by the
pipeline or by its shortcuts."""

from differential import NoRecords, generate, query_bytes
from dns_zones import MemoryZones, records_in, zone_from_text

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.wire.networks import UNKNOWN
from aspen.dns.zones.zone import ZoneSettings
from aspen.state.commands import encode_command
from aspen.state.machine import Machine
from aspen.state.store.environment import Store
from aspen.state.zones.commands import ZoneCreate
from aspen.state.zones.reader import LmdbZones


def test_generated_zones_in_the_replica_answer_as_in_memory(tmp_path):
    store = Store.open(tmp_path)
    machine = Machine(store)
    generated = generate(60, seed=5)
    kept = [zone_from_text(zone.apex, zone.text()) for zone in generated]
    with store.write() as txn:
        machine.begin(txn)
        for index, zone in enumerate(kept, 1):
            command = encode_command(ZoneCreate(zone.apex, ZoneSettings(), records_in(zone)))
            machine.apply(txn, index, 1_700_000_000_000, command)
        machine.end(txn)
    replica = View.build(NoRecords(), DnsSettings(), LmdbZones(store))
    memory = View.build(NoRecords(), DnsSettings(), MemoryZones(kept))
    fast = UdpAnswers(replica, caching=False)
    seen = set()
    for zone in generated:
        for name, rrtype in zone.questions(20):
            query = query_bytes(name, rrtype, 1232, 1)
            reply = respond(query, memory, DnsTransport.UDP)
            assert reply is not None
            assert respond(query, replica, DnsTransport.UDP) == reply, (zone.text(), name, rrtype)
            for _ in range(2):  # the second time with a plan at hand
                assert fast.reply_to(query, UNKNOWN) == reply[2:], (zone.text(), name, rrtype)
            seen.add(reply[3] & 15)
    assert {0, 3} <= seen
    store.close()
