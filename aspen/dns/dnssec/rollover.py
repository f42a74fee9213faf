"""The keys of a zone: what each does now, and how others take their place (RFC 6781 §4.1, RFC 7583).

A rollover goes through stages. Each lasts until no cache holds anything that the next one would contradict,
so that validators accept every answer at every moment. What the keys do meanwhile:

| stage | the old keys | the new keys | it ends |
|---|---|---|---|
| `PRESIGN` | all | sign ahead, as said below | when everything is signed so |
| `PUBLISH` | all | are published | when caches have the new DNSKEY RRset |
| `SUBMIT` | are published, sign | are published, have the DS | when caches have the new DS |
| `RESIGN` | are published | all | when caches have no signature of the old keys |
| `WITHDRAW` | sign | all | when caches have the DNSKEY RRset without the old keys |

- A ZSK goes through `PUBLISH` and `RESIGN` (pre-publication), a KSK through `PUBLISH` and `SUBMIT` (double
  KSK), and a CSK through all three.
- If a CSK is among the old or new keys, a ZSK signs, too, from `PRESIGN` to the end: the new ZSK, or the new
  CSK without the SEP flag. It is for Knot 3.2 as a secondary that validates: while several keys are
  published, that ignores data signed by one with SEP. Resolvers don't need it, so no cache has to have it.
- For another algorithm all keys go together, through all stages but `RESIGN`: a validator may insist on
  signatures of every algorithm that it has seen (RFC 6781 §4.1.4). The new keys sign in all of them, and
  `PRESIGN` lasts until caches have both signatures of everything.

Three more stages have no new keys. They are about the parent zone alone: `SETTLE`, while caches may have
answers from before the zone was signed; `JOIN`, until the parent has the DS; `LEAVE`, until it is gone.
"""

from __future__ import annotations

import datetime
from collections.abc import Collection
from enum import IntEnum
from typing import Annotated, Final, Literal

import msgspec

from aspen import limits
from aspen.dns.dnssec.keys import ECDSAP256SHA256, Role, StoredKey, ZoneKey, as_zsk, ds_of, refers_to
from aspen.dns.dnssec.records import CDNSKEY, CDS, DNSKEY, KEY_TYPES, RRSIG, covered, signing_tag
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, make_rrset
from aspen.errors import ZoneError


class Stage(IntEnum):
    PRESIGN = 1
    PUBLISH = 2
    SUBMIT = 3
    RESIGN = 4
    WITHDRAW = 5
    SETTLE = 6
    JOIN = 7
    LEAVE = 8


AT_PARENT: Final = frozenset({Stage.SUBMIT, Stage.JOIN, Stage.LEAVE})
"""They end when the parent zone has the right DS, and the TTL of the old one has passed."""

_PUBLISHED, _SIGNS, _HAS_DS = 1, 2, 4
_ALL: Final = _PUBLISHED | _SIGNS | _HAS_DS
_TASKS: Final = {
    Stage.PRESIGN: (_ALL, 0),
    Stage.PUBLISH: (_ALL, _PUBLISHED),
    Stage.SUBMIT: (_PUBLISHED | _SIGNS, _PUBLISHED | _HAS_DS),
    Stage.RESIGN: (_PUBLISHED, _ALL),
    Stage.WITHDRAW: (_SIGNS, _ALL),
}
"""Of the old keys, and of the new ones."""
_DELETE_CDS: Final = bytes(5)
_DELETE_CDNSKEY: Final = bytes((0, 0, 3, 0, 0))
"""RFC 8078 §4."""


class Rollover(msgspec.Struct, frozen=True, array_like=True):
    stage: Stage
    new: tuple[StoredKey, ...] = ()
    changes_algorithm: bool = False
    until_s: int = 0
    """When the stage ends; 0: that isn't known yet."""
    waits_for: str = ""
    """Which server lacks what the next stage needs, for people."""
    others_ttl_s: int = 0
    """The longest TTL so far of what other servers have: the parent's DS, or the zone's DNSKEY records."""
    zsk: StoredKey | None = None
    """Signs at every stage."""
    spread_s: int = 0
    """When secondaries should have the change that the stage began with; 0: they have it."""
    expires_s: int = 0
    """When the copies of those that lack it have expired."""
    serial: int = 0
    """Of the zone with that change."""
    seen: bool = False
    """An operator says that other servers have what the next stage needs."""

    @property
    def roles(self) -> int:
        """Those of the keys that are replaced."""
        roles = 0
        for key in self.new:
            roles |= key.role
        return roles

    @property
    def stages(self) -> list[Stage]:
        """All that it goes through."""
        if not self.new:
            return [Stage.LEAVE] if self.stage is Stage.LEAVE else [Stage.SETTLE, Stage.JOIN]
        stages = [Stage.PRESIGN, Stage.PUBLISH, *([Stage.SUBMIT] if self.roles & Role.KSK else [])]
        if self.changes_algorithm or self.roles & Role.ZSK:
            stages.append(Stage.WITHDRAW if self.changes_algorithm else Stage.RESIGN)
        return stages


class KeyPolicy(msgspec.Struct, frozen=True, array_like=True):
    parents: tuple[str, ...] = ()
    """The servers of the parent zone (`host:port`); empty: those that DNS names."""
    ksk_lifetime_s: int = 0
    """After this time a KSK or CSK is exchanged; 0: never."""
    zsk_lifetime_s: int = 0


_Lifetime = Annotated[int, msgspec.Meta(ge=0, le=limits.DNSSEC_LIFETIME_MAX_S)]


class PolicyChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an operator wants for a zone. What is left out stays as it is."""

    algorithm: Literal[13, 15] | None = None
    """13 (ECDSAP256SHA256) unless told otherwise, or 15 (ED25519)."""
    single_type_signing: bool | None = None
    """One key for everything (CSK) unless told otherwise; `false`: a KSK and a ZSK."""
    ksk_lifetime_s: _Lifetime | None = None
    """After this time a KSK or CSK is exchanged; 0: never."""
    zsk_lifetime_s: _Lifetime | None = None
    parents: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.DNSSEC_PARENT_SERVERS)] | None = None
    """The servers of the parent zone (`host:port`) to ask for the DS; empty: those that DNS names."""

    def policy(self, before: KeyPolicy) -> KeyPolicy:
        """Raises `ZoneError.RuleBroken`."""
        given = {name: getattr(self, name) for name in KeyPolicy.__struct_fields__}
        changes = {name: value for name, value in given.items() if value is not None}
        lifetimes_s = filter(None, (self.ksk_lifetime_s, self.zsk_lifetime_s))
        if any(each < limits.DNSSEC_LIFETIME_S for each in lifetimes_s):
            days = limits.DNSSEC_LIFETIME_S // 86_400
            raise ZoneError.RuleBroken(f"a key lives at least {days} days, or for ever (0)", rule="lifetime")
        return msgspec.structs.replace(before, **changes)

    def kinds(self, keys: Collection[StoredKey]) -> set[tuple[Role, int]]:
        """Role and algorithm of the keys that are to follow these."""
        algorithm: int = self.algorithm or max([key.algorithm for key in keys], default=ECDSAP256SHA256)
        single = self.single_type_signing
        if single is None:
            single = all(key.role is Role.CSK for key in keys)
        return {(role, algorithm) for role in ((Role.CSK,) if single else (Role.KSK, Role.ZSK))}


def when_text(at_s: int) -> str:
    return datetime.datetime.fromtimestamp(at_s, datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")


UNCHANGED: Final = PolicyChange()
_DEFAULT_POLICY: Final = KeyPolicy()


class KeyRing(msgspec.Struct, frozen=True, array_like=True):
    """The private keys of a zone and their rollovers, as they are stored."""

    keys: tuple[StoredKey, ...]
    rollovers: tuple[Rollover, ...] = ()
    """At most one of each role."""
    policy: KeyPolicy = _DEFAULT_POLICY
    foreign_ttl_s: int = 0
    """Of the DNSKEY records of the server that the zone came from, while caches may have them."""

    @property
    def came_along(self) -> bool:
        """Whether another server has signed with these keys, and perhaps still does."""
        return any(not key.since_s for key in self.keys)

    @property
    def may_have_ds(self) -> bool:
        """Whether the parent zone may have the DS from before `SETTLE`: the keys came along, or the zone was
        about to become unsigned."""
        settle = self.at(Stage.SETTLE)
        return self.came_along or (settle is not None and settle.others_ttl_s > 0)

    def rollover(self, roles: int) -> Rollover | None:
        """The one that replaces keys of these roles."""
        return next((each for each in self.rollovers if each.roles & roles), None)

    @property
    def planned(self) -> tuple[StoredKey, ...]:
        """The keys after all rollovers."""
        kept = [key for key in self.keys if self.rollover(key.role) is None]
        return (*kept, *(key for each in self.rollovers for key in each.new))

    def expired(self, now_s: int) -> StoredKey | None:
        """A key whose lifetime is over, and that can be exchanged now."""
        for key in self.keys:
            has_ds = key.role & Role.KSK
            lifetime_s = self.policy.ksk_lifetime_s if has_ds else self.policy.zsk_lifetime_s
            blocked = (Stage.SETTLE, Stage.LEAVE, *((Stage.JOIN,) if has_ds else ()))
            is_over = lifetime_s and now_s >= key.since_s + lifetime_s
            if is_over and self.rollover(key.role) is None and self.at(*blocked) is None:
                return key
        return None

    def at(self, *stages: Stage) -> Rollover | None:
        """The first one at such a stage."""
        return next((each for each in self.rollovers if each.stage in stages), None)


def with_rollover(ring: KeyRing, new: tuple[StoredKey, ...], now_s: int, *, online: bool) -> KeyRing:
    """Begin to replace the keys that have the roles of these. `online` as in `ZoneKeys`. Raises
    `ZoneError.RuleBroken`."""
    changes_algorithm = {key.algorithm for key in new} != {key.algorithm for key in ring.keys}
    has_csk = Role.CSK in {key.role for key in (*ring.keys, *new)}
    zsk = as_zsk(new[-1]) if has_csk and not online else None
    begun = Rollover(Stage.PRESIGN, new, changes_algorithm, zsk=zsk)
    if ring.rollover(begun.roles) is not None:
        raise ZoneError.RuleBroken("the key is being exchanged already", rule="rollover")
    if ring.at(Stage.LEAVE) is not None:
        raise ZoneError.RuleBroken("the zone is about to become unsigned", rule="rollover")
    ring = msgspec.structs.replace(ring, rollovers=(*ring.rollovers, begun))
    return ring if changes_algorithm or zsk else with_next_stage(ring, begun, now_s)


def put(ring: KeyRing, old: Rollover, *new: Rollover) -> KeyRing:
    """The ring with another state of a rollover, or without it."""
    rollovers = tuple(now for each in ring.rollovers for now in (new if each == old else (each,)))
    return msgspec.structs.replace(ring, rollovers=rollovers)


def with_alone(ring: KeyRing, stage: Stage) -> KeyRing:
    """The ring of a zone that is being signed (`SETTLE`), or is to become unsigned (`LEAVE`). Its keys aren't
    exchanged meanwhile."""
    exchanges = tuple(each for each in ring.rollovers if each.new)
    return msgspec.structs.replace(ring, rollovers=(Rollover(stage), *exchanges))


def with_next_stage(ring: KeyRing, ended: Rollover, now_s: int) -> KeyRing:
    if later := [stage for stage in ended.stages if stage > ended.stage]:
        return put(ring, ended, Rollover(later[0], ended.new, ended.changes_algorithm, zsk=ended.zsk))
    kept = [key for key in ring.keys if not key.role & ended.roles]
    used = [msgspec.structs.replace(key, since_s=now_s) for key in ended.new]
    foreign_ttl_s = 0 if used else ring.foreign_ttl_s
    return msgspec.structs.replace(put(ring, ended), keys=(*kept, *used), foreign_ttl_s=foreign_ttl_s)


def others_records(apex: bytes, dnssec: Node, keys: ZoneKeys) -> Node:
    """The DNSKEY, CDS and CDNSKEY records that other providers have at the apex of a signed zone (RFC 8901
    §2.1.2). `dnssec` are the apex' DNSSEC records, and `keys` those that signed them."""
    ours = keys.apex_records(apex)
    rest = {
        rrtype: RRset(dnssec[rrtype].ttl, tuple([each for each in dnssec[rrtype].rdatas if each not in own]))
        for rrtype in KEY_TYPES & dnssec.keys()
        for own in (ours[rrtype].rdatas if rrtype in ours else (),)
    }
    return {rrtype: rrset for rrtype, rrset in rest.items() if rrset.rdatas}


def lacking(keys: ZoneKeys, apex: bytes, server: str, found: Collection[bytes]) -> str:
    """What is wrong with the DS records that a server of the parent zone has; empty if nothing is."""
    ring, wrong = keys.ring, list(found)
    if ring.at(Stage.LEAVE) is None:
        for key in keys.submitted:
            if not any(refers_to(ds, apex, key.dnskey) for ds in found):
                ours = [each.dnskey for each in keys.published]
                if found and not any(refers_to(ds, apex, dnskey) for ds in found for dnskey in ours):
                    return f"{server} has that of another key instead: resolvers refuse the zone"
                return f"{server} doesn't have it"
        # Others may be for keys of another signer.
        old = [key for key in keys.published if key not in keys.submitted] if ring.at(Stage.SUBMIT) else []
        wrong = [ds for ds in found if any(refers_to(ds, apex, key.dnskey) for key in old)]
    tags = sorted(int.from_bytes(ds[:2], "big") for ds in wrong)
    return f"{server} still has that of key {tags[0]}" if tags else ""


def _tasks(ring: KeyRing) -> dict[StoredKey, int]:
    """Each key with what it does."""
    found: dict[StoredKey, int] = {}
    for key in ring.keys:
        rollover = ring.rollover(key.role)
        found[key] = _ALL if rollover is None else _TASKS[rollover.stage][0]
    for rollover in ring.rollovers:
        for key in rollover.new:
            found[key] = _TASKS[rollover.stage][1] | (_SIGNS if rollover.changes_algorithm else 0)
        if rollover.zsk is not None:  # perhaps one of the new keys
            found[rollover.zsk] = _TASKS[rollover.stage][1] | _SIGNS
    return found


class ZoneKeys:
    """The keys of a zone, ready to sign."""

    __slots__ = ("_apex_records", "key_signers", "online", "published", "ring", "submitted", "zone_signers")

    def __init__(self, ring: KeyRing, *, online: bool = False) -> None:
        """`online` if answers are signed while they are made, so that there are no secondaries."""
        keys = [(ZoneKey(stored), tasks) for stored, tasks in _tasks(ring).items()]

        def those(task: int, role: int) -> tuple[ZoneKey, ...]:
            return tuple([key for key, tasks in keys if tasks & task and key.role & role])

        self.ring = ring
        self.online = online
        self.published = those(_PUBLISHED, Role.CSK)
        """In the DNSKEY RRset."""
        self.key_signers = those(_PUBLISHED, Role.KSK)
        """They sign that, and what is for the parent zone."""
        self.zone_signers = those(_SIGNS, Role.ZSK)
        """They sign everything else."""
        self.submitted = those(_HAS_DS, Role.KSK)
        """Those that the DS records in the parent zone should refer to."""
        self._apex_records: dict[int, RRset] = {}

    def signers(self, rrtype: int) -> tuple[ZoneKey, ...]:
        return self.key_signers if rrtype in KEY_TYPES else self.zone_signers

    def have_signed(self, dnssec: Node) -> bool:
        """Whether the signatures of a name are those of the present signers."""
        tags = {signing_tag(rrsig) for rrsig in dnssec[RRSIG].rdatas if covered(rrsig) not in KEY_TYPES}
        return tags == {key.tag for key in self.zone_signers}

    def apex_records(self, apex: bytes) -> dict[int, RRset]:
        """The DNSKEY RRset; and CDS and CDNSKEY, which ask the parent zone for a DS or for its deletion (RFC
        7344 §4, RFC 8078 §4)."""
        if not self._apex_records:
            records = {DNSKEY: [key.dnskey for key in self.published]}
            if self.ring.at(Stage.LEAVE) is not None:
                records |= {CDS: [_DELETE_CDS], CDNSKEY: [_DELETE_CDNSKEY]}
            elif self.ring.at(Stage.SETTLE) is None:
                records[CDS] = [ds_of(apex, key.dnskey) for key in self.submitted]
                records[CDNSKEY] = [key.dnskey for key in self.submitted]
            self._apex_records = {
                rrtype: make_rrset(rrtype, limits.DNSSEC_DNSKEY_TTL_S, rdatas)
                for rrtype, rdatas in records.items()
            }
        return self._apex_records
