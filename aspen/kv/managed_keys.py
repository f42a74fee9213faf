"""Keeps scoped tokens from writing the keys of health-checked addresses, whatever their key prefixes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from aspen.errors import HttpError
from aspen.http.server.routing import Caller
from aspen.state.kv import commands
from aspen.state.kv.reader import KvRange


class ManagedKeys(Protocol):
    """The keys that the cluster writes itself. See `aspen.checks.store.CheckStore` for the methods."""

    def manages(self, key: bytes) -> bool: ...

    def manages_any(self, keys: KvRange) -> bool: ...

    def managed_leases(self) -> set[int]: ...


def require_unmanaged(caller: Caller, managed: ManagedKeys, command: commands.KvPlainCommand) -> None:
    """Raise `HttpError` 403 if a scoped token's command would change a managed key, or prolong its life."""
    if caller.is_scoped and _touches(managed, command):
        reason = f"the token {caller.name} may not change the keys of health-checked addresses"
        raise HttpError(403, "no_right", reason)


def _touches(managed: ManagedKeys, command: commands.KvPlainCommand) -> bool:
    keys: Iterable[bytes] = ()
    match command:
        case commands.KvSet():
            keys = (key for key, _ in command.pairs)
        case commands.KvDelete():
            keys = command.keys
        case commands.KvIncrement():
            keys = (command.key,)
        case commands.KvTxn():
            keys = (op.key for op in command.success + command.failure if not isinstance(op, commands.TxnGet))
        case commands.KvDeleteRange():
            return managed.manages_any(KvRange(command.start, command.end))
        case commands.LeaseKeepAlive():
            return not managed.managed_leases().isdisjoint(command.leases)
        case commands.LeaseRevoke():
            return command.lease in managed.managed_leases()
    return any(map(managed.manages, keys))
