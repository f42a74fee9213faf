"""HTTP handlers of the service registry, under `/v1/services`.

Each instance of a service is a key with a lease. A client keeps its instance registered by repeating the same
PUT. If the instance hasn't changed, the PUT only renews the lease.

A request with an `Aspen-Owner` header can't replace or remove an instance that belongs to another owner. With
`Aspen-Standby`, a waiting owner becomes the instance's successor (see `aspen.operations.registry`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.eventual import resolve
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Pace
from aspen.errors import HttpError, InputError, KeyValueStoreError, with_advice
from aspen.http.audit_notes import record_note
from aspen.http.server.exchange import Request
from aspen.http.server.reply import Reply
from aspen.http.server.request import bad_query, unquote_text
from aspen.http.server.routing import Call, PathReaders, Router
from aspen.http.server.service import StreamSignal
from aspen.http.server.stall_guard import StallGuard
from aspen.http.server.streams import streaming
from aspen.identity import format_address
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.kv.managed_keys import ManagedKeys
from aspen.kv.responses import encode_items, encode_with_items
from aspen.kv.watches import WatchHub
from aspen.operations import JSON, registry
from aspen.operations import services as operations
from aspen.operations.checks import CHECK_OWNER
from aspen.operations.kv_types import KvEntry
from aspen.operations.registry import ListedInstance, TargetGroup, service_key
from aspen.state.audit.commands import Note
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.kv import commands
from aspen.state.kv.commands import build_precondition
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import LmdbKv, prefix_range
from aspen.state.ports import Consistency, Proposer, propose_kv

# The HTTP API caches encoded responses for this many services, and for this many filters per service.
_SERVICE_RESPONSE_CACHE_SIZE: Final = 8


class _Registration(NamedTuple):
    """The state of the key of an instance, or of the key of its successor."""

    key: bytes
    entry: KvEntry | None
    owner: str
    """The owner, or "" if the key doesn't exist or has no owner."""

    def unchanged(self) -> commands.Compare:
        """Build the precondition that the key still has this state."""
        return build_precondition(self.key, mod_revision=0 if self.entry is None else self.entry.mod_revision)


class ServiceRoutes:
    def __init__(
        self,
        proposer: Proposer,
        reader: LmdbKv,
        leases: LmdbLeases,
        lease_keeper: LeaseKeeper,
        hub: WatchHub,
        managed: ManagedKeys,
        stall_guard: StallGuard,
        monotonic_ms: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        self._proposer = proposer
        self._reader = reader
        self._leases = leases
        self._lease_keeper = lease_keeper
        self._hub = hub
        self._managed = managed
        self._stall_guard = stall_guard
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._cache: dict[bytes, tuple[int, _CachedInstances]] = {}
        """The revision and cached responses of recently requested services, by key prefix. The cache matters
        because a single change may wake a thousand waiting clients."""
        self._cached_environment: object = None
        self._observed_renewals: dict[bytes, tuple[object, int]] = {}
        """Tracks the instances that another owner tries to take over.

        Each value is a mark of the lease's last renewal, and the local time at which this node first
        saw that renewal. The renewal's own timestamp can't be used, because it is from another node's clock.
        """

    def add_routes(self, router: Router) -> None:
        readers: PathReaders = {operations.SERVICE: unquote_text, operations.INSTANCE: parse_instance_path}
        router.add(
            {
                operations.LIST: self.list_services,
                operations.TARGETS: self.targets,
                operations.DRAIN: self.drain,
            },
            readers,
        )
        router.add(
            {operations.SHOW: self.show, operations.REGISTER: self.register, operations.REMOVE: self.remove},
            readers,
        )

    async def list_services(self, call: Call) -> registry.ServiceList:
        await call.wait_for_consistency(self._proposer)
        revision, services = await read_services(self._reader)
        summaries = []
        # Process one service per batch, so that `Pace` can yield to the event loop between services.
        async for [(service, instances)] in Pace().batches(services.items(), 1):
            summaries.append(registry.summarize(service, instances.values()))
        return registry.ServiceList(revision, tuple(summaries))

    async def targets(self, call: Call) -> list[TargetGroup]:
        await call.wait_for_consistency(self._proposer)
        groups = []
        _, services = await read_services(self._reader)
        async for [(service, instances)] in Pace().batches(services.items(), 1):
            groups += [_prometheus_target(service, instance) for instance in instances.values()]
        return groups

    async def show(self, call: Call, service: str) -> Reply:
        query = call.query
        service = registry.parse_service(service)
        prefix = service_key(service)
        after = query.get("after")
        wait_ms = query.get("wait_ms")
        if wait_ms is not None and after is None:
            raise bad_query("wait_ms requires after, the revision of an earlier response")
        await call.wait_for_consistency(self._proposer)
        if after is not None:
            wait_ms = limits.SERVICE_WAIT_MS if wait_ms is None else wait_ms
            async with self._stall_guard.long_poll(call):
                await self._wait_for_change(call.request, prefix, after, wait_ms)

        def read() -> tuple[bytes, int]:
            revision, cached = self._read_service(prefix)
            instances = cached.encoded(query.get("passing", False), query.get("tag"))
            body = encode_with_items(registry.ServiceInstances(service, revision, instances=()), instances)
            return body, len(body)

        body = await resolve(call.read_within_budget(read))
        return Reply(body=body, headers={"Content-Type": JSON, **call.headers})

    def _read_service(self, prefix: bytes) -> tuple[int, _CachedInstances]:
        """Return the current revision and the instances of a service, from the cache if possible."""
        if self._cached_environment is not self._reader.environment:
            self._cached_environment = self._reader.environment
            self._cache.clear()
        revision, cached = self._cache.pop(prefix, (0, None))
        if cached is None or revision != self._reader.revision():
            chunks = list(
                self._reader.slices(prefix_range(prefix), limits.SERVICE_KEYS, limits.KV_SCAN_BYTES)
            )
            revision = chunks[-1].revision
            entries = [entry for chunk in chunks for entry in chunk.entries]
            if cached is None or cached.entries != entries:
                cached = _CachedInstances(entries)
        keep_latest(self._cache, prefix, (revision, cached), _SERVICE_RESPONSE_CACHE_SIZE)
        return revision, cached

    async def register(
        self, call: Call, instance: tuple[str, str, bytes], body: registry.ServiceBody
    ) -> registry.ServiceRegistered:
        service, instance_id, key = instance
        self._require_unchecked(service, instance_id, key)
        ttl_ms = call.query["ttl_ms"]
        owner = _parse_owner(call.request)
        standby = _parse_standby(call.request, owner)
        fields = msgspec.structs.asdict(registry.validate_instance(body))
        value = msgspec.json.encode(registry.OwnedInstance(**fields, owner=owner))
        lease, revision = await self._renew(key, value, ttl_ms)
        if not lease:  # There was no identical registration to renew.
            is_new = self._reader.get(key) is None
            if is_new:
                await self._require_room(service)
            if owner:
                lease, revision = await self._register_for_owner(key, value, ttl_ms, owner, standby=standby)
            else:
                command = commands.KvSet(((key, value),), ttl_ms=ttl_ms)
                written, _ = await propose_kv(self._proposer, command)
                lease = written.lease
                revision = written.revision
            if is_new and self._managed.has_primaries(service):  # A concurrent check waits for this.
                await propose_kv(self._proposer, commands.KvDelete((key,)))
                raise _has_primaries(service)
        drained = self._reader.get(key + registry.DRAINED) is not None
        return registry.ServiceRegistered(service, instance_id, lease, ttl_ms, revision, drained)

    def _require_unchecked(self, service: str, instance_id: str, key: bytes) -> None:
        if self._managed.manages(key):
            reason = with_advice(
                f"{instance_id} is a checked address of {service}", ": change it with `aspen service check`"
            )
            raise HttpError(409, "checked", reason)

    async def _require_room(self, service: str) -> None:
        """Raise an error unless a service can take another instance."""
        await self._proposer.barrier(Consistency.CONSISTENT)
        if self._managed.has_primaries(service):
            raise _has_primaries(service)
        if self._is_full(service):
            reason = f"{service} already has the maximum of {limits.SERVICE_INSTANCES} instances"
            raise KeyValueStoreError.TooMany(reason)

    def _is_full(self, service: str) -> bool:
        """Return True if a service has the maximum number of instances."""
        prefix = service_key(service)
        if not self._reader.has_at_least(prefix_range(prefix), limits.SERVICE_INSTANCES):
            return False
        _, cached = self._read_service(prefix)
        # Drain markers and successors have a further segment in their keys, and don't count.
        instance_count = sum(b"/" not in entry.key.removeprefix(prefix) for entry in cached.entries)
        return instance_count >= limits.SERVICE_INSTANCES

    async def _renew(self, key: bytes, value: bytes, ttl_ms: int) -> tuple[int, int]:
        """Renew an instance that is already registered with the same value and TTL.

        Return its lease ID and the revision, or (0, 0) if there is no such instance.
        """
        entry = self._reader.get(key)
        lease = self._leases.get(entry.lease) if entry is not None and entry.value == value else None
        if lease is None or lease.ttl_ms != ttl_ms:
            return 0, 0
        try:
            renewed = await self._lease_keeper.renew(lease.lease)
        except KeyValueStoreError.LeaseNotFound:
            return 0, 0  # The lease has just expired, which deleted the key.
        # The renewal has brought the replica up to date, which may reveal that the key was replaced.
        if self._reader.get(key) != entry:
            return 0, 0
        return lease.lease, renewed.revision

    async def _register_for_owner(
        self, key: bytes, value: bytes, ttl_ms: int, owner: str, *, standby: bool
    ) -> tuple[int, int]:
        """Register an instance for `owner`, and return its lease ID and the revision.

        Raises `HttpError` 409 if another owner is still renewing the instance. With `standby`, `owner` is
        first made the instance's successor, unless it already has one.
        """
        while True:
            current, successor = await self._read_registrations(key)
            unchanged = (current.unchanged(), successor.unchanged())
            if await self._is_taken(current, owner):
                may_succeed = standby and not await self._is_taken(successor, owner)
                if may_succeed and not await self._put_successor(successor.key, value, ttl_ms, unchanged):
                    continue
                raise HttpError(
                    409, "taken", f"the instance is registered by {current.owner}, which is still renewing it"
                )
            granted, _ = await propose_kv(self._proposer, commands.LeaseGrant(ttl_ms))
            changes: list[commands.TxnOp] = [commands.TxnPut(key, value, granted.lease)]
            if successor.owner == owner:
                changes.append(commands.TxnDelete(successor.key))
            written, _ = await propose_kv(self._proposer, commands.KvTxn(unchanged, tuple(changes)))
            if written.succeeded:
                return granted.lease, written.revision

    async def _put_successor(
        self, key: bytes, value: bytes, ttl_ms: int, unchanged: tuple[commands.Compare, ...]
    ) -> bool:
        """Store or renew a successor's registration. Return False if a precondition has failed."""
        lease, _ = await self._renew(key, value, ttl_ms)
        if lease:
            return True
        granted, _ = await propose_kv(self._proposer, commands.LeaseGrant(ttl_ms))
        put = commands.TxnPut(key, value, granted.lease)
        written, _ = await propose_kv(self._proposer, commands.KvTxn(unchanged, (put,)))
        return bool(written.succeeded)

    async def _is_taken(self, registration: _Registration, owner: str) -> bool:
        """Return True if a registration belongs to somebody other than `owner`, who is still renewing it."""
        if registration.entry is None or registration.owner in ("", owner):
            return False
        await self._lease_keeper.catch_up()
        lease = self._leases.get(registration.entry.lease)
        return lease is not None and self._is_owner_alive(registration.key, lease)

    def _is_owner_alive(self, key: bytes, lease: KvLease) -> bool:
        """Return True if the instance's owner seems to be still renewing its lease."""
        now_ms = self._monotonic_ms()
        mark = self._lease_keeper.renewal_mark(lease)
        previous_mark, since_ms = self._observed_renewals.pop(key, (None, 0))
        if mark != previous_mark:
            since_ms = now_ms
        keep_latest(self._observed_renewals, key, (mark, since_ms), limits.SERVICE_INSTANCES)
        return now_ms < since_ms + silence_limit_ms(lease)

    async def _read_registrations(self, key: bytes) -> tuple[_Registration, _Registration]:
        """Return the registrations of an instance and of its successor, using a linearizable read."""
        await self._proposer.barrier(Consistency.CONSISTENT)
        # Read the successor first, so that it isn't missed if it takes over between the two reads.
        successor = self._read_registration(key + registry.SUCCESSOR)
        return self._read_registration(key), successor

    def _read_registration(self, key: bytes) -> _Registration:
        entry = self._reader.get(key)
        instance = None if entry is None else registry.decode_instance(entry.value)
        return _Registration(key, entry, "" if instance is None else instance.owner)

    async def drain(
        self, call: Call, instance: tuple[str, str, bytes], body: registry.DrainBody
    ) -> registry.ServiceDrained:
        """Mark an instance as drained, or remove that mark.

        The mark is stored under a separate key: the instance's key with the suffix `DRAINED`.
        """
        service, instance_id, key = instance
        if has_taken_effect():
            return registry.ServiceDrained(service, instance_id, self._reader.revision(), body.drained)
        command: commands.KvPlainCommand = commands.KvDelete((key + registry.DRAINED,))
        if body.drained:
            exists = commands.Compare(
                key, commands.CompareTarget.VERSION, commands.Comparison.GREATER, number=0
            )
            note = msgspec.json.encode({"by": call.caller.author_name, "at_ms": self._wall_ms()})
            mark = commands.TxnPut(key + registry.DRAINED, note)
            command = commands.KvTxn(compares=(exists,), success=(mark,))
        written, _ = await propose_kv(self._proposer, command)
        if not written.changed:
            reason = f"has no instance {instance_id}" if body.drained else f"{instance_id} isn't drained"
            raise HttpError(404, "not_found", f"{service} {reason}")
        action = "drained" if body.drained else "undrained"
        await record_note(self._proposer, Note("instance", action, f"{service}/{instance_id}"))
        return registry.ServiceDrained(service, instance_id, written.revision, body.drained)

    async def remove(self, call: Call, instance: tuple[str, str, bytes]) -> registry.ServiceRemoved:
        service, instance_id, key = instance
        self._require_unchecked(service, instance_id, key)
        if owner := _parse_owner(call.request):
            revision = await self._remove_for_owner(key, owner)
            if revision is None:
                raise HttpError(404, "not_found", f"{owner} hasn't registered {service} {instance_id}")
            return registry.ServiceRemoved(service, instance_id, revision)
        written, _ = await propose_kv(self._proposer, commands.KvDelete((key,)))
        if not written.changed:
            raise HttpError(404, "not_found", f"{service} has no instance {instance_id}")
        return registry.ServiceRemoved(service, instance_id, written.revision)

    async def _remove_for_owner(self, key: bytes, owner: str) -> int | None:
        """Remove the registration of `owner` and return the revision, or None if it has no registration.

        If `owner` has the instance and a successor is waiting, the successor takes its place atomically.
        """
        while True:
            current, successor = await self._read_registrations(key)
            changes: tuple[commands.TxnOp, ...]
            if current.owner == owner and successor.entry is not None and successor.owner not in ("", owner):
                promotion = commands.TxnPut(key, successor.entry.value, successor.entry.lease)
                changes = (promotion, commands.TxnDelete(successor.key))
            else:
                changes = tuple(
                    commands.TxnDelete(own.key) for own in (current, successor) if own.owner == owner
                )
            if not changes:
                return None
            unchanged = (current.unchanged(), successor.unchanged())
            written, _ = await propose_kv(self._proposer, commands.KvTxn(unchanged, changes))
            if written.succeeded:
                return int(written.revision)

    async def _wait_for_change(self, request: Request, prefix: bytes, after: int, wait_ms: int) -> None:
        """Wait until a key under `prefix` has changed after revision `after`.

        The wait also ends after `wait_ms`, or when the client or the server closes the request.
        """
        with self._hub.watch(prefix_range(prefix), after, keys_only=True) as watch:
            changed = asyncio.ensure_future(self._hub.wait_for_change(watch))
            signal = StreamSignal()
            try:
                # Count this long poll as a stream instead of as an ordinary request. Thousands of clients can
                # then wait without using up the limit on concurrent requests.
                with streaming(request, signal):
                    await signal.wait(changed, wait_ms)
            finally:
                changed.cancel()
                await asyncio.wait({changed})
        if not changed.cancelled():
            # Compaction doesn't matter here, because the response contains the current state.
            with suppress(KeyValueStoreError.Compacted):
                changed.result()


def _has_primaries(service: str) -> HttpError:
    reason = with_advice(
        f"{service} has health-checked addresses, whose names would publish the instance: "
        "choose another service name",
        f", or run `aspen service uncheck {service}`",
    )
    return HttpError(409, "checked", reason)


def parse_instance_path(path: str) -> tuple[str, str, bytes]:
    """Parse `<service>/<id>` into the service name, instance ID and key. Raises `HttpError`, `InputError`."""
    service, _, instance_id = map(unquote_text, path.partition("/"))
    if not instance_id:
        raise HttpError(404, "not_found", "the path of an instance is /v1/services/<service>/<id>")
    key = service_key(service, instance_id)
    return service.lower(), instance_id.lower(), key


def _prometheus_target(service: str, instance: ListedInstance) -> TargetGroup:
    """Build the Prometheus target for an instance.

    Only the first address is included, because Prometheus would count each address as a separate instance.
    """
    host, _, port = format_address((instance.addresses[0], instance.port)).rpartition(":")
    if instance.drained:
        health = "drained"
    elif instance.passing:
        health = "passing"
    else:
        health = "failing"
    labels = {
        "service": service,
        "id": instance.id,
        "tags": f",{','.join(instance.tags)},",
        "health": health,
    }
    target = f"{host}:{port}" if instance.port else host
    return TargetGroup((target,), {f"__meta_aspen_{name}": value for name, value in labels.items()})


def _parse_standby(request: Request, owner: str) -> bool:
    """Return the value of the `Aspen-Standby` header. Raises `InputError` if it is invalid."""
    text = request.headers.get(registry.STANDBY, "false")
    if text not in ("true", "false"):
        raise InputError(f"the header {registry.STANDBY} must be true or false")
    if text == "true" and not owner:
        raise InputError(f"the header {registry.STANDBY} requires the header {registry.OWNER}")
    return text == "true"


def _parse_owner(request: Request) -> str:
    """Return the `Aspen-Owner` header, or "" if it is absent. Raises `InputError` if it is invalid."""
    owner = request.headers.get(registry.OWNER, "")
    if owner and not registry.is_label(owner):
        raise InputError(f"{registry.OWNER} {owner[:100]!r}: use a-z, 0-9 and - (1 to 63 characters)")
    if owner == CHECK_OWNER:
        raise InputError(f"the owner {CHECK_OWNER} is reserved for health-checked addresses")
    return owner


class _CachedInstances:
    """The instances of one service, with a cache of their JSON encoding for each filter."""

    def __init__(self, entries: list[KvEntry]) -> None:
        self.entries = entries
        self._encoded: dict[tuple[bool, str | None], bytes] = {}

    def encoded(self, only_passing: bool, tag: str | None) -> bytes:
        """Return the instances as JSON, optionally only those that are in DNS or have `tag`."""
        encoded = self._encoded.get((only_passing, tag))
        if encoded is None:
            services: dict[str, dict[str, ListedInstance]] = {}
            registry.collect_instances(services, self.entries)
            listed = [
                instance
                for instances in services.values()
                for instance in instances.values()
                if (instance.passing or not only_passing)
                and (tag is None or tag.lower() in map(str.lower, instance.tags))
            ]
            encoded = encode_items(listed)
            if len(self._encoded) < _SERVICE_RESPONSE_CACHE_SIZE:
                self._encoded[only_passing, tag] = encoded
        return encoded


async def read_services(
    reader: LmdbKv, prefix: bytes = registry.PREFIX
) -> tuple[int, dict[str, dict[str, ListedInstance]]]:
    """Return the current revision and the instances under a prefix, by service name and instance ID."""
    services: dict[str, dict[str, ListedInstance]] = {}
    revision = 0
    # Every instance either has a lease or is a checked address, which limits their number.
    max_keys = limits.LEASES + limits.CHECK_ADDRESSES
    max_bytes = max_keys * limits.KV_COMMAND_BYTES
    chunks = reader.slices(prefix_range(prefix), max_keys, max_bytes)
    async for [chunk] in Pace().batches(chunks, 1):
        revision = chunk.revision
        registry.collect_instances(services, chunk.entries)
    return revision, services


def silence_limit_ms(lease: KvLease) -> int:
    """Return how long an instance's owner may go without a renewal before it counts as dead.

    A live owner renews after a third of the TTL, plus the time that its health check takes.
    """
    return lease.ttl_ms * 3 // 5
