"""Registered services over HTTP: `/v1/services`, and below it each service and instance.

An instance is registered again by the same PUT. If nothing else has changed, this only renews its lease.

With `Aspen-Owner`, a request leaves instances of other owners alone. It is a header because versions that
know no owners refuse unknown parameters and fields.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec

from aspen import limits
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Pace
from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.server.connection import streaming
from aspen.http.server.request import bad_query
from aspen.http.server.routing import Call, Router
from aspen.http.server.service import Request, StreamSignal
from aspen.identity import format_address
from aspen.kv.watches import WatchHub
from aspen.operations import registry
from aspen.operations import services as declared
from aspen.operations.kv_types import KvEntry
from aspen.operations.registry import ListedInstance, TargetGroup, service_key
from aspen.state.kv import commands
from aspen.state.kv.commands import compare_and_delete, compare_and_swap, is_as_expected
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import LmdbKv, under
from aspen.state.ports import Consistency, Proposer, propose_kv


class ServiceRoutes:
    def __init__(
        self,
        proposer: Proposer,
        reader: LmdbKv,
        leases: LmdbLeases,
        hub: WatchHub,
        monotonic_ms: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        self._proposer = proposer
        self._reader = reader
        self._leases = leases
        self._hub = hub
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._known: dict[bytes, tuple[int, _Answers]] = {}
        """Services that were asked for last: a thousand clients may wait for the same change."""
        self._renewals: dict[bytes, tuple[int, int]] = {}
        """Key of an instance that another owner wants → log index of its last renewal, and since when this
        node has known that. The nodes' clocks may differ, so the time of the renewal itself says nothing."""

    def add_routes(self, router: Router) -> None:
        router.add(
            {declared.LIST: self.list_services, declared.TARGETS: self.targets, declared.DRAIN: self.drain}
        )
        router.add({declared.SHOW: self.show, declared.REGISTER: self.register, declared.REMOVE: self.remove})

    async def list_services(self, call: Call) -> registry.ServiceList:
        await call.fresh(self._proposer)
        revision, found = await self._all()
        summaries = []
        async for [(service, instances)] in Pace().batches(found.items(), 1):
            listed = instances.values()
            tags = sorted({tag for each in listed for tag in each.tags})
            passing = sum(each.passing for each in listed)
            summaries.append(registry.ServiceSummary(service, len(listed), passing, tuple(tags)))
        return registry.ServiceList(revision, tuple(summaries))

    async def targets(self, call: Call) -> list[TargetGroup]:
        await call.fresh(self._proposer)
        groups = []
        async for [(service, instances)] in Pace().batches((await self._all())[1].items(), 1):
            groups += [_target(service, each) for each in instances.values()]
        return groups

    async def _all(self) -> tuple[int, dict[str, dict[str, ListedInstance]]]:
        """The revision, and all instances by service and id."""
        found: dict[str, dict[str, ListedInstance]] = {}
        revision, max_bytes = 0, limits.LEASES * limits.KV_COMMAND_BYTES
        parts = self._reader.slices(under(registry.PREFIX), limits.LEASES, max_bytes)
        async for [part] in Pace().batches(parts, 1):
            revision = part.revision
            registry.add_listed(found, part.entries)
        return revision, found

    async def show(self, call: Call, rest: str) -> dict[str, object]:
        query, prefix = call.query, service_key(rest)
        after, wait_ms = query.get("after"), query.get("wait_ms")
        if wait_ms is not None and after is None:
            raise bad_query("wait_ms needs after, the revision of an earlier answer")
        await call.fresh(self._proposer)
        if after is not None:
            wait_ms = limits.SERVICE_WAIT_MS if wait_ms is None else wait_ms
            await self._changed(call.request, prefix, after, wait_ms)
        revision, answers = self._read(prefix)
        instances = answers.encoded(query.get("passing", False), query.get("tag"))
        return {"service": rest, "revision": revision, "instances": msgspec.Raw(instances)}

    def _read(self, prefix: bytes) -> tuple[int, _Answers]:
        """The instances of a service, and the revision at which they were read."""
        known = self._known.pop(prefix, None)
        if known is None or known[0] != self._reader.revision():
            parts = list(self._reader.slices(under(prefix), limits.SERVICE_KEYS, limits.KV_SCAN_BYTES))
            revision, entries = parts[-1].revision, [entry for part in parts for entry in part.entries]
            if known is None or known[1].entries != entries:
                known = revision, _Answers(entries)
            known = revision, known[1]
        keep_latest(self._known, prefix, known, limits.SERVICE_ANSWERS_KEPT)
        return known

    async def register(
        self, call: Call, instance: tuple[str, str, bytes], body: registry.ServiceBody
    ) -> registry.ServiceRegistered:
        service, name, key = instance
        ttl_ms, owner = call.query["ttl_ms"], _owner_of(call.request)
        fields = msgspec.structs.asdict(registry.checked(body))
        value = msgspec.json.encode(registry.OwnedInstance(**fields, owner=owner))
        lease, revision = await self._renew(key, value, ttl_ms)
        if not lease:
            if self._reader.get(key) is None and self._reader.has_as_many(
                under(service_key(service)), limits.SERVICE_INSTANCES
            ):
                raise KeyValueStoreError.TooMany(f"{service} has {limits.SERVICE_INSTANCES} instances")
            if owner:
                lease, revision = await self._take(key, value, ttl_ms, owner)
            else:
                written, _ = await propose_kv(self._proposer, commands.KvSet(((key, value),), 0, ttl_ms))
                lease, revision = written.lease, written.revision
        drained = self._reader.get(key + registry.DRAINED) is not None
        return registry.ServiceRegistered(service, name, lease, ttl_ms, revision, drained)

    async def _renew(self, key: bytes, value: bytes, ttl_ms: int) -> tuple[int, int]:
        """The lease and revision of an instance that is registered like this; 0 if it isn't."""
        known = self._reader.get(key)
        lease = self._leases.get(known.lease) if known is not None and known.value == value else None
        if lease is None or lease.ttl_ms != ttl_ms:
            return 0, 0
        try:
            renewed, _ = await propose_kv(self._proposer, commands.LeaseKeepAlive((lease.lease,)))
        except KeyValueStoreError.LeaseNotFound:
            return 0, 0  # it has just ended, with the key
        return lease.lease, renewed.revision

    async def _take(self, key: bytes, value: bytes, ttl_ms: int, owner: str) -> tuple[int, int]:
        """Register an instance for an owner; return its lease and revision. Raises `HttpError` 409."""
        while True:
            known, other = await self._newest(key)
            lease = None if known is None or other in ("", owner) else self._leases.get(known.lease)
            if lease is not None and self._is_renewed(key, lease):
                raise HttpError(409, "taken", f"registered by {other}, which renews it")
            granted, _ = await propose_kv(self._proposer, commands.LeaseGrant(ttl_ms))
            unchanged = is_as_expected(key, mod_revision=0 if known is None else known.mod_revision)
            written, _ = await propose_kv(self._proposer, compare_and_swap(unchanged, value, granted.lease))
            if written.succeeded:
                return granted.lease, written.revision

    def _is_renewed(self, key: bytes, lease: KvLease) -> bool:
        """Whether an instance's owner may yet renew it: that takes a third of the time and a check."""
        now_ms = self._monotonic_ms()
        index, since_ms = self._renewals.pop(key, (0, 0))
        since_ms = since_ms if index == lease.renewed_index else now_ms
        keep_latest(self._renewals, key, (lease.renewed_index, since_ms), limits.SERVICE_INSTANCES)
        return now_ms < since_ms + lease.ttl_ms * 3 // 5

    async def _newest(self, key: bytes) -> tuple[KvEntry | None, str]:
        """An instance as it is now, and its owner."""
        await self._proposer.barrier(Consistency.CONSISTENT)
        known = self._reader.get(key)
        found = [] if known is None else registry.read_instances([(key, known.value)])
        return known, found[0][1].owner if found else ""

    async def drain(
        self, call: Call, instance: tuple[str, str, bytes], body: registry.DrainBody
    ) -> registry.ServiceDrained:
        service, name, key = instance
        command: commands.KvPlainCommand = commands.KvDelete((key + registry.DRAINED,))
        if body.drained:
            exists = commands.Compare(key, commands.CompareTarget.VERSION, commands.Comparison.GREATER)
            note = msgspec.json.encode({"by": call.caller.who, "at_ms": self._wall_ms()})
            command = commands.KvTxn((exists,), (commands.TxnPut(key + registry.DRAINED, note),))
        written, _ = await propose_kv(self._proposer, command)
        if not written.changed:
            reason = f"has no instance {name}" if body.drained else f"{name} isn't drained"
            raise HttpError(404, "not_found", f"{service} {reason}")
        return registry.ServiceDrained(service, name, written.revision, body.drained)

    async def remove(self, call: Call, instance: tuple[str, str, bytes]) -> registry.ServiceRemoved:
        service, name, key = instance
        command: commands.KvPlainCommand = commands.KvDelete((key,))
        if owner := _owner_of(call.request):
            known, other = await self._newest(key)
            if known is None or other != owner:
                raise HttpError(404, "not_found", f"{owner} hasn't registered {service} {name}")
            command = compare_and_delete(is_as_expected(key, mod_revision=known.mod_revision))
        written, _ = await propose_kv(self._proposer, command)
        if not written.changed:
            raise HttpError(404, "not_found", f"{service} has no instance {name}")
        return registry.ServiceRemoved(service, name, written.revision)

    async def _changed(self, request: Request, prefix: bytes, after: int, wait_ms: int) -> None:
        """Wait until a key has changed after that revision, for `wait_ms`, or until the client or the server
        ends the request."""
        with self._hub.watch(under(prefix), after) as watch:
            changed, signal = asyncio.ensure_future(watch.next()), StreamSignal()
            try:
                with streaming(request, signal):  # thousands may wait without holding up other requests
                    await signal.wait(changed, wait_ms)
            finally:
                changed.cancel()
                await asyncio.wait({changed})
        if not changed.cancelled():
            with suppress(KeyValueStoreError.Compacted):  # the answer shows the present state
                changed.result()


def instance_of(rest: str) -> tuple[str, str, bytes]:
    """The service and the id in a path, and the key. Raises `HttpError`, `InputError`."""
    service, _, name = rest.partition("/")
    if not name:
        raise HttpError(404, "not_found", "an instance is at /v1/services/<service>/<id>")
    return service, name, service_key(service, name)


def _target(service: str, instance: ListedInstance) -> TargetGroup:
    """The first address of the instance: with more, Prometheus would count it several times."""
    host, _, port = format_address((instance.addresses[0], instance.port)).rpartition(":")
    labels = {
        "service": service,
        "id": instance.id,
        "tags": f",{','.join(instance.tags)},",
        "health": "drained" if instance.drained else "passing" if instance.passing else "failing",
    }
    target = f"{host}:{port}" if instance.port else host
    return TargetGroup((target,), {f"__meta_aspen_{name}": value for name, value in labels.items()})


def _owner_of(request: Request) -> str:
    """Empty if the request has none. Raises `InputError`."""
    owner = request.headers.get(registry.OWNER, "")
    if owner:
        registry.check_label(registry.OWNER, owner)
    return owner


class _Answers:
    """The instances of a service as JSON, made once for all who ask."""

    def __init__(self, entries: list[KvEntry]) -> None:
        self.entries = entries
        self._encoded: dict[tuple[bool, str | None], bytes] = {}

    def encoded(self, passing: bool, tag: str | None) -> bytes:
        """All, or only those that pass, or have a tag."""
        found = self._encoded.get((passing, tag))
        if found is None:
            services: dict[str, dict[str, ListedInstance]] = {}
            registry.add_listed(services, self.entries)
            listed = [
                instance
                for instances in services.values()
                for instance in instances.values()
                if (instance.passing or not passing) and (tag is None or tag in instance.tags)
            ]
            found = msgspec.json.encode(listed)
            if len(self._encoded) < limits.SERVICE_ANSWERS_KEPT:
                self._encoded[passing, tag] = found
        return found
