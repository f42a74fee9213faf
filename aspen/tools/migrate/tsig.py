"""Moves TSIG keys. A key that the cluster already has never gets another secret."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from aspen.base.limits import TSIG_SECRET_MIN_BYTES
from aspen.client import NodeClient
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.update_rules import normalize_rule
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.core.description import (
    KeyDescription,
    ServerDescription,
    ZoneDescription,
    has_self_access,
    key_names,
    key_of,
    update_key_names,
    without_keys,
    without_update_keys,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.report import KeyReport

if TYPE_CHECKING:
    from aspen.client import responses


class KeyMover:
    """Moves the keys of one server, and then restricts its zones to the keys that were moved."""

    def __init__(self, client: NodeClient, server: ServerDescription, *, dry_run: bool) -> None:
        self._client = client
        self._server = server
        self._dry_run = dry_run
        self._existing: dict[str, responses.TsigKeyDetails] = {}
        self._moved: set[str] = set()
        self._barred_from_updates: set[str] = set()

    async def move_all(self, cluster_zones: Mapping[str, responses.ZoneDetails]) -> list[KeyReport]:
        """Raises `ClientError` if the cluster is unavailable."""
        self._existing = {key["name"]: key for key in await self._client.tsig_keys()}
        migrated = {zone.name for zone in self._server.zones}
        other_zones = [zone for name, zone in cluster_zones.items() if name not in migrated]
        used_elsewhere = {
            name
            for zone in other_zones
            for name in update_key_names(zone["settings"]["update_keys"], zone["settings"]["update_acl"])
        }
        used_elsewhere |= {name for name in self._existing if _has_self_rules_in(other_zones, name)}
        reports = []
        for name, key in sorted(self._server.keys.items()):
            try:
                reports.append(await self._move(key, used_elsewhere))
                self._moved.add(name)
            except ClientUnavailable, ClientOutcomeUnknown:
                raise
            except (ClientError, InputError) as error:
                reports.append(KeyReport(name, "failed"))
                reports[-1].add(Finding(Consequence.NOT_MOVED, str(error)))
        return reports

    async def _move(self, key: KeyDescription, used_elsewhere: Collection[str]) -> KeyReport:
        secret = key.to_key().secret
        report = KeyReport(key.name, "created")
        existing = self._existing.get(key.name)
        if existing is not None:
            if not await self._client.tsig_key_matches(key.name, key.algorithm, key.secret):
                raise InputError(
                    "the cluster has another key with this name: remove it with `aspen zone key remove`"
                )
            if set(existing.get("only", ())) == set(map(normalize_rule, key.update_rules)):
                return KeyReport(key.name, "unchanged")
            if key.name in used_elsewhere:
                self._barred_from_updates.add(key.name)
                report.result = "unchanged"
                report.add(Finding(Consequence.NOTE, "other zones use it with different update rules"))
                return report
            report.result = "updated"
        is_short = len(secret) < TSIG_SECRET_MIN_BYTES
        if is_short:
            report.add(
                Finding(Consequence.LINT, f"its secret has only {len(secret)} bytes: replace the key soon")
            )
        if not self._dry_run:
            await self._client.tsig_key_put(
                key.name,
                key.algorithm,
                key.secret,
                replace=existing is not None,
                only=key.update_rules,
                allow_short_secret=is_short,
            )
        return report

    def restrict(self, zone: ZoneDescription) -> ZoneDescription:
        """Return a copy of the zone in which no other key takes the place of one that wasn't moved."""
        zone = dataclasses.replace(zone, findings=list(zone.findings))
        missing = key_names(zone) - self._moved
        for name in sorted(missing):
            zone.findings.append(
                Finding(
                    Consequence.REFUSED, f"everything that requires the key {name} was left out, like the key"
                )
            )
        zone.settings = without_keys(zone.settings, missing)
        if zone.primaries:
            zone.primaries = tuple(primary for primary in zone.primaries if key_of(primary) not in missing)
            if not zone.primaries:
                zone.error = "the TSIG key of its primaries was not moved"
        restricted = without_update_keys(zone.settings, self._barred_from_updates)
        if restricted != zone.settings:
            zone.findings.append(
                Finding(
                    Consequence.REFUSED,
                    "a key that other zones use with different update rules may not update it",
                )
            )
            zone.settings = restricted
        foreign = (self._existing.keys() - self._moved) | self._barred_from_updates
        for name in sorted(foreign):
            if has_self_access(zone.settings, zone.apex, name):
                zone.findings.append(
                    Finding(
                        Consequence.REFUSED,
                        f"the `self` rules were left out, because they would also allow {name}",
                    )
                )
                zone.settings = replace(zone.settings, update_self=(), update_selfsub=())
        return zone


def _has_self_rules_in(zones: Collection[responses.ZoneDetails], key: str) -> bool:
    """Return True if the self rules of one of these zones of the cluster apply to a key."""
    return any(
        has_self_access(msgspec.convert(zone["settings"], ZoneSettings), name_from_text(zone["name"]), key)
        for zone in zones
        if zone["settings"].get("update_self") or zone["settings"].get("update_selfsub")
    )
