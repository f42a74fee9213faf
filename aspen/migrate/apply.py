"""Applies a `ServerDescription` to a cluster, and compares the result with the old server.

Each step first checks what the cluster has, so a migration can be repeated, or resumed after an interruption.

An import creates a zone with the default settings and without signatures. A zone that is private or signed
must never be served like that. It therefore starts as a disabled placeholder, which gets the zone's settings
and keys before its records, and is enabled last.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from aspen.client import NodeClient
from aspen.client.zones import DryRunZones, NodeZones
from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.dnssec.keys import Role, ZoneKey
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import OPEN_UPDATES
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import AspenError, ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.limits import MIGRATE_SHOWN_DIFFERENCES, ZONE_FILE_BATCH_RECORDS
from aspen.migrate.comparison import Comparison, compare_with
from aspen.migrate.core import serials
from aspen.migrate.core.access import NO_CLIENT
from aspen.migrate.core.content import apex_rdatas, external_aliases
from aspen.migrate.core.description import Progress, ServerDescription, ZoneDescription, ignore_progress
from aspen.migrate.remote import RemoteServer
from aspen.migrate.tsig import KeyMover, KeyReport

_KEPT_SETTINGS: Final = ("default_ttl_s", "consistency")
"""The zone settings that other servers don't have, and that a migration therefore leaves alone."""
_PLACEHOLDER: Final = "@ 0 SOA invalid. invalid. {serial} 3600 600 604800 0\n@ 0 NS invalid.\n"
_PLACEHOLDER_NS: Final = "invalid."

_View = Mapping[str, Any]
"""A zone as the HTTP API describes it."""


class ZoneReport(msgspec.Struct):
    """What happened to a zone, or what would happen in a dry run."""

    name: str
    type: Literal["primary", "secondary"]
    source: str
    """Where the records were read: `transfer`, `files` or `api`."""
    records: int
    dnssec: Literal["unsigned", "keys moved", "presigned"]
    result: Literal["created", "updated", "unchanged", "failed"] = "unchanged"
    serial: int | None = None
    changes: list[str] = []
    """What was changed in an existing zone: `records`, `serial`, `keys`, `primaries` or a setting."""
    settings: dict[str, Any] = {}
    problems: list[str] = []
    """What wasn't carried over."""
    error: str = ""
    """Why the zone wasn't moved, or why it wasn't compared."""
    comparison: Comparison | None = None


class MigrationReport(msgspec.Struct):
    server: str
    """The DNS address of the old server."""
    dry_run: bool
    zones: list[ZoneReport]
    keys: list[KeyReport]
    problems: list[str]
    """What wasn't carried over, apart from the problems of the zones and keys."""
    ok: bool
    """True if every zone and key was moved and, unless this is a dry run, every zone matches."""


async def migrate(
    client: NodeClient,
    server: ServerDescription,
    *,
    dry_run: bool = False,
    replace: bool = False,
    progress: Progress = ignore_progress,
) -> MigrationReport:
    """Move the zones and keys of `server` into the cluster, and compare each zone with the old server.

    A zone that has its own data in the cluster is overwritten only if `replace` is set. The failure of a zone
    or a key is recorded in the report. Raises `ClientError` if the cluster becomes unavailable.
    """
    zones = NodeZones(client)
    existing = {zone["name"]: zone for zone in await zones.list_all()}
    keys = KeyMover(client, server, dry_run=dry_run)
    key_reports = await keys.move_all(existing)
    has_catalog = any(zone.get("catalog") for zone in existing.values())
    migration = _Migration(client, RemoteServer(server.address, server.keys), dry_run, replace, has_catalog)
    # Children come first, so that a parent never denies the names of a child that hasn't arrived yet.
    ordered = sorted(server.zones, key=lambda zone: (-len(label_offsets(zone.apex)), zone.name))
    apexes = {*map(name_from_text, existing), *(zone.apex for zone in ordered)}
    reports = []
    for position, zone in enumerate(ordered, 1):
        progress(f"{'checking' if dry_run else 'moving'} {zone.name}", position, len(ordered))
        report = await _ZoneMove(migration, keys.restrict(zone), existing.get(zone.name)).run()
        report.problems += external_aliases(zone, apexes)
        reports.append(report)
    for position, (zone, report) in enumerate(zip(ordered, reports, strict=True), 1):
        if not dry_run and not report.error:
            progress(f"comparing {zone.name}", position, len(ordered))
            await _compare(migration, zone, report)
    zones_ok = not any(
        report.error or (report.comparison and report.comparison.different) for report in reports
    )
    keys_ok = all(report.result != "failed" for report in key_reports)
    reports.sort(key=lambda report: report.name)
    return MigrationReport(
        str(migration.old_server), dry_run, reports, key_reports, list(server.problems), zones_ok and keys_ok
    )


@dataclass
class _Migration:
    """What the moves of all zones share."""

    client: NodeClient
    old_server: RemoteServer
    dry_run: bool
    may_replace: bool
    has_catalog: bool
    secondaries: dict[tuple[str, int], RemoteServer] = field(default_factory=dict)

    async def secondary_serials(self, zone: ZoneDescription) -> list[int]:
        """Return the serials that the zone's secondaries report."""
        addresses = {(target.host, target.port) for target in map(parse_target, zone.settings.notify)}
        servers = [self.secondaries.setdefault(address, RemoteServer(address)) for address in addresses]
        found = await asyncio.gather(*(server.serial(zone.apex) for server in servers))
        return [serial for serial in found if serial is not None]


async def _compare(migration: _Migration, zone: ZoneDescription, report: ZoneReport) -> None:
    try:
        comparison = await compare_with(
            NodeZones(migration.client), zone.apex, migration.old_server, zone.credentials
        )
    except (ClientUnavailable, ClientOutcomeUnknown):
        raise
    except AspenError as error:
        report.error = f"not compared: {error}"
        return
    report.serial = comparison.serial
    report.comparison = replace(comparison, differences=comparison.differences[:MIGRATE_SHOWN_DIFFERENCES])
    ours = comparison.serial
    theirs = comparison.other_serial
    if ours is not None and theirs is not None and may_be_newer(theirs, ours):
        report.problems.append(f"the old server has the higher serial {theirs} by now: migrate again")


class _ZoneMove:
    """Moves one zone."""

    def __init__(self, migration: _Migration, zone: ZoneDescription, view: _View | None) -> None:
        self._migration = migration
        self._zones = NodeZones(migration.client)
        self._zone = zone
        self._name = zone.name
        self._view = view
        """The zone in the cluster, or None while it doesn't exist."""
        self._settings = self._wanted_settings()
        self._report = ZoneReport(
            zone.name,
            "secondary" if zone.primaries else "primary",
            zone.source,
            len(zone.records),
            _dnssec_state(zone),
            serial=None if view is None else view["serial"],
            settings=self._settings,
            problems=zone.problems,
        )

    def _wanted_settings(self) -> dict[str, Any]:
        settings = self._zone.settings
        if self._migration.has_catalog and not (settings.transfer_acl or settings.transfer_keys):
            settings = replace(settings, transfer_acl=(NO_CLIENT,))  # Don't inherit the catalog's.
        return {name: value for name, value in _as_json(settings).items() if name not in _KEPT_SETTINGS}

    async def run(self) -> ZoneReport:
        report = self._report
        is_new = self._view is None
        try:
            if self._zone.error:
                raise InputError(self._zone.error)
            await (self._move_secondary() if self._zone.primaries else self._move_primary())
            await self._configure(self._settings)
        except (ClientUnavailable, ClientOutcomeUnknown):
            raise
        except AspenError as error:
            report.result = "failed"
            report.error = _describe(error)
            if is_new and self._view is not None:
                await self._zones.delete(self._name)
            return report
        if is_new:
            report.result = "created"
            report.changes = []
        elif report.changes:
            report.result = "updated"
        return report

    # --- secondary zones ----------------------------------------------------------------------

    async def _move_secondary(self) -> None:
        primaries = list(self._zone.primaries)
        view = self._view
        if view is not None and _primaries(view) == primaries:
            return
        if view is not None and not _primaries(view) and not await self._is_placeholder():
            self._require_replace("the cluster has it as a primary zone")
        self._report.changes.append("primaries")
        if self._migration.dry_run:
            return
        if view is None and self._zone.settings.query_acl:
            await self._create_placeholder(self._zone.serial or 0)
        await self._hide_if_clients_change()
        self._view = await self._zones.make_secondary(self._name, primaries, replace=True)
        self._report.serial = self._view["serial"]

    # --- primary zones ------------------------------------------------------------------------

    async def _move_primary(self) -> None:
        zone = self._zone
        view = self._view
        stored_serial = zone.serial
        if stored_serial is None:
            raise InputError("it has no SOA record")
        signs_already = view is not None and view.get("signed", False) and not view.get("presigned")
        if zone.presigned and signs_already:
            raise InputError("the cluster signs it, but the old server's keys can't be moved any more")
        served_serial = await self._migration.old_server.serial(zone.apex, zone.credentials)
        old = serials.newest((stored_serial, stored_serial if served_serial is None else served_serial))
        is_exact_copy = zone.is_exact_copy and not signs_already and served_serial in (None, stored_serial)
        secondaries = await self._migration.secondary_serials(zone)
        current = None if view is None else view["serial"]
        if zone.presigned:  # The serial is signed, so it can't be changed.
            serial = stored_serial
            is_behind = current is not None and may_be_newer(serial, current)
        else:
            serial = serials.choose_serial(current, old, secondaries, is_exact_copy=is_exact_copy)
            is_behind = current is not None and serials.is_behind(
                current, old, secondaries, is_exact_copy=is_exact_copy
            )
        changes = self._report.changes
        if await self._records_differ(serial):
            changes.append("records")
        elif is_behind:
            changes.append("serial")
        needs_import = bool(changes)
        needs_keys = bool(zone.signing_keys) and not signs_already
        if needs_keys:
            changes.append("keys")
        elif zone.signing_keys:
            await self._check_keys()
        if needs_import or needs_keys:
            self._report.serial = serial
            if not self._migration.dry_run:
                await self._write_primary(serial, needs_keys=needs_keys)

    async def _records_differ(self, serial: int) -> bool:
        """Preview the import. Raises `InputError` if it would overwrite data that is the cluster's own."""
        view = self._view
        if view is None and not self._migration.dry_run:
            return True
        if view is not None and (_primaries(view) or view.get("presigned")):
            # The zone is a copy of another server's, so nothing can be lost.
            is_same_copy = self._zone.presigned and not _primaries(view) and view["serial"] == serial
            return not is_same_copy
        preview: dict[str, Any] = {}
        await self._import(DryRunZones(self._migration.client, preview), self._zone.zone_file(serial))
        if view is not None and preview["rrsets"] and not await self._is_placeholder():
            history = await self._zones.history(self._name, limit=1)
            if not any(change["kind"] in ("created", "imported") for change in history["changes"]):
                self._require_replace("it was edited in the cluster, and differs from the old server's")
            if 3 * preview["lost"] > preview["records"]:  # This is the limit of `aspen zone import`.
                self._require_replace(f"it would lose {preview['lost']} of its {preview['records']} records")
            if view["settings"]["query_acl"] != self._settings["query_acl"]:
                self._require_replace(
                    "the cluster serves other records to other clients, as for another view"
                )
        return bool(preview["rrsets"])

    async def _write_primary(self, serial: int, *, needs_keys: bool) -> None:
        zone = self._zone
        if self._view is None and (needs_keys or zone.settings.query_acl):
            await self._create_placeholder(serial)
        await self._hide_if_clients_change()
        if self._view is not None and _primaries(self._view):
            await self._zones.promote(self._name)
        if needs_keys:
            keys = [
                {"private_key": key.secret, "algorithm": key.algorithm, "role": Role(key.role).name.lower()}
                for key in zone.signing_keys
            ]
            await self._zones.import_signing_keys(self._name, keys)
            await self._zones.secure(self._name)
        result = await self._import(self._zones, zone.zone_file(serial))
        self._report.serial = result["serial"]
        self._view = await self._zones.show(self._name)

    async def _check_keys(self) -> None:
        tags = {key["tag"] for key in await self._zones.signing_keys(self._name)}
        if not tags >= {ZoneKey(key).tag for key in self._zone.signing_keys}:
            self._report.problems.append("the cluster already signs the zone with other keys, and keeps them")

    async def _import(self, zones: NodeZones, lines: Iterable[str]) -> dict[str, Any]:
        result = await zones.import_zone(self._name, _chunks(lines), presigned=self._zone.presigned)
        for warning in result.get("warnings", ()):
            if "skipped" in warning["reason"] and warning["reason"] not in self._report.problems:
                self._report.problems.append(warning["reason"])
        return result

    # --- steps for both types -----------------------------------------------------------------

    async def _create_placeholder(self, serial: int) -> None:
        text = _PLACEHOLDER.format(serial=serials.placeholder_serial(serial))
        await self._zones.import_zone(self._name, _chunks([text]), replace=False)
        self._view = await self._zones.configure(self._name, {"enabled": False})

    async def _is_placeholder(self) -> bool:
        """Return True if the existing zone is the placeholder of an interrupted migration."""
        rrsets = await self._zones.records(self._name, "@", "NS")
        return any(rrset["data"] == [_PLACEHOLDER_NS] for rrset in rrsets)

    async def _hide_if_clients_change(self) -> None:
        """Disable the zone while its content is meant for other clients than its settings allow."""
        if self._view is not None and self._view["settings"]["query_acl"] != self._settings["query_acl"]:
            await self._configure({**self._settings, "enabled": False})

    def _require_replace(self, reason: str) -> None:
        if not self._migration.may_replace:
            raise InputError(f"{reason}: add --replace to overwrite it")

    async def _configure(self, wanted: Mapping[str, Any]) -> None:
        # An older node omits the settings that it doesn't have, and accepts them only if they aren't sent.
        current = _as_json(ZoneSettings()) | (self._view["settings"] if self._view else {})
        changes = {name: value for name, value in wanted.items() if value != current[name]}
        self._report.changes += [name for name in changes if name != "enabled" or not self._report.changes]
        if changes and not self._migration.dry_run:
            self._view = await self._zones.configure(self._name, changes)
            self._report.problems += [
                warning["reason"]
                for warning in self._view.get("warnings", ())
                if warning["rule"] == OPEN_UPDATES
            ]


def _dnssec_state(zone: ZoneDescription) -> Literal["unsigned", "keys moved", "presigned"]:
    if zone.signing_keys:
        return "keys moved"
    return "presigned" if apex_rdatas(zone, RRSIG) else "unsigned"


def _as_json(settings: ZoneSettings) -> dict[str, Any]:
    """Return all settings as the HTTP API does, including those that have their default."""
    values = msgspec.structs.asdict(settings)
    return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}


def _primaries(view: _View) -> list[str]:
    status = view.get("follows")  # All versions send the status of a secondary zone in this field.
    return list(status["primaries"]) if status else []


def _describe(error: AspenError) -> str:
    if isinstance(error, ClientError) and error.mistakes:
        first = error.mistakes[0]
        return ": ".join(filter(None, (first.get("record"), first["reason"])))
    return str(error)


async def _chunks(lines: Iterable[str]) -> AsyncIterator[bytes]:
    remaining = iter(lines)
    while batch := list(islice(remaining, ZONE_FILE_BATCH_RECORDS)):
        yield "".join(batch).encode()
