"""Prepares signed changes of zones, and keeps the keys that sign them.

A change is applied to the local replica without writing it, and the resulting records are signed. One command
carries the change with its signatures. It is valid only for the serial that was read.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.dns.dnssec.key_files import new_rsa_secret
from aspen.dns.dnssec.keys import RANDOM_BYTES, RSASHA256, Role, StoredKey, ZoneKey, as_zsk, new_secret
from aspen.dns.dnssec.records import DNSKEY, KEY_TYPES, Part, part_of
from aspen.dns.dnssec.rollover import KeyRing, PolicyChange, Stage, ZoneKeys, others_records, with_alone
from aspen.dns.dnssec.signer import ChangedZone, ZoneSigner, resign
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.errors import CertificateError, SigningKeyUnusable
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.apply import SIGNING_KEY
from aspen.state.zones.commands import ZoneEdit, ZoneResult, ZoneStatus, ZoneStep, ZoneUpdate
from aspen.state.zones.content import Content
from aspen.state.zones.serving import as_sent, difference_of, put_serial
from aspen.state.zones.tables import ZoneInfo, ZoneNumbers, ZoneTables, next_serial
from aspen.state.zones.update import make_update


class Seal(Protocol):
    """`aspen.tls.certificates.Box`."""

    def seal(self, name: str, value: bytes) -> bytes: ...

    def open(self, name: str, sealed: bytes) -> bytes: ...

    def is_old(self, name: str, sealed: bytes) -> bool: ...


class KeyStore:
    """The private keys of zones and origins. The replicated settings hold them encrypted."""

    def __init__(self, settings: LmdbSettings, seal: Seal) -> None:
        self.settings = settings
        self._seal = seal
        self._opened: dict[int | str, tuple[bytes, ZoneKeys]] = {}

    def of(self, zone_id: int | str) -> ZoneKeys:
        """Of a zone, or the ring of an origin that has this name. Raises `SigningKeyUnusable`."""
        name = SIGNING_KEY.format(zone_id)
        sealed = self.settings.get(name)
        if sealed is None:
            raise SigningKeyUnusable("the key that signs this zone is missing")
        known = self._opened.get(zone_id)
        if known is not None and known[0] == sealed:
            return known[1]
        try:
            ring = msgspec.msgpack.decode(self._seal.open(name, sealed), type=KeyRing)
        except (CertificateError, *UNDECODABLE):
            raise SigningKeyUnusable(
                "this node can't open the key that signs this zone: it was sealed with another cluster secret"
            ) from None
        keys = ZoneKeys(ring, online=isinstance(zone_id, str))
        self._opened[zone_id] = sealed, keys
        return keys

    def to_begin_with(
        self, zone_id: int | str, wanted: PolicyChange, now_s: int, ttl_s: int = limits.DNSSEC_CACHED_S
    ) -> ZoneKeys:
        """The keys for signing a zone: its earlier or imported ones, or new ones. `ttl_s` is that of the
        DNSKEY records that another server made with imported keys."""
        try:
            earlier = self.of(zone_id).ring
        except SigningKeyUnusable:
            earlier = KeyRing(())
        policy, kinds = wanted.policy(earlier.policy), wanted.kinds(earlier.planned)
        if kinds != {(key.role, key.algorithm) for key in earlier.planned}:
            earlier = KeyRing(new_keys(kinds, now_s))
        ring = msgspec.structs.replace(with_alone(earlier, Stage.SETTLE), policy=policy)
        return ZoneKeys(msgspec.structs.replace(ring, foreign_ttl_s=ttl_s if ring.came_along else 0))

    def sealed(self, zone_id: int | str, ring: KeyRing) -> bytes:
        """The encrypted keys, as the setting holds them."""
        return self._seal.seal(SIGNING_KEY.format(zone_id), msgspec.msgpack.encode(ring))

    def put(self, zone_id: int | str, ring: KeyRing, *, if_absent: bool = False) -> SettingPut:
        return SettingPut(SIGNING_KEY.format(zone_id), self.sealed(zone_id, ring), if_absent)

    def sealed_anew(self) -> Iterator[SettingPut]:
        """The keys that are encrypted with an old cluster secret, encrypted with the new one."""
        for name, sealed in self.settings.under(SIGNING_KEY.format("")).items():
            if self._seal.is_old(name, sealed):
                yield SettingPut(name, self._seal.seal(name, self._seal.open(name, sealed)))


def new_keys(
    kinds: Iterable[tuple[Role, int]], now_s: int, present: ZoneKeys | None = None
) -> tuple[StoredKey, ...]:
    found: list[StoredKey] = []
    known = set() if present is None else {key.tag for key in (*present.published, *present.zone_signers)}
    for role, algorithm in sorted(kinds):
        while True:
            secret = new_rsa_secret() if algorithm == RSASHA256 else new_secret(os.urandom(RANDOM_BYTES))
            key = StoredKey(secret, algorithm, role, now_s)
            tags = {ZoneKey(key).tag, ZoneKey(as_zsk(key)).tag}
            if known.isdisjoint(tags):  # signatures are told apart by them
                break
        known |= tags
        found.append(key)
    return tuple(found)


ChangeKeys = Callable[[ZoneKeys], KeyRing | None]
"""The new keys and rollovers; None: they stay. It may be called several times, and raise `ZoneError`."""


class Draft(NamedTuple):
    """A signed change that is ready to be proposed."""

    command: ZoneStep
    result: ZoneResult
    """What its author is told once it is applied."""


_Signed = tuple[ZoneInfo, ZoneNumbers, Content, Content, ZoneKeys]
"""A zone that Aspen signs, with its records, its DNSSEC records and its keys."""


class Drafts:
    def __init__(self, store: TableStore, keys: KeyStore, now_s: Callable[[], float]) -> None:
        self._store = store
        self.keys = keys
        self.now_s = now_s

    def signer(self, apex: bytes, keys: ZoneKeys, others: Node) -> ZoneSigner:
        """`others` as for `ZoneSigner`."""
        return ZoneSigner(apex, keys, int(self.now_s()), others)

    def update(self, command: ZoneUpdate | ZoneEdit) -> Draft | ZoneResult | None:
        """A result if there is nothing to propose; None if the zone isn't signed any more."""
        with self._store.read() as txn:
            if (found := self._signed(txn, command.apex)) is None:
                return None
            (info, numbers, content, chain, keys), apex = found, command.apex
            # Other providers' keys are among the DNSSEC records, with our own.
            content.lay_over(apex, others_records(apex, chain.get(apex), keys))
            update = make_update(content, numbers, info.settings.default_ttl_s, command)
            if isinstance(update, ZoneResult):
                return update
            others = {rrtype: rrset for rrtype, rrset in content.get(apex).items() if rrtype in KEY_TYPES}
            _check_keys(chain, keys)
            old, new = dnssec_difference(content, chain, content.changed(), self.signer(apex, keys, others))
        removed, added = (
            tuple([record for record in records if part_of(record, apex) is Part.RECORDS])
            for records in (update.removed, update.added)
        )
        step = ZoneStep(apex, info.zone_id, numbers.serial, removed + old, added + new)
        return Draft(step, ZoneResult(ZoneStatus.DONE, update.serial, update.changed))

    def renewal(self, apex: bytes, due: Iterable[bytes], change: ChangeKeys | None) -> ZoneStep | None:
        """New signatures for these names, and other keys if they are to change; None if the zone isn't signed
        any more, or its keys stay."""
        with self._store.read() as txn:
            if (found := self._signed(txn, apex)) is None:
                return None
            info, numbers, content, chain, keys = found
            ring = None if change is None else change(keys)
            if change is not None and ring is None:
                return None
            put_serial(content, next_serial(numbers.serial))
            removed, added = difference_of(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
            _check_keys(chain, keys)
            others = others_records(apex, chain.get(apex), keys)
            signer = self.signer(apex, keys if ring is None else ZoneKeys(ring), others)
            old, new = dnssec_difference(content, chain, due, signer)
        sealed = b"" if ring is None else self.keys.sealed(info.zone_id, ring)
        return ZoneStep(apex, info.zone_id, numbers.serial, removed + old, added + new, sealed)

    def _signed(self, txn: Txn, apex: bytes) -> _Signed | None:
        tables = ZoneTables(self._store, txn)
        info = tables.info(apex)
        if info is None or not info.signatures_id or info.presigned is not None:
            return None
        content, chain = tables.content(info.content_id, apex), tables.content(info.signatures_id, apex)
        return info, tables.numbers(info.zone_id), content, chain, self.keys.of(info.zone_id)


def _check_keys(chain: Content, keys: ZoneKeys) -> None:
    if not set(chain.get(chain.apex)[DNSKEY].rdatas) >= {key.dnskey for key in keys.published}:
        raise SigningKeyUnusable("the keys that are stored for this zone aren't those that signed it")


def dnssec_difference(
    content: ChangedZone, chain: Content, changed: Iterable[bytes], signer: ZoneSigner
) -> tuple[tuple[ZoneRecord, ...], tuple[ZoneRecord, ...]]:
    """The DNSSEC records to remove and to add after these names have changed."""
    apex, end = content.apex, -len(content.apex)
    nodes = resign(content, chain, changed, signer)
    had = {owner[:end]: chain.get(owner) for owner in nodes}
    has = {owner[:end]: node for owner, node in nodes.items()}
    removed, added = difference_of(apex, had, has)
    return tuple(map(as_sent, removed)), tuple(map(as_sent, added))
