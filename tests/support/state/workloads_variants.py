"""The golden logs of variants. The state machine doesn't combine or verify them, so any nodes will do."""

from dataclasses import dataclass
from typing import Any

from aspen.dns.zones.rules import ZoneRecord
from aspen.state.audit.commands import Actor, Audited, Note
from aspen.state.settings import SettingPut, SettingsSwap, settings_digest
from aspen.state.zones import commands as zones
from aspen.state.zones.commands import LayerChanges, LayerNode, VariantAction, VariantChanges
from aspen.state.zones.tables import ZoneTables
from tests.support.state.golden_log import Log, golden, succeeded
from tests.support.state.workloads_annotations import APEX, AUTHOR, NO_EDIT, annotation
from tests.support.state.workloads_zones import DAY_S, diff, dnssec_records, read_zone, stage, with_serial
from tests.support.state.zone_world import WWW, ZONE, A, a, add, basics, n

ABSENT = 65_411
NSEC = 47


def nodes(owner: str, rrtype: int, *rdatas: bytes) -> LayerChanges:
    return LayerChanges((LayerNode(n(owner), ((rrtype, 300, rdatas),) if rdatas else ()),))


@dataclass
class Variants:
    """Builds changes to the variants of one zone, with the revision that they need."""

    log: Log

    def changes(self, view: str, action: VariantAction = VariantAction.EDIT, **fields: Any) -> VariantChanges:
        with self.log.store.read() as txn:
            tables = ZoneTables(self.log.store, txn)
            info = tables.info(APEX)
            variant = info.variant(view)
            revision = tables.variant_counters(variant.content_id).revision if variant else 0
        return VariantChanges(view, info.zone_id, action, **{"revision": revision, **fields})

    def apply(self, *layers: VariantChanges, command: Any = NO_EDIT, **metadata: Any) -> bool:
        attributed = zones.ZoneAttributed(command, AUTHOR, **metadata)
        return succeeded(self.log.apply(zones.ZoneLayers(attributed, layers)))


def create(log: Log) -> Variants:
    log.apply(zones.ZoneCreate(APEX, zones.ZoneSettings(), tuple(basics(ZONE))))
    return Variants(log)


@golden
def variants(log: Log) -> None:
    zone = create(log)
    assert zone.apply(zone.changes("red", records=nodes(WWW, A, bytes(4))))
    assert zone.apply(zone.changes("red", records=nodes("old." + ZONE, ABSENT, b"")))
    assert zone.apply(zone.changes("red", annotations=(annotation(WWW, b"keeps the serial"),)))
    alias = SettingPut(f"alias/{ZONE}.red {WWW}", b"{}")
    assert zone.apply(zone.changes("red"), aliases=(alias,), displaced=(a(WWW),))
    assert succeeded(log.apply(zones.ZoneLayers(NO_EDIT, (zone.changes("red", records=nodes(WWW, A)),))))
    assert zone.apply(zone.changes("blue", VariantAction.IMPORT))
    log.apply(zones.ZoneEdit(APEX, (add(a(WWW)),)))
    staged = LayerChanges(staged=stage(log, ZONE, [a(WWW), a("mail." + ZONE)]))
    assert zone.apply(zone.changes("red", VariantAction.IMPORT, records=staged))
    assert zone.apply(zone.changes("blue", VariantAction.DELETE))
    imported = stage(log, ZONE, basics(ZONE))
    assert succeeded(log.apply(zones.ZoneActivate(imported.stage_id, imported.chunks)))
    log.apply(zones.ZoneAttributed(zones.ZoneDelete(APEX), AUTHOR))
    log.apply(zones.ZoneCollect())
    assert succeeded(log.apply(zones.ZoneRestore(APEX, 1)))
    log.apply(zones.ZoneDelete(APEX))
    log.apply(zones.ZoneCollect())


@golden
def variant_refusals(log: Log) -> None:
    zone = create(log)
    assert zone.apply(zone.changes("red", records=nodes(WWW, A, bytes(4))))
    lost = LayerChanges(staged=zones.StagedContent(bytes(16), 1))
    for changes in (
        zone.changes("red", revision=1),
        zone.changes("red", records=nodes("example.net.", A, bytes(4))),
        zone.changes("red", records=nodes(WWW, A, b"too long")),
        zone.changes("red", records=nodes(WWW, ABSENT, bytes(64_000))),
        zone.changes("red", records=lost),
        zone.changes("red", chain=nodes(WWW, NSEC, APEX)),
        zone.changes("red", VariantAction.RESIGN),
        zone.changes("red", VariantAction.DELETE, records=nodes(WWW, A)),
        zone.changes("blue", VariantAction.DELETE),
        zone.changes("x" * 64),
    ):
        assert not zone.apply(changes)
    assert not zone.apply(zone.changes("red"), zone.changes("blue"))
    assert not zone.apply(zone.changes("red"), serial=7)
    transfer = zones.StagedZone(stage(log, ZONE, with_serial(ZONE, basics(ZONE), 9)))
    assert not succeeded(log.apply(zones.ZoneSetPrimaries(APEX, ("192.0.2.1",), transfer, replace=True)))
    assert not succeeded(log.apply(zones.ZonePresigned(APEX, transfer.records, transfer.records)))


@golden
def signed_variants(log: Log) -> None:
    zone = create(log)
    assert zone.apply(zone.changes("red", records=nodes(WWW, A, bytes(4))))
    chain = nodes(WWW, NSEC, APEX + b"\0\1\x40")
    validity_s = (0, 30 * DAY_S)

    def raise_serial(signatures: list[ZoneRecord]) -> tuple[Any, ...]:
        """Return the zone's ID and serial, and a diff that raises the serial."""
        stored = read_zone(log, ZONE)
        records = with_serial(ZONE, stored.records, stored.serial + 1)
        old = [*stored.records, *signatures]
        return (
            stored.zone_id,
            stored.serial,
            *diff(old, [*records, *dnssec_records(ZONE, records, validity_s)]),
        )

    def current_signatures() -> list[ZoneRecord]:
        return list(dnssec_records(ZONE, read_zone(log, ZONE).records, validity_s))

    staged = stage(log, ZONE, current_signatures())
    zone_id, serial, removed, added = raise_serial(current_signatures())
    sign = zones.ZoneSign(APEX, zone_id, serial, staged, removed, added, b"keys")
    assert not succeeded(log.apply(sign))
    assert succeeded(
        log.apply(zones.ZoneLayers(sign, (zone.changes("red", VariantAction.RESIGN, chain=chain),)))
    )

    step = zones.ZoneSignedDiff(APEX, *raise_serial(current_signatures()))
    assert not succeeded(log.apply(step))
    assert not zone.apply(zone.changes("red", records=nodes(WWW, A)))
    assert zone.apply(zone.changes("red", records=nodes(WWW, A), chain=nodes(WWW, NSEC)), command=step)

    step = zones.ZoneSignedDiff(APEX, *raise_serial(current_signatures()))
    blue = zone.changes("blue", records=nodes(WWW, A, bytes(4)), chain=chain)
    assert zone.apply(blue, zone.changes("red", VariantAction.RESIGN, chain=chain), command=step)
    log.apply(zones.ZoneUnsign(APEX))
    log.apply(zones.ZoneCollect())


@golden
def swapped_settings(log: Log) -> None:
    first = {"view/a": b"1", "view/b": b"2"}
    creation = SettingsSwap("view/", settings_digest({}), tuple(first.items()))
    assert log.apply(creation).changed
    assert not log.apply(creation).changed
    log.apply(SettingPut("viewless", b""))
    change = SettingsSwap("view/", settings_digest(first), (("view/b", b"3"),))
    audited = Audited(change, Actor("a test", "python"), notes=(Note("view", "changed", "b"),))
    assert log.apply(audited).changed
    assert not log.apply(audited).changed
    log.apply(SettingsSwap("", b"", ()))
    log.apply(SettingsSwap("view/", b"", (("", b""),)))
