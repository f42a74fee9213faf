"""Unbound and delv validate a zone at each stage of each rollover, with the DS that each server of the parent
zone has at that moment. Knot, as a secondary, validates each version; NSD and BIND follow, too."""

import asyncio
import time
from pathlib import Path

import dns.asyncquery
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
import pytest
from knot_peer import KNOTD
from loopback import serving
from packets import MemoryRecords
from secondaries import HOST, Bind, Nsd, Secondary, ValidatingKnot, contents_at
from signed_world import ZONE, SignedWorld, found
from structlog.testing import capture_logs
from test_dns_unbound import ask, unbound
from test_dnssec_online_validators import run
from test_dnssec_rollovers import (
    APEX,
    ROLLOVERS,
    Caches,
    LeadersThatDie,
    begin,
    create,
    is_settled,
    live,
)
from test_dnssec_rollovers import world as world  # a fixture

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.dnssec.records import DS
from aspen.dns.primary.primary import Primary
from aspen.dns.text.presentation import format_rdata
from aspen.dns.zones.zone import ZoneSettings
from aspen.state.commands import Command, Result

QUESTIONS = [
    (f"h0.{ZONE}", "A", dns.rcode.NOERROR, 1),
    (f"h0.{ZONE}", "TXT", dns.rcode.NOERROR, 0),
    (f"nope.{ZONE}", "A", dns.rcode.NXDOMAIN, 0),
    (ZONE, "SOA", dns.rcode.NOERROR, 1),
    (ZONE, "DNSKEY", dns.rcode.NOERROR, 1),
    (ZONE, "CDS", dns.rcode.NOERROR, 1),
]


def view_of(world: SignedWorld) -> View:
    view = View.build(MemoryRecords(), DnsSettings(origins=("keys.test.",)), world.zones)
    view.touch.now_s = int(time.time())
    return view


@pytest.mark.skipif(not (found("unbound") and found("delv")), reason="unbound or delv is not installed")
@pytest.mark.parametrize("kind", ["CSK", "KSK and ZSK", "CSK to KSK and ZSK", "13 to 15"])
async def test_resolvers_validate_at_each_stage(kind, world, tmp_path):
    before, change, _ = ROLLOVERS[kind]
    await create(world)
    caches, checked = Caches(world), 0
    await world.security.secure(APEX, wanted=before)
    await live(world, caches, is_settled(world))
    await begin(world, change)

    async def seen() -> None:
        nonlocal checked
        for ds in {frozenset(each) for each in world.parent.servers.values()}:
            async with serving(view_of(world)) as port:
                folder = tmp_path / str(checked)
                folder.mkdir()
                await ask_resolvers(port, [format_rdata(DS, each) for each in ds], folder)
            checked += 1

    await live(world, caches, is_settled(world), seen=seen)
    await seen()
    assert checked >= 3


async def ask_resolvers(port: int, ds: list[str], folder: Path) -> None:
    (folder / "anchor.ds").write_text("".join(f"{ZONE}. IN DS {each}\n" for each in ds))
    lines = [
        '  module-config: "validator iterator"',
        f'  trust-anchor-file: "{folder}/anchor.ds"',
        "  harden-algo-downgrade: yes",
        *("stub-zone:", f'  name: "{ZONE}."', f"  stub-addr: 127.0.0.1@{port}"),
    ]
    with unbound(folder, *lines) as resolver:
        for name, rrtype, rcode, rrsets in QUESTIONS:
            reply = await ask(resolver, name, rrtype, want_dnssec=True)
            data = [rrset for rrset in reply.answer if rrset.rdtype != dns.rdatatype.RRSIG]
            assert (reply.rcode(), len(data)) == (rcode, rrsets), reply.to_text()
            assert reply.flags & dns.flags.AD, reply.to_text()
    anchors = []
    for each in ds:
        tag, algorithm, digest_type, digest = each.split(None, 3)
        anchors.append(f'"{ZONE}" static-ds {tag} {algorithm} {digest_type} "{digest}";')
    (folder / "anchors").write_text(f"trust-anchors {{ {' '.join(anchors)} }};\n")
    for name, rrtype, *_ in QUESTIONS[:3]:
        command = ["delv", "-a", folder / "anchors", "@127.0.0.1", "-p", str(port), f"+root={ZONE}"]
        assert "fully validated" in await run(*command, name, rrtype)


class Follower(ValidatingKnot):
    zone = f"{ZONE}."


class FollowingNsd(Nsd):
    zone = f"{ZONE}."


class FollowingBind(Bind):
    zone = f"{ZONE}."


async def follow(
    kind: type[Secondary],
    rollover: str,
    world: LeadersThatDie,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> tuple[Secondary, int]:
    """Exchange the keys. Returns the secondary, which had each version, and how many there were."""
    if not kind.installed():
        pytest.skip(f"{kind.program} is not installed")
    before, change, _ = ROLLOVERS[rollover]
    await create(world)
    await world.security.secure(APEX, wanted=before)
    await live(world, Caches(world), is_settled(world))
    view, propose, versions = view_of(world), world.propose, 0
    primary = Primary(world.zones, {}, world.proposer, lambda: view, time.time)
    primary.transfer_settings = lambda _: ZoneSettings(transfer_acl=(HOST,))
    notify = dns.message.make_query(ZONE, "SOA", flags=dns.flags.AA)
    notify.set_opcode(dns.opcode.NOTIFY)

    async def propose_and_notify(command: Command) -> Result:
        nonlocal versions
        result = await propose(command)
        await dns.asyncquery.udp(notify, HOST, port=follower.port, timeout=30)
        await asyncio.to_thread(follower.wait_serial, world.zone(ZONE).serial)
        versions += 1
        return result

    async with serving(view, primary) as port:
        follower = kind(tmp_path / "secondary", port, key=False)
        follower.start()
        try:
            await asyncio.to_thread(follower.wait_serial, world.zone(ZONE).serial)
            monkeypatch.setattr(world, "propose", propose_and_notify)
            await begin(world, change)
            await live(world, Caches(world), is_settled(world))
            await world.renew()
            theirs = await asyncio.to_thread(contents_at, follower.port, zone=ZONE)
            assert theirs == await asyncio.to_thread(contents_at, port, zone=ZONE)
        finally:
            follower.stop()
    assert versions > 5
    return follower, versions


@pytest.mark.skipif(KNOTD is None, reason="knotd is not installed")
@pytest.mark.parametrize(
    "rollover", ["CSK", "KSK and ZSK", "CSK to KSK and ZSK", "KSK and ZSK to CSK", "13 to 15"]
)
async def test_a_validating_secondary_follows(rollover, world, tmp_path, monkeypatch):
    follower, versions = await follow(Follower, rollover, world, tmp_path, monkeypatch)
    assert follower.log().count("incremental validation successful") == versions


@pytest.mark.parametrize("kind", [FollowingNsd, FollowingBind], ids=lambda kind: kind.program)
async def test_other_secondaries_follow_by_ixfr(kind, world, tmp_path, monkeypatch):
    with capture_logs() as logs:
        _, versions = await follow(kind, "CSK", world, tmp_path, monkeypatch)
    forms = [each["form"] for each in logs if each["event"] == "zone_transferred"]
    assert forms == ["AXFR", *versions * ["IXFR"], "AXFR"]  # at last to us, who compare
