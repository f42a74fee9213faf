"""A signer is a zone or an origin, as operators and rollovers see it: it has keys, and can be signed or not.

A zone is signed in advance. Its keys are stored under its id, and change in one command with its signatures.

An origin's answers are made of keys and of the cluster's nodes, too, so they are signed while they are made
(`aspen.dns.dnssec.online`). Its ring of keys is stored under a number, and never changed. The next ring has
the next number; of several nodes that write it at the same time, only the first succeeds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import DNSKEY, RRSIG, original_ttl
from aspen.dns.dnssec.rollover import KeyRing, PolicyChange, Stage, ZoneKeys, others_records, with_alone
from aspen.dns.dnssec.signer import fitting_soa
from aspen.dns.server.origin_keys import SIGNED_ORIGIN, signed_origins
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import SOA_TIMES
from aspen.dns.zones.zone import ZoneReader, soa_timers
from aspen.errors import Overloaded, SigningKeyUnusable, ZoneError
from aspen.state.ports import propose_setting
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.commands import OPEN_TTL, ChangeKind, RecordUpdate, ZoneEdit, ZoneStatus, ZoneUnsign
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.edit.delegation import delegate, delegates, ds_at, not_delegated, parent_here, signed_parent
from aspen.zones.edit.full_signing import PRESIGNED
from aspen.zones.edit.proposing import check_editable, propose_zone
from aspen.zones.edit.signed_changes import ChangeKeys

log = structlog.get_logger("aspen.dnssec")

_NUMBERED: Final = "{}/{:010}"


class Signers:
    def __init__(self, changes: ZoneChanges, origins: Mapping[bytes, ZoneReader]) -> None:
        """`origins` have the zones that are used if there is no authored one."""
        self.changes = changes
        self.origins = origins

    def of(self, apex: bytes) -> Signer:
        return SignerOfOrigin(self, apex) if apex in self.origins else SignerOfZone(self, apex)

    def in_use(self, apex: bytes) -> Signer:
        """As `of`; but a signed zone that has become an origin keeps its signer until that is signed."""
        signer = self.of(apex)
        return signer if signer.is_signed() else SignerOfZone(self, apex)

    def signed(self) -> list[Signer]:
        zones, origins = self.changes.zones.signed(), signed_origins(self.changes.keys.settings)
        of_zones = [SignerOfZone(self, each) for each in zones]
        return [*of_zones, *(SignerOfOrigin(self, each) for each in origins)]


class Signer(ABC):
    """Every method raises `ZoneError` or `ProposalError`."""

    def __init__(self, signers: Signers, apex: bytes) -> None:
        self.apex = apex
        self.name = name_to_text(apex)
        changes = signers.changes
        self._changes, self._origins = changes, signers.origins
        self._zones, self._keys, self._proposer = changes.zones, changes.keys, changes.proposer

    @abstractmethod
    def is_signed(self) -> bool:
        """By Aspen."""

    @abstractmethod
    def stored_keys(self) -> ZoneKeys | None:
        """Those that sign, have signed, or were imported."""

    @abstractmethod
    async def store(self, ring: KeyRing) -> None:
        """Keep keys for signing later."""

    @abstractmethod
    async def change(self, change: ChangeKeys) -> bool:
        """Change the keys that sign, or their rollovers. Returns whether anything has changed."""

    @abstractmethod
    async def sign(self, wanted: PolicyChange, change: ChangeKeys) -> None:
        """Begin to sign as wanted. If it is signed already, make the change of its keys."""

    @abstractmethod
    async def unsign(self, serial: int = 0) -> None:
        """Answer unsigned; a zone only if it has this serial, unless that is 0. The keys stay."""

    @abstractmethod
    async def longest_ttl(self, keys: ZoneKeys) -> int | None:
        """How long caches keep its answers; None if the present keys haven't signed everything yet."""

    def keys(self) -> ZoneKeys | None:
        """None unless Aspen signs. Raises `SigningKeyUnusable`."""
        if not self.is_signed():
            return None
        if (keys := self.stored_keys()) is None:
            raise SigningKeyUnusable("the key that signs this zone is missing")
        return keys

    def is_shared(self) -> bool:
        """Whether other providers sign the zone, too: it has their keys."""
        with self._zones.reading(self.apex) as zone:
            if zone is None or not zone.signatures_id or (keys := self.stored_keys()) is None:
                return False
            return DNSKEY in others_records(self.apex, zone.dnssec_node(self.apex), keys)

    async def leave(self, *, force: bool) -> None:
        """Ask the parent zone to remove the DS, or with `force` answer unsigned at once."""
        if force:
            await self.unsign()
        else:
            await self.change(
                lambda keys: None if keys.ring.at(Stage.LEAVE) else with_alone(keys.ring, Stage.LEAVE)
            )

    async def _check_below(self, zone: ZoneReader) -> None:
        if below := await not_delegated(self._zones, self._origins, zone):
            name, other = self.name, below[0]
            created = "" if self._zones.has(self.apex) else f"`aspen zone create {name} --ns <server>`, then "
            raise ZoneError.RuleBroken(
                f"{other} is answered here, too, and {name} doesn't delegate it: validators would refuse its "
                f"answers. Delegate it first: {created}`aspen record set --zone {name} {other} NS <server>`",
                rule="not-delegated",
            )


class SignerOfZone(Signer):
    def is_signed(self) -> bool:
        info = self._zones.info(self.apex)
        return info is not None and bool(info.signatures_id) and info.presigned is None

    def stored_keys(self) -> ZoneKeys | None:
        zone_id = self._zones.existing(self.apex).zone_id
        sealed = self._keys.settings.get(SIGNING_KEY.format(zone_id))
        return None if sealed is None else self._keys.of(zone_id)

    async def store(self, ring: KeyRing) -> None:
        await self._proposer.propose(self._keys.put(self._zones.existing(self.apex).zone_id, ring))

    async def change(self, change: ChangeKeys) -> bool:
        return await self._changes.sign_again(self.apex, change=change)

    async def sign(self, wanted: PolicyChange, change: ChangeKeys) -> None:
        apex, zones = self.apex, self._zones
        check_editable(zones.existing(apex))
        for below, refusal in await delegate(self._changes, {apex}):
            reason = f"{name_to_text(below)} can't be delegated: {refusal.reason}"
            raise ZoneError.RuleBroken(reason, rule=refusal.rule)
        with zones.existing(apex) as zone:
            await self._check_below(zone)
        if wanted.algorithm is not None and self.is_shared():
            raise ZoneError.RuleBroken(
                "another provider signs the zone, too, and all must use one algorithm (RFC 8901 §5): take "
                "its DNSKEY records out first",
                rule="shared",
            )
        await self.change(change)
        result = await self._changes.sign(apex, wanted)
        (soa,) = (zones.existing(apex).node(apex) or {})[SOA].rdatas
        if soa_timers(soa) == SOA_TIMES[:3]:  # nobody has chosen them
            fitting = RecordUpdate(ChangeKind.ADD, apex, SOA, OPEN_TTL, fitting_soa(soa))
            await self._changes.make(ZoneEdit(apex, (fitting,)))
        log.info("zone_signed", zone=self.name, serial=result.serial)

    async def leave(self, *, force: bool) -> None:
        with self._zones.existing(self.apex) as zone:
            check_editable(zone)
            if not zone.signatures_id:
                return
            force = force and not self._is_trusted(zone.zone_id)
            if zone.presigned is not None and not force:
                raise ZoneError.RuleBroken(
                    "another server signs this zone: take the DS out of the parent zone, wait for its TTL, "
                    "then add --force",
                    rule=PRESIGNED,
                )
        await super().leave(force=force)

    def _is_trusted(self, zone_id: int) -> bool:
        """Whether validators expect signatures: a signed parent zone here has a DS, or had one lately."""
        parent = signed_parent(self._zones, self._origins, self.apex)
        if parent is None or ds_at(parent, self.apex):
            return parent is not None
        with suppress(SigningKeyUnusable):
            return self._keys.of(zone_id).ring.at(Stage.LEAVE) is not None
        return False

    async def unsign(self, serial: int = 0) -> None:
        result = await propose_zone(self._proposer, ZoneUnsign(self.apex, serial))
        if result.status is ZoneStatus.DONE:
            log.info("zone_unsigned", zone=self.name, serial=result.serial)

    async def longest_ttl(self, keys: ZoneKeys) -> int | None:
        longest_s = 0
        with self._zones.reading(self.apex) as zone:
            if zone is None:
                return None
            async for batch in Pace().batches(zone.walk_dnssec(), limits.DNSSEC_LOOK_NAMES):
                if not all(keys.have_signed(node) for _, node in batch):
                    return None
                ttls_s = (original_ttl(each) for _, node in batch for each in node[RRSIG].rdatas)
                longest_s = max(longest_s, *ttls_s)
        return longest_s


class SignerOfOrigin(Signer):
    def is_signed(self) -> bool:
        return self._keys.settings.get(SIGNED_ORIGIN.format(self.name)) is not None

    def stored_keys(self) -> ZoneKeys | None:
        return self._last_ring()[1]

    async def store(self, ring: KeyRing) -> None:
        if not await self._put(self._number(), ring):
            raise Overloaded("the keys of this origin are being changed: try again")

    async def change(self, change: ChangeKeys) -> bool:
        for _ in range(limits.DNSSEC_TRIES):
            number, keys = self._last_ring()
            if keys is None or (ring := change(keys)) is None:
                return False
            if await self._put(number, ring):
                return True
        raise Overloaded("the keys of this origin are being changed too often: try again")

    async def sign(self, wanted: PolicyChange, change: ChangeKeys) -> None:
        if self.is_signed():
            await self.change(change)
            return
        self._check_parent()
        await self._check_below(self._zones.get(self.apex) or self._origins[self.apex])
        zone = self._zones.info(self.apex)
        if zone is not None and zone.presigned is not None:
            raise ZoneError.RuleBroken("another server signs the zone of this origin", rule=PRESIGNED)
        if zone is not None and zone.settings.notify:
            raise ZoneError.RuleBroken(
                "answers of a signed origin are signed while they are made, so secondaries can't have "
                "them: take these out of the zone's NS records, then out of its setting `notify`",
                rule="secondaries",
            )
        # A signed zone that became an origin later keeps its keys, so that its DS stays valid.
        kept = self._keys.of(zone.zone_id) if zone is not None and zone.signatures_id else None
        last = _NUMBERED.format(self.name, self._number())
        await self.store((kept or self._keys.to_begin_with(last, wanted, int(self._changes.now_s()))).ring)
        await self._proposer.propose(SettingPut(SIGNED_ORIGIN.format(self.name), b""))
        if kept is not None:
            await propose_zone(self._proposer, ZoneUnsign(self.apex))
        log.info("origin_signed", origin=self.name)

    def _check_parent(self) -> None:
        parent = parent_here(self._zones, self.apex)
        if parent is not None and not delegates(parent, self.apex):
            name, zone = self.name, name_to_text(parent.apex)
            raise ZoneError.RuleBroken(
                f"{zone} is answered here, too, and doesn't delegate {name}: validators would refuse its "
                f"answers. Delegate it first: `aspen record set --zone {zone} {name} NS <server>`",
                rule="not-delegated",
            )

    async def unsign(self, serial: int = 0) -> None:
        await self._proposer.propose(SettingDelete(SIGNED_ORIGIN.format(self.name)))
        log.info("origin_unsigned", origin=self.name)

    async def longest_ttl(self, keys: ZoneKeys) -> int:
        return limits.DNSSEC_ONLINE_CACHED_S  # new keys sign at once, so only caches have to be waited for

    def _last_ring(self) -> tuple[int, ZoneKeys | None]:
        while number := self._number():
            try:
                return number, self._keys.of(_NUMBERED.format(self.name, number))
            except SigningKeyUnusable:
                if number == self._number():  # not replaced just now
                    raise
        return 0, None

    def _number(self) -> int:
        """Of the last ring; 0 if there is none."""
        names = self._keys.settings.under(SIGNING_KEY.format(self.name + "/"))
        return max([int(name.rpartition("/")[2]) for name in names], default=0)

    async def _put(self, last: int, ring: KeyRing) -> bool:
        """Store a ring after the last one. False if another node was faster."""
        name, before = (_NUMBERED.format(self.name, number) for number in (last + 1, last))
        if not await propose_setting(self._proposer, self._keys.put(name, ring, if_absent=True)):
            return False
        if last:
            await self._proposer.propose(SettingDelete(SIGNING_KEY.format(before)))
        return True
