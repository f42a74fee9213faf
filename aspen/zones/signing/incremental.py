"""Signs incremental zone changes, and stores the private keys.

A change is applied in memory on top of the local replica, and the affected RRsets are signed. The result is a
single command that carries both the records and their signatures. It is only valid for the serial that was
read.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.dns.dnssec.key_files import new_rsa_secret
from aspen.dns.dnssec.keys import RANDOM_BYTES, RSA_ALGORITHMS, Role, StoredKey, ZoneKey, as_zsk, new_secret
from aspen.dns.dnssec.records import DNSKEY, KEY_TYPES, ZonePart, zone_part
from aspen.dns.dnssec.resign import ChangedZone, resign
from aspen.dns.dnssec.rollover import (
    KeyRing,
    Stage,
    ZoneKeys,
    changed_policy,
    foreign_key_records,
    target_key_types,
    with_parent_stage,
)
from aspen.dns.dnssec.signer import ZoneSigner
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.errors import CertificateError, SigningKeyUnusable
from aspen.operations.zone_data import PolicyChange
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zone_cost import check_diff_size
from aspen.state.zones.apply import SEALED_RINGS
from aspen.state.zones.commands import (
    VariantChanges,
    ZoneEdit,
    ZoneResult,
    ZoneSignedDiff,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import Content
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.serving import diff_nodes, put_serial, with_served_ttl
from aspen.state.zones.tables import ZoneCounters, ZoneInfo, ZoneTables, next_serial
from aspen.state.zones.update import compute_update
from aspen.zones.signing.variants import SignedVariant, VariantDraft, VariantSigner


class Encryptor(Protocol):
    """Encrypts (`seal`) and decrypts (`open`) private keys with the cluster secret."""

    def seal(self, name: str, value: bytes) -> bytes: ...

    def open(self, name: str, sealed: bytes) -> bytes: ...

    def needs_reencryption(self, name: str, sealed: bytes) -> bool: ...


class NoClusterSecret:
    """The `Encryptor` of a simulated node, which can change only unsigned zones."""

    def seal(self, name: str, value: bytes) -> bytes:
        raise SigningKeyUnusable("a simulated node can't sign zones")

    def open(self, name: str, sealed: bytes) -> bytes:
        raise SigningKeyUnusable("a simulated node can't sign zones")

    def needs_reencryption(self, name: str, sealed: bytes) -> bool:
        return False


class KeyStore:
    """The DNSSEC private keys of zones and pkarr origins, stored encrypted in the replicated settings.

    The `zone_id` parameters accept either a zone's integer ID or, for an origin, the name of its key ring.
    """

    def __init__(self, settings: LmdbSettings, encryptor: Encryptor) -> None:
        self.settings = settings
        self._encryptor = encryptor
        self._cache: dict[int | str, tuple[bytes, ZoneKeys]] = {}
        """Decrypted keys, each with the ciphertext it came from."""

    def of(self, zone_id: int | str) -> ZoneKeys:
        """Return the decrypted keys of a zone or origin. Raises `SigningKeyUnusable`."""
        name = SEALED_RINGS.name(zone_id)
        sealed = self.settings.get(name)
        if sealed is None:
            raise SigningKeyUnusable("the key that signs this zone is missing")
        cached = self._cache.get(zone_id)
        if cached is not None:
            cached_ciphertext, cached_keys = cached
            if cached_ciphertext == sealed:
                return cached_keys
        try:
            ring = msgspec.msgpack.decode(self._encryptor.open(name, sealed), type=KeyRing)
        except (CertificateError, *DECODE_ERRORS):
            raise SigningKeyUnusable(
                "this node can't decrypt the zone's signing key: it was encrypted with another cluster secret"
            ) from None
        keys = ZoneKeys(ring, online=isinstance(zone_id, str))
        self._cache[zone_id] = sealed, keys
        return keys

    def initial_keys(
        self,
        zone_id: int | str,
        requested: PolicyChange,
        now_s: int,
        ttl_s: int = limits.DNSSEC_MAX_CACHE_TTL_S,
    ) -> ZoneKeys:
        """Return the keys to start signing a zone with.

        Earlier or imported keys are reused if they match the policy. Otherwise new keys are generated.
        `ttl_s` is the TTL with which the previous signer published the imported keys.
        """
        try:
            earlier = self.of(zone_id).ring
        except SigningKeyUnusable:
            earlier = KeyRing(())
        policy = changed_policy(requested, earlier.policy)
        kinds = target_key_types(requested, earlier.final_keys)
        if kinds != {(key.role, key.algorithm) for key in earlier.final_keys}:
            earlier = KeyRing(new_keys(kinds, now_s))
        ring = msgspec.structs.replace(with_parent_stage(earlier, Stage.SETTLE), policy=policy)
        return ZoneKeys(msgspec.structs.replace(ring, foreign_ttl_s=ttl_s if ring.has_imported_keys else 0))

    def sealed(self, zone_id: int | str, ring: KeyRing) -> bytes:
        """Encrypt a key ring for storage in its setting."""
        return self._encryptor.seal(SEALED_RINGS.name(zone_id), msgspec.msgpack.encode(ring))

    def put(self, zone_id: int | str, ring: KeyRing, *, if_absent: bool = False) -> SettingPut:
        """Return the command that stores a key ring."""
        return SEALED_RINGS.put(zone_id, self.sealed(zone_id, ring), only_if_absent=if_absent)

    def reencrypt_old_keys(self) -> Iterator[SettingPut]:
        """Yield commands that re-encrypt all keys that are still encrypted with an old cluster secret."""
        for zone_id, sealed in SEALED_RINGS.all(self.settings).items():
            name = SEALED_RINGS.name(zone_id)
            if self._encryptor.needs_reencryption(name, sealed):
                yield SEALED_RINGS.put(
                    zone_id, self._encryptor.seal(name, self._encryptor.open(name, sealed))
                )


def new_keys(
    key_specs: Iterable[tuple[Role, int]], now_s: int, existing_keys: ZoneKeys | None = None
) -> tuple[StoredKey, ...]:
    """Generate a key for each (role, algorithm) pair, avoiding key tag collisions with `existing_keys`."""
    keys: list[StoredKey] = []
    used_tags: set[int] = set()
    if existing_keys is not None:
        used_tags = {key.tag for key in (*existing_keys.published, *existing_keys.zone_signers)}
    for role, algorithm in sorted(key_specs):
        while True:
            if algorithm in RSA_ALGORITHMS:
                secret = new_rsa_secret()
            else:
                secret = new_secret(os.urandom(RANDOM_BYTES), algorithm)
            key = StoredKey(secret, algorithm, role, now_s)
            # The tag depends on the key's flags, so check the tag that the key would have as a ZSK too.
            tags = {ZoneKey(key).tag, ZoneKey(as_zsk(key)).tag}
            if used_tags.isdisjoint(tags):  # Signatures identify their key by its tag.
                break
        used_tags |= tags
        keys.append(key)
    return tuple(keys)


KeyRingUpdate = Callable[[ZoneKeys], KeyRing | None]
"""A function that returns a zone's new key ring, or None to leave it unchanged. It may be called several
times, and may raise `ZoneError`."""


class SignedChange(NamedTuple):
    """A signed change that is ready to be proposed."""

    command: ZoneSignedDiff
    result: ZoneResult
    """The result to report to the author once the command is applied."""
    variants: tuple[VariantChanges, ...] = ()
    """The changes to the DNSSEC records of the zone's variants, which must accompany the command."""


class _SignedZone(NamedTuple):
    """A zone that Aspen signs."""

    info: ZoneInfo
    counters: ZoneCounters
    content: Content
    reader: LmdbZone
    keys: ZoneKeys


class ChangeSigner:
    """Builds signed diffs from the local replica, without proposing them."""

    def __init__(self, store: TableStore, keys: KeyStore, now_s: Callable[[], float]) -> None:
        self._store = store
        self.keys = keys
        self.now_s = now_s

    def signer(self, apex: bytes, keys: ZoneKeys, foreign_keys: Node, nsec3param: bytes) -> ZoneSigner:
        """Return a signer. `foreign_keys` are the key records of other providers that sign the zone."""
        return ZoneSigner(apex, keys, int(self.now_s()), foreign_keys, nsec3param)

    def update(self, command: ZoneUpdate | ZoneEdit) -> SignedChange | ZoneResult | None:
        """Sign a record change. May raise `CommandTooLarge`.

        Returns a `ZoneResult` if there is nothing to propose, and None if the zone is no longer signed.
        """
        apex = command.apex
        with self._store.read() as txn:
            zone = self._load_signed_zone(txn, apex)
            if zone is None:
                return None
            info, counters, content, reader, keys = zone
            apex_dnssec = reader.dnssec_node(apex)
            # Other providers' keys are stored with the DNSSEC records. Overlay them so they can be edited.
            content.add_overlay(apex, foreign_key_records(apex, apex_dnssec, keys))
            update = compute_update(content, counters, info.settings.default_ttl_s, command)
            if isinstance(update, ZoneResult):
                return update
            foreign_keys = {
                rrtype: rrset for rrtype, rrset in content.get(apex).items() if rrtype in KEY_TYPES
            }
            _check_keys(apex_dnssec, keys)
            signer = self.signer(apex, keys, foreign_keys, reader.nsec3param)
            dnssec_removed, dnssec_added, variant_signer = dnssec_difference(
                reader, content, content.changed_owners(), signer, check_diff_size
            )
            variants = tuple(variant_signer.follow(variant.view) for variant in info.variants)
        removed = tuple([record for record in update.removed if zone_part(record, apex) is ZonePart.RECORDS])
        added = tuple([record for record in update.added if zone_part(record, apex) is ZonePart.RECORDS])
        diff = ZoneSignedDiff(
            apex, info.zone_id, counters.serial, removed + dnssec_removed, added + dnssec_added
        )
        return SignedChange(diff, ZoneResult(ZoneStatus.DONE, update.serial, update.changed), variants)

    def renewal(self, apex: bytes, due: Iterable[bytes], change: KeyRingUpdate | None) -> SignedChange | None:
        """Build a diff that renews the signatures of the names in `due` and applies `change` to the keys.

        Returns None if the zone is no longer signed, or if `change` returns None.
        """
        with self._store.read() as txn:
            zone = self._load_signed_zone(txn, apex)
            if zone is None:
                return None
            ring = None if change is None else change(zone.keys)
            if change is not None and ring is None:
                return None
            diff, variant_signer = self._raise_serial(zone, due, ring)
            variants = tuple(variant_signer.follow(variant.view) for variant in zone.info.variants)
        return SignedChange(diff, ZoneResult(ZoneStatus.DONE, next_serial(diff.serial)), variants)

    def variant(self, apex: bytes, draft: VariantDraft) -> SignedVariant | None:
        """Sign a change to a variant, which raises the zone's serial. Return None if the zone is unsigned."""
        with self._store.read() as txn:
            zone = self._load_signed_zone(txn, apex)
            if zone is None:
                return None
            diff, variant_signer = self._raise_serial(zone, due=(), ring=None)
            other_views = (variant.view for variant in zone.info.variants if variant.view != draft.view)
            others = tuple(map(variant_signer.follow, other_views))
            return SignedVariant(diff, others, *variant_signer.sign_draft(draft))

    def _raise_serial(
        self, zone: _SignedZone, due: Iterable[bytes], ring: KeyRing | None
    ) -> tuple[ZoneSignedDiff, VariantSigner]:
        """Build a diff that changes only the serial, the signatures of `due` and, with a `ring`, the keys."""
        info, counters, content, reader, keys = zone
        apex = content.apex
        put_serial(content, next_serial(counters.serial))
        # Only the SOA has changed. The empty relative name stands for the apex.
        removed, added = diff_nodes(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
        apex_dnssec = reader.dnssec_node(apex)
        _check_keys(apex_dnssec, keys)
        foreign_keys = foreign_key_records(apex, apex_dnssec, keys)
        signer = self.signer(apex, keys if ring is None else ZoneKeys(ring), foreign_keys, reader.nsec3param)
        dnssec_removed, dnssec_added, variant_signer = dnssec_difference(reader, content, due, signer)
        sealed = b"" if ring is None else self.keys.sealed(info.zone_id, ring)
        diff = ZoneSignedDiff(
            apex, info.zone_id, counters.serial, removed + dnssec_removed, added + dnssec_added, sealed
        )
        return diff, variant_signer

    def _load_signed_zone(self, txn: Txn, apex: bytes) -> _SignedZone | None:
        tables = ZoneTables(self._store, txn)
        info = tables.info(apex)
        if info is None or not info.signatures_id or info.presigned is not None:
            return None
        content = tables.content(info.content_id, apex)
        reader = LmdbZone(self._store, txn, apex, info)
        return _SignedZone(info, tables.counters(info.zone_id), content, reader, self.keys.of(info.zone_id))


def _check_keys(apex_dnssec: Node, keys: ZoneKeys) -> None:
    published = set(apex_dnssec[DNSKEY].rdatas)
    if not all(key.dnskey in published for key in keys.published):
        raise SigningKeyUnusable("the zone's stored keys don't match its DNSKEY records")


def dnssec_difference(
    zone: LmdbZone,
    content: ChangedZone,
    changed: Iterable[bytes],
    signer: ZoneSigner,
    check_size: Callable[[int], None] | None = None,
) -> tuple[tuple[ZoneRecord, ...], tuple[ZoneRecord, ...], VariantSigner]:
    """Return the DNSSEC records to remove and to add after the names in `changed` have changed.

    `zone` has the DNSSEC records before the change. The third result carries the change over to its variants.
    """
    changed = tuple(changed)
    apex = content.apex
    relative_end = -len(apex)  # `diff_nodes` takes names relative to the apex.
    nodes = resign(content, zone, changed, signer, check_size)
    old_nodes = {owner[:relative_end]: zone.all_dnssec(owner) for owner in nodes}
    new_nodes = {owner[:relative_end]: node for owner, node in nodes.items()}
    removed, added = diff_nodes(apex, old_nodes, new_nodes)
    variant_signer = VariantSigner(zone, content, changed, nodes, signer)
    return tuple(map(with_served_ttl, removed)), tuple(map(with_served_ttl, added)), variant_signer
