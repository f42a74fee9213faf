"""Key rollovers against third-party software.

Unbound and delv validate the zone at each stage, with the DS that each parent server has at that moment.
Knot, NSD and BIND act as secondaries, and Knot also validates each version.
"""

import asyncio
import time

import dns.asyncquery
import dns.flags
import dns.message
import dns.opcode
import pytest
from structlog.testing import capture_logs

from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.state.settings import SettingCommand
from tests.support.dns.rollover_model import ROLLOVERS
from tests.support.dns.rollover_model import leader as leader
from tests.support.dns.signed_world import ZONE
from tests.support.dns.validators import delv, resolved, strict_unbound, stub
from tests.support.e2e.secondaries import HOST, Bind, Nsd, ValidatingKnot, contents_at
from tests.support.tiers import matrix

pytestmark = pytest.mark.both_loops

QUESTIONS = [(f"h0.{ZONE}", "A", "NOERROR", 1), (f"h0.{ZONE}", "TXT", "NOERROR", 0)]
QUESTIONS += [(f"nope.{ZONE}", "A", "NXDOMAIN", 0)]
AT_THE_APEX = [(ZONE, rrtype, "NOERROR", 1) for rrtype in ("SOA", "DNSKEY", "CDS")]
KINDS = ["CSK", "KSK and ZSK", "CSK to KSK and ZSK", "13 to 15"]
RESOLVED = [*((kind, "nsec") for kind in KINDS), ("13 to 15", "nsec3")]
SECONDARIES = [(ValidatingKnot, kind) for kind in (*KINDS, "KSK and ZSK to CSK")]
SECONDARIES += [(Nsd, "CSK"), (Bind, "CSK")]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "denial"), matrix(RESOLVED, in_ci=[("13 to 15", "nsec3")]))
async def test_resolvers_validate_at_each_stage(kind, denial, leader, tmp_path):
    leader.denial = denial
    folders = []

    async def validate() -> None:
        for ds in {frozenset(each) for each in leader.parent.servers.values()}:
            anchors = [f"DS {format_rdata(DS, each)}" for each in ds]
            folders.append(folder := tmp_path / str(len(folders)))
            folder.mkdir()
            async with leader.server(time.time()).serving() as port:
                with strict_unbound(folder, ZONE, anchors, stub(ZONE, port)) as resolver:
                    for name, rrtype, rcode, rrsets in QUESTIONS + AT_THE_APEX:
                        assert await resolved(resolver, name, rrtype) == (rcode, True, rrsets)
                for name, rrtype, *_ in QUESTIONS:
                    assert "fully validated" in await delv(folder, port, ZONE, anchors, name, rrtype)

    before, change, _ = ROLLOVERS[kind]
    await leader.trusted(before)
    await leader.begin(change)
    await leader.live(seen=validate)
    await validate()
    assert len(folders) >= 3


@pytest.mark.slow
@pytest.mark.parametrize(("server", "kind"), matrix(SECONDARIES, in_ci=[(ValidatingKnot, "CSK")]))
async def test_secondary_receives_each_version_by_ixfr(server, kind, leader, tmp_path):
    before, change, _ = ROLLOVERS[kind]
    leader.configure(transfer_acl=(HOST,))
    await leader.trusted(before)
    propose = leader.propose
    versions = 0
    notify = dns.message.make_query(ZONE, "SOA", flags=dns.flags.AA)
    notify.set_opcode(dns.opcode.NOTIFY)

    async def propose_and_notify(command):
        nonlocal versions
        result = await propose(command)
        if isinstance(command, SettingCommand):  # The chain status and waits are no part of the zone.
            return result
        await dns.asyncquery.udp(notify, HOST, port=secondary.port, timeout=30)
        await asyncio.to_thread(secondary.wait_serial, leader.serial())
        versions += 1
        return result

    async with leader.server(time.time()).serving() as port:
        with capture_logs() as logs, server(tmp_path, port, key=False, zone=f"{ZONE}.") as secondary:
            secondary.start()
            await asyncio.to_thread(secondary.wait_serial, leader.serial())
            leader.propose = propose_and_notify
            await leader.begin(change)
            await leader.live()
            await leader.renew()
            theirs = await asyncio.to_thread(contents_at, secondary.port, zone=ZONE)
            assert theirs == await asyncio.to_thread(contents_at, port, zone=ZONE)
    assert versions > 5
    if server is ValidatingKnot:
        assert secondary.log().count("incremental validation successful") == versions
    else:
        forms = [each["form"] for each in logs if each["event"] == "zone_transferred"]
        # the last AXFR is the test's own, for the comparison
        assert forms == ["AXFR", *versions * ["IXFR"], "AXFR"]
