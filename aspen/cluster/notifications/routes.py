"""The `/v1/notifications` routes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aspen.base import limits
from aspen.cluster.notifications.core.messages import compose_test
from aspen.cluster.notifications.destinations import Destinations, StoredDestination
from aspen.errors import HttpError, Overloaded
from aspen.http.server.routing import Call, Router
from aspen.operations import notifications
from aspen.operations.notifications import Destination, DestinationList, DestinationRemoved, NewDestination
from aspen.state.ports import Consistency


class NotificationRoutes:
    def __init__(self, destinations: Destinations, own_name: Callable[[], str]) -> None:
        self._destinations = destinations
        self._proposer = destinations.proposer
        self._own_name = own_name

    def add_routes(self, router: Router) -> None:
        router.add(
            {
                notifications.DESTINATIONS: self.show_all,
                notifications.ADD_DESTINATION: self.add,
                notifications.REMOVE_DESTINATION: self.remove,
                notifications.TEST_DESTINATION: self.test,
            },
            {notifications.DESTINATION_NAME: notifications.check_name},
        )

    async def show_all(self, call: Call) -> DestinationList:
        await call.wait_for_consistency(self._proposer)
        return DestinationList([self._describe(*each) for each in self._destinations.all().items()])

    async def add(self, call: Call, body: NewDestination) -> Destination:
        name = body.name and notifications.check_name(body.name)
        url = body.url.strip()
        service = await _in_time(self._destinations.find_service(url))
        return self._describe(*await self._destinations.add(url, service, name))

    async def remove(self, call: Call, name: str) -> DestinationRemoved:
        if not await self._destinations.remove(name):
            raise _not_found(name)
        return DestinationRemoved(name)

    async def test(self, call: Call, name: str) -> Destination:
        await self._proposer.barrier(Consistency.CONSISTENT)
        destination = self._destinations.all().get(name)
        if destination is None:
            raise _not_found(name)
        failure = await _in_time(self._destinations.send(name, destination, compose_test(self._own_name())))
        await self._destinations.record_test(destination, failure)
        return Destination(name, destination.service, failure.reason if failure else None)

    def _describe(self, name: str, destination: StoredDestination) -> Destination:
        return Destination(name, destination.service, self._destinations.failure(name, destination))


async def _in_time[T](work: Awaitable[T]) -> T:
    try:
        return await asyncio.wait_for(work, limits.NOTIFICATION_REQUEST_MS / 1_000)
    except TimeoutError:
        raise Overloaded("this node is busy with other notifications: try again") from None


def _not_found(name: str) -> HttpError:
    return HttpError(404, "not_found", f"there is no destination {name}")
