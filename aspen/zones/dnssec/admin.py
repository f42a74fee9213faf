"""DNSSEC for operators: switches the signing of zones and origins on and off, starts key rollovers, and moves
keys from and to other servers.

`signers` has what differs between zones and origins. `aspen.dns.dnssec.rollover` describes the stages of a
rollover, `signing_status` reports them, and the leader carries them out (`signing_duties`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import structlog

from aspen.dns.client import parse_server
from aspen.dns.dnssec.key_files import check_key, with_roles
from aspen.dns.dnssec.keys import Role, StoredKey, ZoneKey, ds_of
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.dnssec.rollover import (
    AT_PARENT,
    UNCHANGED,
    KeyRing,
    PolicyChange,
    Rollover,
    Stage,
    ZoneKeys,
    put,
    when_text,
    with_rollover,
)
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import ConfigError, InputError, ZoneError
from aspen.limits import DNSSEC_DS_TTL_S
from aspen.state.ports import Consistency
from aspen.zones.dnssec.maintenance import KeyRollovers, KeySealing, SignatureRenewal
from aspen.zones.dnssec.parent_checks import ServersByDns
from aspen.zones.dnssec.signers import Signers
from aspen.zones.dnssec.status import SigningStatus, signing_status
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.edit.delegation import ds_at, parent_here
from aspen.zones.edit.full_signing import PRESIGNED
from aspen.zones.edit.proposing import wait_until_all_can_sign
from aspen.zones.edit.signed_changes import ChangeKeys, new_keys

log = structlog.get_logger("aspen.dnssec")


class KeyView(msgspec.Struct, frozen=True, omit_defaults=True):
    tag: int
    algorithm: int
    role: str
    """`csk`, `ksk` or `zsk`."""
    dnskey: str
    """As in a master file."""
    ds: str = ""
    private_key: bytes = b""


class ZoneSecurity:
    """All of a node's signing. The node changes zones by `changes`, and runs `renewal`, `rollovers` and
    `sealing` while it leads. Every method raises `ZoneError` or `ProposalError`."""

    def __init__(
        self, changes: ZoneChanges, origins: Mapping[bytes, ZoneReader], others: ServersByDns
    ) -> None:
        self.changes, self.others, self._zones = changes, others, changes.zones
        self._signers = Signers(changes, origins)
        self.renewal = SignatureRenewal(changes)
        self.rollovers = KeyRollovers(self._signers, others)
        self.sealing = KeySealing(changes)

    async def status(self, apex: bytes) -> SigningStatus:
        return await signing_status(self._signers, apex)

    async def secure(self, apex: bytes, wanted: PolicyChange = UNCHANGED) -> SigningStatus:
        """Sign a zone or an origin. If it is signed already, change its keys as wanted."""
        await wait_until_all_can_sign(self.changes.keys.settings)
        await self.changes.proposer.barrier(Consistency.CONSISTENT)
        signer = self._signers.of(apex)
        await signer.sign(wanted, _as_wanted(wanted, self._now_s()))
        await self.rollovers.begin(signer, self._now_s())
        return await self.status(apex)

    async def unsecure(self, apex: bytes, *, force: bool) -> SigningStatus:
        """Answer unsigned when no validator expects signatures any more. With `force` that is now, unless the
        parent of a zone is here and says otherwise."""
        await self.changes.proposer.barrier(Consistency.CONSISTENT)
        signer = self._signers.in_use(apex)
        await signer.leave(force=force)
        await self.rollovers.go_on(signer, self._now_s())
        return await self.status(apex)

    async def roll_over(self, apex: bytes, role: Role = Role.CSK) -> SigningStatus:
        """Begin to exchange the keys of a role, or all."""

        def change(keys: ZoneKeys) -> KeyRing:
            ring, now_s = keys.ring, self._now_s()
            kinds = {(key.role, key.algorithm) for key in ring.keys if role in (key.role, Role.CSK)}
            if not kinds:
                raise ZoneError.RuleBroken("the zone has one key for everything (CSK)", rule="rollover")
            for key in new_keys(kinds, now_s, keys):
                ring = with_rollover(ring, (key,), now_s, online=keys.online)
            return ring

        return await self._change_keys(apex, change)

    async def look(self, apex: bytes) -> SigningStatus:
        """Ask the servers that the next step waits for, now."""
        await self.changes.proposer.barrier(Consistency.CONSISTENT)
        await self.rollovers.look(self._signers.in_use(apex), self._now_s())
        return await self.status(apex)

    async def ds_seen(self, apex: bytes) -> SigningStatus:
        """Go on: the parent zone has the DS of the present key, and no other."""

        def change(keys: ZoneKeys) -> KeyRing:
            ring = keys.ring
            if ring.at(Stage.LEAVE) is not None:
                raise ZoneError.RuleBroken(
                    "the zone is about to become unsigned: when the parent has no DS and the TTL of the old "
                    "one has passed, add --force to `aspen zone unsecure`",
                    rule="rollover",
                )
            waiting = [each for each in ring.rollovers if each.stage in AT_PARENT and not each.until_s]
            if not waiting:
                early = ring.at(Stage.SETTLE, Stage.PRESIGN, Stage.PUBLISH)
                if early is None:
                    raise ZoneError.RuleBroken("no key waits for its DS", rule="rollover")
                until = f" before {when_text(early.until_s)}" if early.until_s else " yet"
                raise ZoneError.RuleBroken(f"caches aren't ready for a new DS{until}", rule="too-early")
            parent = parent_here(self._zones, apex)
            if parent is not None and ds_of(apex, keys.submitted[0].dnskey) not in ds_at(parent, apex):
                raise ZoneError.RuleBroken("the parent zone doesn't have the new DS", rule="no-ds")
            for each in waiting:
                ring = put(ring, each, msgspec.structs.replace(each, seen=True))
            return ring

        return await self._change_keys(apex, change)

    async def key_seen(self, apex: bytes) -> SigningStatus:
        """Go on: the other providers of the zone publish the new key."""

        def change(keys: ZoneKeys) -> KeyRing:
            ring = keys.ring
            waiting = [each for each in ring.rollovers if each.stage is Stage.PUBLISH and not each.until_s]
            if not waiting:
                raise ZoneError.RuleBroken("no key waits for other providers", rule="rollover")
            for each in waiting:
                ttl_s = each.others_ttl_s or DNSSEC_DS_TTL_S
                ring = put(ring, each, msgspec.structs.replace(each, seen=True, others_ttl_s=ttl_s))
            return ring

        return await self._change_keys(apex, change)

    async def _change_keys(self, apex: bytes, change: ChangeKeys) -> SigningStatus:
        await self.changes.proposer.barrier(Consistency.CONSISTENT)
        signer = self._signers.in_use(apex)
        if not signer.is_signed():
            if not self._zones.existing(apex).signatures_id:
                raise ZoneError.RuleBroken(f"{signer.name} is not signed", rule="not-signed")
            raise ZoneError.RuleBroken("another server signs this zone, with keys of its own", rule=PRESIGNED)
        await signer.change(change)
        await self.rollovers.begin(signer, self._now_s())
        return await self.status(apex)

    async def import_keys(self, apex: bytes, keys: Sequence[StoredKey]) -> tuple[KeyView, ...]:
        """Store the keys that are to sign a zone."""
        try:
            for key in keys:
                check_key(key)
            ring = KeyRing(with_roles(list(keys)))
        except InputError as error:
            raise ZoneError.RuleBroken(str(error), rule="key") from None
        await wait_until_all_can_sign(self.changes.keys.settings)
        await self.changes.proposer.barrier(Consistency.CONSISTENT)
        if self._signers.in_use(apex).is_signed():
            reason = "Aspen signs the zone already: `aspen zone rollover` exchanges its keys"
            raise ZoneError.RuleBroken(reason, rule="signed-already")
        await self._signers.of(apex).store(ring)
        log.info("zone_keys_imported", zone=name_to_text(apex))
        return self.list_keys(apex)

    def list_keys(self, apex: bytes, *, private: bool = False) -> tuple[KeyView, ...]:
        """The keys of a zone, those of a rollover, too."""
        keys = self._signers.of(apex).stored_keys()
        ring = KeyRing(()) if keys is None else keys.ring
        stored = (*ring.keys, *(new for each in ring.rollovers for new in each.new))
        return tuple(_view(apex, ZoneKey(key), private) for key in stored)

    def keys_of(self, apex: bytes) -> ZoneKeys | None:
        """The keys that sign; None if Aspen doesn't sign."""
        return self._signers.of(apex).keys()

    def _now_s(self) -> int:
        return int(self.changes.now_s())


def _view(apex: bytes, key: ZoneKey, private: bool) -> KeyView:
    return KeyView(
        key.tag,
        key.algorithm,
        Role(key.role).name.lower(),
        format_rdata(DNSKEY, key.dnskey),
        format_rdata(DS, ds_of(apex, key.dnskey)) if key.role & Role.KSK else "",
        key.stored.secret if private else b"",
    )


def _as_wanted(wanted: PolicyChange, now_s: int) -> ChangeKeys:
    """Begins what it takes until the keys of a signed zone are as an operator wants them. Raises
    `ZoneError.RuleBroken`."""
    try:
        _ = [parse_server(text) for text in wanted.parents or ()]
    except ConfigError as error:
        raise ZoneError.RuleBroken(str(error), rule="parents") from None

    def change(keys: ZoneKeys) -> KeyRing | None:
        ring = keys.ring
        if (leaves := ring.at(Stage.LEAVE)) is not None:  # the zone stays signed after all
            ring = put(ring, leaves, Rollover(Stage.SETTLE, others_ttl_s=leaves.others_ttl_s))
        ring = msgspec.structs.replace(ring, policy=wanted.policy(ring.policy))
        kinds = wanted.kinds(ring.planned)
        if kinds != {(key.role, key.algorithm) for key in ring.planned}:
            ring = with_rollover(ring, new_keys(kinds, now_s, keys), now_s, online=keys.online)
        return None if ring == keys.ring else ring

    return change
