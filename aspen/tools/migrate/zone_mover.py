"""Moves one zone into the cluster.

A zone that is private or signed must never be served without its ACL or its signatures. A new zone is
therefore imported disabled, and is enabled together with its settings once it is signed and has its variants.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from aspen.base.limits import ZONE_FILE_BATCH_RECORDS
from aspen.base.networks import NO_CLIENT
from aspen.client import NodeClient
from aspen.client.zones import DryRunZones, NodeZones
from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.wire.message import SOA
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import OPEN_UPDATES
from aspen.dns.zones.record_input import DEFAULT_SOA_TIMERS
from aspen.dns.zones.zone import soa_timers
from aspen.errors import AspenError, ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.operations.findings import ALIAS_DIFFERS, ANNOTATIONS_DIFFER
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.core import serials
from aspen.tools.migrate.core.access_lists import shared_query_acl
from aspen.tools.migrate.core.content import apex_rdatas
from aspen.tools.migrate.core.description import ZoneDescription, settings_to_json
from aspen.tools.migrate.core.differences import differing_rrsets
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.dnssec import SigningMover, changes_only_key_records
from aspen.tools.migrate.preview import Preview, check_records, check_variant_size
from aspen.tools.migrate.remote import RemoteServer
from aspen.tools.migrate.report import DnssecState, ZoneReport

if TYPE_CHECKING:
    from aspen.client import responses

_KEPT_SETTINGS: Final = ("default_ttl_s", "consistency")
"""The zone settings that other servers don't have, and that a migration therefore leaves alone."""


@dataclass
class Migration:
    """What the moves of all zones share."""

    client: NodeClient
    old_server: RemoteServer
    preview: Preview | None
    """Present in a dry run."""
    may_replace: bool
    has_catalog: bool
    _secondaries: dict[tuple[str, int], RemoteServer] = field(default_factory=dict)

    @property
    def dry_run(self) -> bool:
        return self.preview is not None

    async def secondary_serials(self, apex: bytes, targets: Iterable[str]) -> list[int]:
        """Return the serials that a zone's NOTIFY targets report."""
        addresses = {(target.host, target.port) for target in map(parse_target, targets)}
        servers = [self._secondaries.setdefault(address, RemoteServer(address)) for address in addresses]
        found = await asyncio.gather(*(server.serial(apex) for server in servers))
        return [serial for serial in found if serial is not None]


class ZoneMover:
    """Makes a zone in the cluster match its description, changing only what differs."""

    def __init__(
        self, migration: Migration, zone: ZoneDescription, details: responses.ZoneDetails | None
    ) -> None:
        self._migration = migration
        self._zones = NodeZones(migration.client)
        self._preview = migration.preview
        self._signing = SigningMover(migration.client, zone)
        self._zone = zone
        self._name = zone.name
        self._details = details
        """The zone in the cluster, or None while it doesn't exist."""
        self._existed = details is not None
        self._preview_check: responses.ZoneChecked | None = None
        """The zone check that came with the import's dry run, if there was one."""
        self._old_settings = self._current_settings()
        self._settings = self._old_settings | self._described_settings()
        self._report = ZoneReport(
            zone.name,
            "secondary" if zone.primaries else "primary",
            zone.source,
            len(zone.records),
            _dnssec_state(zone),
            serial=zone.serial if details is None else details["serial"],
            settings=self._settings,
            primaries=zone.primaries,
        )
        self._report.add(*zone.findings)
        self.variant_reports = [_variant_report(variant, zone) for variant in zone.variants]

    async def run(self) -> ZoneReport:
        """Raises `ClientError` if the cluster becomes unavailable. Other errors are in the report."""
        report = self._report
        try:
            if self._zone.error:
                raise InputError(self._zone.error)
            await self._check_variants()
            await (self._move_secondary() if self._zone.primaries else self._move_primary())
            await self._move_variants()
            await self._configure(self._settings)
            if self._preview is not None:
                self._preview.count(self._zone)
        except ClientUnavailable, ClientOutcomeUnknown:
            raise
        except AspenError as error:
            report.fail(_describe(error))
            if not self._existed and self._details is not None:
                await self._zones.delete(self._name)
            return report
        self._report_settings()
        if self._zone.uses_nsec3 and self._zone.nsec3_changes:
            changes = ", ".join(sorted(self._zone.nsec3_changes))
            report.add(Finding(Consequence.NOTE, f"its NSEC3 parameters change: {changes}"))
        if not self._existed:
            report.result = "created"
            report.changes = []
        elif report.changes:
            report.result = "updated"
        return report

    async def alias_findings(self, names: set[str]) -> list[Finding]:
        """Return the reasons why the cluster can't follow the aliases at these names. Call it after `run`."""
        if not names:
            return []
        if self._migration.dry_run:
            check = self._preview_check
        else:
            check = await self._zones.check(self._name, signatures=False)
        if check is None:
            return []
        return [
            Finding(Consequence.DIFFERENT_ANSWERS, f"the ALIAS at {finding['name']}: {finding['reason']}")
            for finding in check["findings"]
            if finding["type"] == "ALIAS" and finding["name"] in names
        ]

    def _require_replace(self, reason: str) -> None:
        if not self._migration.may_replace:
            raise InputError(f"{reason}: add --replace to overwrite it")

    # --- secondary zones ----------------------------------------------------------------------

    async def _move_secondary(self) -> None:
        primaries = list(self._zone.primaries)
        details = self._details
        if details is not None and _primaries(details) == primaries:
            return
        if details is not None and not _primaries(details):
            self._require_replace("the cluster has it as a primary zone")
        self._report.changes.append("primaries")
        if self._preview is not None:
            self._report.add(*await self._preview.make_secondary(self._zone))
            return
        settings = self._changed(self._settings) if details is None else None
        async with self._narrowed_access():
            self._details = await self._zones.make_secondary(
                self._name, primaries, replace=True, settings=settings
            )
        self._report.serial = self._details["serial"]

    # --- primary zones ------------------------------------------------------------------------

    async def _move_primary(self) -> None:
        zone = self._zone
        details = self._details
        signs_already = details is not None and details.get("signed", False) and not details.get("presigned")
        if zone.presigned and signs_already:
            raise InputError("the cluster signs it, but the old server's keys can't be moved any more")
        serial, is_behind = await self._choose_serial(is_exact_copy=zone.is_exact_copy and not signs_already)
        changes = self._report.changes
        if await self._records_differ(serial):
            changes.append("records")
        elif is_behind:
            changes.append("serial")
        needs_import = bool(changes)
        needs_keys = bool(zone.signing_keys) and not signs_already
        if needs_keys:
            changes.append("keys")
        elif signs_already:
            await self._update_signing()
            needs_import |= "denial" in changes  # The switch may change the SOA, like any signing.
        if not (needs_import or needs_keys):
            return
        self._report.serial = serial
        if self._migration.dry_run:
            return
        if details is None:
            await self._create_primary(serial)
        else:
            await self._update_primary(serial, needs_keys=needs_keys)

    async def _choose_serial(self, *, is_exact_copy: bool) -> tuple[int, bool]:
        """Return the serial for an import, and whether the cluster's current serial is too low."""
        zone = self._zone
        stored = zone.serial
        if stored is None:
            raise InputError("it has no SOA record")
        current = None if self._details is None else self._details["serial"]
        if zone.presigned:  # The serial is signed, so it can't be changed.
            return stored, current is not None and may_be_newer(stored, current)
        served = await self._migration.old_server.serial(zone.apex, zone.credentials)
        old_serials = {stored, *zone.announced_serials, stored if served is None else served}
        old = serials.newest(old_serials)
        is_exact_copy &= old == stored and served in (None, stored)
        secondaries = await self._migration.secondary_serials(zone.apex, self._settings["notify"])
        serial = serials.choose_serial(current, old, secondaries, is_exact_copy=is_exact_copy)
        if current is None:
            return serial, False
        return serial, serials.is_behind(current, old, secondaries, is_exact_copy=is_exact_copy)

    async def _records_differ(self, serial: int) -> bool:
        """Preview the import. Raises `InputError` if it would overwrite data that is the cluster's own."""
        details = self._details
        if details is None and not self._migration.dry_run:
            return True
        if details is not None and _is_copy(details):
            # The zone is a copy of another server's, so nothing can be lost.
            is_same_copy = self._zone.presigned and not _primaries(details) and details["serial"] == serial
            if is_same_copy:
                return False
            await self._check_replacing_copy(serial, details)
            return True
        dry_run = DryRunZones(self._migration.client, {})
        await self._import(dry_run, serial)
        preview = dry_run.report
        self._preview_check = preview.get("check")
        if details is None or not preview["rrsets"]:
            return details is None
        if await self._was_edited(self._name):
            self._require_replace("it was edited in the cluster, and differs from the old server's")
        if 3 * preview["lost"] > preview["records"]:  # This is the limit of `aspen zone import`.
            self._require_replace(f"it would lose {preview['lost']} of its {preview['records']} records")
        if self._old_settings["enabled"] and self._audience_changes():
            self._require_replace("the cluster serves other records to other clients, as for another view")
        return True

    async def _check_replacing_copy(self, serial: int, details: responses.ZoneDetails) -> None:
        """The cluster can't preview an import that has to wait until the zone is promoted or signed."""
        if (status := details["secondary"]) and not status["refreshed_at_ms"]:
            raise InputError("the cluster has it as a secondary zone that was never transferred: delete that")
        if _primaries(details) or self._zone.signing_keys:
            check_records(self._zone)
        elif self._migration.dry_run:
            await self._import(DryRunZones(self._migration.client, {}), serial)

    async def _was_edited(self, name: str) -> bool:
        """Return True unless the last change to a zone or variant, apart from key records, was an import."""
        history = await self._zones.history(name)
        for change in history["changes"]:
            if change["kind"] in ("created", "imported"):
                return False
            if not changes_only_key_records(change):
                break
        return True

    async def _create_primary(self, serial: int) -> None:
        await self._import(self._zones, serial, replace=False, disabled=True, views=self._settings["views"])
        self._details = await self._zones.show(self._name)
        if self._zone.signing_keys:
            await self._signing.sign()
            # Signing lowers an EXPIRE that looks like Aspen's default, but this one is the operator's.
            if any(soa_timers(soa) == DEFAULT_SOA_TIMERS[:3] for soa in apex_rdatas(self._zone, SOA)):
                await self._import(self._zones, serial)

    async def _update_primary(self, serial: int, *, needs_keys: bool) -> None:
        """Sign first, so that a zone that has the old server's signatures is never served without any."""
        # Signing briefly removes the other DNSKEY records, and resolvers must not cache that.
        async with self._narrowed_access(disables=needs_keys and bool(self._zone.other_dnskeys)):
            if self._details is not None and _primaries(self._details):
                await self._zones.promote(self._name)
            if needs_keys:
                await self._signing.sign()
            await self._import(self._zones, serial)
        self._details = await self._zones.show(self._name)

    async def _import(self, zones: NodeZones, serial: int, **options: Any) -> None:
        chunks = _chunks(self._zone.zone_file(serial))
        result = await zones.import_zone(self._name, chunks, presigned=self._zone.presigned, **options)
        # The variants are imported later, so warnings about them are premature.
        remarks = (remark for remark in result.get("warnings", ()) if "zone" not in remark)
        for remark in remarks:
            warning = _format_remark(remark)
            if warning not in self._report.problems:
                self._report.add(Finding(_consequence_of(remark), warning))

    async def _update_signing(self) -> None:
        """Bring a zone that the cluster already signs up to date. Its keys are never replaced."""
        report = self._report
        if not self._zone.signing_keys:
            report.add(
                Finding(Consequence.DIFFERENT_ANSWERS, "the cluster signs it, but the old server doesn't")
            )
            return
        if not await self._signing.has_same_keys():
            report.add(
                Finding(
                    Consequence.BOGUS, "the cluster already signs the zone with other keys, and keeps them"
                )
            )
            return
        added, removed = await self._signing.preview_key_records()
        if removed:
            self._require_replace("it has DNSKEY, CDS or CDNSKEY records that the old server lacks")
        if added or removed:
            report.changes.append("keys")
            if not self._migration.dry_run:
                await self._signing.set_key_records()
        if await self._signing.lacks_nsec3():
            report.changes.append("denial")
            if not self._migration.dry_run:
                await self._signing.switch_to_nsec3()

    # --- variants -----------------------------------------------------------------------------

    def _has_variant(self, variant: ZoneDescription) -> bool:
        return self._details is not None and variant.view in self._details.get("variants", ())

    async def _check_variants(self) -> None:
        """Raise `InputError` if an import would overwrite edits, before anything has been changed."""
        for variant in self._zone.variants:
            if variant.error or not self._has_variant(variant):
                continue
            if await self._was_edited(variant.name) and await self._variant_differs(variant):
                self._require_replace(f"its variant for {variant.view} was edited in the cluster")

    async def _move_variants(self) -> None:
        """Import all that each view shows. The cluster stores only what differs from the zone."""
        for variant, report in zip(self._zone.variants, self.variant_reports, strict=True):
            if variant.error:
                continue
            if self._has_variant(variant):
                if await self._variant_differs(variant):
                    report.result = "updated"
                    report.changes.append("records")
            elif report.differing_rrsets:
                report.result = "created"
            if report.result != "unchanged" and not self._migration.dry_run:
                await self._import_variant(self._zones, variant)
            elif report.result == "created":
                await self._preview_new_variant(variant)

    async def _preview_new_variant(self, variant: ZoneDescription) -> None:
        """Its view or its zone may not exist yet, so preview its records as those of the zone."""
        check_variant_size(variant, self._zone)
        if self._details is not None and _is_copy(self._details):
            check_records(variant)
        else:
            chunks = _chunks(variant.zone_file(self._report.serial or 0))
            await DryRunZones(self._migration.client, {}).import_zone(self._name, chunks)

    async def _variant_differs(self, variant: ZoneDescription) -> bool:
        dry_run = DryRunZones(self._migration.client, {})
        await self._import_variant(dry_run, variant)
        return bool(dry_run.report["rrsets"])

    async def _import_variant(self, zones: NodeZones, variant: ZoneDescription) -> None:
        serial = (await self._zones.show(self._name))["serial"]
        await zones.import_zone(variant.name, _chunks(variant.zone_file(serial)))

    # --- settings -----------------------------------------------------------------------------

    def _current_settings(self) -> dict[str, Any]:
        return settings_to_json(ZoneSettings()) | (dict(self._details["settings"]) if self._details else {})

    def _described_settings(self) -> dict[str, Any]:
        if self._zone.chosen_settings is not None:
            return {"enabled": True, **self._zone.chosen_settings}
        settings = settings_to_json(self._zone.settings)
        if self._migration.has_catalog and not (settings["transfer_acl"] or settings["transfer_keys"]):
            settings["transfer_acl"] = [NO_CLIENT]  # An empty list would inherit the catalog's.
        return {name: value for name, value in settings.items() if name not in _KEPT_SETTINGS}

    def _audience_changes(self) -> bool:
        return any(
            set(self._old_settings[name]) != set(self._settings[name]) for name in ("query_acl", "views")
        )

    def _shared_audience(self) -> dict[str, Any]:
        """Return the settings for the clients that both the old and the new settings admit."""
        old = self._old_settings
        new = self._settings
        views = old["views"] or new["views"]
        shared_views = [view for view in views if view in (new["views"] or views)]
        if views and not shared_views:
            return {"query_acl": [NO_CLIENT]}
        return {
            "views": shared_views,
            "query_acl": list(shared_query_acl(old["query_acl"], new["query_acl"])),
        }

    @asynccontextmanager
    async def _narrowed_access(self, *, disables: bool = False) -> AsyncIterator[None]:
        """While the records change, admit only the clients that may see both the old and the new ones."""
        if not self._existed or not (disables or self._audience_changes()):
            yield
            return
        if self._audience_changes():
            no_transfers = {"transfer_acl": [NO_CLIENT], "transfer_keys": []}
            await self._configure(self._shared_audience() | no_transfers)
        if disables:
            await self._configure({"enabled": False})
        try:
            yield
        except ClientError as error:
            if not isinstance(
                error, ClientUnavailable | ClientOutcomeUnknown
            ):  # The records are the old ones.
                await self._configure(self._old_settings)
            raise
        await self._configure({"enabled": self._old_settings["enabled"]})

    def _changed(self, wanted: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings that differ from the zone's."""
        current = self._current_settings()
        return {name: value for name, value in wanted.items() if value != current[name]}

    async def _configure(self, wanted: Mapping[str, Any]) -> None:
        changes = self._changed(wanted)
        if changes and self._preview is not None:
            await self._preview.configure(self._name, changes)
        elif changes:
            self._details = await self._zones.configure(self._name, changes)

    def _report_settings(self) -> None:
        report = self._report
        for name, value in report.settings.items():
            old_value = self._old_settings[name]
            if value == old_value:
                continue
            report.changes.append(name)
            if isinstance(value, list) and (removed := [entry for entry in old_value if entry not in value]):
                report.add(Finding(Consequence.NOTE, f"{name} no longer has {', '.join(removed)}"))
        warnings = self._details.get("warnings", ()) if self._details else ()
        for warning in warnings:
            if warning["rule"] == OPEN_UPDATES:
                report.add(Finding(Consequence.LINT, warning["reason"]))


def _variant_report(variant: ZoneDescription, zone: ZoneDescription) -> ZoneReport:
    report = ZoneReport(
        variant.name,
        "variant",
        variant.source,
        len(variant.records),
        _dnssec_state(zone),
        differing_rrsets=len(differing_rrsets(variant.records, zone.records)),
    )
    report.add(*variant.findings)
    if variant.error:
        report.fail(variant.error)
    elif variant.uses_nsec3 and zone.signing_keys and not zone.uses_nsec3:
        message = "it gets its zone's NSEC instead of NSEC3, so its names can be listed"
        report.add(Finding(Consequence.WIDER_ACCESS, message))
    return report


def _dnssec_state(zone: ZoneDescription) -> DnssecState:
    if zone.signing_keys:
        return "keys moved"
    return "presigned" if apex_rdatas(zone, RRSIG) else "unsigned"


def _primaries(details: responses.ZoneDetails) -> list[str]:
    status = details["secondary"]
    return list(status["primaries"]) if status else []


def _is_copy(details: responses.ZoneDetails) -> bool:
    """Return True if another server is the source of a zone in the cluster."""
    return bool(_primaries(details) or details.get("presigned"))


def _consequence_of(warning: responses.ZoneFinding) -> Consequence:
    """Classify a warning of an import. The comparison finds all other records that an import changes."""
    rule = warning.get("rule")
    if rule == ALIAS_DIFFERS:
        return Consequence.DIFFERENT_ANSWERS
    return Consequence.NOTE if rule == ANNOTATIONS_DIFFER else Consequence.LINT


def _format_remark(remark: Mapping[str, Any]) -> str:
    """Format an error or a warning of an import. Its line number would refer to a file that nobody has."""
    return ": ".join(filter(None, (remark.get("record"), remark["reason"])))


def _describe(error: AspenError) -> str:
    if isinstance(error, ClientError) and error.mistakes:
        return "; ".join(map(_format_remark, error.mistakes))
    return str(error)


async def _chunks(lines: Iterable[str]) -> AsyncIterator[bytes]:
    remaining = iter(lines)
    while batch := list(islice(remaining, ZONE_FILE_BATCH_RECORDS)):
        yield "".join(batch).encode()
