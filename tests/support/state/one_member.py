"""A cluster of one member without consensus."""

from typing import Any

from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Freshness
from aspen.state.store.memory import MemoryStore
from aspen.state.zones.reader import LmdbZones


class OneMember:
    """A `Proposer` that applies commands directly. Its clock advances only when the test moves it."""

    def __init__(self, store: Any = None) -> None:
        self.store = MemoryStore() if store is None else store
        self.machine = Machine(self.store)
        self.zones = LmdbZones(self.store)
        self.index = 0
        self.time_ms = 1_000_000
        self.dns_changed: object = False

    def apply(self, *commands: Command) -> Any:
        """Apply the commands in one transaction, and return the last result."""
        result: Result | None = None
        with self.store.write() as txn:
            self.machine.begin(txn)
            for command in commands:
                self.index += 1
                result = self.machine.apply(txn, self.index, self.time_ms, encode_command(command))
            self.dns_changed = self.machine.end(txn)
        return result

    async def propose(self, command: Command) -> Any:
        validate_command(command)
        return self.apply(command)

    async def barrier(self, consistency: Consistency) -> None:
        pass

    def freshness(self) -> Freshness:
        return Freshness(self.index, 1, 0)
