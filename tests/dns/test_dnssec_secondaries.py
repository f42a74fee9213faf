"""What secondaries of a zone receive when it becomes signed, and while it changes."""

import time

import dns.message
import dns.rdatatype
import dns.rrset
import pytest
from packets import MemoryRecords
from signed_world import ZONE, SignedWorld

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.primary import Primary
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet
from aspen.dns.zones.zone import ZoneSettings

APEX = name_from_text(ZONE)
CLIENT = ("127.0.0.1", 5_300)


@pytest.fixture
def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    yield world
    world.store.close()


@pytest.fixture
async def author(world):
    author = ZoneAuthor(world.proposer, world.zones)
    hosts = [RecordSet(f"h{number}", "A", 300, ("192.0.2.1",)) for number in range(500)]
    address = RecordSet("ns1", "A", 300, ("192.0.2.53",))
    await author.create(NewZone(ZONE, ("ns1",), records=(address, *hosts)))
    return author


@pytest.fixture
def primary(world):
    view = View.build(MemoryRecords(), DnsSettings(), world.zones)
    primary = Primary(world.zones, {}, world.proposer, lambda: view, time.time)
    primary.transfer_settings = lambda _: ZoneSettings(transfer_acl=(CLIENT[0],))  # type: ignore[method-assign]
    return primary


async def test_a_transfer_begins_and_ends_with_the_same_serial(world, author, primary):
    """RFC 5936 §2.2, though the zone changes and its key is exchanged in between."""
    await world.security.secure(APEX)
    serial, sent = world.zone(ZONE).serial, list[bytes]()

    async def send(message: bytes) -> None:
        sent.append(message)
        await author.change(APEX, [RecordChange("set", "h499", "A", (f"192.0.2.{len(sent)}",), 300)])
        if len(sent) == 1:
            await world.security.roll_over(APEX)

    await primary.stream(dns.message.make_query(ZONE, "AXFR").to_wire(), CLIENT, send)
    assert len(sent) > 2
    assert world.zone(ZONE).serial > serial + len(sent)
    messages = [dns.message.from_wire(message, xfr=True, one_rr_per_rrset=True) for message in sent]
    records = [rrset for message in messages for rrset in message.answer]
    assert [each[0].serial for each in records if each.rdtype == dns.rdatatype.SOA] == [serial, serial]
    keys = [each for each in records if each.rdtype == dns.rdatatype.DNSKEY]
    assert len(keys) == 1


async def test_secondaries_hear_that_a_zone_is_signed_and_unsigned(world, author, primary):
    """The serial moves, and who has the old one doesn't hear that it is up to date."""

    async def follow(serial: int) -> set[int]:
        query, sent = dns.message.make_query(ZONE, "IXFR"), list[bytes]()
        query.authority.append(dns.rrset.from_text(f"{ZONE}.", 0, "IN", "SOA", f". . {serial} 0 0 0 0"))

        async def send(message: bytes) -> None:
            sent.append(message)

        await primary.stream(query.to_wire(), CLIENT, send)
        messages = [dns.message.from_wire(message, xfr=True) for message in sent]
        return {rrset.rdtype for message in messages for rrset in message.answer}

    serial = world.zone(ZONE).serial
    assert await follow(serial) == {dns.rdatatype.SOA}
    signed = (await world.security.secure(APEX)).serial
    assert signed > serial
    assert await follow(serial) >= {dns.rdatatype.DNSKEY, dns.rdatatype.RRSIG, dns.rdatatype.NSEC}
    assert (await world.security.unsecure(APEX, force=True)).serial > signed
    assert await follow(signed) > {dns.rdatatype.SOA}
