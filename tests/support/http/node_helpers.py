"""Changes the keys, settings and membership controls of a node behind its HTTP clients."""

from functools import partial
from typing import Any

from aspen.node.node import reload
from aspen.operations.cluster_types import CheckReport, MemberCheck
from aspen.state.kv.commands import KvSet
from tests.support.node_handle import NodeHandle


async def write_keys(handle: NodeHandle, *pairs: tuple[bytes, bytes], **options: int) -> Any:
    """Set keys in one revision, as a client of another member would."""
    return await handle.propose(KvSet(pairs, **options))


async def set_keys(handle: NodeHandle, **pairs: bytes) -> None:
    await write_keys(handle, *((key.encode(), value) for key, value in pairs.items()))


def routed_paths(handle: NodeHandle) -> list[str]:
    """Return the path of each route, up to its first parameter."""
    return [route.path.partition("{")[0] for route in handle.node.http.router.handlers]


def reload_settings(handle: NodeHandle, **settings: Any) -> None:
    reload(handle.node, handle.node.config.replace(**settings))


def abort_reads(handle: NodeHandle) -> None:
    """Abort all read transactions, as happens before a snapshot replaces the store."""
    for give_up in handle.node.consensus.store.before_close:
        give_up()


def record_membership_changes(handle: NodeHandle) -> list[tuple[Any, ...]]:
    """Record membership changes and checks instead of running them. Changes raise `failure` if set."""
    changes = []

    async def note(*args: Any) -> None:
        changes.append(args)
        if handle.failure is not None:
            raise handle.failure

    async def check(*args: int) -> CheckReport:
        changes.append(("check", *args))
        return CheckReport(42, False, (MemberCheck(1, "in_sync", "ab"), MemberCheck(2, "no_hash_yet", None)))

    for name in ("add_learner", "promote", "remove", "change_membership", "transfer_leader"):
        setattr(handle.node.control, name, partial(note, name.replace("_", "-")))
    handle.node.control.bootstrap = partial(note, "init")
    handle.node.check = check
    return changes
