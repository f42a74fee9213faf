"""A TCP proxy between members, which lets a test cut their connections."""

import socket
import threading
from contextlib import suppress
from select import select

from aspen.peers.records import Offer

HOST = "127.0.0.1"


def redirect_tcp_offers(port: int) -> None:
    """Patch a node's process so that its peers dial this port instead of the node's own."""
    new = Offer.new
    Offer.new = lambda _: new(port)


class TcpProxy(threading.Thread):
    """Forwards TCP connections to one port while `is_open` is true, and records the data in `carried`."""

    def __init__(self, to: int = 0) -> None:
        super().__init__(daemon=True)
        self.to = to
        self._listener = socket.create_server((HOST, 0))
        self.port = self._listener.getsockname()[1]
        self.is_open = True
        self.carried = []
        self.onward = []
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._ends: dict[socket.socket, socket.socket] = {}
        self.start()

    def run(self) -> None:
        while not self._ended.is_set():
            for end in select([self._listener, *self._ends], [], [], 0.05)[0]:
                with self._lock:
                    if end is self._listener:
                        self._accept()
                    elif end in self._ends:
                        self._carry(end, self._ends[end])

    def _accept(self) -> None:
        near, _ = self._listener.accept()
        with suppress(OSError):
            if self.is_open:
                self.onward.append(far := socket.create_connection((HOST, self.to), 5))
                self._ends |= {near: far, far: near}
                for end in (near, far):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if near not in self._ends:
            near.close()

    def _carry(self, one: socket.socket, other: socket.socket) -> None:
        with suppress(OSError):
            if data := one.recv(65_536):
                self.carried.append(data)
                other.sendall(data)
                return
        self._ends.pop(one).close()
        self._ends.pop(other).close()

    @property
    def connections(self) -> int:
        return len(self._ends) // 2

    def cut(self) -> int:
        """Shut down all connections and return how many there were."""
        with self._lock:
            for end in self._ends:
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)
            return self.connections

    def close(self) -> None:
        self._ended.set()
        self.join()
        for end in (self._listener, *self._ends):
            end.close()
