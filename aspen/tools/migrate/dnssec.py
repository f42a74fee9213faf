"""Makes the cluster sign a zone as the old server does. `core.signing` has decided what that takes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aspen.client import NodeClient
from aspen.client.zones import DryRunZones, NodeZones
from aspen.dns.dnssec.keys import Role, ZoneKey
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.tools.migrate.core.description import ZoneDescription

if TYPE_CHECKING:
    from aspen.client import responses

_NSEC3: Final = {"denial": "nsec3"}
_KEY_TYPE_NAMES: Final = tuple(map(type_name, sorted(KEY_TYPES)))


class KeyRecordChanges(NamedTuple):
    added: int
    removed: int


class SigningMover:
    """Its methods need the zone to exist, and raise `ClientError`."""

    def __init__(self, client: NodeClient, zone: ZoneDescription) -> None:
        self._client = client
        self._zones = NodeZones(client)
        self._zone = zone

    async def sign(self) -> None:
        zone = self._zone
        keys = [
            {"private_key": key.secret, "algorithm": key.algorithm, "role": Role(key.role).name.lower()}
            for key in zone.signing_keys
        ]
        await self._zones.import_signing_keys(zone.name, keys)
        await self._zones.secure(zone.name, _NSEC3 if zone.uses_nsec3 else None)
        if zone.key_records:
            await self.set_key_records()

    async def has_same_keys(self) -> bool:
        tags = {key["tag"] for key in await self._zones.signing_keys(self._zone.name)}
        return tags >= {ZoneKey(key).tag for key in self._zone.signing_keys}

    async def lacks_nsec3(self) -> bool:
        """Return True if the zone needs NSEC3, but the cluster signs it with NSEC."""
        return self._zone.uses_nsec3 and (await self._zones.dnssec(self._zone.name)).get("denial") != "nsec3"

    async def switch_to_nsec3(self) -> None:
        await self._zones.secure(self._zone.name, _NSEC3)

    async def preview_key_records(self) -> KeyRecordChanges:
        dry_run = DryRunZones(self._client, {})
        await dry_run.change(self._zone.name, self._key_record_changes())
        return KeyRecordChanges(dry_run.report["added"], dry_run.report["removed"])

    async def set_key_records(self) -> None:
        """Replace the key records at the apex, apart from those that Aspen generates."""
        await self._zones.change(self._zone.name, self._key_record_changes())

    def _key_record_changes(self) -> list[dict[str, Any]]:
        deletions = [{"op": "delete", "name": "@", "type": name} for name in _KEY_TYPE_NAMES]
        additions = [
            {"op": "add", "name": "@", "type": type_name(rrtype), "data": [format_rdata(rrtype, rdata)]}
            for _, rrtype, _, rdata in self._zone.key_records
        ]
        return [*deletions, *additions]


def changes_only_key_records(change: responses.ChangeDetails) -> bool:
    """Return True for an entry of a zone's history that an import doesn't overwrite."""
    types = {rrset["type"] for rrset in (*change["removed"], *change["added"])}
    return change["kind"] == "changed" and change["complete"] and types.issubset(_KEY_TYPE_NAMES)
