"""The queries that the periodic DS checks cause, for zones below a parent with 13 servers, as `com` has.

The leader's real tasks run with a simulated clock, and canned replies stand in for the network.

A check takes 13 queries to the parent's servers, and 27 to the resolver. In this simulation, 10,000 secure
zones cause 21,700 and 45,000 such queries an hour.
"""

from collections import Counter
from functools import lru_cache

import dns.message
import dns.name
import dns.rdatatype
import dns.rrset
import pytest

from tests.support.dns.signed_world import DAY_S, HOUR_S, PINNED_NOW_S, SignedWorld
from tests.support.tiers import scaled

pytestmark = pytest.mark.source

RESOLVER = "192.0.2.53"
SIGNATURE = "DS 13 2 60 20400101000000 20200101000000 1 com. AAAA"
ZONES = scaled(3, large=300)


class Network:
    def __init__(self) -> None:
        self.parent_servers = 1
        self.ds_records: dict[str, str] = {}
        self.queries = Counter[str]()

    async def query(self, server: tuple[str, int], name: bytes, rrtype: int, **_: bool) -> bytes:
        self.queries["resolver" if server[0] == RESOLVER else "parent"] += 1
        owner = dns.name.from_wire(name, 0)[0].to_text()
        return reply(owner, dns.rdatatype.to_text(rrtype), self.ds_records.get(owner), self.parent_servers)


@lru_cache(maxsize=1_000)
def reply(owner: str, rrtype: str, ds: str | None, parent_servers: int) -> bytes:
    servers = [f"ns{number}.net." for number in range(parent_servers)]
    answers = {"A": ["192.0.2.1"], "AAAA": ["2001:db8::1"], "DS": ds and [ds]}
    answers["NS"] = servers if owner == "com." else [f"ns1.{owner}"]
    message = dns.message.make_response(dns.message.make_query(owner, rrtype))
    if texts := answers[rrtype]:
        message.answer.append(dns.rrset.from_text(owner, 60, "IN", rrtype, *texts))
    else:
        message.authority.append(dns.rrset.from_text("com.", 60, "IN", "SOA", "ns. h. 1 60 60 600 60"))
    message.authority.append(dns.rrset.from_text(owner, 60, "IN", "RRSIG", SIGNATURE))
    return message.to_wire()


@pytest.mark.parametrize(("kind", "checks"), [("signed", 1), ("watched", 1), ("unsigned", 0)])
async def test_queries_in_six_hours(tmp_path, monkeypatch, kind, checks):
    network = Network()
    monkeypatch.setattr("aspen.dns.client._query_server", network.query)
    monkeypatch.setattr("aspen.zones.dnssec.parent_checks.DNSSEC_PARENT_CHECKS_PER_S", 1_000_000)
    world = SignedWorld(tmp_path, now_s=PINNED_NOW_S)
    world.use_resolver(RESOLVER)
    for zone in (f"zone{number}.com." for number in range(ZONES)):
        await world.create(zone=zone)
        if kind == "signed":
            network.ds_records[zone] = (await world.secure(zone=zone)).ds
        elif kind == "watched":
            await world.check_parent(zone)
    await world.renew(DAY_S)

    network.parent_servers = 13
    network.queries.clear()
    await world.renew(HOUR_S, 6)
    world.store.close()
    print(f"{ZONES} {kind} zones, per hour:", {to: count // 6 for to, count in network.queries.items()})
    assert network.queries == Counter(parent=13 * checks * ZONES, resolver=27 * checks * ZONES)
