"""The leader's duties for signed zones and origins: renew signatures before they expire and after keys have
changed, encrypt keys with a new cluster secret, and begin the next stage of a rollover when nothing speaks
against it.

All that they know is in the replicated state, so the next leader goes on where the last one stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from contextlib import nullcontext, suppress
from typing import ClassVar, Final

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import Role, ZoneKey, ds_of, refers_to
from aspen.dns.dnssec.records import DNSKEY, NSEC, RRSIG, covered, seconds_left, seconds_valid
from aspen.dns.dnssec.rollover import (
    AT_PARENT,
    KeyRing,
    Rollover,
    Stage,
    ZoneKeys,
    lacking,
    put,
    when_text,
    with_next_stage,
    with_rollover,
)
from aspen.dns.dnssec.signer import is_due
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.zone import negative_ttl, soa_timers
from aspen.errors import (
    CommandTooLarge,
    NetworkError,
    Overloaded,
    ProposalError,
    SigningKeyUnusable,
    ZoneError,
)
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import ZoneDifference
from aspen.zones.dnssec.parent_checks import ServerAnswer, ServersByDns
from aspen.zones.dnssec.signers import Signer, Signers
from aspen.zones.edit.changes import ZoneChanges, check_allowed
from aspen.zones.edit.delegation import delegate, ds_at, exchange_ds, parent_here
from aspen.zones.edit.signed_changes import new_keys

log = structlog.get_logger("aspen.dnssec")

_SOONEST_S: Final = limits.DNSSEC_SIGNATURE_S - limits.DNSSEC_SPREAD_S - limits.DNSSEC_REFRESH_S
"""After that, what was signed a moment ago may be due."""


class KeySealing:
    """`aspen.cluster.duties.Duty`: encrypts the keys of zones with the new cluster secret, while the
    old one is still accepted.

    It runs often, because an operator may remove the old secret soon. Keys that only the old one opens are
    lost.
    """

    name: Final = "encryption of zone keys"
    interval_ms: ClassVar[int] = limits.DNSSEC_SEAL_MS

    def __init__(self, changes: ZoneChanges) -> None:
        self._changes, self._zones = changes, changes.zones

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        commands = {command.name: command for command in self._changes.keys.sealed_anew()}
        for apex in self._zones.signed() if commands else ():
            zone = self._zones.info(apex)
            if zone is None or commands.pop(SIGNING_KEY.format(zone.zone_id), None) is None:
                continue
            try:
                # A change of the zone holds for one serial: the key may be exchanged at the same time.
                await self._changes.sign_again(apex, change=lambda keys: keys.ring)
            except (SigningKeyUnusable, Overloaded, ZoneError) as error:
                log.error("zone_key_not_encrypted", zone=name_to_text(apex), reason=str(error))
        for command in commands.values():  # of origins, and of zones that aren't signed any more
            await self._changes.proposer.propose(command)
        return False


class SignatureRenewal:
    """`aspen.cluster.duties.Duty`: signs again before signatures expire, a part of a zone at a time.

    Signatures of one moment expire at different ones (`signer`), so there is a little to do each day.
    """

    name: Final = "renewal of signatures"

    def __init__(self, changes: ZoneChanges) -> None:
        self._changes, self._zones = changes, changes.zones
        self._looked: dict[bytes, tuple[object, int]] = {}
        """Zone → what it was when it was looked through, and from when on something is due there."""
        self._has_looked = False
        self.failed = 0
        """Zones whose signatures were due at the last look, and couldn't be renewed."""

    @property
    def interval_ms(self) -> int:
        """A first look comes soon: the cluster may have been down until signatures expired."""
        return limits.DNSSEC_RENEW_MS if self._has_looked else limits.DNSSEC_FIRST_LOOK_MS

    def rescan(self) -> None:
        """Check every signature in the next turn, including those of zones where nothing seemed due."""
        self._looked = {}

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self._has_looked = True
        now_s = now_ms // 1_000
        signed = dict.fromkeys(self._zones.signed())
        self._looked = {apex: looked for apex, looked in self._looked.items() if apex in signed}
        failed, pace = 0, Pace()
        for apex in signed:
            await pace.rest()
            try:
                await self.renew(apex, now_s, pace)
            except (SigningKeyUnusable, Overloaded, ZoneError) as error:
                failed += 1
                log.error("signatures_not_renewed", zone=name_to_text(apex), reason=str(error))
        self.failed = failed
        return False

    async def renew(self, apex: bytes, now_s: int, pace: Pace) -> None:
        with self._zones.reading(apex) as zone:
            if zone is not None:
                await self._renew(zone, now_s, pace)

    async def _renew(self, zone: LmdbZone, now_s: int, pace: Pace) -> None:
        apex = zone.apex
        with pace:
            keys = self._changes.keys.of(zone.zone_id)
            nsec_ttl = negative_ttl((zone.node(apex) or {})[SOA])
            state = zone.signatures_id, nsec_ttl, [key.tag for key in keys.zone_signers]
            looked = self._looked.get(apex)
            if looked is not None and looked[0] == state and now_s < looked[1]:
                return
        schedule = self._looked  # the result of this scan must not undo a `rescan` during it
        least, due, renewed = _SOONEST_S, list[bytes](), 0
        async for batch in pace.batches(zone.walk_dnssec(), limits.DNSSEC_LOOK_NAMES):
            for owner, node in batch:
                lefts = [seconds_left(rrsig, now_s) - limits.DNSSEC_REFRESH_S for rrsig in node[RRSIG].rdatas]
                is_outdated = node[NSEC].ttl != nsec_ttl or not keys.have_signed(node)
                if is_outdated or any(is_due(rrsig, now_s) for rrsig in node[RRSIG].rdatas):
                    due.append(owner)
                # Other signatures of a name stay, and may be due soon.
                least = min([least, *(left for left in lefts if left >= limits.DNSSEC_AHEAD_S)])
            if len(due) >= limits.DNSSEC_RENEW_NAMES:
                renewed += await self._sign(apex, due)
                due = []
        if due:
            with pace:
                renewed += await self._sign(apex, due)
        schedule[apex] = state, now_s + least
        if renewed:
            log.info("signatures_renewed", zone=name_to_text(apex), names=renewed)

    async def _sign(self, apex: bytes, due: Sequence[bytes]) -> int:
        """Sign names again, in as many commands as it takes. Returns their number."""
        try:
            return len(due) if await self._changes.sign_again(apex, due) else 0
        except CommandTooLarge:
            middle = len(due) // 2
            return await self._sign(apex, due[:middle]) + await self._sign(apex, due[middle:])


class KeyRollovers:
    """`aspen.cluster.duties.Duty`: leads the rollovers of all signers."""

    name: Final = "rollovers of zone keys"

    def __init__(self, signers: Signers, others: ServersByDns) -> None:
        self._signers, self._changes, self._zones = signers, signers.changes, signers.changes.zones
        self._others = others
        self._asked: dict[tuple[bytes, Stage], tuple[KeyRing, int, int]] = {}
        """Zone and stage → the ring when others were asked, when they are asked again, and the pause in
        between."""
        self._has_looked = False
        self.waiting = 0
        """Signers whose parent has to change the DS, so that they can exchange a key, become unsigned, or be
        trusted again."""
        self._checks_at_ms = 0
        self._with_ds: set[bytes] = set()
        """Zones without rollovers whose parent had the right DS when this node asked last."""
        self._slots = asyncio.Semaphore(limits.DNSSEC_PARENT_ZONES)

    @property
    def interval_ms(self) -> int:
        """A new leader takes over soon, but after it has renewed signatures: stages wait for them."""
        return limits.DNSSEC_ROLLOVER_MS if self._has_looked else 2 * limits.DNSSEC_FIRST_LOOK_MS

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self._has_looked = True
        now_s, busy, settled = now_ms // 1_000, list[Signer](), list[Signer]()
        async for (signer,) in Pace().batches(self._signers.signed(), 1):
            (busy if _is_busy(signer, now_s) else settled).append(signer)
        await self._delegate()
        asking = {signer.apex for signer in busy}
        self._asked = {of: asked for of, asked in self._asked.items() if of[0] in asking}
        await asyncio.gather(*(self._try(each, self.go_on(each, now_s)) for each in busy))
        if not 0 < self._checks_at_ms - now_ms <= limits.DNSSEC_DS_CHECK_MS:  # due, or the clock went back
            self._checks_at_ms = now_ms + limits.DNSSEC_DS_CHECK_MS
            await asyncio.gather(*(self._try(each, self._check_ds(each)) for each in settled))
        self.waiting = sum(map(_waits_for_parent, busy))
        return False

    async def _delegate(self) -> None:
        """Delegate the zones below signed ones, if one was created while its parent was being signed."""
        try:
            refused = await delegate(self._changes, self._zones.signed())
        except (ProposalError, ZoneError) as error:
            log.error("zones_not_delegated", reason=str(error))
            return
        for apex, result in refused:
            log.error("zone_not_delegated", zone=name_to_text(apex), reason=result.reason)

    async def _try(self, signer: Signer, step: Awaitable[None]) -> None:
        async with self._slots:
            try:
                await step
            except (ProposalError, ZoneError) as error:
                log.error("rollover_stands_still", zone=signer.name, reason=str(error))

    async def _check_ds(self, signer: Signer) -> None:
        """If the parent zone has lost the DS, wait for it as at the beginning; one here gets it again.

        A zone whose parent elsewhere never had one is left alone: its resolvers may have a trust anchor.
        """
        apex, keys, parent = signer.apex, signer.keys(), self._parent(signer.apex)
        if keys is None:
            return
        if parent is not None:
            with parent:
                node = parent.node(apex) or {}
            answers = [ServerAnswer(name_to_text(parent.apex), node.get(DS))] if NS in node else []
            self._with_ds.add(apex)
        else:
            try:
                answers = await self._others.ask(apex, keys.ring.policy.parents)
            except NetworkError:
                return
        lacks = [lacking(keys, apex, each.server, each.rdatas) for each in answers if not each.failure]
        if not all(lacks):
            self._with_ds.add(apex)
        elif lacks and apex in self._with_ds:
            self._with_ds.remove(apex)
            log.warning("ds_lost", zone=name_to_text(apex), reason=lacks[0])
            lost = Rollover(Stage.JOIN, others_ttl_s=limits.DNSSEC_DS_TTL_S, waits_for=lacks[0])
            await _exchange(signer, keys.ring, msgspec.structs.replace(keys.ring, rollovers=(lost,)))

    def _parent(self, apex: bytes) -> LmdbZone | None:
        """The parent zone, if it is here and can be changed."""
        parent = parent_here(self._zones, apex)
        return None if parent is None or parent.presigned is not None or parent.primaries else parent

    async def begin(self, signer: Signer, now_s: int) -> None:
        """Sign at once what a rollover begins with. Otherwise the leader does it some minutes later."""
        keys = signer.keys()
        if keys is not None and keys.online:
            await self.go_on(signer, now_s)
            return
        if keys is not None and keys.ring.at(Stage.PRESIGN) is not None:
            await self._try(signer, SignatureRenewal(self._changes).renew(signer.apex, now_s, Pace()))
        with suppress(TimeoutError):  # while others are asked: the leader does it, too
            async with asyncio.timeout(limits.DNS_ASK_MS / 1_000):
                await self._try(signer, self.go_on(signer, now_s))

    async def look(self, signer: Signer, now_s: int) -> None:
        """Ask other servers now, whenever they were asked last."""
        self._asked = {of: asked for of, asked in self._asked.items() if of[0] != signer.apex}
        async with self._slots:
            keys = signer.keys()
            settle = None if keys is None else keys.ring.at(Stage.SETTLE)
            if keys is not None and settle is not None and await self._is_new(signer.apex, keys.ring):
                await _exchange(signer, keys.ring, with_next_stage(keys.ring, settle, now_s))
            await self.go_on(signer, now_s)

    async def _is_new(self, apex: bytes, ring: KeyRing) -> bool:
        """Whether no resolver can have or get unsigned answers: the parent zone doesn't know the domain.

        Only an operator has this asked: resolvers find a private zone without its parent.
        """
        has_secondaries = self._zones.has(apex) and self._zones.secondaries(apex)
        with parent_here(self._zones, apex) or nullcontext() as parent:
            if parent is not None or ring.may_have_ds or has_secondaries:
                return False
        try:
            answers = await self._others.ask(apex, ring.policy.parents)
        except NetworkError:
            return False
        return bool(answers) and all(each.is_unknown for each in answers)

    async def go_on(self, signer: Signer, now_s: int) -> None:
        """Take the rollovers of a signer as far as they can go now."""
        for _ in range(2 * len(Stage)):
            with self._zones.reading(signer.apex) as zone:
                serial, keys = 0 if zone is None else zone.serial, signer.keys()
            if keys is None:
                return
            alone = keys.ring.at(Stage.LEAVE, Stage.SETTLE)  # the others stand still
            for rollover in keys.ring.rollovers if alone is None else (alone,):
                ring = await self._next(signer, keys, rollover, now_s)
                if ring != keys.ring:
                    break
            else:
                old = keys.ring.expired(now_s)
                if old is None or (old.role & Role.ZSK and signer.is_shared()):
                    return  # the other provider has to publish the new key: people begin that together
                new = new_keys([(old.role, old.algorithm)], now_s, keys)
                ring = with_rollover(keys.ring, new, now_s, online=keys.online)
            if alone is not None and alone.stage is Stage.LEAVE and ring.at(Stage.LEAVE) is None:
                await signer.unsign(serial)  # the serial moves with the ring: nobody has changed their mind
                return
            if await _exchange(signer, keys.ring, ring):
                stages = [each.stage.name.lower() for each in ring.rollovers]
                log.info("rollover_goes_on", zone=signer.name, stages=stages)

    async def _next(self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int) -> KeyRing:
        """The ring with the next state of a rollover; the same one if it has to wait."""
        apex, ring, stage = signer.apex, keys.ring, rollover.stage
        if rollover.until_s > now_s + limits.DNSSEC_LONGEST_WAIT_S + limits.DNSSEC_CLOCKS_S:
            # A clock that was ahead has set this deadline. Begin the wait again.
            return put(ring, rollover, msgspec.structs.replace(rollover, until_s=0, spread_s=0, expires_s=0))
        if rollover.spread_s and now_s >= rollover.spread_s:
            return put(ring, rollover, await self._after_secondaries(apex, rollover, now_s))
        if now_s < rollover.until_s:
            return ring
        if stage in AT_PARENT:
            if (parent := self._parent(apex)) is not None:
                return await self._change_parent(parent, signer, keys, rollover, now_s)
            return await self._ask_parent(apex, keys, rollover, now_s)
        if rollover.until_s:
            return with_next_stage(ring, rollover, now_s)
        if stage is Stage.PUBLISH:
            rollover_asked = await self._ask_servers(signer, keys, rollover, now_s)
            if rollover_asked.waits_for:
                return put(ring, rollover, rollover_asked)
            ttl_s = max(limits.DNSSEC_DNSKEY_TTL_S, rollover_asked.others_ttl_s, ring.foreign_ttl_s)
        elif stage is Stage.WITHDRAW:
            ttl_s = limits.DNSSEC_DNSKEY_TTL_S
        else:
            longest_s = await signer.longest_ttl(keys)
            if longest_s is None:
                return ring
            if stage is Stage.PRESIGN and not rollover.changes_algorithm:
                return with_next_stage(ring, rollover, now_s)  # caches need no signature of the ZSK
            ttl_s = max(longest_s, rollover.others_ttl_s)
        return put(ring, rollover, await self._with_time(apex, rollover, ttl_s, now_s))

    async def _with_time(self, changed: bytes, rollover: Rollover, ttl_s: int, now_s: int) -> Rollover:
        """The rollover with the time when caches have lost what a change of a zone has replaced: its TTL
        after all servers have the change (RFC 7583 §3.2.1). Secondaries that miss NOTIFY ask after REFRESH,
        and once more after RETRY. Each has the timers of its own copy."""
        serial, has_secondaries = 0, False
        versions = list[tuple[int, tuple[int, int, int], int]]()
        """When each was replaced, its timers, and the longest TTL of what matters."""
        with self._zones.reading(changed) as zone:
            if zone is not None:
                async for (difference,) in Pace().batches(zone.kept_differences(), 1):
                    versions.append(_replaced(difference, rollover.stage, now_s))
                versions.append((now_s, soa_timers((zone.node(changed) or {})[SOA].rdatas[0]), ttl_s))
                serial, has_secondaries = zone.serial, bool(self._zones.secondaries(changed))
        versions.append((now_s, (0, limits.DNSSEC_PROPAGATION_S, 0), ttl_s))
        spread_s = expires_s = until_s = 0
        at_s = now_s
        for signed_s, (refresh_s, retry_s, expire_s), removed_ttl_s in reversed(versions):
            at_s = min(signed_s, now_s) or at_s
            ttl_s = max(ttl_s, removed_ttl_s)  # an older version had the rest, too
            spread_s = max(spread_s, at_s + refresh_s + retry_s)
            expires_s = max(expires_s, at_s + expire_s)
            # A late secondary may still answer from it.
            last_s = now_s if has_secondaries and at_s + expire_s > now_s else at_s
            until_s = max(until_s, last_s + refresh_s + retry_s + min(ttl_s, limits.DNSSEC_CACHED_S))
        # A secondary stops answering after EXPIRE, so a longer REFRESH needn't be waited for.
        until_s = min(until_s, now_s + limits.DNSSEC_LONGEST_WAIT_S - limits.DNSSEC_CLOCKS_S)
        spread_s = min(spread_s, now_s + limits.DNSSEC_EXPIRE_S)
        return msgspec.structs.replace(
            rollover,
            until_s=until_s + limits.DNSSEC_CLOCKS_S,
            spread_s=spread_s if has_secondaries else 0,
            expires_s=expires_s,
            serial=serial,
            waits_for="",
        )

    async def _after_secondaries(self, apex: bytes, rollover: Rollover, now_s: int) -> Rollover:
        """The rollover after a look whether the secondaries have the change. One that lacks it may answer
        until its copy expires."""
        changed = apex if self._zones.has(apex) else None
        if rollover.stage in AT_PARENT:
            with parent_here(self._zones, apex) or nullcontext() as parent:
                changed = None if parent is None else parent.apex
        if changed is not None and now_s < rollover.expires_s:
            targets = [parse_target(text) for text in self._zones.secondaries(changed)]
            asked = [self._others.has(changed, rollover.serial, (each.host, each.port)) for each in targets]
            for target, has in zip(targets, await asyncio.gather(*asked), strict=True):
                if not has:
                    lacks = (
                        f"the secondary {target} lacks the last change of {name_to_text(changed)}, and may "
                        f"answer without it until {when_text(rollover.expires_s)}"
                    )
                    return msgspec.structs.replace(rollover, waits_for=lacks)
        until_s = now_s + rollover.until_s - rollover.spread_s
        return msgspec.structs.replace(rollover, until_s=until_s, spread_s=0, waits_for="")

    def _may_ask(self, apex: bytes, ring: KeyRing, stage: Stage, now_s: int) -> bool:
        """Whether it is time to ask other servers again."""
        before, next_s, pause_s = self._asked.get((apex, stage), (None, 0, 0))
        if before != ring:
            pause_s = 0
        elif next_s - pause_s <= now_s < next_s:
            return False
        pause_s = min(max(2 * pause_s, limits.DNSSEC_PARENT_MIN_S), limits.DNSSEC_PARENT_MAX_S)
        self._asked[apex, stage] = ring, now_s + pause_s, pause_s
        return True

    async def _ask_servers(self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int) -> Rollover:
        """The rollover after a look whether others who sign the zone publish its new keys, too: those that
        have keys in it (RFC 8901 §6.2), or from whom it came, if its NS records still name them."""
        apex, shared = signer.apex, signer.is_shared()
        needed = [ZoneKey(key) for key in rollover.new if not shared or key.role & Role.ZSK]
        with self._zones.reading(apex) as zone:
            if zone is None or not needed or rollover.seen or not (shared or keys.ring.came_along):
                return msgspec.structs.replace(rollover, waits_for="")
            names = (zone.node(apex) or {})[NS].rdatas
        if rollover.waits_for and not self._may_ask(apex, keys.ring, rollover.stage, now_s):
            return rollover
        ttl_s, lacks = rollover.others_ttl_s, ""
        for server, found, failure, _ in await self._others.keys(apex, names):
            if found is not None:
                ttl_s = max(ttl_s, found.ttl)
                missing = [key.tag for key in needed if key.dnskey not in found.rdatas]
                lacks = lacks or (f"{server} doesn't publish key {missing[0]}" if missing else "")
            elif shared:
                lacks = lacks or f"{server} {failure or 'has no DNSKEY records'}"
        return msgspec.structs.replace(rollover, waits_for=lacks, others_ttl_s=ttl_s)

    async def _ask_parent(self, apex: bytes, keys: ZoneKeys, rollover: Rollover, now_s: int) -> KeyRing:
        ring = keys.ring
        if not self._may_ask(apex, ring, rollover.stage, now_s):
            return ring
        try:
            answers = [] if rollover.seen else await self._others.ask(apex, ring.policy.parents)
        except NetworkError as error:
            answers = [ServerAnswer("its servers", failure=f"aren't found: {error}")]
        if rollover.until_s:  # it ends now, unless somebody has changed the DS back
            answers = [each for each in answers if not each.failure]
        ttl_s = max([rollover.others_ttl_s, *(each.found.ttl for each in answers if each.found is not None)])
        lacks = ""
        for each in answers:
            failure = each.failure and f"{each.server} {each.failure}"
            lacks = lacks or failure or lacking(keys, apex, each.server, each.rdatas)
        if not lacks and (rollover.until_s or rollover.stage is Stage.JOIN):
            return with_next_stage(ring, rollover, now_s)
        cached_s = min(ttl_s or limits.DNSSEC_DS_TTL_S, limits.DNSSEC_CACHED_S) + limits.DNSSEC_CLOCKS_S
        until_s = 0 if lacks else now_s + cached_s
        now = msgspec.structs.replace(rollover, waits_for=lacks, others_ttl_s=ttl_s, until_s=until_s)
        return put(ring, rollover, now)

    async def _change_parent(
        self, parent: LmdbZone, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int
    ) -> KeyRing:
        """The parent zone is here, too: give it the right DS."""
        with parent:
            ring, node, above = keys.ring, parent.node(signer.apex) or {}, parent.apex
            edit = exchange_ds(parent, signer.apex, _wanted_ds(signer, keys, ds_at(parent, signer.apex)))
        there = node.get(DS)
        if there is not None and there.ttl > rollover.others_ttl_s:  # the next leader must know, too
            return put(ring, rollover, msgspec.structs.replace(rollover, others_ttl_s=there.ttl))
        if NS not in node:
            # It isn't signed, or it would delegate the zone. The DS comes with that.
            return ring if rollover.stage is Stage.JOIN else with_next_stage(ring, rollover, now_s)
        if edit is not None:
            check_allowed(await self._changes.make(edit))
        if rollover.stage is Stage.JOIN or (rollover.until_s and edit is None):
            return with_next_stage(ring, rollover, now_s)
        return put(ring, rollover, await self._with_time(above, rollover, rollover.others_ttl_s, now_s))


def _is_busy(signer: Signer, now_s: int) -> bool:
    try:
        keys = signer.keys()
    except SigningKeyUnusable:  # as the renewal of signatures tells
        return False
    return keys is not None and bool(keys.ring.rollovers or keys.ring.expired(now_s))


def _waits_for_parent(signer: Signer) -> bool:
    keys = signer.keys()
    return keys is not None and any(
        each.stage in (Stage.SUBMIT, Stage.LEAVE) or (each.stage is Stage.JOIN and each.others_ttl_s)
        for each in keys.ring.rollovers
        if not each.until_s
    )


async def _exchange(signer: Signer, old: KeyRing, new: KeyRing) -> bool:
    """Use the new ring, unless somebody has changed the old one."""
    return await signer.change(lambda keys: new if keys.ring == old else None)


def _wanted_ds(signer: Signer, keys: ZoneKeys, there: Collection[bytes]) -> list[bytes]:
    """The DS records that a parent zone here should have: ours, and those of other providers."""
    if keys.ring.at(Stage.LEAVE) is not None:
        return []
    ours = [key.dnskey for key in keys.published] if signer.is_shared() else []
    others = [ds for ds in there if ours and not any(refers_to(ds, signer.apex, dnskey) for dnskey in ours)]
    return [*others, *(ds_of(signer.apex, key.dnskey) for key in keys.submitted)]


def _replaced(difference: ZoneDifference, stage: Stage, now_s: int) -> tuple[int, tuple[int, int, int], int]:
    """Of the version of a zone that a change has replaced: when that was (0: before the next change), its
    timers, and the longest TTL of what matters to a stage."""
    rrtype = DS if stage in AT_PARENT else DNSKEY if stage in (Stage.PUBLISH, Stage.WITHDRAW) else 0
    (soa,) = [each.rdata for each in difference.removed if each.rrtype == SOA]
    ttls_s = [each.ttl for each in difference.removed if rrtype in (0, each.rrtype)]
    rrsigs = [each.rdata for each in difference.added if each.rrtype == RRSIG and covered(each.rdata) == SOA]
    signed_s = [now_s - seconds_valid(rrsig, now_s) + limits.DNSSEC_INCEPTION_S for rrsig in rrsigs]
    return max(signed_s, default=0), soa_timers(soa), max(ttls_s, default=0)
