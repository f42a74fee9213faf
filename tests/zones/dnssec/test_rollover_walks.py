"""Random walks over the actions of operators, registries and secondaries.

No combination of cached answers may fail validation, and every rollover must finish. Time often advances to
the exact moment at which a step is due.
"""

import random
import struct
from contextlib import suppress
from itertools import cycle

import pytest

from aspen.base.limits import DNSSEC_MAX_CACHE_TTL_S
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, SOA
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.errors import OutcomeUnknown, ZoneError
from aspen.operations.zone_data import PolicyChange
from tests.support.dns.rollover_model import HOSTS, NONE, Answer, RolloverWorld, ds_answers
from tests.support.dns.signed_world import APEX, DAY_S, ZONE, ds_for
from tests.support.tiers import seeds

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ABOVE = "com"
SECONDARY = "192.0.2.9"
ACTS = ["secure", "rollover", "rollover", "unsecure", "timers", "ttl", "import", "ds ttl"]
ACTS += ["secondary", "cut off"]


def answers_of(member: RolloverWorld, zone: str) -> dict[Answer, int]:
    """Return the answers that resolvers can cache from the zone or its local parent, with their TTLs."""
    if zone == ZONE:
        return member.answers()
    ds = member.node(ZONE, ABOVE).get(DS, RRset(0, ()))
    return {("ds", frozenset(ds.rdatas), NONE): ds.ttl}


class Secondary:
    """Answers from its copy, which it refreshes after REFRESH, or after RETRY if that fails."""

    def __init__(self, member: RolloverWorld, zone: str, address: str = "") -> None:
        self._world = member
        self.zone = zone
        self.address = address
        self.is_cut_off = False
        self.refresh()

    def refresh(self) -> None:
        if not self.is_cut_off:
            (soa,) = self._world.node(self.zone, self.zone)[SOA].rdatas
            now_s = self._world.now_s
            serial, refresh_s, retry_s, expire_s = struct.unpack(">4I", soa[-20:-4])
            self.due_s = now_s + refresh_s + retry_s
            self.expires_s = now_s + expire_s
            self.answers = answers_of(self._world, self.zone)
            self._world.parent.serials[self.address] = serial


class Walk:
    def __init__(self, member: RolloverWorld, seed: int, denials: tuple[str, ...]) -> None:
        self.member = member
        self.rng = random.Random(seed)
        self.denials = cycle(denials)
        member.denial = next(self.denials)
        self.kind = ("parent elsewhere", "parent here", "moved in")[seed % 3]
        self.zones = [ZONE, ABOVE] if self.kind == "parent here" else [ZONE]
        self.secondaries: list[Secondary] = []
        self.story = [self.kind]

    async def begin(self) -> None:
        member = self.member
        if self.kind == "parent here":
            await member.signed(zone=ABOVE)
        await member.create(*HOSTS)
        if self.kind == "moved in":
            member.replace_keys(*self.rng.choice((["csk"], ["ksk", "zsk"])))
            await member.secure()
            apex_records = member.made()[APEX]
            member.parent.put(ds_for(max(apex_records[DNSKEY].rdatas)))
            member.parent.providers[name_from_text("ns1." + ZONE)] = apex_records[DNSKEY]
            former = Secondary(member, ZONE)  # the server that the zone migrated from
            former.is_cut_off = True
            former.expires_s = member.now_s + self.rng.choice((0, 3, 10)) * DAY_S
            former.answers = dict.fromkeys(former.answers, DAY_S)
            self.secondaries.append(former)
        else:
            self.secondaries += [Secondary(member, zone) for zone in self.zones]
            self.look()
            await member.secure()
        self.look()

    def look(self) -> None:
        """Cache everything that is currently served."""
        member = self.member
        seen = [answers_of(member, zone) for zone in self.zones]
        seen += [each.answers for each in self.secondaries if member.now_s < each.expires_s]
        seen += [] if ABOVE in self.zones else [ds_answers(member)]
        capped = (
            {answer: min(ttl_s, DNSSEC_MAX_CACHE_TTL_S) for answer, ttl_s in each.items()} for each in seen
        )
        member.caches.learn(member.now_s, *capped)

    async def pass_time(self) -> None:
        member = self.member
        rng = self.rng
        skew_s = rng.choice((0, 0, 300))  # of the leader's clock
        to_s = member.now_s + rng.choice((60, 3_600, 20_000, DAY_S))
        if member.is_signed() and rng.random() < 0.8:
            times = [
                at - skew_s for each in member.under_way() for at in (each.until_s, each.propagated_by_s)
            ]
            to_s = min([at for at in times if at > member.now_s], default=to_s)
        while due := [each for each in self.secondaries if each.due_s <= to_s and not each.is_cut_off]:
            first = min(due, key=lambda each: each.due_s)
            member.now_s = max(member.now_s, first.due_s)
            self.look()
            first.refresh()
        member.now_s = to_s
        self.look()
        self.notify()
        member.registry(rng, 0.4)
        self.look()
        if self.kind == "moved in" and member.now_s >= self.secondaries[0].expires_s:
            member.parent.providers.clear()
        member.change_leader()
        await member.renew(skew_s)
        member.now_s -= skew_s
        self.look()

    def notify(self) -> None:
        """Refresh some secondaries just before a change."""
        for each in self.secondaries:
            if self.rng.random() < 0.5:
                each.refresh()

    async def act(self) -> None:
        """Perform a random operator action."""
        rng = self.rng
        member = self.member
        act = rng.choice(ACTS)
        zone = rng.choice(self.zones)
        algorithm = rng.choice((None, 13, 15))
        single = rng.choice((None, True, False))
        role = rng.choice(("ksk", "zsk", "csk"))
        ttl_s = rng.choice((60, 21_600, 3 * DAY_S))
        timers = rng.choice(("7200 900 777600", "300 60 3600", "86400 3600 1209600"))
        self.story.append((member.now_s, member.stages(), act, zone, algorithm, single, role, ttl_s, timers))
        soa = f"ns1 hostmaster {member.serial(zone) + 1} {timers} 300"
        notified = [each for each in self.secondaries if each.address]
        if act == "secure":
            await member.secure(
                PolicyChange(algorithm=algorithm, single_type_signing=single, denial=next(self.denials))
            )
        elif act == "rollover":
            await member.roll_over(role)
        elif act == "unsecure" and self.kind != "moved in":
            await member.unsecure(force=ABOVE in self.zones)
        elif act == "timers":
            await member.change(f"set @ SOA {soa}", zone=zone)
        elif act == "ttl":
            await member.change(f"set h1 {ttl_s} A 192.0.2.1")
        elif act == "import":
            await member.bring_in(f"@ 300 SOA {soa}\n@ NS ns1\nns1 A 192.0.2.53\nh1 {ttl_s} A 192.0.2.1\n")
        elif act == "ds ttl" and (there := member.node(ZONE, self.zones[-1]).get(DS)):
            ds = " | ".join(format_rdata(DS, each) for each in there.rdatas)
            await member.change(f"set example {ttl_s} DS {ds}", zone=ABOVE)
        elif act == "secondary":
            self.secondaries = [each for each in self.secondaries if not each.address]
            if not notified:
                self.secondaries.append(Secondary(member, zone, SECONDARY))
            for each in self.zones:
                member.configure(each, notify=(SECONDARY,) if not notified and each == zone else ())
        elif act == "cut off" and notified:
            notified[0].is_cut_off = not notified[0].is_cut_off


WALKS = [(seed, ("nsec",)) for seed in (*seeds(2, large=6), 2062, 3016)]
WALKS += [(seed, ("nsec3", "nsec")) for seed in seeds(2, large=6)]
"""A seed, and the kinds of denial chain that the operator chooses in turn."""


@pytest.mark.parametrize(("seed", "denials"), WALKS)
async def test_no_walk_makes_a_zone_bogus(seed, denials, tmp_path):
    member = RolloverWorld(
        tmp_path / "store", now_s=1_800_000_000
    )  # a fixed start time makes the walk reproducible
    walk = Walk(member, seed, denials)
    await walk.begin()
    member.fate = seed if seed & 1 else None
    try:
        for _ in range(60):
            if walk.rng.random() < 0.3:
                walk.notify()
                with suppress(ZoneError.RuleBroken, OutcomeUnknown):
                    await walk.act()
                walk.look()
            await walk.pass_time()
        for each in walk.secondaries:
            each.is_cut_off &= not each.address
        for _ in range(300):
            if not member.stages():
                break
            await walk.pass_time()
        assert not member.stages(), (await member.status()).next
    finally:
        print(*walk.story, sep="\n")
        member.store.close()
