"""Whatever operators, registries and secondaries do, and whenever: no cache ever holds what validators refuse
together, and every rollover ends. In these random walks time often goes on to the very moment at which a step
is due."""

import random
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from signed_world import ZONE, SignedWorld
from test_dnssec_rollovers import APEX, DAY_S, LeadersThatDie, create, stages

from aspen.dns.dnssec.keys import Role, ds_of, key_tag, refers_to
from aspen.dns.dnssec.records import CDS, DNSKEY, DS, KEY_TYPES, RRSIG, covered, original_ttl, signing_tag
from aspen.dns.dnssec.rollover import KeyRing, PolicyChange
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.signing import new_keys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.authored_text import NewZone, RecordChange
from aspen.dns.zones.zone import SOA, ZoneSettings, soa_timers
from aspen.errors import OutcomeUnknown, ZoneError
from aspen.limits import DNSSEC_CACHED_S
from aspen.state.settings import SettingPut
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.commands import ZoneConfigure

Answer = tuple[str, frozenset[bytes], frozenset[int]]
"""`ds`, `keys` or `data`; the DS or DNSKEY records; the tags of the keys that have signed."""
ABOVE, SECONDARY = "com", "192.0.2.9"
NOTHING = RRset(0, ())
ACTS = (
    "secure",
    "rollover",
    "rollover",
    "unsecure",
    "timers",
    "ttl",
    "import",
    "ds ttl",
    "secondary",
    "cut off",
)


def answers_of(world: SignedWorld, name: str) -> dict[Answer, int]:
    """What caches may learn from the zone, or from its parent zone here, with the TTLs."""
    zone, found = world.zone(name), dict[Answer, int]()
    if name == ABOVE:
        there = (zone.node(APEX) or {}).get(DS, NOTHING)
        return {("ds", frozenset(there.rdatas), frozenset()): there.ttl}
    for owner, node in zone.walk():
        made = zone.made(owner)
        signers: dict[int, set[int]] = {rrtype: set() for rrtype in node}
        ttls = {rrtype: rrset.ttl for rrtype, rrset in node.items()}
        for rrsig in made[RRSIG].rdatas if made else ():
            signers.setdefault(covered(rrsig), set()).add(signing_tag(rrsig))
            ttls[covered(rrsig)] = original_ttl(rrsig)
        for rrtype in signers.keys() - KEY_TYPES:
            answer = "data", frozenset[bytes](), frozenset(signers[rrtype])
            found[answer] = max(ttls[rrtype], found.get(answer, 0))
        if owner == APEX:
            keys = frozenset(made.get(DNSKEY, NOTHING).rdatas)
            found["keys", keys, frozenset(signers.get(DNSKEY, ()))] = ttls.get(DNSKEY, 300)
    return found


class Secondary:
    """Answers from its copy, which it refreshes after REFRESH, or after RETRY if that fails."""

    def __init__(self, world: SignedWorld, zone: str, address: str = "") -> None:
        self._world, self.zone, self.address = world, zone, address
        self.is_cut_off = False
        self.refresh()

    def refresh(self) -> None:
        if not self.is_cut_off:
            zone, now_s = self._world.zone(self.zone), self._world.now_s
            refresh_s, retry_s, expire_s = soa_timers((zone.node(zone.apex) or {})[SOA].rdatas[0])
            self.due_s, self.expires_s = now_s + refresh_s + retry_s, now_s + expire_s
            self.answers = answers_of(self._world, self.zone)
            self._world.parent.serials[self.address] = zone.serial


class Walk:
    def __init__(self, world: LeadersThatDie, seed: int) -> None:
        self.world, self.rng = world, random.Random(seed)
        self.kind = ("parent elsewhere", "parent here", "moved in")[seed % 3]
        self.zones = [ZONE, ABOVE] if self.kind == "parent here" else [ZONE]
        self.author = ZoneAuthor(world.proposer, world.zones)
        self.secondaries: list[Secondary] = []
        self.story = [self.kind]
        self._cached: dict[Answer, float] = {}

    async def begin(self) -> None:
        world = self.world
        if self.kind == "parent here":
            await self.author.create(NewZone(ABOVE, ("ns.example.net.",)))
            await world.security.secure(name_from_text(ABOVE))
        await create(world)
        if self.kind == "moved in":
            zone_id, roles = world.zone(ZONE).zone_id, self.rng.choice(((Role.CSK,), (Role.KSK, Role.ZSK)))
            ring = KeyRing(new_keys([(role, 13) for role in roles], 0))
            world.apply(SettingPut(SIGNING_KEY.format(zone_id), world.keys.sealed(zone_id, ring)))
            await world.security.secure(APEX)
            made = world.zone(ZONE).made(APEX)
            world.parent.put(ds_of(APEX, max(made[DNSKEY].rdatas)))
            world.parent.providers[name_from_text("ns1." + ZONE)] = made[DNSKEY]
            former = Secondary(world, ZONE)  # the server that it came from
            former.is_cut_off, former.expires_s = True, world.now_s + self.rng.choice((0, 3, 10)) * DAY_S
            former.answers = dict.fromkeys(former.answers, DAY_S)
            self.secondaries.append(former)
        else:
            self.secondaries += [Secondary(world, zone) for zone in self.zones]
            self.look()
            await world.security.secure(APEX)
        self.look()

    def look(self) -> None:
        """Whatever is served now may be cached now, and has to fit to all that is cached (RFC 4035 §5)."""
        world, now_s = self.world, self.world.now_s
        seen = [answers_of(world, zone) for zone in self.zones]
        seen += [each.answers for each in self.secondaries if now_s < each.expires_s]
        if ABOVE not in self.zones:
            servers = world.parent.servers.values()
            seen += [{("ds", frozenset(ds), frozenset()): world.parent.ttl_s} for ds in servers]
        for answer, ttl_s in (each for answers in seen for each in answers.items()):
            self._cached[answer] = max(now_s + min(ttl_s, DNSSEC_CACHED_S), self._cached.get(answer, 0))
        self._cached = {answer: until_s for answer, until_s in self._cached.items() if until_s >= now_s}
        ds_sets, key_sets, data = (
            [each[1:] for each in self._cached if each[0] == kind] for kind in ("ds", "keys", "data")
        )
        for ds, _ in ds_sets:
            for algorithm in {each[2] for each in ds}:  # a strict validator wants all of them
                for keys, signers in key_sets:
                    mine = {key_tag(key): key for key in keys if key[3] == algorithm}
                    anchors = {
                        tag for tag, key in mine.items() if any(refers_to(each, APEX, key) for each in ds)
                    }
                    assert anchors & signers, "no chain to the DNSKEY RRset"
                    assert all(mine.keys() & tags for _, tags in data), "no signature by a known key"

    async def pass_time(self) -> None:
        world, rng = self.world, self.rng
        skew_s = rng.choice((0, 0, 300))  # of the leader's clock
        to_s = world.now_s + rng.choice((60, 3_600, 20_000, DAY_S))
        if (zone := world.zone(ZONE)).signatures_id and rng.random() < 0.8:
            rollovers = world.keys.of(zone.zone_id).ring.rollovers
            times = [at - skew_s for each in rollovers for at in (each.until_s, each.spread_s)]
            to_s = min([at for at in times if at > world.now_s], default=to_s)
        del zone
        while due := [each for each in self.secondaries if each.due_s <= to_s and not each.is_cut_off]:
            first = min(due, key=lambda each: each.due_s)
            world.now_s = max(world.now_s, first.due_s)
            self.look()
            first.refresh()
        world.now_s = to_s
        self.look()
        self.notify()
        cds = world.zone(ZONE).made(APEX).get(CDS)
        if cds is not None and rng.random() < 0.4:  # a registry that reads it, one server after the other
            server = rng.choice(list(world.parent.servers))
            world.parent.servers[server] = set() if cds.rdatas == (bytes(5),) else set(cds.rdatas)
            self.look()
        if self.kind == "moved in" and world.now_s >= self.secondaries[0].expires_s:
            world.parent.providers.clear()
        world.lead_anew()
        world.now_s += skew_s
        await world.renew()
        world.now_s -= skew_s
        self.look()

    def notify(self) -> None:
        """Some secondaries have a fresh copy just before a change."""
        for each in self.secondaries:
            if self.rng.random() < 0.5:
                each.refresh()

    async def act(self) -> None:
        """What people do."""
        rng, world = self.rng, self.world
        act, zone = rng.choice(ACTS), rng.choice(self.zones)
        algorithm, single, role = (
            rng.choice((None, 13, 15)),
            rng.choice((None, True, False)),
            rng.choice(list(Role)),
        )
        ttl_s = rng.choice((60, 21_600, 3 * DAY_S))
        timers = rng.choice(("7200 900 777600", "300 60 3600", "86400 3600 1209600"))
        now = sorted(each.name for each in stages(world))
        self.story.append(
            f"{world.now_s:.0f} {now} {act} {zone} {algorithm} {single} {role.name} {ttl_s} {timers}"
        )
        soa = f"ns1 hostmaster {world.zone(zone).serial + 1} {timers} 300"
        notified = [each for each in self.secondaries if each.address]
        if act == "secure":
            await world.security.secure(APEX, PolicyChange(algorithm=algorithm, single_type_signing=single))
        elif act == "rollover":
            await world.security.roll_over(APEX, role)
        elif act == "unsecure" and self.kind != "moved in":
            await world.security.unsecure(APEX, force=ABOVE in self.zones)
        elif act == "timers":
            await self.author.change(name_from_text(zone), [RecordChange("set", "@", "SOA", (soa,))])
        elif act == "ttl":
            await self.author.change(APEX, [RecordChange("set", "h1", "A", ("192.0.2.1",), ttl_s)])
        elif act == "import":

            async def master_file() -> AsyncIterator[bytes]:
                yield f"@ 300 SOA {soa}\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n".encode()
                yield f"h1 {ttl_s} A 192.0.2.1\n".encode()

            await self.author.bring_in(APEX, master_file())
        elif act == "ds ttl" and (there := (world.zone(self.zones[-1]).node(APEX) or {}).get(DS)):
            ds = tuple(format_rdata(DS, each) for each in there.rdatas)
            await self.author.change(name_from_text(ABOVE), [RecordChange("set", "example", "DS", ds, ttl_s)])
        elif act == "secondary":
            self.secondaries = [each for each in self.secondaries if not each.address]
            if not notified:
                self.secondaries.append(Secondary(world, zone, SECONDARY))
            for each in self.zones:
                settings = ZoneSettings(notify=(SECONDARY,) if not notified and each == zone else ())
                world.apply(ZoneConfigure(name_from_text(each), settings))
        elif act == "cut off" and notified:
            notified[0].is_cut_off = not notified[0].is_cut_off


@pytest.fixture
def world(tmp_path):
    world = LeadersThatDie(tmp_path / "store", now_s=1_800_000_000)  # a seed is always the same walk
    yield world
    world.store.close()


@pytest.mark.parametrize("seed", [*range(6), 2062, 3016])
async def test_no_walk_makes_a_zone_bogus(seed, world):
    walk = Walk(world, seed)
    await walk.begin()
    world.seed = seed if seed & 1 else None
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
            if not stages(world):
                break
            await walk.pass_time()
        assert not stages(world), (await world.security.status(APEX)).next
    except AssertionError as error:
        raise AssertionError("\n".join([str(error), *walk.story])) from None
