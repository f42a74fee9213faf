"""Runs a node's ALIAS tasks step by step, with a clock that the test sets."""

from aspen.node.node import Node
from aspen.zones.aliases.updater import AliasReporter, AliasUpdater
from aspen.zones.aliases.watch import AliasWatch


class AliasTasks:
    def __init__(self, node: Node) -> None:
        self.term: int | None = 1
        """The term that the tasks see. Raising it imitates an election, and None imitates a follower."""
        self.now_ms = 0
        self._node = node
        aliases = node.aliases.reader
        self.watch = AliasWatch(
            aliases,
            node.zones,
            node.aliases.change_counters,
            lambda: self.term,
            node.member_configs,
            lambda: self.now_ms,
        )
        aliases.watch = self.watch
        self.updater = AliasUpdater(aliases, self.watch, node.zone_changes.commit)
        self._reporter = AliasReporter(aliases, self.watch)

    async def compare(self, at_s: float) -> None:
        self.now_ms = int(1_000 * at_s)
        await self.watch.refresh(int(self._node.now_s()))
        if self.watch.lookups is not None:
            await self.watch.lookups.wait()
        await self.watch.refresh(int(self._node.now_s()))
        assert not self.watch.comparisons.due

    async def run(self, at_s: float, *, compares_result: bool = True) -> None:
        await self.compare(at_s)
        await self.updater.run(0, 0)
        await self.updater.writes.wait()
        if compares_result:
            await self.compare(at_s)
        await self._reporter.run(0, 0)
