"""The interface through which request handlers (HTTP, DNS UPDATE and others) change the replicated state.

A handler writes through a `Proposer` and reads from the local replica, without knowing about Raft or the
network.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Any, Final, Protocol

import msgspec

from aspen.errors import NOT_INITIALIZED, InvariantViolation, KeyValueStoreError, NotReady
from aspen.state.commands import Command, Result
from aspen.state.kv.commands import KvOnce, KvPlainCommand, KvRefused, KvReplayed
from aspen.state.settings import SettingCommand, SettingResult

QUARANTINED: Final = (
    "this node's data is damaged; try another node. If none is intact, restore a backup, or run "
    "`aspen cluster accept-damage` to serve the data as it is"
)


class Consistency(StrEnum):
    """The consistency level of a read (docs/explanation/consistency.md)."""

    STALE = "stale"
    """Read the local replica without coordination. This is the fastest level, and works without a quorum."""
    CONSISTENT = "consistent"
    """A linearizable read: pass a ReadIndex barrier, then read the local replica."""
    LEADER = "leader"
    """A linearizable read under the leader's lease. Other nodes raise `NotLeader`."""


class Freshness(msgspec.Struct, frozen=True):
    """Indicates how stale the local replica may be."""

    applied_index: int
    leader_id: int
    """The node ID of the leader, or 0 if none is known."""
    last_contact_ms: int
    """The time since the last message from a leader: 0 on the leader, -1 if there was none."""
    has_data: bool = True
    """False until this node has first caught up with its cluster, and while it is quarantined."""
    is_quarantined: bool = False


class Proposer(Protocol):
    """Proposes commands, and provides barriers for consistent local reads."""

    async def propose(self, command: Command) -> Result:
        """Replicate `command` and wait until this node has applied it.

        | outcome | was it written? | what to do |
        |---|---|---|
        | a result | yes: it is on a majority of disks and visible to reads on this node | |
        | `CommandError`, `KeyValueStoreError` | no: the command is invalid or exceeds a limit | correct it |
        | `NoLeader`, `Overloaded`, `NoRoom` | no, and it never will be | retry, possibly on another node |
        | `LevelTooLow` | no: a member's version is too old | upgrade that member |
        | `OutcomeUnknown` | possibly, now or later | read before retrying, or use an idempotency key |

        Inside `acting_as`, a command that is lost with its leader is proposed to the next one.
        Cancelling the call doesn't withdraw the command.
        """
        ...

    async def barrier(self, consistency: Consistency) -> None:
        """Wait until a read of the local replica satisfies `consistency`.

        Raises `NoLeader`, `NotLeader`, `NotReady` or `Overloaded`.
        """
        ...

    def freshness(self) -> Freshness: ...


def require_data(proposer: Proposer, *, allow_damage: bool = False) -> None:
    """Raise `NotReady` if the replica is still incomplete, because "not found" could then be wrong.

    Call this before reading the replica without a barrier. `allow_damage` is for what an operator needs on a
    quarantined node: authentication, and a backup of the data as it is.
    """
    freshness = proposer.freshness()
    if not freshness.has_data:
        if freshness.is_quarantined:
            if allow_damage:
                return
            raise NotReady(QUARANTINED)
        if not freshness.applied_index and not freshness.leader_id:
            raise NotReady(NOT_INITIALIZED)
        raise NotReady("this node has not received the cluster's data yet; try another node")


async def propose_kv(
    proposer: Proposer, command: KvPlainCommand, request_id: bytes | None = None
) -> tuple[Any, bool]:
    """Propose a key-value command. Return its result, and True if that was replayed for an idempotency key.

    Raises a subclass of `KeyValueStoreError` if the command fails, and the errors of `Proposer.propose`.
    """
    return unwrap_kv(await proposer.propose(command if request_id is None else KvOnce(request_id, command)))


def unwrap_kv(result: object) -> tuple[Any, bool]:
    """Return the plain result of a command, and whether it was replayed. Raises `KeyValueStoreError`."""
    replayed = isinstance(result, KvReplayed)
    if isinstance(result, KvReplayed):
        result = result.result
    if isinstance(result, KvRefused):
        raise KeyValueStoreError.of(result.code, result.reason, result.revision)
    return result, replayed


async def propose_setting(proposer: Proposer, command: SettingCommand) -> bool:
    """Propose a change to a setting, and return True if it changed. Raises as `Proposer.propose` does."""
    result = await proposer.propose(command)
    if not isinstance(result, SettingResult):
        raise InvariantViolation("a setting command returned a result of the wrong type")
    return result.changed


Cutoff = Callable[[int], int]
"""Maps a lifetime in milliseconds to a cutoff time. Data that is older than the cutoff has expired."""
