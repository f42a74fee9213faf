"""Keeps scoped tokens from writing the keys of health-checked addresses, whatever their key prefixes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from aspen.errors import HttpError
from aspen.http.server.routing import Caller
from aspen.operations import registry
from aspen.operations.checks import CHECK_OWNER
from aspen.state.kv import commands
from aspen.state.kv.reader import KvRange


class ManagedKeys(Protocol):
    """The keys that the cluster writes itself. `services.checks.store.CheckStore` has the methods."""

    def manages(self, key: bytes) -> bool: ...

    def has_primaries(self, service: str) -> bool: ...

    def manages_any(self, keys: KvRange) -> bool: ...

    def managed_leases(self) -> set[int]: ...


def require_unmanaged(caller: Caller, managed: ManagedKeys, command: commands.KvPlainCommand) -> None:
    """Raise `HttpError` 403 if a scoped token's command would change a managed key, or prolong its life."""
    if caller.is_scoped and _touches(managed, command):
        reason = f"the {caller.author_name} may not change the keys of health-checked addresses"
        raise HttpError(403, "no_right", reason)


def _touches(managed: ManagedKeys, command: commands.KvPlainCommand | commands.TxnOp) -> bool:
    match command:
        case commands.KvSet():
            if command.lease and _has_managed_lease(managed, [command]):
                return True
            return any(_is_managed_put(managed, key, value) for key, value in command.pairs)
        case commands.KvTxn():
            ops = command.success + command.failure
            return _has_managed_lease(managed, ops) or any(_touches(managed, op) for op in ops)
        case commands.TxnPut():
            return _is_managed_put(managed, command.key, command.value)
        case commands.TxnDelete() | commands.KvIncrement():
            return managed.manages(command.key)
        case commands.KvDelete():
            return any(map(managed.manages, command.keys))
        case commands.KvDeleteRange():
            return managed.manages_any(KvRange(command.start, command.end))
        case commands.LeaseKeepAlive():
            return not managed.managed_leases().isdisjoint(command.leases)
        case commands.LeaseRevoke():
            return command.lease in managed.managed_leases()
    return False


def _is_managed_put(managed: ManagedKeys, key: bytes, value: bytes) -> bool:
    return managed.manages(key) or _joins_checked(managed, key, value)


def _has_managed_lease(managed: ManagedKeys, writes: Iterable[commands.KvSet | commands.TxnOp]) -> bool:
    """Return True if a write attaches a key to a ballot's lease.

    If that key were an instance, registering it again would keep the verdicts of a dead voter alive.
    """
    leases = {write.lease for write in writes if isinstance(write, commands.KvSet | commands.TxnPut)} - {0}
    return bool(leases) and not leases.isdisjoint(managed.managed_leases())


def _joins_checked(managed: ManagedKeys, key: bytes, value: bytes) -> bool:
    """Return True if a key would be an instance that is served beside checked addresses, or poses as one."""
    instance = registry.decode_instance(value) if key.startswith(registry.PREFIX) else None
    if instance is None:
        return False
    service = key.removeprefix(registry.PREFIX).partition(b"/")[0].decode("latin-1")
    return instance.owner == CHECK_OWNER or (registry.is_service(service) and managed.has_primaries(service))
