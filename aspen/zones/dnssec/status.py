"""How the signing of a zone stands: its keys, the DS for the parent zone, and what happens next, when,
and what it waits for, as steps and as one sentence."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import Role, ZoneKey, ds_of, key_tag
from aspen.dns.dnssec.records import DNSKEY, RRSIG, seconds_left
from aspen.dns.dnssec.rollover import KeyRing, Rollover, Stage, ZoneKeys, others_records, when_text
from aspen.dns.dnssec.signer import expire_fault
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import SigningKeyUnusable
from aspen.limits import DNSSEC_LOOK_NAMES, DNSSEC_REFRESH_S
from aspen.state.zones.reader import LmdbZone
from aspen.zones.dnssec.signers import Signers
from aspen.zones.edit.delegation import ds_at, not_delegated, parent_here, signed_parent

_NOT_SIGNED: Final = "{name} is not signed, and stays so until you run `aspen zone secure {name}`."
_CANT_OPEN: Final = (
    "This node can't open the zone's key, so it can't change the zone: it has another cluster secret."
)


class KeyStatus(msgspec.Struct, frozen=True):
    tag: int
    algorithm: int
    role: str
    """`csk`, `ksk` or `zsk`."""
    published: bool
    signs: bool
    since_ms: int
    """0 for a key of another server."""
    lifetime_s: int
    """After this time it is exchanged; 0: never."""


class StepStatus(msgspec.Struct, frozen=True):
    stage: str
    """Of signing: `settle`, `join`. Of a rollover: `presign`, `publish`, `submit`, `resign`, `withdraw`.
    Before the zone becomes unsigned: `leave`."""
    state: Literal["done", "now", "later"]
    until_ms: int = 0
    """When it ends; 0: that isn't known yet."""
    waits_for: str = ""
    """Which server lacks what, for people."""


class SigningStatus(msgspec.Struct, frozen=True):
    """How the signing of a zone stands."""

    zone: str
    serial: int
    signed: bool
    next: str
    """What happens next, when, and what it waits for."""
    key_tag: int = 0
    """Of the key that the parent zone's DS should refer to."""
    algorithm: int = 0
    dnskey: str = ""
    """As in a master file."""
    ds: str = ""
    """What the parent zone needs, as in a master file; empty if it should have none."""
    renews_at_ms: int = 0
    """When the first signatures are renewed."""
    expires_at_ms: int = 0
    """When they would expire."""
    warnings: tuple[str, ...] = ()
    """What will make validators refuse answers, and what to do."""
    keys: tuple[KeyStatus, ...] = ()
    steps: tuple[StepStatus, ...] = ()
    """Of what `next` speaks of; none unless Aspen signs."""
    parent: str = ""
    """The parent zone, if Aspen enters the DS there."""


async def signing_status(signers: Signers, apex: bytes) -> SigningStatus:
    """Of a zone or an origin. Raises `ZoneError.NotFound`, and for an origin `SigningKeyUnusable`."""
    zones, name = signers.changes.zones, name_to_text(apex)
    if apex not in signers.origins:
        with zones.existing(apex) as authored:
            return await _of_zone(signers, authored)
    zone, keys = zones.get(apex) or signers.origins[apex], signers.of(apex).keys()
    if keys is None:
        return SigningStatus(name, zone.serial, False, _NOT_SIGNED.format(name=name))
    step = _step(signers, apex, keys) or "Answers are signed while they are made; nothing is left to do."
    return await _signed(signers, zone, step, keys.submitted[0].dnskey, keys)


async def _of_zone(signers: Signers, zone: LmdbZone) -> SigningStatus:
    apex, name = zone.apex, name_to_text(zone.apex)
    dnssec = zone.dnssec_node(apex)
    if not dnssec:
        warnings: tuple[str, ...] = ()
        parent = signed_parent(signers.changes.zones, signers.origins, apex)
        if parent is not None and ds_at(parent, apex):
            above = name_to_text(parent.apex)
            warnings = (
                f"{above} has a DS record for the zone, so resolvers refuse its answers: sign it again, "
                f"or `aspen record delete --zone {above} {name} DS`",
            )
        return SigningStatus(name, zone.serial, False, _NOT_SIGNED.format(name=name), warnings=warnings)
    now_s, least_s = int(signers.changes.now_s()), 1 << 31
    async for batch in Pace().batches(zone.walk_dnssec(), DNSSEC_LOOK_NAMES):
        rrsigs = (each for _, node in batch for each in node[RRSIG].rdatas)
        least_s = min(least_s, *(seconds_left(each, now_s) for each in rrsigs))
    expires_s = now_s + least_s
    renews_s = expires_s - DNSSEC_REFRESH_S
    keys: ZoneKeys | None = None
    dnskey = max(dnssec[DNSKEY].rdatas)  # of several, one with SEP
    if zone.primaries:
        step = f"{name} is signed by the server that it follows."
    elif zone.presigned is not None:
        step = f"Another server signs this zone: import it again before {when_text(expires_s)}."
    else:
        try:
            keys = signers.changes.keys.of(zone.zone_id)
        except SigningKeyUnusable:
            step = _CANT_OPEN
        else:
            dnskey = keys.submitted[0].dnskey
            step = _step(signers, apex, keys)
            if keys.ring.expired(now_s) is not None and DNSKEY in others_records(apex, dnssec, keys):
                step = (
                    f"A key's lifetime is over. Another provider signs the zone, too: `aspen zone "
                    f"rollover {name}`, then give it the new key."
                )
    if not step or (expires_s <= now_s and zone.presigned is None):
        step = _renewal(now_s, renews_s, expires_s)
    status = await _signed(signers, zone, step, dnskey, keys)
    fault = "" if keys is None else expire_fault(apex, (zone.node(apex) or {})[SOA])
    warnings = (*status.warnings, fault) if fault else status.warnings
    return msgspec.structs.replace(
        status, renews_at_ms=renews_s * 1_000, expires_at_ms=expires_s * 1_000, warnings=warnings
    )


async def _signed(
    signers: Signers, zone: ZoneReader, step: str, dnskey: bytes, keys: ZoneKeys | None
) -> SigningStatus:
    """What zones and origins have in common. `keys` are None if this node doesn't sign with them."""
    name = name_to_text(zone.apex)
    leaves = keys is not None and keys.ring.at(Stage.LEAVE) is not None
    parent = parent_here(signers.changes.zones, zone.apex)
    return SigningStatus(
        name,
        zone.serial,
        True,
        step,
        key_tag(dnskey),
        dnskey[3],
        format_rdata(DNSKEY, dnskey),
        "" if leaves else format_rdata(DS, ds_of(zone.apex, dnskey)),
        warnings=tuple(
            f"{other} is answered here and {name} doesn't delegate it: resolvers refuse its answers until "
            f"you `aspen record set --zone {name} {other} NS <server>`"
            for other in await not_delegated(signers.changes.zones, signers.origins, zone)
        ),
        keys=() if keys is None else _key_statuses(keys),
        steps=() if keys is None else _steps(keys.ring),
        parent="" if parent is None or parent.presigned or parent.primaries else name_to_text(parent.apex),
    )


def _step(signers: Signers, apex: bytes, keys: ZoneKeys) -> str:
    """What happens next to the keys; empty if nothing does."""
    zones, rollovers = signers.changes.zones, keys.ring.rollovers
    is_waiting, parent = not rollovers or keys.ring.at(Stage.JOIN) is not None, parent_here(zones, apex)
    if is_waiting and parent is not None and signed_parent(zones, signers.origins, apex) is None:
        return f"Validators trust the zone once you run `aspen zone secure {name_to_text(parent.apex)}`."
    return _sentence(name_to_text(apex), _first(keys.ring), keys.ring.may_have_ds) if rollovers else ""


def _first(ring: KeyRing) -> Rollover:
    """First what has no time: an operator may have to do something."""
    return ring.at(Stage.LEAVE, Stage.SETTLE) or min(ring.rollovers, key=lambda each: each.until_s)


def _steps(ring: KeyRing) -> tuple[StepStatus, ...]:
    if not ring.rollovers:
        return StepStatus("settle", "done"), StepStatus("join", "done")
    now = _first(ring)
    return tuple(
        StepStatus(stage.name.lower(), "now", now.until_s * 1_000, now.waits_for)
        if stage is now.stage
        else StepStatus(stage.name.lower(), "done" if stage < now.stage else "later")
        for stage in now.stages
    )


def _key_statuses(keys: ZoneKeys) -> tuple[KeyStatus, ...]:
    def status(key: ZoneKey) -> KeyStatus:
        role = Role(key.role).name.lower()
        signs = key in keys.zone_signers or (key in keys.key_signers and key.role is Role.KSK)
        policy, since_ms = keys.ring.policy, key.stored.since_s * 1_000
        lifetime_s = policy.ksk_lifetime_s if key.role & Role.KSK else policy.zsk_lifetime_s
        return KeyStatus(key.tag, key.algorithm, role, key in keys.published, signs, since_ms, lifetime_s)

    return tuple(status(key) for key in dict.fromkeys((*keys.published, *keys.zone_signers)))


def _sentence(name: str, rollover: Rollover, may_have_ds: bool) -> str:
    """Without a time, the stage waits for something else."""
    on = f"On {when_text(rollover.until_s)}" if rollover.until_s else ""
    lacks = f" ({rollover.waits_for})" if rollover.waits_for else ""
    ds = f"the DS record of `aspen zone ds {name}`"
    if rollover.spread_s and lacks:
        return f"The next step waits: {rollover.waits_for}."
    match rollover.stage:
        case Stage.SETTLE if may_have_ds:
            later = f"on {when_text(rollover.until_s)}" if on else "later"
            return f"If the parent zone has {ds} already, leave it there. If not, add it {later}."
        case Stage.SETTLE if on:
            return f"{on}, when no cache has unsigned answers any more, the parent zone can get {ds}."
        case Stage.SETTLE:
            return f"The parent zone can get {ds} later: the leader is finding out when."
        case Stage.JOIN:
            return f"Validators trust the zone once its parent zone has {ds}{lacks}."
        case Stage.PRESIGN if on:
            return f"{on}, when caches have signatures of both algorithms, the new key is published."
        case Stage.PRESIGN:
            return "The leader is signing everything with the new key, too; then it publishes the key."
        case Stage.PUBLISH if lacks:
            return (
                f"The new key signs the zone once all its servers publish it{lacks}. If the leader can't ask "
                f"them, run `aspen zone key-seen {name}`."
            )
        case Stage.PUBLISH | Stage.WITHDRAW if not on:
            return "The leader is finding out when every resolver knows the new key."
        case Stage.PUBLISH if rollover.roles & Role.KSK:
            return f"{on}, when every resolver knows the new key, its DS can replace the old one."
        case Stage.PUBLISH:
            return f"{on}, when every resolver knows the new key, it begins to sign the zone."
        case Stage.SUBMIT if on:
            return f"{on}, when the TTL of the old DS has passed, the new key takes over."
        case Stage.SUBMIT:
            return f"The new key takes over once the parent zone has {ds}, and no old one{lacks}."
        case Stage.RESIGN if on:
            return f"{on}, when no cache has signatures of the old key, it is removed; nothing is left to do."
        case Stage.RESIGN:
            return "The leader is signing everything with the new key; nothing is left to do."
        case Stage.WITHDRAW:
            return f"{on}, the signatures of the old algorithm are removed; nothing is left to do."
        case Stage.LEAVE if on:
            return f"{on}, when the TTL of its DS has passed, the zone becomes unsigned."
    return f"The zone becomes unsigned once its parent zone has removed the DS{lacks}."


def _renewal(now_s: int, renews_s: int, expires_s: int) -> str:
    expiry = when_text(expires_s)
    if expires_s <= now_s:
        return (
            f"Signatures expired on {expiry}: validators refuse answers until the cluster has a leader that "
            "can open the zone's key."
        )
    if renews_s <= now_s:
        return f"The leader renews signatures before the first expire on {expiry}; nothing is left to do."
    return f"The first signatures are renewed on {when_text(renews_s)}, by themselves; nothing is left to do."
