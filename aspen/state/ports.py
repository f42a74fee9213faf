"""The Protocol through which request handlers (HTTP, DNS update, …) change the replicated state.

A handler writes with a `Proposer` and reads the local replica. It doesn't know Raft or the network.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol

from aspen.errors import InvariantViolation, KeyValueStoreError, NotReady
from aspen.state.commands import Command, Result
from aspen.state.kv.commands import KvOnce, KvPlainCommand, KvRefused, KvReplayed
from aspen.state.settings import SettingCommand, SettingResult


class Consistency(StrEnum):
    """How fresh a read must be (docs/explanation/consistency.md)."""

    STALE = "stale"
    """The local replica as it is: fastest, works in a minority."""
    CONSISTENT = "consistent"
    """Linearizable: a ReadIndex barrier, then the local replica."""
    LEADER = "leader"
    """Linearizable and only on the leader, under its lease; `NotLeader` elsewhere."""


@dataclass(frozen=True, slots=True)
class Freshness:
    """How old an answer from the local replica may be."""

    applied_index: int
    leader_id: int
    """Node id of the leader known here; 0 when none is."""
    last_contact_ms: int
    """Milliseconds since this node heard from a leader: 0 on the leader, -1 if it never did."""
    has_data: bool = True
    """False until this node has caught up with its cluster for the first time."""


class Proposer(Protocol):
    """Writes, and waits until a local read is fresh enough."""

    async def propose(self, command: Command) -> Result:
        """Replicate `command` and wait until this node has applied it.

        | outcome | was it written? | what to do |
        |---|---|---|
        | a result | yes: on a majority of disks, and reads on this node see it | |
        | `CommandError`, `KeyValueStoreError` | no: the command is invalid or breaks a limit | correct it |
        | `NoLeader`, `Overloaded`, `NoRoom` | no: it was not proposed | repeat it, perhaps on another node |
        | `LevelTooLow` | no: a member's version can't apply it | upgrade that member |
        | `OutcomeUnknown` | perhaps, or it still may be | read before repeating, or use an idempotency key |

        Cancelling the call doesn't take the command back.
        """
        ...

    async def barrier(self, consistency: Consistency) -> None:
        """Return once a read of the local replica satisfies `consistency`.

        Raises `NoLeader`, `NotLeader`, `NotReady` or `Overloaded`.
        """
        ...

    def freshness(self) -> Freshness: ...


def require_data(proposer: Proposer) -> None:
    """Call this before reading the replica without a barrier. Raises `NotReady` if the replica is still
    incomplete, because "not found" could then be wrong."""
    if not proposer.freshness().has_data:
        raise NotReady("this node has not received the cluster's data yet; try another node")


async def propose_kv(
    proposer: Proposer, command: KvPlainCommand, request_id: bytes | None = None
) -> tuple[Any, bool]:
    """The command's result, and whether it is that of an earlier request with the same id. Raises a kind of
    `KeyValueStoreError` for a command that was refused, else as `Proposer.propose`."""
    result = await proposer.propose(command if request_id is None else KvOnce(request_id, command))
    replayed = isinstance(result, KvReplayed)
    if isinstance(result, KvReplayed):
        result = result.result
    if isinstance(result, KvRefused):
        raise KeyValueStoreError.of(result.code, result.reason, result.revision)
    return result, replayed


async def propose_setting(proposer: Proposer, command: SettingCommand) -> bool:
    """Whether the command changed a setting. Raises as `Proposer.propose`."""
    result = await proposer.propose(command)
    if not isinstance(result, SettingResult):
        raise InvariantViolation("a command of settings was answered as if it were another")
    return result.changed


Cutoff = Callable[[int], int]
"""Given a lifetime, returns the timestamp before which data has expired (`ClusterClock.expiry_cutoff_ms`)."""
