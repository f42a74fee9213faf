"""The periodic leader tasks that maintain signed zones and pkarr origins.

- `SignatureRenewal` re-signs names before their signatures expire, and after the keys change.
- `KeyReencryption` re-encrypts private keys when the cluster secret is rotated.
- `KeyRollovers` advances each key rollover to its next stage as soon as that is safe.

All progress is recorded in the replicated state, so a new leader continues where the previous one stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import nullcontext, suppress
from ipaddress import ip_address
from itertools import chain
from typing import ClassVar, Final, NamedTuple

import msgspec
import structlog

from aspen.base import limits
from aspen.base.backlog import Backlog
from aspen.base.tasks import Pace
from aspen.dns.dnssec.chains import find_link
from aspen.dns.dnssec.keys import Role, ZoneKey, build_ds, ds_matches_key
from aspen.dns.dnssec.records import DNSKEY, RRSIG, seconds_left, seconds_since_inception, type_covered
from aspen.dns.dnssec.rollover import (
    PARENT_STAGES,
    KeyRing,
    Rollover,
    Stage,
    ZoneKeys,
    describe_ds_problem,
    format_utc_time,
    replace_rollover,
    with_next_stage,
    with_rollover,
)
from aspen.dns.dnssec.signer import needs_renewal
from aspen.dns.wire.message import AAAA, DS, NS, SOA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.notification import NotifyTarget, parse_target
from aspen.dns.zones.zone import negative_ttl, soa_serial, soa_timers
from aspen.errors import (
    CannotSign,
    CommandTooLarge,
    ProposalError,
    SigningKeyUnusable,
    ZoneError,
)
from aspen.operations.dnssec_types import ChainStatus
from aspen.state.settings import SettingPut
from aspen.state.zones.apply import SEALED_RINGS
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.secondary_access import SecondaryAccess
from aspen.state.zones.tables import LayeredDifference, is_newer
from aspen.state.zones.variant_reader import first_variant
from aspen.zones.backlog import zone_backlog
from aspen.zones.dnssec.chain_checks import ChainChecks, log_standstill
from aspen.zones.dnssec.chain_status import trusted_tags
from aspen.zones.dnssec.parent_checks import ServerChecker
from aspen.zones.dnssec.parents import (
    find_parents,
    is_in_views,
    local_answers,
    local_delegations,
    name_parent,
)
from aspen.zones.dnssec.server_answers import ServerAnswer
from aspen.zones.dnssec.signers import Signer, Signers
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.signing.delegation import child_ds_records, local_parent, replace_ds
from aspen.zones.signing.incremental import new_keys
from aspen.zones.signing.placement import Placement
from aspen.zones.signing.stage import require_success

log = structlog.get_logger("aspen.dnssec")

# The time allowed for a change to reach every member of the cluster.
_DNSSEC_PROPAGATION_S: Final = 3_600
# At this interval, the leader checks for signatures that are due for renewal.
_DNSSEC_RENEW_MS: Final = 600_000
# One command renews the signatures of about this many names.
_DNSSEC_RENEW_NAMES: Final = 100
# At this interval, the leader checks for keys that are encrypted with the previous cluster secret.
_DNSSEC_REENCRYPT_MS: Final = 5_000

# While a rollover waits for the parent zone, the interval between polls doubles up to this maximum.
_DNSSEC_PARENT_MAX_S: Final = 3_600


_EARLIEST_RENEWAL_S: Final = limits.DNSSEC_SIGNATURE_S - limits.DNSSEC_SPREAD_S - limits.DNSSEC_REFRESH_S
"""The earliest time, in seconds after signing, at which a signature can be due for renewal."""


class KeyReencryption:
    """Periodic leader task that re-encrypts private keys while the old cluster secret is still accepted.

    It runs often, because an operator may remove the old secret soon after a rotation. Any key that is still
    encrypted with the old secret would then be lost.
    """

    name: Final = "encryption of zone keys"
    interval_ms: ClassVar[int] = _DNSSEC_REENCRYPT_MS

    def __init__(self, changes: ZoneCommitter) -> None:
        self._changes = changes
        self._zones = changes.zones
        self._apexes: dict[str, bytes] = {}
        """The signed zones, by the name of the setting with their keys."""
        self._backlog = Backlog[str](
            self.name,
            lambda setting: name_to_text(self._apexes[setting]) if setting in self._apexes else setting,
            zone_of=lambda setting: self._apexes.get(setting, b""),
            log_error=lambda zone, reason: log.error("zone_key_not_encrypted", zone=zone, reason=reason),
        )
        self.backlogs = (self._backlog,)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        commands = {command.name: command for command in self._changes.signing.keys.reencrypt_old_keys()}
        self._backlog.keep_only(commands)
        if not commands:
            return False
        infos = self._zones.infos()
        self._apexes = {
            SEALED_RINGS.name(infos[apex].zone_id): apex for apex in self._zones.signed() if apex in infos
        }
        await self._backlog.work_through(commands, lambda setting: self._reencrypt(commands[setting]))
        return False

    async def _reencrypt(self, command: SettingPut) -> None:
        setting = command.name
        settings = self._changes.signing.keys.settings
        old_value = settings.get(setting)
        self._backlog.mark_due(setting)
        if setting in self._apexes:
            # Store the keys through a zone change that leaves the key ring as it is. Such a change is
            # conditional on the serial, so it can't overwrite the keys of a concurrent rollover.
            await self._changes.signing.renew_signatures(self._apexes[setting], change=lambda keys: keys.ring)
        else:  # These are the keys of an origin, or of a zone that is no longer signed.
            await self._changes.proposer.propose(command)
        if settings.get(setting) != old_value:
            self._backlog.mark_done(setting)


class _Scan(NamedTuple):
    """The result of scanning a zone for signatures that are due."""

    state: object
    """The zone's signatures ID, NSEC TTL and signing keys. A change to any of them requires a new scan."""
    next_due_s: int
    """The earliest time at which a signature can be due."""


class SignatureRenewal:
    """Periodic leader task that renews signatures before they expire, in batches of names.

    Expiration times are spread out (see `aspen.dns.dnssec.signer`), so only a fraction of a zone is due on
    any given day. A zone isn't overdue while its renewal advances, unless its signatures are about to expire.
    """

    name: Final = "renewal of signatures"
    has_long_runs: Final = True

    def __init__(self, changes: ZoneCommitter) -> None:
        self._changes = changes
        self._zones = changes.zones
        self._scans: dict[bytes, _Scan] = {}
        """The last scan of each zone, keyed by apex."""
        self._has_run = False
        self._backlog = zone_backlog(
            self.name, lambda zone, reason: log.error("signatures_not_renewed", zone=zone, reason=reason)
        )
        self.backlogs = (self._backlog,)

    @property
    def failed(self) -> int:
        """The number of zones whose due signatures couldn't be renewed."""
        return len(self._backlog.errors())

    @property
    def interval_ms(self) -> int:
        """The delay until the next run.

        The first delay is short, because signatures may have expired while the cluster was down.
        """
        return _DNSSEC_RENEW_MS if self._has_run else limits.DNSSEC_FIRST_SCAN_MS

    def rescan(self) -> None:
        """Scan all zones in the next run, even those where nothing is expected to be due."""
        self._scans = {}

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self._has_run = True
        now_s = now_ms // 1_000
        signed = dict.fromkeys(self._zones.signed())
        self._scans = {apex: scan for apex, scan in self._scans.items() if apex in signed}
        self._backlog.keep_only(signed)
        pace = Pace()
        await self._backlog.work_through(signed, lambda apex: self.renew(apex, now_s, pace))
        return False

    async def renew(self, apex: bytes, now_s: int, pace: Pace) -> None:
        await pace.throttle()
        with self._zones.reading(apex) as zone:
            if zone is not None:
                await self._renew(zone, now_s, pace)
        self._backlog.mark_done(apex)

    async def _renew(self, zone: LmdbZone, now_s: int, pace: Pace) -> None:
        apex = zone.apex
        soa = (zone.node(apex) or {})[SOA]
        if soa_serial(soa.rdatas[0]) != zone.serial:  # See `aspen.cluster.lost_serials`.
            await self._changes.signing.renew_signatures(apex)
        with pace:
            keys = self._changes.signing.keys.of(zone.zone_id)
            nsec_ttl = negative_ttl(soa)
            state = zone.signatures_id, nsec_ttl, [key.tag for key in keys.zone_signers]
            scan = self._scans.get(apex)
            if scan is not None and scan.state == state and now_s < scan.next_due_s:
                return
        # If `rescan` replaces the dict during this scan, the result goes to the old one and is discarded.
        scans = self._scans
        next_due_in_s = _EARLIEST_RENEWAL_S
        due: list[bytes] = []
        renewed = 0
        is_expiring = False
        async for batch in pace.batches(zone.walk_stored_dnssec(), limits.DNSSEC_SCAN_NAMES):
            if not is_expiring:
                self._backlog.extend(apex)
            for owner, node in batch:
                rrsigs = node[RRSIG].rdatas
                due_in_s = [seconds_left(rrsig, now_s) - limits.DNSSEC_REFRESH_S for rrsig in rrsigs]
                link = find_link(node)
                is_outdated = (link is not None and link.ttl != nsec_ttl) or not keys.have_signed(node)
                if is_outdated or any(needs_renewal(rrsig, now_s) for rrsig in rrsigs):
                    due.append(owner)
                    is_expiring |= any(seconds_left(rrsig, now_s) < limits.DNSSEC_WARN_S for rrsig in rrsigs)
                # Signatures that aren't renewed now determine when the next scan is needed.
                remaining_s = [seconds for seconds in due_in_s if seconds >= limits.DNSSEC_RENEW_AHEAD_S]
                next_due_in_s = min([next_due_in_s, *remaining_s])
            if len(due) >= _DNSSEC_RENEW_NAMES:
                renewed += await self._sign(apex, due)
                self._require_renewed(apex, due, now_s)
                due = []
                if not is_expiring:
                    self._backlog.mark_done(apex)  # The renewal advances, so any earlier error is over.
        if due:
            with pace:
                renewed += await self._sign(apex, due)
                self._require_renewed(apex, due, now_s)
        scans[apex] = _Scan(state, now_s + next_due_in_s)
        if renewed:
            log.info("signatures_renewed", zone=name_to_text(apex), names=renewed)

    def _require_renewed(self, apex: bytes, owners: Sequence[bytes], now_s: int) -> None:
        """Raise `CannotSign` if the stored signatures are still due, although signing seemed to succeed."""
        with self._zones.reading(apex) as zone:
            if zone is None or not zone.signatures_id or zone.presigned is not None:
                return
            for owner in owners:
                node = zone.all_dnssec(owner)
                rrsigs = node[RRSIG].rdatas if RRSIG in node else ()
                if any(seconds_left(rrsig, now_s) < limits.DNSSEC_REFRESH_S for rrsig in rrsigs):
                    raise CannotSign(f"{name_to_text(owner)} still has its old signatures")

    async def _sign(self, apex: bytes, due: Sequence[bytes]) -> int:
        """Re-sign the names, splitting them across commands if necessary. Return how many were signed."""
        try:
            return len(due) if await self._changes.signing.renew_signatures(apex, due) else 0
        except CommandTooLarge:
            middle = len(due) // 2
            return await self._sign(apex, due[:middle]) + await self._sign(apex, due[middle:])


class KeyRollovers:
    """Periodic leader task that drives the key rollovers of all zones and origins.

    A rollover passes through the stages of `aspen.dns.dnssec.rollover.Stage`. Each stage waits for caches to
    expire, for another server to publish a record, or for both. A `Signer` represents one zone or origin.
    """

    name: Final = "rollovers of zone keys"
    has_long_runs: Final = True

    def __init__(
        self,
        signers: Signers,
        checker: ServerChecker,
        chains: ChainChecks,
        is_clock_settled: Callable[[], bool],
    ) -> None:
        self._signers = signers
        self._changes = signers.changes
        self._zones = signers.changes.zones
        self._checker = checker
        self._chains = chains
        self.is_clock_settled = is_clock_settled
        """Rollovers pause while this returns False, because a clock jump would cut their waits short."""
        self._query_backoff: dict[tuple[bytes, Stage], tuple[KeyRing, int, int]] = {}
        """The backoff state for queries to other servers, keyed by zone and stage: the key ring at the last
        query, the time of the next query, and the current interval."""
        self._has_run = False
        self._waiting: set[bytes] = set()
        self._slots = asyncio.Semaphore(limits.DNSSEC_PARENT_ZONES)
        """Limits the steps that operators request."""
        self._rollovers = zone_backlog(self.name, log_standstill)
        self._delegations = zone_backlog(
            "delegations", lambda zone, reason: log.error("zone_not_delegated", zone=zone, reason=reason)
        )
        self.backlogs = (self._rollovers, self._delegations)

    @property
    def waiting(self) -> int:
        """The number of signers that are waiting for their parent zone to add, replace or remove a DS."""
        return len(self._waiting)

    @property
    def interval_ms(self) -> int:
        """The delay until the next run.

        The first run follows shortly after the first signature renewal, which some stages have to wait for.
        """
        return limits.DNSSEC_ROLLOVER_MS if self._has_run else 2 * limits.DNSSEC_FIRST_SCAN_MS

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self._has_run = True
        now_s = now_ms // 1_000
        signers = {signer.apex: signer for signer in self._signers.signed()}
        busy: dict[bytes, Signer] = {}
        idle: dict[bytes, Signer] = {}
        async for (signer,) in Pace().batches(signers.values(), 1):
            with self._rollovers.attempt(signer.apex):
                group = busy if _needs_rollover_work(signer, now_s) else idle
                group[signer.apex] = signer
        self._rollovers.keep_only(signers.keys() - idle.keys())
        self._waiting.intersection_update(busy)
        for apex in idle.keys() & self._chains.warnings.waiting():  # Its last step was interrupted.
            await self._chains.record_wait(idle[apex], now_s)
        await self._repair_delegations(signers)
        self._query_backoff = {
            (apex, stage): backoff for (apex, stage), backoff in self._query_backoff.items() if apex in busy
        }
        await self._rollovers.work_through(
            busy, lambda apex: self._roll(busy[apex], now_s), concurrency=limits.DNSSEC_PARENT_ZONES
        )
        return False

    async def _repair_delegations(self, parents: Collection[bytes]) -> None:
        pace = Pace()

        async def repair(child: bytes) -> None:
            await pace.throttle()
            self._delegations.mark_due(child)
            with pace:
                await self._changes.delegations.repair_child(child)
            self._delegations.mark_done(child)

        children = await self._changes.delegations.children(parents)
        self._delegations.keep_only(children)
        await self._delegations.work_through(children, repair)

    async def _roll(self, signer: Signer, now_s: int) -> None:
        """Take the steps that are possible. A rollover that waits for caches or other servers isn't due."""
        self._rollovers.extend(signer.apex, limits.WORK_LONG_STEP_MS)
        try:
            await self.advance(signer, now_s)
        finally:
            self._waiting.discard(signer.apex)
            if _waits_for_parent(signer):
                self._waiting.add(signer.apex)
        self._rollovers.mark_done(signer.apex)

    async def _run_step(self, signer: Signer, step: Awaitable[None]) -> None:
        async with self._slots:
            try:
                await step
            except (CannotSign, ProposalError, ZoneError) as error:
                log_standstill(signer.name, str(error))

    async def start(self, signer: Signer, now_s: int) -> None:
        """Start the first stage of a rollover now, instead of waiting minutes for the leader's next run."""
        keys = signer.keys()
        if (keys is not None and keys.online) or not self.is_clock_settled():
            await self.advance(signer, now_s)
            return
        if keys is not None and keys.ring.rollover_at(Stage.PRESIGN) is not None:
            await self._run_step(signer, SignatureRenewal(self._changes).renew(signer.apex, now_s, Pace()))
        with suppress(TimeoutError):  # If other servers are slow to answer, leave the rest to the leader.
            async with asyncio.timeout(limits.DNS_QUERY_TIMEOUT_MS / 1_000):
                await self._run_step(signer, self.advance(signer, now_s))

    async def check_parent(self, signer: Signer, now_s: int) -> None:
        """Query the parent, and any other servers that a rollover is waiting for, ignoring the backoff."""
        self._query_backoff = {
            (apex, stage): backoff
            for (apex, stage), backoff in self._query_backoff.items()
            if apex != signer.apex
        }
        async with self._slots:
            self._chains.make_due(signer.apex)
            keys = signer.keys()
            settle = None if keys is None else keys.ring.rollover_at(Stage.SETTLE)
            if (
                keys is not None
                and settle is not None
                and self.is_clock_settled()
                and await self._is_unregistered(signer, keys.ring)
            ):
                await signer.compare_and_swap(keys.ring, with_next_stage(keys.ring, settle, now_s))
            await self.advance(signer, now_s)
            if self._chains.is_due(signer):
                await self._chains.observe(signer)

    async def observe_on_request(self, signer: Signer) -> ChainStatus | None:
        """Query the parent of an unsigned zone, and return the zone's chain status."""
        async with self._slots:
            return (await self._chains.observe(signer)).status

    async def _is_unregistered(self, signer: Signer, ring: KeyRing) -> bool:
        """Return True if the parent zone answers NXDOMAIN for the zone.

        In that case, no resolver can have reached the zone and cached unsigned answers. This doesn't hold for
        a private zone, which resolvers reach without going through its parent. The check therefore runs only
        at an operator's request.
        """
        apex = signer.apex
        has_secondaries = SecondaryAccess(self._zones).notify_targets(apex)
        with local_parent(self._zones, apex) or nullcontext() as parent:
            if parent is not None or ring.may_have_ds or has_secondaries:
                return False
        answers = await self._ask_parent(signer)
        return bool(answers) and all(answer.is_nxdomain for answer in answers)

    async def _ask_parent(self, signer: Signer, *, accepts_cached: bool = False) -> list[ServerAnswer]:
        """Return the outside parent's answers.

        The resolver can't show that all servers have a change, nor how long others will cache the old
        record. With `accepts_cached`, its answer nevertheless replaces the failures of those servers.
        """
        answers = (await self._chains.observe(signer)).answers
        cached = [answer for answer in answers if answer.is_cached]
        return cached if cached and accepts_cached else [answer for answer in answers if not answer.is_cached]

    async def advance(self, signer: Signer, now_s: int) -> None:
        """Advance a signer's rollovers as far as currently possible, and start one for an expired key."""
        await self._take_steps(signer, now_s)
        await self._chains.record_wait(signer, now_s)

    async def _take_steps(self, signer: Signer, now_s: int) -> None:
        for _ in range(2 * len(Stage)):  # Limit the number of steps per call.
            with self._zones.reading(signer.apex) as zone:
                serial = 0 if zone is None else zone.serial
                keys = signer.keys()
            if keys is None:
                return
            # These two stages suspend all other rollovers.
            exclusive = keys.ring.rollover_at(Stage.LEAVE, Stage.SETTLE)
            active = keys.ring.rollovers if exclusive is None else (exclusive,)
            for rollover in active:
                ring = await self._next_step(signer, keys, rollover, now_s)
                if ring != keys.ring:
                    break
            else:
                # No rollover can advance. Start a new one if a key has reached the end of its lifetime.
                # With several providers, the operators have to coordinate a ZSK rollover and start it.
                old = keys.ring.find_expired_key(now_s)
                if old is None or not self.is_clock_settled() or (old.role & Role.ZSK and signer.is_shared()):
                    return
                new = new_keys([(old.role, old.algorithm)], now_s, keys)
                ring = with_rollover(keys.ring, new, now_s, online=keys.online)
            was_leaving = exclusive is not None and exclusive.stage is Stage.LEAVE
            if was_leaving and ring.rollover_at(Stage.LEAVE) is None:
                # Every change of the key ring changes the serial, so this fails if an operator has
                # re-enabled signing in the meantime.
                await signer.unsign(serial)
                return
            if await signer.compare_and_swap(keys.ring, ring):
                stages = [rollover.stage.name.lower() for rollover in ring.rollovers]
                log.info("rollover_goes_on", zone=signer.name, stages=stages)

    async def _next_step(self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int) -> KeyRing:
        """Return the key ring with `rollover` advanced by one step, or unchanged if it has to wait."""
        apex = signer.apex
        ring = keys.ring
        stage = rollover.stage
        needs_clock = stage is not Stage.JOIN or not rollover.is_confirmed
        if needs_clock and not self.is_clock_settled():
            return replace_rollover(ring, rollover, await self._while_paused(apex, rollover, now_s))
        if rollover.until_s > now_s + limits.DNSSEC_LONGEST_WAIT_S + limits.DNSSEC_CLOCK_SKEW_S:
            # This deadline was set by a clock that was ahead. Restart the wait.
            return replace_rollover(
                ring, rollover, msgspec.structs.replace(rollover, until_s=0, propagated_by_s=0, expires_s=0)
            )
        # `propagated_by_s` is when the secondaries should have the change. `until_s` is when the stage may
        # end, or 0 if that hasn't been computed yet.
        if rollover.propagated_by_s and now_s >= rollover.propagated_by_s:
            return replace_rollover(ring, rollover, await self._check_secondaries(apex, rollover, now_s))
        if now_s < rollover.until_s:
            return ring
        if stage in PARENT_STAGES:
            return await self._change_parents(signer, keys, rollover, now_s)
        if rollover.until_s and stage is Stage.RESIGN and rollover.roles & Role.KSK:
            return await self._retire_csk(signer, keys, rollover, now_s)
        if rollover.until_s:
            return with_next_stage(ring, rollover, now_s)
        # The stage has no deadline yet. Compute one from the TTL of the records that caches must drop.
        if stage is Stage.PUBLISH:
            checked = await self._check_other_signers(signer, keys, rollover, now_s)
            if checked.waits_for:
                return replace_rollover(ring, rollover, checked)
            ttl_s = max(limits.DNSSEC_DNSKEY_TTL_S, checked.remote_ttl_s, ring.foreign_ttl_s)
        elif stage is Stage.WITHDRAW:
            ttl_s = limits.DNSSEC_DNSKEY_TTL_S
        else:
            longest_s = await signer.longest_ttl(keys)
            if longest_s is None:
                return ring
            if stage is Stage.PRESIGN and not rollover.changes_algorithm:
                return with_next_stage(ring, rollover, now_s)  # Caches don't need the new ZSK's signatures.
            ttl_s = max(longest_s, rollover.remote_ttl_s)
        return replace_rollover(ring, rollover, await self._with_deadlines(apex, rollover, ttl_s, now_s))

    async def _while_paused(self, apex: bytes, rollover: Rollover, now_s: int) -> Rollover:
        """Note whether a secondary lags, so that it can be repaired during the pause. No deadline changes.

        Only an operator's request gets here, because the leader's task pauses too.
        """
        if not 0 < rollover.propagated_by_s <= now_s < rollover.expires_s:
            return rollover
        checked = await self._check_secondaries(apex, rollover, now_s)
        return msgspec.structs.replace(rollover, waits_for=checked.waits_for)

    async def _with_deadlines(
        self, changed_apex: bytes, rollover: Rollover, ttl_s: int, now_s: int
    ) -> Rollover:
        """Return the rollover with deadlines for the latest change to the zone `changed_apex`.

        The stage can end once caches have dropped the replaced records, which is one TTL after every server
        has the change (RFC 7583 §3.2.1). A secondary that missed the NOTIFY polls after REFRESH, and once
        more after RETRY. A secondary takes these timers from its own, possibly outdated, copy of the zone.
        The deadlines must therefore allow for the timers of every version in the journal.
        """
        serial = 0
        has_secondaries = False
        versions: list[_ZoneVersion] = []
        with self._zones.reading(changed_apex) as zone:
            if zone is not None:
                async for (difference,) in Pace().batches(zone.journal_diffs(), 1):
                    versions.append(_replaced_version(difference, rollover.stage, now_s))
                timers = soa_timers((zone.node(changed_apex) or {})[SOA].rdatas[0])
                versions.append(_ZoneVersion(now_s, timers, ttl_s))
                serial = zone.serial
                has_secondaries = bool(SecondaryAccess(self._zones).notify_targets(changed_apex))
        # Model replication within the cluster as one more version, with only a RETRY timer.
        replication_timers = (0, _DNSSEC_PROPAGATION_S, 0)  # REFRESH, RETRY, EXPIRE
        versions.append(_ZoneVersion(now_s, replication_timers, ttl_s))
        propagated_by_s = 0
        expires_s = 0
        until_s = 0
        changed_at_s = now_s
        for replaced_at_s, (refresh_s, retry_s, expire_s), removed_ttl_s in reversed(versions):
            # If it is unknown (0) when this version was replaced, keep the time from the next newer version.
            changed_at_s = min(replaced_at_s, now_s) or changed_at_s
            # Records that a later change removed were in this older version too, so their TTL counts here.
            ttl_s = max(ttl_s, removed_ttl_s)
            propagated_by_s = max(propagated_by_s, changed_at_s + refresh_s + retry_s)
            expires_s = max(expires_s, changed_at_s + expire_s)
            # A lagging secondary may still be serving this version.
            served_until_s = now_s if has_secondaries and changed_at_s + expire_s > now_s else changed_at_s
            until_s = max(
                until_s, served_until_s + refresh_s + retry_s + min(ttl_s, limits.DNSSEC_MAX_CACHE_TTL_S)
            )
        # A secondary stops answering after EXPIRE, so there is no need to wait for a longer REFRESH.
        until_s = min(until_s, now_s + limits.DNSSEC_LONGEST_WAIT_S - limits.DNSSEC_CLOCK_SKEW_S)
        propagated_by_s = min(propagated_by_s, now_s + limits.DNSSEC_EXPIRE_S)
        return msgspec.structs.replace(
            rollover,
            until_s=until_s + limits.DNSSEC_CLOCK_SKEW_S,
            propagated_by_s=propagated_by_s if has_secondaries else 0,
            expires_s=expires_s,
            serial=serial,
            waits_for="",
        )

    async def _check_secondaries(self, apex: bytes, rollover: Rollover, now_s: int) -> Rollover:
        """Check whether all secondaries have the change, and return the updated rollover.

        A secondary that lacks the change delays the rollover, at most until its copy of the zone expires.
        """
        changed = self._local_parents(apex) if rollover.stage in PARENT_STAGES else [apex]
        for changed_apex in changed:
            if now_s >= rollover.expires_s or not self._zones.has(changed_apex):
                continue
            # A rollover has room for one serial. The secondaries of any further parent must be up to date.
            serial = rollover.serial if changed_apex == changed[0] else self._serial(changed_apex)
            targets = list(map(parse_target, SecondaryAccess(self._zones).notify_targets(changed_apex)))
            lags = await asyncio.gather(*(self._describe_lag(changed_apex, serial, each) for each in targets))
            for target, lag in zip(targets, lags, strict=True):
                if lag:
                    name = (
                        name_to_text(apex) if changed_apex == apex else name_parent(self._zones, changed_apex)
                    )
                    problem = (
                        f"the secondary {target} {lag} the last change of {name}, and "
                        f"may serve the old version until {format_utc_time(rollover.expires_s)}"
                    )
                    return msgspec.structs.replace(rollover, waits_for=problem)
        cache_wait_s = rollover.until_s - rollover.propagated_by_s  # The wait for caches starts now.
        until_s = now_s + cache_wait_s
        return msgspec.structs.replace(rollover, until_s=until_s, propagated_by_s=0, waits_for="")

    async def _describe_lag(self, apex: bytes, serial: int, target: NotifyTarget) -> str:
        """Return "" if every view of a secondary has the change with this serial, and otherwise a verb."""
        copies = await self._checker.query_serials(apex, target, is_public=not is_in_views(self._zones, apex))
        if copies is None:
            return "doesn't confirm"
        # A copy that is ahead of the zone dates from before a restore, and its secondary ignores all changes.
        latest = self._serial(apex)
        return "lacks" if any(is_newer(serial, copy) or is_newer(copy, latest) for copy in copies) else ""

    def _serial(self, apex: bytes) -> int:
        with self._zones.existing(apex) as zone:
            return zone.serial

    def _local_parents(self, apex: bytes) -> list[bytes]:
        return list(dict.fromkeys(each.layer.apex for each in local_delegations(self._zones, apex)))

    def _try_reserve_query(self, apex: bytes, ring: KeyRing, stage: Stage, now_s: int) -> bool:
        """Return True if the backoff allows another query to other servers, and if so, extend the backoff."""
        last_ring, next_s, interval_s = self._query_backoff.get((apex, stage), (None, 0, 0))
        if last_ring != ring:
            interval_s = 0
        elif next_s - interval_s <= now_s < next_s:
            return False
        interval_s = min(max(2 * interval_s, limits.DNSSEC_PARENT_MIN_S), _DNSSEC_PARENT_MAX_S)
        self._query_backoff[apex, stage] = ring, now_s + interval_s, interval_s
        return True

    async def _check_other_signers(
        self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int
    ) -> Rollover:
        """Check whether the zone's other signers publish the new keys, and return the updated rollover.

        Other signers are providers that have keys in the zone (RFC 8901 §6.2), or the provider that the zone
        was migrated from, if the NS records still point to it.
        """
        apex = signer.apex
        is_shared = signer.is_shared()
        required_keys = [ZoneKey(key) for key in rollover.new_keys if not is_shared or key.role & Role.ZSK]
        with self._zones.reading(apex) as zone:
            has_other_signers = is_shared or keys.ring.has_imported_keys
            is_confirmed_by_operator = rollover.is_confirmed
            if zone is None or not required_keys or is_confirmed_by_operator or not has_other_signers:
                return msgspec.structs.replace(rollover, waits_for="")
            names = (zone.node(apex) or {})[NS].rdatas
        if rollover.waits_for and not self._try_reserve_query(apex, keys.ring, rollover.stage, now_s):
            return rollover
        ttl_s = rollover.remote_ttl_s
        problem = ""
        for server, dnskeys, failure, *_ in await self._query_dnskeys(apex, names):
            if dnskeys is not None:
                ttl_s = max(ttl_s, dnskeys.ttl)
                missing = [key.tag for key in required_keys if key.dnskey not in dnskeys.rdatas]
                if missing and not problem:
                    problem = f"{server} doesn't publish key {missing[0]}"
            elif (is_shared or failure) and not problem:
                problem = f"{server} {failure or 'has no DNSKEY records'}"
        return msgspec.structs.replace(rollover, waits_for=problem, remote_ttl_s=ttl_s)

    async def _query_dnskeys(self, apex: bytes, servers: Collection[bytes]) -> list[ServerAnswer]:
        """The resolver mustn't learn of a private zone, so only stored records can locate its servers."""
        if not is_in_views(self._zones, apex):
            return await self._checker.query_dnskeys(apex, servers)
        with self._zones.existing(apex) as zone:
            views = zone.settings.views
        hosts = {name: self._stored_addresses(name, views) for name in map(bytes.lower, servers)}
        return await self._checker.query_dnskeys_at(apex, hosts)

    def _stored_addresses(self, name: bytes, views: tuple[str, ...]) -> list[str]:
        zone = self._zones.find(name, views)
        node = {} if zone is None else first_variant(zone, views).node(name) or {}
        rrsets = [node[rrtype] for rrtype in (A, AAAA) if rrtype in node]
        return [str(ip_address(rdata)) for rrset in rrsets for rdata in rrset.rdatas]

    async def _change_parents(
        self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int
    ) -> KeyRing:
        """Update the DS records in this cluster, check any external parent, and return the new key ring."""
        apex = signer.apex
        ring = keys.ring
        parents = find_parents(self._zones, apex, ring.policy.parents)
        old_ttl_s = max((each.ds.ttl for each in parents.local if each.ds is not None), default=0)
        if old_ttl_s > rollover.remote_ttl_s:
            # Record the TTL before replacing the DS, so that the next leader knows how long to wait.
            return replace_rollover(ring, rollover, msgspec.structs.replace(rollover, remote_ttl_s=old_ttl_s))
        has_changed = False
        for layer, _, _ in parents.local:
            with Placement(self._zones).read(layer) as parent:
                edit = replace_ds(parent, apex, _desired_ds(signer, keys, child_ds_records(parent, apex)))
            if edit is not None:
                require_success(await self._changes.delegations.edit_ds(layer, edit))
                has_changed = True
        if has_changed and rollover.until_s:  # The DS was changed back, so the wait starts again.
            return replace_rollover(ring, rollover, msgspec.structs.replace(rollover, until_s=0))
        answers: list[ServerAnswer] = []
        if not rollover.is_confirmed:
            if parents.has_outside and not self._try_reserve_query(apex, ring, rollover.stage, now_s):
                return ring
            # The end of `JOIN` changes no record, so it needs no certainty.
            answers = await self._ask_parent(signer, accepts_cached=rollover.stage is Stage.JOIN)
        checked = _with_answers(apex, keys, rollover, answers)
        if checked.waits_for:
            return replace_rollover(ring, rollover, checked)
        if rollover.stage is Stage.JOIN or rollover.until_s:
            ring = with_next_stage(ring, rollover, now_s)
            following = ring.rollover(rollover.roles)
            if rollover.is_confirmed and following is not None:  # The operator needn't confirm the DS twice.
                return replace_rollover(
                    ring, following, msgspec.structs.replace(following, is_confirmed=True)
                )
            return ring
        ttl_s = checked.remote_ttl_s or (limits.DNSSEC_DS_TTL_S if parents.has_outside else 0)
        return replace_rollover(ring, rollover, await self._with_ds_deadlines(apex, checked, ttl_s, now_s))

    async def _retire_csk(self, signer: Signer, keys: ZoneKeys, rollover: Rollover, now_s: int) -> KeyRing:
        """Remove the old key once the parents answer. If one has gone back to its DS, repeat `SUBMIT`."""
        apex = signer.apex
        ring = keys.ring
        parents = find_parents(self._zones, apex, ring.policy.parents)
        answers = local_answers(self._zones, parents)
        if parents.has_outside and not rollover.is_confirmed:
            if not self._try_reserve_query(apex, ring, rollover.stage, now_s):
                return ring
            answers += await self._ask_parent(signer)
        for answer in answers:
            trusted = trusted_tags(apex, [key.dnskey for key in keys.key_signers], answer)
            if trusted and not any(key.tag in trusted for key in keys.ds_keys):
                submit = Rollover(Stage.SUBMIT, rollover.new_keys, zsk=rollover.zsk)
                return replace_rollover(ring, rollover, submit)
        if failures := [answer.describe_failure() for answer in answers if answer.failure]:
            return replace_rollover(ring, rollover, msgspec.structs.replace(rollover, waits_for=failures[0]))
        return with_next_stage(ring, rollover, now_s)

    async def _with_ds_deadlines(self, apex: bytes, rollover: Rollover, ttl_s: int, now_s: int) -> Rollover:
        """Return the rollover with deadlines that allow for the caches and secondaries of all parents."""
        waits = [
            await self._with_deadlines(each, rollover, ttl_s, now_s) for each in self._local_parents(apex)
        ]
        if not waits:
            cached_s = min(ttl_s, limits.DNSSEC_MAX_CACHE_TTL_S) + limits.DNSSEC_CLOCK_SKEW_S
            return msgspec.structs.replace(rollover, until_s=now_s + cached_s)
        return msgspec.structs.replace(
            waits[0],
            until_s=max(wait.until_s for wait in waits),
            propagated_by_s=max(wait.propagated_by_s for wait in waits),
            expires_s=max(wait.expires_s for wait in waits),
        )


def _with_answers(
    apex: bytes, keys: ZoneKeys, rollover: Rollover, answers: Sequence[ServerAnswer]
) -> Rollover:
    """Note the DS records' TTL, and the first of the parent's servers that doesn't confirm them.

    A wrong record restarts the wait for caches. A server that fails only keeps that wait from ending.
    """
    ttl_s = max([rollover.remote_ttl_s, *(each.found.ttl for each in answers if each.found is not None)])
    problems = []
    until_s = rollover.until_s
    for answer in answers:
        if answer.failure:
            problems.append(answer.describe_failure())
        elif problem := describe_ds_problem(keys, apex, answer.server, answer.rdatas):
            problems.append(problem)
            until_s = 0
    waits_for = problems[0] if problems else ""
    return msgspec.structs.replace(rollover, waits_for=waits_for, remote_ttl_s=ttl_s, until_s=until_s)


def awaits_parent(rollover: Rollover) -> bool:
    """Return True if a stage needs the parent's confirmation, before or after its wait for caches."""
    is_unconfirmed = bool(rollover.waits_for) and not rollover.propagated_by_s
    if rollover.stage is Stage.RESIGN:
        return is_unconfirmed
    return rollover.stage in PARENT_STAGES and (not rollover.until_s or is_unconfirmed)


def _needs_rollover_work(signer: Signer, now_s: int) -> bool:
    """Return True if the signer has a rollover in progress, or a key that is due for one."""
    try:
        keys = signer.keys()
    except SigningKeyUnusable:  # `SignatureRenewal` reports this error.
        return False
    return keys is not None and bool(keys.ring.rollovers or keys.ring.find_expired_key(now_s))


def _waits_for_parent(signer: Signer) -> bool:
    keys = signer.keys()
    if keys is None:
        return False
    for rollover in filter(awaits_parent, keys.ring.rollovers):
        # If the DS has disappeared, `ChainChecks` starts the `JOIN` stage with a non-zero TTL.
        has_lost_ds = rollover.stage is Stage.JOIN and rollover.remote_ttl_s != 0
        if has_lost_ds or rollover.stage is not Stage.JOIN:
            return True
    return False


def _desired_ds(signer: Signer, keys: ZoneKeys, current: Collection[bytes]) -> list[bytes]:
    """Return the DS records that a parent zone in this cluster should have, including other providers'."""
    if keys.ring.rollover_at(Stage.LEAVE) is not None:
        return []
    ours = [key.dnskey for key in keys.published] if signer.is_shared() else []
    others = [
        ds for ds in current if ours and not any(ds_matches_key(ds, signer.apex, dnskey) for dnskey in ours)
    ]
    return [*others, *(build_ds(signer.apex, key.dnskey) for key in keys.ds_keys)]


class _ZoneVersion(NamedTuple):
    """A version of a zone that secondaries or caches may still have."""

    replaced_at_s: int
    """When the version was replaced, or 0 if that is unknown."""
    timers: tuple[int, int, int]
    """REFRESH, RETRY and EXPIRE from its SOA record."""
    ttl_s: int
    """The longest TTL among the replaced records that the rollover stage depends on."""


def _replaced_version(difference: LayeredDifference, stage: Stage, now_s: int) -> _ZoneVersion:
    """Describe the version of a zone that a diff replaced."""
    if stage in PARENT_STAGES:
        rrtype = DS
    elif stage in (Stage.PUBLISH, Stage.WITHDRAW):
        rrtype = DNSKEY
    else:
        rrtype = 0  # All types matter.
    (soa,) = [record.rdata for record in difference.removed if record.rrtype == SOA]
    removed = chain(difference.removed, *(variant.removed for variant in difference.variants))
    ttls_s = [record.ttl for record in removed if rrtype in (0, record.rrtype)]
    # A diff has no timestamp, so derive one from the inception of the new SOA's signatures.
    rrsigs = [
        record.rdata
        for record in difference.added
        if record.rrtype == RRSIG and type_covered(record.rdata) == SOA
    ]
    signed_s = [now_s - seconds_since_inception(rrsig, now_s) + limits.DNSSEC_INCEPTION_S for rrsig in rrsigs]
    return _ZoneVersion(max(signed_s, default=0), soa_timers(soa), max(ttls_s, default=0))
