"""Simulates key rollovers over time, with resolver caches, a registry that polls CDS, and leader crashes."""

import itertools
import random
import time
from collections import defaultdict
from contextlib import suppress
from typing import Any

import pytest

from aspen.dns.dnssec.keys import ds_matches_key, key_tag
from aspen.dns.dnssec.records import CDS, DNSKEY, KEY_TYPES, RRSIG, rrsig_key_tag, type_covered
from aspen.dns.dnssec.rollover import UNCHANGED, Stage
from aspen.errors import OutcomeUnknown
from aspen.operations.zone_data import PolicyChange
from aspen.state.commands import Command, Result
from aspen.state.zones.commands import ZoneSignedDiff
from tests.support.dns.signed_world import APEX, DAY_S, HOUR_S, SPREAD_S, IxfrSecondary, SignedWorld, hosts

Answer = tuple[str, frozenset[bytes], frozenset[int]]
"""The kind (`ds`, `keys` or `data`), the DS or DNSKEY records, and the tags of the signing keys."""
NONE: frozenset[Any] = frozenset()
HOSTS = hosts(3, 6 * HOUR_S)

SPLIT = PolicyChange(single_type_signing=False)
PUBLICATION = {Stage.PUBLISH, Stage.RESIGN}
DOUBLE_KSK = {Stage.PUBLISH, Stage.SUBMIT}
CONSERVATIVE = {Stage.PRESIGN, Stage.PUBLISH, Stage.SUBMIT, Stage.WITHDRAW}
OF_CSK = {Stage.PRESIGN, Stage.PUBLISH, Stage.SUBMIT, Stage.RESIGN}
# For each rollover: the initial policy, the requested change, and the expected stages.
ROLLOVERS = {
    "CSK": (UNCHANGED, "csk", OF_CSK),
    "KSK": (SPLIT, "ksk", DOUBLE_KSK),
    "ZSK": (SPLIT, "zsk", PUBLICATION),
    "KSK and ZSK": (SPLIT, "csk", DOUBLE_KSK | PUBLICATION),
    "CSK to KSK and ZSK": (UNCHANGED, SPLIT, OF_CSK),
    "KSK and ZSK to CSK": (SPLIT, PolicyChange(single_type_signing=True), OF_CSK),
    "13 to 15": (UNCHANGED, PolicyChange(algorithm=15), CONSERVATIVE),
    "15 to 13": (PolicyChange(algorithm=15), PolicyChange(algorithm=13), CONSERVATIVE),
    "13 to 15, split": (SPLIT, PolicyChange(algorithm=15), CONSERVATIVE),
    "13 to 15 and CSK": (SPLIT, PolicyChange(algorithm=15, single_type_signing=True), CONSERVATIVE),
}


class Caches:
    """Every answer about a zone and its DS that resolvers may still have cached, in any combination."""

    def __init__(self, apex: bytes = APEX) -> None:
        self._apex = apex
        self._until_s = dict[Answer, float]()

    def learn(self, now_s: float, *sources: dict[Answer, int]) -> None:
        """Cache these answers for their TTLs, and assert that every combination validates (RFC 4035 §5)."""
        for answer, ttl_s in (each for answers in sources for each in answers.items()):
            self._until_s[answer] = max(now_s + ttl_s, self._until_s.get(answer, 0))
        self._until_s = {answer: until_s for answer, until_s in self._until_s.items() if until_s >= now_s}
        ds_sets, key_sets, data = (
            [each[1:] for each in self._until_s if each[0] == kind] for kind in ("ds", "keys", "data")
        )
        for (ds, _), (keys, signers) in itertools.product(ds_sets, key_sets):
            for algorithm in {each[2] for each in ds}:  # a strict validator requires every algorithm
                mine = {key_tag(key): key for key in keys if key[3] == algorithm}
                anchors = {
                    tag for tag in mine if any(ds_matches_key(each, self._apex, mine[tag]) for each in ds)
                }
                assert anchors & signers, "no chain to the DNSKEY RRset"
                assert all(mine.keys() & tags for _, tags in data), "no signature by a known key"


def ds_answers(leader: SignedWorld) -> dict[Answer, int]:
    return {("ds", frozenset(ds), NONE): leader.parent.ttl_s for ds in leader.parent.servers.values()}


class RolloverWorld(SignedWorld):
    """A `SignedWorld` whose leader can crash before or after a command is committed."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.caches = Caches()
        self.fate: int | None = None  # if set, the seed for random leader crashes
        self.crashes_at_each_step = False  # crash at each rollover step: first before commit, then after
        self.deaths = 0
        self._died_at: object = None
        self._answers: tuple[int, dict[Answer, int]] = -1, {}

    async def propose(self, command: Command) -> Result:
        is_committed = True
        is_answered = True
        if self.crashes_at_each_step and isinstance(command, ZoneSignedDiff) and command.keys:
            is_committed = self.under_way() == self._died_at
            is_answered = False
            self._died_at = self.under_way()
        elif self.fate is not None:
            rng = random.Random(self.fate)
            self.fate = rng.getrandbits(32)
            roll = rng.randrange(6)
            is_committed = roll > 0
            is_answered = roll > 1
        result = await super().propose(command) if is_committed else None
        if not is_answered:
            self.deaths += 1
            raise OutcomeUnknown("the leader died")
        return result

    def answers(self) -> dict[Answer, int]:
        """Return the answers that resolvers can cache now, with their TTLs."""
        if self._answers[0] == self.index:
            return self._answers[1]
        served = self.served()
        signers = defaultdict[tuple[bytes, int], set[int]](set)
        for owner, rrtype, _, rdata in served:
            if rrtype == RRSIG:
                signers[owner, type_covered(rdata)].add(rrsig_key_tag(rdata))
        keys = {rdata: ttl_s for _, rrtype, ttl_s, rdata in served if rrtype == DNSKEY}
        answers = {
            ("keys", frozenset(keys), frozenset(signers[APEX, DNSKEY])): max(keys.values(), default=300)
        }
        for owner, rrtype, ttl_s, _ in served:
            if rrtype != RRSIG and rrtype not in KEY_TYPES:
                answer = "data", NONE, frozenset(signers[owner, rrtype])
                answers[answer] = max(ttl_s, answers.get(answer, 0))
        self._answers = self.index, answers
        return answers

    def look(self) -> None:
        """Cache the current answers, with extra time because secondaries may serve them for longer."""
        late = {answer: ttl_s + SPREAD_S - 1 for answer, ttl_s in self.answers().items()}
        self.caches.learn(self.now_s, late, ds_answers(self))

    def registry(self, rng: random.Random, chance: float = 0.2) -> None:
        """Simulate a parent that polls CDS records (RFC 7344 §6) and updates one server at a time."""
        if (cds := self.published(CDS)) and rng.random() < chance:
            self.parent.servers[rng.choice(list(self.parent.servers))] = cds - {bytes(5)}

    async def live(
        self, ended: Any = None, seed: int = 0, seen: Any = None, leaders_crash: bool = True
    ) -> Any:
        """Advance hour by hour until `ended()` is true or, by default, until all rollovers are complete.

        Leaders crash at random unless the seed is 0. `seen` is awaited at each new stage. Return the stages
        that occurred.
        """
        rng = random.Random(seed)
        stages = set[Stage]()
        secondary = IxfrSecondary(self)
        followed = self.index
        self.fate = seed if seed and leaders_crash else None
        for _ in range(14 * 24):
            self.look()
            self.now_s += HOUR_S
            self.look()
            self.registry(rng)
            self.look()
            if rng.random() < 0.3:  # a rollover must not block changes
                name = f"h{rng.randrange(1, 6)}"
                op = rng.choice(("set", "delete"))
                with suppress(OutcomeUnknown):
                    await self.change(f"{op} {name} 600 A 192.0.2.9")
            self.change_leader()
            await self.renew()
            self.registry(rng)
            self.look()
            if followed != self.index:
                secondary.follow()
                followed = self.index
            if self.stages() - stages and seen is not None:
                await seen()
            stages |= self.stages()
            if ended() if ended else not self.stages():
                self.fate = None
                return stages
        raise AssertionError(f"still at {self.stages()}")

    async def trusted(self, policy: PolicyChange = UNCHANGED, seed: int = 0) -> set[Stage]:
        """Sign the zone and advance until the parent has its DS."""
        self.look()
        await self.secure(policy)
        return await self.live(seed=seed)

    async def begin(self, change: str | PolicyChange) -> None:
        await (self.roll_over if isinstance(change, str) else self.secure)(change)


@pytest.fixture
async def leader(tmp_path, monkeypatch):
    # Some tools use the real time. Starting nine days ago keeps the signatures valid for them.
    leader = RolloverWorld(tmp_path / "store", now_s=time.time() - 9 * DAY_S)
    leader.pin_renewals(monkeypatch)
    await leader.create(*HOSTS)
    yield leader
    leader.store.close()
