"""A common interface to the two things that can be signed: zones and pkarr origins.

A zone is signed ahead of time. Its keys are stored under its zone ID, and they change in the same command as
its signatures.

An origin's answers are synthesized from pkarr packets and cluster members, so it uses online signing (see
`aspen.dns.dnssec.online`). Each version of its key ring is immutable and stored under a sequence number. To
change the ring, a node creates the next number. If several nodes try concurrently, only the first succeeds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import DNSKEY, RRSIG, original_ttl
from aspen.dns.dnssec.rollover import (
    UNCHANGED,
    KeyRing,
    Rollover,
    Stage,
    ZoneKeys,
    foreign_key_records,
    replace_rollover,
    with_parent_stage,
)
from aspen.dns.dnssec.signer import with_safe_expire
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import DEFAULT_SOA_TIMERS
from aspen.dns.zones.zone import ZoneReader, soa_timers
from aspen.errors import Overloaded, SigningKeyUnusable, ZoneError, with_advice
from aspen.nameserver.origin_keys import SIGNED_ORIGINS, signed_origins
from aspen.operations.zone_data import PolicyChange
from aspen.state.ports import propose_setting
from aspen.state.zones.apply import SEALED_RINGS
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneEdit,
    ZoneResult,
    ZoneStatus,
    ZoneUnsign,
)
from aspen.zones.draft.conflicts import CONFLICT, retry_conflicts
from aspen.zones.draft.proposing import check_editable
from aspen.zones.draft.submit import propose_zone
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.signing.delegation import (
    child_ds_records,
    find_undelegated,
    is_signed_here,
    local_parent,
    signed_parent,
)
from aspen.zones.signing.denial import DENIAL_RULE, choose_nsec3param
from aspen.zones.signing.incremental import KeyRingUpdate
from aspen.zones.signing.placement import delegates
from aspen.zones.signing.whole_zone import PRESIGNED

log = structlog.get_logger("aspen.dnssec")

# The TTL of answers from a pkarr origin (a domain that serves pkarr packets) is capped at this value.
_DNSSEC_ONLINE_MAX_TTL_S: Final = 86_400

_RING_NAME: Final = "{}/{:010}"
"""The name of an origin's key ring, from the origin's name and the sequence number."""


class Signers:
    """Creates the `Signer` for a zone or origin."""

    def __init__(self, changes: ZoneCommitter, origins: Mapping[bytes, ZoneReader]) -> None:
        """`origins` maps each pkarr origin to its built-in zone, which is used if no such zone is stored."""
        self.changes = changes
        self.origins = origins

    def get(self, apex: bytes) -> Signer:
        """Return the signer that has the keys of `apex`, or that would get them.

        Whichever kind has signed a name keeps it, when the name becomes an origin or stops being one.
        """
        info = self.changes.zones.info(apex)
        is_signed_zone = info is not None and bool(info.signatures_id)
        origin = OriginSigner(self, apex)
        if apex in self.origins:
            is_online = origin.is_signed() or not is_signed_zone
        else:
            is_online = origin.is_signed() and not is_signed_zone and not (info and info.primaries)
        return origin if is_online else OfflineSigner(self, apex)

    def signed(self) -> list[Signer]:
        """Return the signers of all zones and origins that Aspen signs."""
        origins = signed_origins(self.changes.signing.keys.settings)
        zones = [OfflineSigner(self, apex) for apex in self.changes.zones.signed() if apex not in origins]
        return [*zones, *map(self.get, origins)]


class Signer(ABC):
    """The keys and signing state of one zone or origin. Methods can raise `ZoneError` or `ProposalError`."""

    def __init__(self, signers: Signers, apex: bytes) -> None:
        self.apex = apex
        self.name = name_to_text(apex)
        changes = signers.changes
        self._changes = changes
        self._origins = signers.origins
        self._zones = changes.zones
        self._keys = changes.signing.keys
        self._proposer = changes.proposer

    @abstractmethod
    def is_signed(self) -> bool:
        """Return True if Aspen signs the zone or origin. A zone signed by another server doesn't count."""

    @abstractmethod
    def stored_keys(self) -> ZoneKeys | None:
        """Return the stored keys, whether they are in use, left over from earlier signing, or imported."""

    @abstractmethod
    async def store(self, ring: KeyRing) -> None:
        """Store keys for later use."""

    @abstractmethod
    async def change(self, change: KeyRingUpdate) -> bool:
        """Apply `change` to the active key ring. Return True if anything changed."""

    @abstractmethod
    async def sign(self, policy: PolicyChange, change: KeyRingUpdate) -> None:
        """Enable signing with the given policy. If it is already enabled, apply `change` to the keys."""

    @abstractmethod
    async def unsign(self, serial: int = 0) -> None:
        """Disable signing, but keep the keys. If `serial` isn't 0, a zone must still have that serial."""

    @abstractmethod
    async def longest_ttl(self, keys: ZoneKeys) -> int | None:
        """Return the longest TTL of any answer, or None if `keys` haven't signed everything yet."""

    def keys(self) -> ZoneKeys | None:
        """Return the active keys, or None if Aspen isn't signing. Raises `SigningKeyUnusable`."""
        if not self.is_signed():
            return None
        keys = self.stored_keys()
        if keys is None:
            raise SigningKeyUnusable("the key that signs this zone is missing")
        return keys

    async def compare_and_swap(self, old: KeyRing, new: KeyRing) -> bool:
        """Replace the key ring with `new` if it is still `old`. Return True if it was replaced."""
        return await self.change(lambda keys: new if keys.ring == old else None)

    def is_shared(self) -> bool:
        """Return True if the zone contains other providers' keys, as in a multi-signer setup."""
        with self._zones.reading(self.apex) as zone:
            if zone is None or not zone.signatures_id:
                return False
            keys = self.stored_keys()
            if keys is None:
                return False
            return DNSKEY in foreign_key_records(self.apex, zone.dnssec_node(self.apex), keys)

    async def start_unsigning(self, *, force: bool) -> None:
        """Ask the parent zone to remove the DS or, with `force`, disable signing immediately."""

        def start_leaving(keys: ZoneKeys) -> KeyRing | None:
            if keys.ring.rollover_at(Stage.LEAVE):
                return None
            return with_parent_stage(keys.ring, Stage.LEAVE)

        if force:
            await self.unsign()
        else:
            await self.change(start_leaving)

    async def _delegate_children(self) -> None:
        """Raise `ZoneError.RuleBroken` if the cluster serves a child zone that can't be delegated."""
        apex = self.apex
        rejections = await self._changes.delegations.prepare_signing(apex)
        if rejections:
            child_apex, rejection = rejections[0]
            reason = f"{name_to_text(child_apex)} can't be delegated: {rejection.reason}"
            raise ZoneError.RuleBroken(reason, rule=rejection.rule)
        with self._zones.reading(apex) as zone:
            undelegated = await find_undelegated(self._zones, self._origins, zone or self._origins[apex])
        if undelegated:
            name = self.name
            child = undelegated[0]
            command = f"record set --zone {name} {child} NS" if zone else f"zone create {name} --ns"
            raise ZoneError.RuleBroken(
                with_advice(
                    f"this cluster also serves {child}, but {name} doesn't delegate it, so validators would "
                    f"reject its answers",
                    f": run `aspen {command} <server>` first",
                ),
                rule="not-delegated",
            )


class OfflineSigner(Signer):
    """Signs a zone ahead of time, and stores the signatures with its records."""

    def is_signed(self) -> bool:
        info = self._zones.info(self.apex)
        return info is not None and bool(info.signatures_id) and info.presigned is None

    def stored_keys(self) -> ZoneKeys | None:
        zone_id = self._zones.existing(self.apex).zone_id
        return self._keys.of(zone_id) if SEALED_RINGS.exists(self._keys.settings, zone_id) else None

    async def store(self, ring: KeyRing) -> None:
        await self._proposer.propose(self._keys.put(self._zones.existing(self.apex).zone_id, ring))

    async def change(self, change: KeyRingUpdate) -> bool:
        return await self._changes.signing.renew_signatures(self.apex, change=change)

    async def prepare(self, policy: PolicyChange) -> None:
        """Delegate the zone's children, and check that its name and records allow signing."""
        apex = self.apex
        zones = self._zones
        with zones.existing(apex) as zone:
            check_editable(zone)
            if policy.asks_for_nsec3:  # Reject bad parameters before anything changes.
                choose_nsec3param(self._proposer, zones, apex, policy)
        await self._delegate_children()

    async def sign(self, policy: PolicyChange, change: KeyRingUpdate) -> None:
        apex = self.apex
        zones = self._zones
        await self.prepare(policy)
        if policy.algorithm is not None and self.is_shared():
            raise ZoneError.RuleBroken(
                "another provider also signs the zone, and all must use one algorithm (RFC 8901 §5): remove "
                "its DNSKEY records first",
                rule="shared",
            )
        await self.change(change)
        result = await self._changes.signing.sign(apex, policy)
        (soa,) = (zones.existing(apex).node(apex) or {})[SOA].rdatas
        default_timers = DEFAULT_SOA_TIMERS[:3]  # REFRESH, RETRY and EXPIRE.
        if soa_timers(soa) == default_timers:  # Don't adjust timers that the user has chosen.
            new_soa = RecordUpdate(ChangeKind.ADD, apex, SOA, UNSPECIFIED_TTL, with_safe_expire(soa))
            await self._changes.submit(ZoneEdit(apex, (new_soa,)))
        log.info("zone_signed", zone=self.name, serial=result.serial)

    async def start_unsigning(self, *, force: bool) -> None:
        with self._zones.existing(self.apex) as zone:
            check_editable(zone)
            if not zone.signatures_id:
                return
            force = force and not self._parent_expects_signatures(zone.zone_id)
            if zone.presigned is not None and not force:
                raise ZoneError.RuleBroken(
                    with_advice(
                        "another server signs this zone: remove the DS from the parent zone, wait for its "
                        "TTL to pass",
                        ", then add --force",
                    ),
                    rule=PRESIGNED,
                )
        await super().start_unsigning(force=force)

    def _parent_expects_signatures(self, zone_id: int) -> bool:
        """Return True if a signed parent zone in this cluster has a DS for the zone, or recently had one."""
        parent = signed_parent(self._zones, self._origins, self.apex)
        if parent is None:
            return False
        if child_ds_records(parent, self.apex):
            return True
        with suppress(SigningKeyUnusable):
            return self._keys.of(zone_id).ring.rollover_at(Stage.LEAVE) is not None
        return False

    async def unsign(self, serial: int = 0) -> None:
        if SIGNED_ORIGINS.exists(self._keys.settings, self.name):  # It was once an origin, with other keys.
            await self._proposer.propose(SIGNED_ORIGINS.delete(self.name))
        result = await propose_zone(self._proposer, ZoneUnsign(self.apex, serial))
        if result.status is ZoneStatus.DONE:
            log.info("zone_unsigned", zone=self.name, serial=result.serial)

    async def longest_ttl(self, keys: ZoneKeys) -> int | None:
        longest_s = 0
        with self._zones.reading(self.apex) as zone:
            if zone is None:
                return None
            async for batch in Pace().batches(zone.walk_stored_dnssec(), limits.DNSSEC_SCAN_NAMES):
                if not all(keys.have_signed(node) for _, node in batch):
                    return None
                ttls_s = (original_ttl(rrsig) for _, node in batch for rrsig in node[RRSIG].rdatas)
                longest_s = max(longest_s, *ttls_s)
        return longest_s


class OriginSigner(Signer):
    """Manages the keys of a pkarr origin, whose answers are signed online."""

    def is_signed(self) -> bool:
        return SIGNED_ORIGINS.exists(self._keys.settings, self.name)

    def stored_keys(self) -> ZoneKeys | None:
        _, keys = self._last_ring()
        return keys

    async def store(self, ring: KeyRing) -> None:
        if not await self._store_next_ring(self._last_number(), ring):
            raise Overloaded("the keys of this origin are being changed: try again")

    async def change(self, change: KeyRingUpdate) -> bool:
        async def attempt() -> ZoneResult:
            number, keys = self._last_ring()
            ring = None if keys is None else change(keys)
            if ring is None:
                return ZoneResult(ZoneStatus.DONE)
            is_stored = await self._store_next_ring(number, ring)
            return ZoneResult(ZoneStatus.DONE, changed=1) if is_stored else CONFLICT

        return bool((await retry_conflicts(attempt)).changed)

    async def sign(self, policy: PolicyChange, change: KeyRingUpdate) -> None:
        if policy.asks_for_nsec3:
            raise ZoneError.RuleBroken(
                "a pkarr origin is signed online, so its names can't be listed, and it needs no NSEC3",
                rule=DENIAL_RULE,
            )
        if self.is_signed():
            await self.change(change)
        else:
            await self._start_signing(policy)
        await self._changes.delegations.repair([self.apex])

    async def sign_new(self) -> None:
        """Sign an origin that its parent has denied so far. No validator has cached unsigned answers."""
        number = self._last_number()
        ring = self._initial_ring(UNCHANGED)
        settle = ring.rollovers[0]
        # If another node gets there first, its keys are as good.
        await self._store_next_ring(
            number, replace_rollover(ring, settle, Rollover(Stage.JOIN, is_confirmed=True))
        )
        await self._enable()

    async def _start_signing(self, policy: PolicyChange) -> None:
        await self._changes.delegations.repair([self.apex])
        self._check_parent()
        zone = self._zones.info(self.apex)
        if zone is not None and zone.settings.notify:
            raise ZoneError.RuleBroken(
                "a signed origin uses online signing, so secondaries can't serve it: remove them from the "
                "zone's NS records, then from its `notify` setting",
                rule="secondaries",
            )
        await self._delegate_children()
        await self.store(self._initial_ring(policy))
        await self._enable()

    def _initial_ring(self, policy: PolicyChange) -> KeyRing:
        last_ring = _RING_NAME.format(self.name, self._last_number())
        return self._keys.initial_keys(last_ring, policy, int(self._changes.now_s())).ring

    async def _enable(self) -> None:
        await self._proposer.propose(SIGNED_ORIGINS.put(self.name, b""))
        log.info("origin_signed", origin=self.name)

    def _check_parent(self) -> None:
        parent = local_parent(self._zones, self.apex)
        is_signed = parent is not None and (parent.signatures_id or is_signed_here(self._zones, parent.apex))
        if parent is not None and is_signed and not delegates(parent, self.apex):
            name = self.name
            zone = name_to_text(parent.apex)
            raise ZoneError.RuleBroken(
                with_advice(
                    f"this cluster also serves {zone}, which doesn't delegate {name}, so validators would "
                    "reject its answers. Delegate it first",
                    f": `aspen record set --zone {zone} {name} NS <server>`",
                ),
                rule="not-delegated",
            )

    async def unsign(self, serial: int = 0) -> None:
        await self._proposer.propose(SIGNED_ORIGINS.delete(self.name))
        log.info("origin_unsigned", origin=self.name)

    async def longest_ttl(self, keys: ZoneKeys) -> int:
        # With online signing, new keys take effect immediately, so only caches need to expire.
        return _DNSSEC_ONLINE_MAX_TTL_S

    def _last_ring(self) -> tuple[int, ZoneKeys | None]:
        """Return the latest key ring's sequence number and keys, or `(0, None)` if there is no ring."""
        while number := self._last_number():
            try:
                return number, self._keys.of(_RING_NAME.format(self.name, number))
            except SigningKeyUnusable:
                if number == self._last_number():  # Otherwise the ring was just replaced, so try the new one.
                    raise
        return 0, None

    def _last_number(self) -> int:
        """Return the sequence number of the latest key ring, or 0 if there is none."""
        names = SEALED_RINGS.keys(self._keys.settings, self.name + "/")
        return max([int(name.rpartition("/")[2]) for name in names], default=0)

    async def _store_next_ring(self, last_number: int, ring: KeyRing) -> bool:
        """Store `ring` under the next sequence number. Return False if another node got there first."""
        name = _RING_NAME.format(self.name, last_number + 1)
        previous_name = _RING_NAME.format(self.name, last_number)
        if not await propose_setting(self._proposer, self._keys.put(name, ring, if_absent=True)):
            return False
        if last_number:
            await self._proposer.propose(SEALED_RINGS.delete(previous_name))
        return True
