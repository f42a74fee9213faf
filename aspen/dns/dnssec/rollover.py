"""The keys of a zone, and the state machine of key rollovers (RFC 6781 §4.1, RFC 7583).

A zone has either a key-signing key (KSK) and a zone-signing key (ZSK), or one combined signing key (CSK).

A rollover proceeds in stages. Each stage lasts until no resolver can still have cached data that conflicts
with the next one, so that every answer validates at all times. At each stage, a key may be published in the
DNSKEY RRset, may sign the zone, and may have a DS record in the parent zone:


| stage | old keys | new keys | ends when |
|---|---|---|---|
| `PRESIGN` | published, signing, DS | pre-signing (see below) | the whole zone has the new signatures |
| `PUBLISH` | published, signing, DS | published | caches have the new DNSKEY RRset |
| `SUBMIT` | published, signing | published, DS | caches have the new DS |
| `RESIGN` | published | published, signing, DS | the old signatures have left all caches |
| `WITHDRAW` | signing | published, signing, DS | the old DNSKEY RRset has left all caches |

- A ZSK rollover uses `PUBLISH` and `RESIGN` (the pre-publication method). A KSK rollover uses `PUBLISH` and
  `SUBMIT` (the double-KSK method). A CSK rollover uses all three of these stages.
- An algorithm rollover replaces all keys together, and uses every stage except `RESIGN`. A validator may
  require signatures for every algorithm that it has seen (RFC 6781 §4.1.4). The new keys therefore sign from
  the start, and `PRESIGN` lasts until caches have both the old and the new signature of every RRset.
- If any old or new key is a CSK, an extra ZSK signs from `PRESIGN` onwards. It is either the new ZSK, or the
  new CSK without the secure entry point (SEP) flag. This works around a quirk of Knot 3.2: as a validating
  secondary, it ignores a SEP key's signatures of zone data while several keys are published. Resolvers don't
  need the extra signatures, so this use of `PRESIGN` doesn't wait for caches.

Three further stages involve no new keys and only concern the chain of trust from the parent zone:

- `SETTLE`: the zone has just been signed, and caches may still hold unsigned answers.
- `JOIN`: the zone is waiting for the parent to publish its DS.
- `LEAVE`: the zone is about to become unsigned, and is waiting for the parent to remove its DS.
"""

from __future__ import annotations

import datetime
from collections.abc import Collection
from enum import IntEnum
from typing import Final

import msgspec

from aspen.base import limits
from aspen.dns.dnssec.keys import ECDSAP256SHA256, Role, StoredKey, ZoneKey, as_zsk, build_ds, ds_matches_key
from aspen.dns.dnssec.parent_problems import FOREIGN_DS, NO_DS, OBSOLETE_DS
from aspen.dns.dnssec.records import CDNSKEY, CDS, DNSKEY, KEY_TYPES, RRSIG, rrsig_key_tag, type_covered
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, make_rrset
from aspen.errors import ZoneError
from aspen.operations.zone_data import PolicyChange


class Stage(IntEnum):
    """The stages of a rollover. See the module docstring."""

    PRESIGN = 1
    PUBLISH = 2
    SUBMIT = 3
    RESIGN = 4
    WITHDRAW = 5
    SETTLE = 6
    JOIN = 7
    LEAVE = 8


PARENT_STAGES: Final = frozenset({Stage.SUBMIT, Stage.JOIN, Stage.LEAVE})
"""Stages that end once the parent zone has the right DS records and the TTL of the old ones has passed."""

# The uses of a key, as a bit mask.
_PUBLISHED: Final = 1
_SIGNS: Final = 2
_HAS_DS: Final = 4
_ALL: Final = _PUBLISHED | _SIGNS | _HAS_DS
_USES_BY_STAGE: Final = {
    Stage.PRESIGN: (_ALL, 0),
    Stage.PUBLISH: (_ALL, _PUBLISHED),
    Stage.SUBMIT: (_PUBLISHED | _SIGNS, _PUBLISHED | _HAS_DS),
    Stage.RESIGN: (_PUBLISHED, _ALL),
    Stage.WITHDRAW: (_SIGNS, _ALL),
}
"""The uses of the old keys and of the new keys at each stage."""

# The RDATA that asks the parent zone to delete the DS records (RFC 8078 §4).
_DELETE_CDS: Final = bytes(5)
_DELETE_CDNSKEY: Final = bytes((0, 0, 3, 0, 0))


class Rollover(msgspec.Struct, frozen=True, array_like=True):
    """The stored state of a rollover in progress."""

    stage: Stage
    new_keys: tuple[StoredKey, ...] = ()
    changes_algorithm: bool = False
    until_s: int = 0
    """The Unix time at which the stage ends, or 0 if that isn't known yet."""
    waits_for: str = ""
    """A human-readable description of the server that the rollover is waiting for."""
    remote_ttl_s: int = 0
    """The longest TTL seen so far on other servers, for the parent's DS or for the zone's DNSKEY records."""
    zsk: StoredKey | None = None
    """The extra ZSK that signs at every stage of a rollover that involves a CSK."""
    propagated_by_s: int = 0
    """The time by which the secondaries should have the change that started this stage.

    It is 0 once they have received the change.
    """
    expires_s: int = 0
    """The time at which the zone expires on any secondary that still lacks that change."""
    serial: int = 0
    """The serial of the zone version that contains that change."""
    is_confirmed: bool = False
    """True if an operator has confirmed that the other servers are ready for the next stage."""

    @property
    def roles(self) -> int:
        """The roles of the keys being replaced, as a bit mask."""
        roles = 0
        for key in self.new_keys:
            roles |= key.role
        return roles

    @property
    def stages(self) -> list[Stage]:
        """All stages of this rollover, in order."""
        if not self.new_keys:
            return [Stage.LEAVE] if self.stage is Stage.LEAVE else [Stage.SETTLE, Stage.JOIN]
        stages = [Stage.PRESIGN, Stage.PUBLISH]
        if self.roles & Role.KSK:
            stages.append(Stage.SUBMIT)
        if self.changes_algorithm:
            stages.append(Stage.WITHDRAW)
        elif self.roles & Role.ZSK:
            stages.append(Stage.RESIGN)
        return stages


class KeyPolicy(msgspec.Struct, frozen=True, array_like=True):
    """The stored settings for a zone's rollovers."""

    parents: tuple[str, ...] = ()
    """The parent zone's servers, as `host:port`. If empty, they are looked up in DNS."""
    ksk_lifetime_s: int = 0
    """The age at which a KSK or CSK is rolled over automatically. 0 means never."""
    zsk_lifetime_s: int = 0


def changed_policy(change: PolicyChange, before: KeyPolicy) -> KeyPolicy:
    """Return the policy `before` with the change applied. Raises `ZoneError.RuleBroken`."""
    values = {name: getattr(change, name) for name in KeyPolicy.__struct_fields__}
    changes = {name: value for name, value in values.items() if value is not None}
    lifetimes_s = filter(None, (change.ksk_lifetime_s, change.zsk_lifetime_s))  # Skip None and 0.
    if any(lifetime_s < limits.DNSSEC_LIFETIME_MIN_S for lifetime_s in lifetimes_s):
        days = limits.DNSSEC_LIFETIME_MIN_S // 86_400
        raise ZoneError.RuleBroken(
            f"a key's lifetime must be at least {days} days, or 0 for no limit", rule="lifetime"
        )
    return msgspec.structs.replace(before, **changes)


def target_key_types(change: PolicyChange, keys: Collection[StoredKey]) -> set[tuple[Role, int]]:
    """Return the role and algorithm of each key that the zone should have, given its current `keys`."""
    algorithm: int = change.algorithm or max([key.algorithm for key in keys], default=ECDSAP256SHA256)
    single = change.single_type_signing
    if single is None:
        single = all(key.role is Role.CSK for key in keys)
    roles = (Role.CSK,) if single else (Role.KSK, Role.ZSK)
    return {(role, algorithm) for role in roles}


def format_utc_time(at_s: int) -> str:
    """Format a Unix time for messages."""
    return datetime.datetime.fromtimestamp(at_s, datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")


UNCHANGED: Final = PolicyChange()
_DEFAULT_POLICY: Final = KeyPolicy()


class KeyRing(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a zone's private keys, rollovers and policy."""

    keys: tuple[StoredKey, ...]
    rollovers: tuple[Rollover, ...] = ()
    """The rollovers in progress. There is at most one per role."""
    policy: KeyPolicy = _DEFAULT_POLICY
    foreign_ttl_s: int = 0
    """The TTL of the DNSKEY records on the server that hosted the zone before Aspen.

    Caches may still hold those records. The value is reset to 0 when a key rollover finishes.
    """

    @property
    def has_imported_keys(self) -> bool:
        """True if the keys were imported from another server, which may still be signing with them."""
        return any(not key.since_s for key in self.keys)

    @property
    def may_have_ds(self) -> bool:
        """True if the parent zone may already have had a DS record before the `SETTLE` stage.

        This is the case if the keys were imported, or if the zone was about to become unsigned.
        """
        # A nonzero TTL means that a DS record has been seen in the parent zone.
        settle = self.rollover_at(Stage.SETTLE)
        return self.has_imported_keys or (settle is not None and settle.remote_ttl_s > 0)

    def rollover(self, roles: int) -> Rollover | None:
        """Return the rollover that replaces a key with any of these roles, or None."""
        return next((rollover for rollover in self.rollovers if rollover.roles & roles), None)

    @property
    def final_keys(self) -> tuple[StoredKey, ...]:
        """The keys that the zone will have once all rollovers have finished."""
        unchanged = [key for key in self.keys if self.rollover(key.role) is None]
        new = [key for rollover in self.rollovers for key in rollover.new_keys]
        return (*unchanged, *new)

    def find_expired_key(self, now_s: int) -> StoredKey | None:
        """Return a key that has reached the end of its lifetime and can be rolled over now, or None."""
        for key in self.keys:
            blocking_stages = [Stage.SETTLE, Stage.LEAVE]
            if key.role & Role.KSK:
                lifetime_s = self.policy.ksk_lifetime_s
                blocking_stages.append(Stage.JOIN)
            else:
                lifetime_s = self.policy.zsk_lifetime_s
            has_expired = lifetime_s and now_s >= key.since_s + lifetime_s
            if has_expired and self.rollover(key.role) is None and self.rollover_at(*blocking_stages) is None:
                return key
        return None

    def rollover_at(self, *stages: Stage) -> Rollover | None:
        """Return the first rollover that is at one of these stages, or None."""
        return next((rollover for rollover in self.rollovers if rollover.stage in stages), None)


def with_rollover(ring: KeyRing, new: tuple[StoredKey, ...], now_s: int, *, online: bool) -> KeyRing:
    """Return the ring with a rollover started, in which the `new` keys replace the keys with the same roles.

    Set `online` for an origin that uses online signing, which has no secondaries and so needs no extra ZSK.
    Raises `ZoneError.RuleBroken`.
    """
    changes_algorithm = {key.algorithm for key in new} != {key.algorithm for key in ring.keys}
    has_csk = Role.CSK in {key.role for key in (*ring.keys, *new)}
    zsk = as_zsk(new[-1]) if has_csk and not online else None
    started = Rollover(Stage.PRESIGN, new, changes_algorithm, zsk=zsk)
    if ring.rollover(started.roles) is not None:
        raise ZoneError.RuleBroken("a rollover of this key is already in progress", rule="rollover")
    if ring.rollover_at(Stage.LEAVE) is not None:
        raise ZoneError.RuleBroken("the zone is about to become unsigned", rule="rollover")
    ring = msgspec.structs.replace(ring, rollovers=(*ring.rollovers, started))
    # Skip `PRESIGN` if no key has to sign in advance.
    return ring if changes_algorithm or zsk else with_next_stage(ring, started, now_s)


def replace_rollover(ring: KeyRing, old: Rollover, *new: Rollover) -> KeyRing:
    """Return the ring with the rollover `old` replaced by `new`, or removed if `new` is omitted."""
    rollovers: list[Rollover] = []
    for rollover in ring.rollovers:
        if rollover == old:
            rollovers.extend(new)
        else:
            rollovers.append(rollover)
    return msgspec.structs.replace(ring, rollovers=tuple(rollovers))


def with_parent_stage(ring: KeyRing, stage: Stage) -> KeyRing:
    """Return the ring at a stage that involves no new keys, replacing any previous such stage.

    `SETTLE` is for a zone that is being signed, and `LEAVE` for one that is about to become unsigned. No
    automatic rollover starts during either.
    """
    key_rollovers = tuple(rollover for rollover in ring.rollovers if rollover.new_keys)
    return msgspec.structs.replace(ring, rollovers=(Rollover(stage), *key_rollovers))


def with_next_stage(ring: KeyRing, rollover: Rollover, now_s: int) -> KeyRing:
    """Return the ring with a rollover advanced to its next stage.

    After the last stage, the rollover is removed and its keys replace the old ones.
    """
    later_stages = [stage for stage in rollover.stages if stage > rollover.stage]
    if later_stages:
        advanced = Rollover(later_stages[0], rollover.new_keys, rollover.changes_algorithm, zsk=rollover.zsk)
        return replace_rollover(ring, rollover, advanced)
    unchanged = [key for key in ring.keys if not key.role & rollover.roles]
    activated = [msgspec.structs.replace(key, since_s=now_s) for key in rollover.new_keys]
    foreign_ttl_s = 0 if activated else ring.foreign_ttl_s
    return msgspec.structs.replace(
        replace_rollover(ring, rollover), keys=(*unchanged, *activated), foreign_ttl_s=foreign_ttl_s
    )


def foreign_key_records(apex: bytes, dnssec: Node, keys: ZoneKeys) -> Node:
    """Return the DNSKEY, CDS and CDNSKEY records of other providers in a multi-signer zone (RFC 8901 §2.1.2).

    `dnssec` contains the DNSSEC records at the apex. `keys` are our own keys, whose records are left out.
    """
    our_records = keys.apex_records(apex)
    foreign_records: dict[int, RRset] = {}
    for rrtype in KEY_TYPES & dnssec.keys():
        our_rdatas = our_records[rrtype].rdatas if rrtype in our_records else ()
        rdatas = tuple([rdata for rdata in dnssec[rrtype].rdatas if rdata not in our_rdatas])
        if rdatas:
            foreign_records[rrtype] = RRset(dnssec[rrtype].ttl, rdatas)
    return foreign_records


def describe_ds_problem(keys: ZoneKeys, apex: bytes, server: str, ds_records: Collection[bytes]) -> str:
    """Describe what is wrong with the DS records on a server of the parent zone, or return ""."""
    ring = keys.ring
    obsolete = list(ds_records)  # If the zone is becoming unsigned, every DS must be removed.
    if ring.rollover_at(Stage.LEAVE) is None:
        for key in keys.ds_keys:
            if not any(ds_matches_key(ds, apex, key.dnskey) for ds in ds_records):
                our_dnskeys = [published.dnskey for published in keys.published]
                has_our_ds = any(
                    ds_matches_key(ds, apex, dnskey) for ds in ds_records for dnskey in our_dnskeys
                )
                if ds_records and not has_our_ds:
                    return f"{server} {FOREIGN_DS} instead"
                return f"{server} {NO_DS}"
        # Only a DS for one of our outgoing keys is obsolete. Any other may belong to another signer.
        outgoing = []
        if ring.rollover_at(Stage.SUBMIT):
            outgoing = [key for key in keys.published if key not in keys.ds_keys]
        obsolete = [ds for ds in ds_records if any(ds_matches_key(ds, apex, key.dnskey) for key in outgoing)]
    tags = sorted(int.from_bytes(ds[:2], "big") for ds in obsolete)  # DS RDATA starts with the key tag.
    return f"{server} {OBSOLETE_DS} of key {tags[0]}" if tags else ""


def _key_uses(ring: KeyRing) -> dict[StoredKey, int]:
    """Return the current uses of each key as a bit mask."""
    uses: dict[StoredKey, int] = {}
    for key in ring.keys:
        rollover = ring.rollover(key.role)
        if rollover is None:
            uses[key] = _ALL
        else:
            uses[key], _ = _USES_BY_STAGE[rollover.stage]
    for rollover in ring.rollovers:
        if not rollover.new_keys and rollover.zsk is None:
            continue  # SETTLE, JOIN and LEAVE involve no keys.
        _, new_key_uses = _USES_BY_STAGE[rollover.stage]
        for key in rollover.new_keys:
            uses[key] = (new_key_uses | _SIGNS) if rollover.changes_algorithm else new_key_uses
        if rollover.zsk is not None:  # This may be one of the new keys.
            uses[rollover.zsk] = new_key_uses | _SIGNS
    return uses


class ZoneKeys:
    """The loaded keys of a zone, grouped by their current use."""

    __slots__ = ("_apex_records", "ds_keys", "key_signers", "online", "published", "ring", "zone_signers")

    def __init__(self, ring: KeyRing, *, online: bool = False) -> None:
        """Set `online` for an origin that uses online signing and therefore has no secondaries."""
        keys = [(ZoneKey(stored), uses) for stored, uses in _key_uses(ring).items()]

        def select(use: int, role: int) -> tuple[ZoneKey, ...]:
            return tuple([key for key, uses in keys if uses & use and key.role & role])

        self.ring = ring
        self.online = online
        self.published = select(_PUBLISHED, Role.CSK)  # As a mask, CSK matches every role.
        """The keys in the DNSKEY RRset."""
        self.key_signers = select(_PUBLISHED, Role.KSK)
        """The keys that sign the DNSKEY, CDS and CDNSKEY RRsets."""
        self.zone_signers = select(_SIGNS, Role.ZSK)
        """The keys that sign all other RRsets."""
        self.ds_keys = select(_HAS_DS, Role.KSK)
        """The keys that should have a DS record in the parent zone."""
        self._apex_records: dict[int, RRset] = {}

    def signers(self, rrtype: int) -> tuple[ZoneKey, ...]:
        return self.key_signers if rrtype in KEY_TYPES else self.zone_signers

    def have_signed(self, dnssec: Node) -> bool:
        """Return True if a name's DNSSEC records were signed by exactly the current zone-signing keys."""
        ksk_types = dnssec.keys() & KEY_TYPES  # Below the apex, these types are ordinary records.
        tags = {
            rrsig_key_tag(rrsig) for rrsig in dnssec[RRSIG].rdatas if type_covered(rrsig) not in ksk_types
        }
        return tags == {key.tag for key in self.zone_signers}

    def apex_records(self, apex: bytes) -> dict[int, RRset]:
        """Return the DNSKEY, CDS and CDNSKEY RRsets.

        CDS and CDNSKEY ask the parent zone to publish or delete DS records (RFC 7344 §4, RFC 8078 §4).
        """
        if not self._apex_records:
            records = {DNSKEY: [key.dnskey for key in self.published]}
            if self.ring.rollover_at(Stage.LEAVE) is not None:
                records |= {CDS: [_DELETE_CDS], CDNSKEY: [_DELETE_CDNSKEY]}
            elif self.ring.rollover_at(Stage.SETTLE) is None:
                records[CDS] = [build_ds(apex, key.dnskey) for key in self.ds_keys]
                records[CDNSKEY] = [key.dnskey for key in self.ds_keys]
            self._apex_records = {
                rrtype: make_rrset(rrtype, limits.DNSSEC_DNSKEY_TTL_S, rdatas)
                for rrtype, rdatas in records.items()
            }
        return self._apex_records
