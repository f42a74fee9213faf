"""Makes one step of a plan, on condition that its object is still as the plan has found it.

An edit of records carries its own condition. For any other step, this module takes the object's fingerprint,
reads and compares the object, and sends the write with that fingerprint.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from aspen.base import limits
from aspen.client.calls import Json, NodeCalls
from aspen.client.conditions import if_unchanged, publishing
from aspen.client.zones import NodeZones
from aspen.dns.dnssec.rollover import UNCHANGED
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.source import RRsets, without_records
from aspen.errors import ClientError
from aspen.operations.source import EDIT_SOURCE, SourceChange
from aspen.operations.zones import SECURE
from aspen.tools.apply.cluster import Cluster, to_layer
from aspen.tools.apply.core.description import Kind, Layer, Step, ZoneConfig, changed_fields
from aspen.tools.apply.core.records import changed_keys
from aspen.tools.apply.core.zone_text import zone_file_lines
from aspen.tools.apply.kinds import KINDS

_SIGNING_MS: Final = limits.DNSSEC_SIGN_MS + limits.CLIENT_REQUEST_MS


class Writer(NamedTuple):
    """Sends the one request of a step."""

    secrets: Mapping[tuple[Kind, str], str]
    deleted_keys: Container[str] = ()
    """The deleted zones whose DNSSEC keys the history still has."""

    async def write(self, client: NodeCalls, step: Step) -> Any:
        zones = NodeZones(client)
        if step.kind in KINDS:
            return await self._write_object(client, step)
        if step.kind == "signing":
            return await self._write_signing(client, step)
        if step.after is None:
            return await zones.delete(step.name)
        if step.kind == "zone":
            return await _write_zone(zones, step)
        body = SourceChange(tuple((step.before or {}).values()), tuple(step.after.values()))
        return await client.perform(EDIT_SOURCE, Json, step.name, body=body, timeout_ms=_SIGNING_MS)

    def resumes_signing(self, step: Step) -> bool:
        """Return True if the step signs a zone that is created again, with the keys that it had."""
        return step.kind == "signing" and step.before is None and step.name in self.deleted_keys

    async def _write_object(self, client: NodeCalls, step: Step) -> object:
        handler = KINDS[step.kind]
        if step.after is None:
            return await handler.delete(client, step.name)
        exists = step.before is not None
        keeps_secret = exists and step.kind == "token" and not step.sets_secret
        secret = "" if keeps_secret else self.secrets.get((step.kind, step.name), "")
        return await handler.put(client, step.name, step.after, secret, exists=exists)

    async def _write_signing(self, client: NodeCalls, step: Step) -> object:
        if step.after is None:  # Without `force`, the zone stays signed for as long as validators need that.
            return await NodeZones(client).unsecure(step.name)
        if self.resumes_signing(step):
            body = {"step": "resume", "policy": step.after}
            return await client.perform(SECURE, Json, step.name, body=body, timeout_ms=_SIGNING_MS)
        fields = changed_fields(step.before or UNCHANGED, step.after)
        return await NodeZones(client).secure(step.name, {name: getattr(step.after, name) for name in fields})


async def make_step(cluster: Cluster, step: Step, writer: Writer, fingerprint: str | None) -> list[str]:
    """Return what only the real step can tell. `fingerprint` is an earlier one. Raises `ClientError`."""
    with ExitStack() as conditions:
        if kind := _fingerprint_kind(step):
            fingerprint = fingerprint or await cluster.client.fingerprint(kind, step.name)
            if not await _is_due(cluster, step):
                return []
            conditions.enter_context(if_unchanged(fingerprint))
        with publishing():  # The plan has judged the result. One step may only give back what another took.
            response = await writer.write(cluster.client, step)
    if step.kind == "signing":
        return [response["next"]] if response["steps"] else []
    warnings = response.get("warnings", ()) if step.kind == "zone" else ()
    return [each["reason"] for each in warnings if each.get("rule") == "catalog"]


def _fingerprint_kind(step: Step) -> str:
    """Return nothing for a request that has a condition of its own."""
    if step.kind == "records":
        return "records" if step.after is None else ""
    if step.kind != "zone":
        return step.kind
    if _creates_catalog(step) or (step.before is None and step.layers):
        return ""
    return "records" if step.layers else "zone"


async def _is_due(cluster: Cluster, step: Step) -> bool:
    """Require that the step's object is as the plan has found it. Return False if the step isn't needed."""
    if step.kind == "records":
        return await _has_obsolete_variant(cluster, step)
    if step.kind == "signing":
        _require((await cluster.source(step.name, records=False)).signing == step.before)
    elif step.kind == "zone":
        zone = await cluster.zone(step.name, records=bool(step.layers))
        _require((zone and zone.config) == step.before)
        for view, layer in zone.layers.items() if zone and step.layers else ():
            _require(_has_records(layer, (step.layers or {}).get(view, Layer({})).rrsets))
    else:
        _require(await KINDS[step.kind].read(cluster.client, step.name) == step.before)
    return True


async def _has_obsolete_variant(cluster: Cluster, step: Step) -> bool:
    """Without `before`, the variant is deleted only if it has nothing left."""
    if not (await cluster.zones.show(step.name)).get("exists"):  # It has gone with its last delegation.
        return False
    layer = to_layer(await cluster.source(step.name))
    if step.before is None and (layer.rrsets or layer.is_automatic):
        return False
    _require(_has_records(layer, step.before or {}))
    return True


def _require(is_unchanged: bool) -> None:
    if not is_unchanged:
        raise ClientError(409, "changed_since", "it was changed since the plan was made")


def _has_records(layer: Layer, planned: RRsets) -> bool:
    return not changed_keys(layer.rrsets, without_records(planned, layer.maintained))


def _creates_catalog(step: Step) -> bool:
    return bool(step.after and step.after.is_own_catalog and not (step.before and step.before.catalog))


async def _write_zone(zones: NodeZones, step: Step) -> object:
    """A step changes only one of the primaries, the consumption of a catalog, and the settings."""
    name, before, after = step.name, step.before, step.after
    if before is None and step.layers:
        return await _import(zones, name, after, step.layers[""].rrsets)
    if _creates_catalog(step):
        return await zones.create_catalog(name, after.settings)
    if before is None:
        return await zones.make_secondary(name, after.primaries, settings=after.settings)
    fields = changed_fields(before, after)
    if before.catalog and not after.catalog:
        return await zones.stop_consuming(name)
    if after.catalog and not after.settings.keys() >= set(fields):
        return await zones.consume_catalog(name, after.primaries, query_acl=after.member_query_acl)
    if "primaries" not in fields:
        return await zones.configure(name, {field: getattr(after, field) for field in fields})
    if after.primaries:
        return await zones.make_secondary(name, after.primaries, replace=not before.primaries)
    return await zones.promote(name)


async def _import(zones: NodeZones, name: str, config: ZoneConfig, rrsets: RRsets) -> object:
    data = "".join(zone_file_lines(name_from_text(name), rrsets)).encode()

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(data), limits.CLIENT_IMPORT_BYTES):
            yield data[start : start + limits.CLIENT_IMPORT_BYTES]

    return await zones.import_zone(
        name, chunks, replace=False, disabled=not config.enabled, views=config.views
    )
