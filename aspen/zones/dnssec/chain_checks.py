"""Observes the DS records of all signed zones and origins, and records their chain status.

Every question to a parent goes through `ChainChecks.observe`, whether the schedule, a rollover or an operator
asks. So the status always reflects the latest answer. Only the schedule is in the leader's memory, and a new
leader starts by observing every zone.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import key_tag
from aspen.dns.dnssec.parent_problems import UNKNOWN_SERVERS
from aspen.dns.dnssec.records import DNSKEY, RRSIG, rrsig_key_tag, type_covered
from aspen.dns.dnssec.rollover import Rollover, Stage, describe_ds_problem
from aspen.errors import NetworkError, SigningKeyUnusable
from aspen.state.idempotency.attempt import part_of
from aspen.zones.backlog import zone_backlog
from aspen.zones.dnssec.chain_status import ChainStatus, ChainStatuses, StoredChain, judge, trusted_tags
from aspen.zones.dnssec.parent_checks import ServerAnswer, ServerChecker
from aspen.zones.dnssec.parents import Parents, find_parents, local_answers
from aspen.zones.dnssec.signers import Signer, Signers

log = structlog.get_logger("aspen.dnssec")


class _Link(NamedTuple):
    """What the cluster itself knows about a chain of trust. Any change calls for a new observation."""

    zone_id: int
    dnskeys: frozenset[bytes]
    """The keys that sign the DNSKEY RRset."""
    parents: Parents


class ChainChecks:
    """Periodic leader task that keeps the chain statuses up to date."""

    name: Final = "DS checks"
    has_long_runs: Final = True

    def __init__(self, signers: Signers, checker: ServerChecker) -> None:
        self._signers = signers
        self._zones = signers.changes.zones
        self._proposer = signers.changes.proposer
        self._checker = checker
        self.statuses = ChainStatuses(self._zones)
        self._term: int | None = None
        self._has_run = False
        self._observed: dict[bytes, tuple[_Link, int]] = {}
        """What this node knew at its last observation of each zone, and when that was."""
        self._unreplicated: dict[bytes, StoredChain] = {}
        """The results during a rolling upgrade. They only serve to notice a lost DS record."""
        self._backlog = zone_backlog(self.name, log_standstill)
        self.backlogs = (self._backlog,)

    @property
    def interval_ms(self) -> int:
        return limits.DNSSEC_ROLLOVER_MS if self._has_run else limits.DNSSEC_FIRST_SCAN_MS

    def follow_leadership(self, leading_term: int | None) -> None:
        if leading_term != self._term:
            self._term = leading_term
            self._observed.clear()

    def make_due(self, apex: bytes) -> None:
        self._observed.pop(apex, None)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self._has_run = True
        signers = {apex: self._signers.get_active(apex) for apex in self._zones.presigned()}
        signers |= {signer.apex: signer for signer in self._signers.signed()}
        self._observed = {apex: last for apex, last in self._observed.items() if apex in signers}
        self._unreplicated = {apex: last for apex, last in self._unreplicated.items() if apex in signers}
        self._backlog.keep_only(signers)
        for command in self.statuses.removals(signers):
            await self._proposer.propose(command)
        due = []
        async for (signer,) in Pace().batches(signers.values(), 1):
            with self._backlog.attempt(signer.apex):
                if signer.apex in self._backlog.due or self.is_due(signer):
                    due.append(signer.apex)
        await self._backlog.work_through(
            due, lambda apex: self._check(signers[apex]), concurrency=limits.DNSSEC_PARENT_ZONES
        )
        return False

    async def _check(self, signer: Signer) -> None:
        self._backlog.extend(signer.apex, limits.WORK_LONG_STEP_MS)
        try:
            await self.observe(signer)
        except SigningKeyUnusable:  # The health check `signatures` reports this error.
            await self._record_unusable_keys(signer.apex)
        self._backlog.mark_done(signer.apex)

    def is_due(self, signer: Signer) -> bool:
        last_link, observed_ms = self._observed.get(signer.apex, (None, 0))
        stored = self._stored(signer.apex)
        with suppress(SigningKeyUnusable):
            if stored is not None and self._link(signer) == last_link:
                return not 0 <= self._now_ms() - observed_ms < _interval_ms(stored.status, observed_ms)
        return self.statuses.signed_id(signer.apex) is not None

    async def observe(self, signer: Signer) -> list[ServerAnswer]:
        """Update a zone's chain status, and return the answers of its outside parent, if it has one."""
        apex = signer.apex
        asked = self._parents(signer)
        answers = await self._query(apex, asked) if asked.has_outside else []
        link = self._link(signer)  # The zone may have changed during the queries.
        if link is not None and link.parents == asked:
            with part_of(None):  # This is only a side effect of a request.
                await self._record(signer, link, answers)
            self._observed[apex] = link, self._now_ms()
        return answers

    async def _query(self, apex: bytes, parents: Parents) -> list[ServerAnswer]:
        if not parents.listed and not parents.may_look_up:
            reason = "for a private zone, only listed parent servers are asked"
        else:
            try:
                return await self._checker.query_parent_ds(apex, parents.listed)
            except NetworkError as error:
                reason = str(error)
        return [ServerAnswer(UNKNOWN_SERVERS, failure=f"can't be found: {reason}")]

    def _parents(self, signer: Signer) -> Parents:
        keys = signer.keys()
        return find_parents(self._zones, signer.apex, () if keys is None else keys.ring.policy.parents)

    def _link(self, signer: Signer) -> _Link | None:
        zone_id = self.statuses.signed_id(signer.apex)
        if zone_id is None:
            return None
        if (keys := signer.keys()) is not None:
            dnskeys = frozenset(key.dnskey for key in keys.key_signers)
        else:
            dnskeys = self._presigned_keys(signer.apex)
        return _Link(zone_id, dnskeys, self._parents(signer))

    def _presigned_keys(self, apex: bytes) -> frozenset[bytes]:
        with self._zones.existing(apex) as zone:
            node = zone.dnssec_node(apex)
        if DNSKEY not in node or RRSIG not in node:
            return frozenset()
        tags = {rrsig_key_tag(rrsig) for rrsig in node[RRSIG].rdatas if type_covered(rrsig) == DNSKEY}
        return frozenset(dnskey for dnskey in node[DNSKEY].rdatas if key_tag(dnskey) in tags)

    async def _record(self, signer: Signer, link: _Link, answers: list[ServerAnswer]) -> None:
        apex = signer.apex
        status = judge(apex, link.dnskeys, link.parents, answers)
        before = self._stored(apex)
        had_ds = before is not None and before.had_ds
        has_broken = status.state == "bogus" and (before is None or before.status.state != "bogus")
        answered = [answer for answer in answers if not answer.failure]
        has_ds = any(trusted_tags(apex, link.dnskeys, answer) for answer in answered) if answered else had_ds
        # A parent that never had a DS record has lost nothing: resolvers may have a trust anchor instead.
        is_lost = not has_ds and (had_ds or has_broken)
        local = local_answers(self._zones, link.parents)
        problem = await _rejoin(signer, [*answered, *local] if is_lost else local)
        if problem or has_broken:
            log.warning("ds_lost", zone=signer.name, reason=problem or status.reason)
        await self._store(StoredChain(apex, link.zone_id, status, has_ds))

    async def _record_unusable_keys(self, apex: bytes) -> None:
        """The key ring lists the servers to ask. A bogus zone stays so, because its keys can't change."""
        zone_id = self.statuses.signed_id(apex)
        before = self._stored(apex)
        if zone_id is not None and (before is None or before.status.state != "bogus"):
            status = ChainStatus("unknown", "the leader can't decrypt the zone's keys")
            await self._store(StoredChain(apex, zone_id, status, before is not None and before.had_ds))

    def _stored(self, apex: bytes) -> StoredChain | None:
        return self.statuses.stored(apex) if self.statuses.are_replicated else self._unreplicated.get(apex)

    async def _store(self, chain: StoredChain) -> None:
        before = self._stored(chain.apex)
        since_ms = self._now_ms()
        if before is not None and before.status.state == chain.status.state:
            since_ms = min(since_ms, before.status.since_ms)
        status = msgspec.structs.replace(chain.status, since_ms=since_ms)
        chain = msgspec.structs.replace(chain, status=status)
        if not self.statuses.are_replicated:
            self._unreplicated[chain.apex] = chain
        elif chain != before:
            for command in self.statuses.updates(chain):
                await self._proposer.propose(command)

    def _now_ms(self) -> int:
        return int(self._signers.changes.now_s() * 1_000)


def _interval_ms(status: ChainStatus, observed_ms: int) -> int:
    """Return the time until the next observation. It doubles while the parent stays silent."""
    shortest_ms = 1_000 * limits.DNSSEC_PARENT_MIN_S
    if status.state == "unknown":
        return min(max(observed_ms - status.since_ms, shortest_ms), limits.DNSSEC_DS_CHECK_MS)
    return shortest_ms if status.state == "bogus" else limits.DNSSEC_DS_CHECK_MS


async def _rejoin(signer: Signer, answers: list[ServerAnswer]) -> str:
    """If an answer lacks the DS of a zone without a rollover, go back to the `JOIN` stage, and return why.

    That stage restores the record in this cluster, and waits for it to reappear elsewhere.
    """
    keys = signer.keys()
    if keys is None or keys.ring.rollovers:
        return ""
    for answer in answers:
        if problem := describe_ds_problem(keys, signer.apex, answer.server, answer.rdatas):
            lost = Rollover(Stage.JOIN, remote_ttl_s=limits.DNSSEC_DS_TTL_S, waits_for=problem)
            await signer.compare_and_swap(keys.ring, msgspec.structs.replace(keys.ring, rollovers=(lost,)))
            return problem
    return ""


def log_standstill(zone: str, reason: str) -> None:
    log.error("rollover_stands_still", zone=zone, reason=reason)
