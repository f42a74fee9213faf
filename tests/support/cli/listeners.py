"""TCP listeners on loopback addresses, as the servers behind health-checked addresses."""

import socket
from contextlib import closing


class Listeners:
    """Listens on one port of several loopback addresses. Any other address refuses connections to it."""

    def __init__(self, *addresses: str) -> None:
        self._sockets: dict[str, socket.socket] = {}
        self.port = 0
        for address in addresses:
            self.start(address)

    def start(self, address: str) -> None:
        # The kernel completes connections without `accept`, as long as the backlog has room.
        self._sockets[address] = socket.create_server((address, self.port), backlog=4_096)
        self.port = self._sockets[address].getsockname()[1]

    def stop(self, address: str) -> None:
        self._sockets.pop(address).close()

    def close(self) -> None:
        for address in list(self._sockets):
            self.stop(address)


def listening(*addresses: str) -> closing[Listeners]:
    return closing(Listeners(*addresses))
