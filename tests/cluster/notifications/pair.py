"""Two voters in this process, one of which has a problem whenever the test wants."""

from contextlib import asynccontextmanager

from aspen.client import NodeClient
from aspen.cluster.health import codes
from aspen.cluster.health.report import Observation
from aspen.node import bootstrap_node
from aspen.node.base import Part
from tests.support.real_node import COOKIE, config_of, real_node, settled, url_of
from tests.support.waiting import eventually


class Observed(Part):
    is_failing = False
    _polls = 0

    def observe(self):
        self._polls += 1
        return [Observation(codes.SERVICE_DOWN, name="web")] if self.is_failing else []

    async def polls(self, count):
        """Wait until the problems have been gathered that many times."""
        total = self._polls + count
        await eventually(lambda: self._polls >= total)


@asynccontextmanager
async def running_pair(folder):
    async with real_node(folder / "1") as first:
        async with NodeClient(url_of(first)) as client:
            ticket = (await client.json("GET", "/cluster-ticket"))["ticket"]
        config = config_of(folder / "2", node_id=2, cookie=COOKIE, ticket=ticket)
        async with await bootstrap_node(config) as second:
            await settled(first, second)
            await first.control.change_membership([1, 2])
            await settled(first, second)
            observed = Observed(first)
            first.parts.all.append(observed)
            yield first, second, observed
