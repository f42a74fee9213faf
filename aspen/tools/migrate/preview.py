"""Predicts the steps of a zone's move that depend on earlier steps, which a dry run hasn't taken.

The cluster's dry runs each start from its present state. They can't configure a zone that doesn't exist yet,
or count the zones before it. Where possible, this module sends an equivalent request that needs no such step.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from aspen.base import limits
from aspen.client import NodeClient
from aspen.client.zones import DryRunZones
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.errors import InputError, NetworkError, ZoneError
from aspen.state.zones.apply import TOO_MANY_ZONES, too_many_aliases
from aspen.tools.migrate.core.description import ServerDescription, ZoneDescription, key_of
from aspen.tools.migrate.core.differences import differing_rrsets
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.remote import RemoteServer
from aspen.zones.variants.plans import TOO_MANY_RECORDS


class Preview:
    """One dry run of a migration. Its methods raise an `AspenError` if the real step would fail."""

    def __init__(
        self,
        client: NodeClient,
        server: ServerDescription,
        existing: Collection[str],
        new_keys: Collection[str],
    ) -> None:
        """`existing` are the cluster's zones, and `new_keys` the TSIG keys that it doesn't have yet."""
        self._zones = DryRunZones(client, {})
        self._server = server
        self._existing = existing
        self._new_keys = new_keys
        self._zone_count = len(existing)
        self._alias_count = 0

    async def configure(self, zone: str, changes: Mapping[str, Any]) -> None:
        settings = dict(changes)
        if self._server.views:  # They may not exist yet, and `move_views` has checked them.
            settings.pop("views", None)
        if zone in self._existing:
            await self._zones.configure(zone, settings)
        else:
            await self._zones.create({"name": zone, "nameservers": ["ns.example."], "settings": settings})

    async def make_secondary(self, zone: ZoneDescription) -> list[Finding]:
        """Try the first transfer. The cluster can do that only with keys that it already has."""
        if not any(key_of(entry) in self._new_keys for entry in zone.primaries):
            await self._zones.make_secondary(zone.name, zone.primaries, replace=True)
            return []
        failures = []
        for entry in zone.primaries:
            target = parse_target(entry)
            primary = RemoteServer((target.host, target.port), self._server.keys)
            try:
                await primary.transfer(zone.apex, (key_of(entry) or None,))
            except (NetworkError, ZoneError.TransferFailed) as error:
                failures.append(str(error))
            else:
                message = (
                    "the transfer was tried from this machine: check that the primaries allow the nodes too"
                )
                return [Finding(Consequence.UNCHECKED, message)]
        raise InputError(f"no primary transfers it to this machine: {'; '.join(failures)}")

    def count(self, zone: ZoneDescription) -> None:
        """Count a zone that passed all other checks toward the limits of the whole cluster."""
        aliases = sum(record.rrtype == ALIAS for record in zone.records)
        if self._alias_count + aliases > limits.ALIASES:
            raise InputError(too_many_aliases(limits.ALIASES).reason)
        if zone.name not in self._existing:
            if self._zone_count >= limits.ZONES:
                raise InputError(TOO_MANY_ZONES.reason)
            self._zone_count += 1
        self._alias_count += aliases


def check_records(zone: ZoneDescription) -> None:
    """Run an import's own checks here, if the cluster can't preview it. Raises `ZoneError`."""
    validator = ImportValidator(zone.apex, presigned=zone.presigned)
    for record in zone.records:
        if record.rrtype != ALIAS:
            validator.accepts(ZoneFileRecord(0, record))
    validator.finish()


def check_variant_size(variant: ZoneDescription, zone: ZoneDescription) -> None:
    """Raise `InputError` if the variant would have to store too many records."""
    differing = differing_rrsets(variant.records, zone.records)
    own = [(owner, rrtype) for owner, rrtype, _, _ in variant.records if (owner, rrtype) in differing]
    names = {record.owner for record in variant.records}
    # One mark hides an RRset, or a whole name.
    marks = {(owner, rrtype if owner in names else None) for owner, rrtype in differing.difference(own)}
    if len(own) + len(marks) > limits.VARIANT_RECORDS:
        raise InputError(TOO_MANY_RECORDS.reason)
