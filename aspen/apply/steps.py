"""Makes one step of a plan, on condition that its object is still as the plan has found it.

An edit of records carries its own condition. For any other step, this module takes the object's fingerprint,
reads and compares the object, and sends the write with that fingerprint.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from typing import Any

from aspen import limits
from aspen.apply.cluster import Cluster, to_layer
from aspen.apply.core.description import Layer, Step, ZoneConfig, changed_fields
from aspen.apply.core.records import changed_keys
from aspen.apply.core.zone_text import zone_file_lines
from aspen.apply.kinds import KINDS
from aspen.apply.secret_values import Secrets
from aspen.client.calls import Json
from aspen.client.conditions import if_unchanged
from aspen.dns.dnssec.rollover import UNCHANGED
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.source import RRsets, without_records
from aspen.errors import ClientError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Caller
from aspen.operations.source import EDIT_SOURCE
from aspen.operations.zones import SECURE
from aspen.zones.routes.source import SourceChange


def require_permission(caller: Caller, step: Step) -> None:
    """Raise `HttpError` if the node would refuse the step to this caller."""
    if step.kind in KINDS:
        caller.require_access(ALL_ZONES, write=True)
        return
    apex, view = zone_name_from_text(step.name)
    if step.kind == "records" and step.after is not None:
        keys = (*(step.before or ()), *step.after)
        caller.require_record_access(apex, ((name_from_text(name), rrtype) for name, rrtype in keys), view)
        return
    caller.require_access(zone_resource(apex, view), write=True)
    if step.kind == "zone":
        before = step.before or ZoneConfig()
        changed = changed_fields(before, step.after or before)
        if before.is_own_catalog or not {"notify", "primaries", "catalog", "member_query_acl"}.isdisjoint(
            changed
        ):
            caller.require_access(ALL_ZONES, write=True)


async def make_step(
    cluster: Cluster, step: Step, secrets: Secrets, reviewed_rules: Collection[str]
) -> list[str]:
    """Return the node's warnings, except those of `reviewed_rules`. Raises `ClientError`."""
    if step.kind == "zone":
        response = await _change_zone(cluster, step)
    elif step.kind == "records":
        response = await (_delete_variant if step.after is None else _edit)(cluster, step)
    elif step.kind == "signing":
        response = await _change_signing(cluster, step)
    else:
        response = await _change_object(cluster, step, secrets)
    warnings = response.get("warnings", ()) if isinstance(response, dict) else ()
    return [
        _warning_text(each)
        for each in warnings
        if isinstance(each, str) or not (each.get("line") or each.get("rule") in reviewed_rules)
    ]


def _warning_text(warning: str | Mapping[str, Any]) -> str:
    if isinstance(warning, str):
        return warning
    subject = warning.get("record") or " ".join(filter(None, (warning.get("name"), warning.get("type"))))
    return ": ".join(filter(None, (subject, warning["reason"])))


def _require(is_unchanged: bool) -> None:
    if not is_unchanged:
        raise ClientError(409, "changed_since", "it was changed since the plan was made")


def _has_records(layer: Layer, planned: RRsets) -> bool:
    return not changed_keys(layer.rrsets, without_records(planned, layer.maintained))


async def _change_object(cluster: Cluster, step: Step, secrets: Secrets) -> object:
    client = cluster.client
    handler = KINDS[step.kind]
    key = (step.kind, step.name)
    fingerprint = secrets.fingerprints.pop(key, None) or await client.fingerprint(*key)
    _require(await handler.read(client, step.name) == step.before)
    exists = step.before is not None
    keeps_secret = exists and step.kind == "token" and not step.sets_secret
    secret = "" if keeps_secret else secrets.values.get(key, "")
    with if_unchanged(fingerprint):
        if step.after is None:
            return await handler.delete(client, step.name)
        return await handler.put(client, step.name, step.after, secret, exists=exists)


async def _edit(cluster: Cluster, step: Step) -> object:
    body = SourceChange(tuple((step.before or {}).values()), tuple(step.after.values()))
    timeout_ms = limits.DNSSEC_SIGN_MS + limits.CLIENT_REQUEST_MS
    return await cluster.client.perform(EDIT_SOURCE, Json, step.name, body=body, timeout_ms=timeout_ms)


async def _delete_variant(cluster: Cluster, step: Step) -> object:
    """Without `before`, the variant is deleted only if it has nothing left."""
    fingerprint = await cluster.client.fingerprint("records", step.name)
    if not (await cluster.zones.show(step.name)).get("exists"):  # It has gone with its last delegation.
        return None
    layer = to_layer(await cluster.source(step.name))
    if step.before is None and (layer.rrsets or layer.is_automatic):
        return None
    _require(_has_records(layer, step.before or {}))
    with if_unchanged(fingerprint):
        return await cluster.zones.delete(step.name)


def resumes_signing(cluster: Cluster, step: Step) -> bool:
    """Return True if the step signs a zone that is created again, with the keys that it had."""
    return step.kind == "signing" and step.before is None and cluster.has_deleted_keys(step.name)


async def _change_signing(cluster: Cluster, step: Step) -> object:
    fingerprint = await cluster.client.fingerprint("signing", step.name)
    _require((await cluster.source(step.name, records=False)).signing == step.before)
    status: Mapping[str, Any]
    with if_unchanged(fingerprint):
        if step.after is None:  # Without `force`, the zone stays signed for as long as validators need that.
            status = await cluster.zones.unsecure(step.name)
        elif resumes_signing(cluster, step):
            body = {"step": "resume", "policy": step.after}
            timeout_ms = limits.DNSSEC_SIGN_MS + limits.CLIENT_REQUEST_MS
            status = await cluster.client.perform(SECURE, Json, step.name, body=body, timeout_ms=timeout_ms)
        else:
            fields = changed_fields(step.before or UNCHANGED, step.after)
            status = await cluster.zones.secure(
                step.name, {name: getattr(step.after, name) for name in fields}
            )
    return {"warnings": [*status["warnings"], *([status["next"]] if status["steps"] else [])]}


async def _change_zone(cluster: Cluster, step: Step) -> object:
    if step.before is None and step.layers:
        return await _import(cluster, step.name, step.after, step.layers[""].rrsets)
    if step.after is not None and step.after.is_own_catalog and not (step.before and step.before.catalog):
        return await cluster.zones.create_catalog(step.name, step.after.settings)
    fingerprint = await cluster.client.fingerprint("records" if step.layers else "zone", step.name)
    zone = await cluster.zone(step.name, records=bool(step.layers))
    _require((zone and zone.config) == step.before)
    if zone is not None and step.layers:
        for view, layer in zone.layers.items():
            _require(_has_records(layer, step.layers.get(view, Layer({})).rrsets))
    with if_unchanged(fingerprint):
        return await _write_zone(cluster, step.name, step.before, step.after)


async def _write_zone(
    cluster: Cluster, name: str, before: ZoneConfig | None, after: ZoneConfig | None
) -> object:
    """A step changes either the primaries, or the consumption of a catalog, or settings."""
    zones = cluster.zones
    if after is None:
        return await zones.delete(name)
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


async def _import(cluster: Cluster, name: str, config: ZoneConfig, rrsets: RRsets) -> object:
    data = "".join(zone_file_lines(name_from_text(name), rrsets)).encode()

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(data), limits.CLIENT_IMPORT_BYTES):
            yield data[start : start + limits.CLIENT_IMPORT_BYTES]

    return await cluster.zones.import_zone(
        name, chunks, replace=False, disabled=not config.enabled, views=config.views
    )
