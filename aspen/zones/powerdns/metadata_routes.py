"""The handlers for a zone's metadata. `aspen.dns.zones.powerdns_metadata` defines what the metadata means."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aspen.dns.zones import powerdns_metadata as metadata
from aspen.dns.zones.record_input import validate_zone_settings
from aspen.errors import InputError
from aspen.http.server.request import unquote
from aspen.http.server.routing import Call, Handler
from aspen.operations import Operation
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.powerdns import operations
from aspen.zones.powerdns.dnssec_routes import DnssecRoutes
from aspen.zones.powerdns.requests import PowerDnsMetadata, decode_body
from aspen.zones.powerdns.zone_settings import require_permission

_NSEC3PARAM: Final = "NSEC3PARAM"
_ZONE_FIELDS: Final = {
    metadata.API_RECTIFY: "api_rectify",
    metadata.PRIMARY_KEY: "slave_tsig_key_ids",
    metadata.SOA_EDIT_API: "soa_edit_api",
    _NSEC3PARAM: "nsec3param",
}
"""The kinds that are written through a field of the zone, as in PowerDNS."""


class MetadataRoutes:
    """The caller of a handler must have checked that the zone exists and that the client may access it."""

    def __init__(self, zones: LmdbZones, editor: ZoneEditor, dnssec: DnssecRoutes) -> None:
        self._zones = zones
        self._editor = editor
        self._dnssec = dnssec

    def handlers(self) -> dict[Operation, Handler]:
        return {
            operations.LIST_METADATA: self.list_all,
            operations.ADD_METADATA: self.add,
            operations.METADATA: self.show,
            operations.REPLACE_METADATA: self.replace,
            operations.DELETE_METADATA: self.delete,
        }

    def _read(self, apex: bytes) -> metadata.Metadata:
        with self._zones.existing(apex) as zone:
            values = metadata.read_metadata(zone.settings)
            if zone.presigned is None and (nsec3param := self._dnssec.nsec3param(apex)):
                values[_NSEC3PARAM] = (nsec3param,)
        return values

    async def list_all(self, _call: Call, apex: bytes) -> object:
        values = self._read(apex)
        return [_metadata_entry(values, kind) for kind in sorted(values)]

    async def show(self, _call: Call, apex: bytes, kind: str) -> object:
        return _metadata_entry(self._read(apex), _require_known(_kind_from_path(kind)))

    async def add(self, call: Call, apex: bytes, body: bytes) -> object:
        requested = decode_body(body, PowerDnsMetadata)
        if not requested.kind:
            raise InputError("`kind` is missing")
        return await self._write(call, apex, requested.kind, requested.metadata, append=True)

    async def replace(self, call: Call, apex: bytes, kind: str, body: bytes) -> object:
        kind = _kind_from_path(kind)
        requested = decode_body(body, PowerDnsMetadata)
        if requested.kind and requested.kind != kind:
            raise InputError("`kind` differs from the kind in the path")
        return await self._write(call, apex, kind, requested.metadata, append=False)

    async def delete(self, call: Call, apex: bytes, kind: str) -> None:
        await self._write(call, apex, _kind_from_path(kind), (), append=False)

    async def _write(
        self, call: Call, apex: bytes, kind: str, values: Sequence[str], *, append: bool
    ) -> object:
        if kind == _NSEC3PARAM:  # A client may write back what it has read.
            current = self._read(apex)
            if tuple(values) == current.get(kind, ()):
                return _metadata_entry(current, kind)
        if _require_known(kind) in _ZONE_FIELDS:
            raise InputError(f"Unsupported metadata kind {kind!r}: set the zone's `{_ZONE_FIELDS[kind]}`")

        def change(old: ZoneSettings) -> ZoneSettings:
            kept = metadata.read_metadata(old).get(kind, ()) if append else ()
            added = [value for value in values if value not in kept]
            new = metadata.apply_metadata(old, {kind: (*kept, *added)})
            require_permission(call.caller, old, new)
            return validate_zone_settings(new, old)

        return _metadata_entry(metadata.read_metadata(await self._editor.reconfigure(apex, change)), kind)


def _kind_from_path(raw_untrusted: str) -> str:
    return unquote(raw_untrusted).decode(errors="replace")


def _require_known(kind: str) -> str:
    if not metadata.is_metadata_kind(kind):
        raise InputError(f"Unsupported metadata kind {kind[:100]!r}")
    return kind


def _metadata_entry(values: metadata.Metadata, kind: str) -> dict[str, object]:
    return {"kind": kind, "metadata": values.get(kind, ()), "type": "Metadata"}
