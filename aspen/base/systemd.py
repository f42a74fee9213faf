"""The protocol between systemd and its services: sd_notify(3) and sd_listen_fds(3).

systemd passes environment variables: the sockets that it has opened for this process (LISTEN_FDS, from
descriptor 3 on, and their names in LISTEN_FDNAMES), the address for reports (NOTIFY_SOCKET), and the interval
of the watchdog (WATCHDOG_USEC). The service reports by datagrams with `NAME=value` lines. The variables are
removed from the environment, because they aren't meant for child processes. Without them, this module does
nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, MutableMapping
from contextlib import suppress
from typing import Final

from aspen.errors import ConfigError

FIRST_DESCRIPTOR: Final = 3
SOCKET_NAMES: Final = ("dns", "http", "admin", "https", "dot", "doq")
"""The values of FileDescriptorName=: each names a listener. `dns` is both UDP and TCP."""
_STREAMS: Final = frozenset(SOCKET_NAMES) - {"doq"}
_DATAGRAMS: Final = frozenset({"dns", "doq"})
_US: Final = 1_000


def handed_over(environment: Mapping[str, str], pid: int) -> list[tuple[int, str]]:
    """The descriptors that the environment lists for process `pid`, with their names. Raises `ConfigError` if
    it is inconsistent."""
    if not environment.get("LISTEN_FDS") or environment.get("LISTEN_PID") != str(pid):
        return []  # nothing, or meant for a parent of this process
    text = environment["LISTEN_FDS"]
    if not text.isdecimal():
        raise ConfigError(f"LISTEN_FDS is {text!r}, not a number")
    names = environment.get("LISTEN_FDNAMES", "").split(":")
    count = int(text)
    if len(names) != count:
        raise ConfigError(f"systemd passed {count} sockets, but {len(names)} names")
    return [(FIRST_DESCRIPTOR + at, name) for at, name in enumerate(names)]


class GivenSockets:
    """Sockets that systemd has opened for this node, by listener. A listener that takes one must close it."""

    def __init__(self, sockets: Iterable[tuple[str, socket.socket]] = ()) -> None:
        """Raises `ConfigError` for a socket that no listener can use."""
        self._streams: dict[str, socket.socket] = {}
        self._datagrams: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self._taken: set[str] = set()
        for name, sock in sockets:
            stream = sock.type == socket.SOCK_STREAM
            if sock.family not in (socket.AF_INET, socket.AF_INET6) or name not in SOCKET_NAMES:
                raise ConfigError(
                    f"systemd passed a socket named {name!r}; known names (FileDescriptorName=) of "
                    f"Internet sockets are {', '.join(SOCKET_NAMES)}"
                )
            if name not in (_STREAMS if stream else _DATAGRAMS):
                raise ConfigError(f"the socket for {name!r} is of the wrong kind: {_kind(stream)}")
            if stream and self._streams.setdefault(name, sock) is not sock:
                raise ConfigError(
                    f"systemd passed two {_kind(stream)} sockets for {name!r}: name one address, or all"
                )
            if not stream:
                self._datagrams[name].append(sock)
        if ("dns" in self._streams) != ("dns" in self._datagrams):
            raise ConfigError(
                "systemd passed only one of UDP and TCP for DNS, which needs both (RFC 7766 §5)"
            )

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str], pid: int) -> GivenSockets:
        """Take the passed sockets, so that child processes don't inherit them. Raises `ConfigError`."""
        handed = handed_over(environment, pid)
        for name in ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"):
            environment.pop(name, None)
        sockets = []
        for descriptor, name in handed:
            os.set_inheritable(descriptor, False)
            try:
                sockets.append((name, socket.socket(fileno=descriptor)))
            except OSError as error:
                raise ConfigError(
                    f"the descriptor that systemd passed as {name!r} is no socket: {error}"
                ) from None
        return cls(sockets)

    def stream(self, name: str) -> socket.socket | None:
        self._taken.add(name)
        return self._streams.get(name)

    def datagram(self, name: str) -> list[socket.socket]:
        """There are several if they share the port (ReusePort=)."""
        self._taken.add(name)
        return list(self._datagrams.get(name, ()))

    def count(self, name: str) -> int:
        """The number of sockets that `datagram` returns."""
        return len(self._datagrams.get(name, ()))

    def address(self, name: str) -> tuple[str, int] | None:
        """The address of a stream socket, which overrides the configuration."""
        sock = self._streams.get(name)
        if sock is None:
            return None
        host, port = sock.getsockname()[:2]
        return str(host), int(port)

    def check_all_taken(self) -> None:
        """Raises `ConfigError` if no listener has taken a socket: its clients would wait for ever."""
        left = sorted({*self._streams, *self._datagrams} - self._taken)
        if left:
            raise ConfigError(
                f"systemd passed a socket for {', '.join(left)}, which this node's settings don't enable"
            )


NO_SOCKETS: Final = GivenSockets()


def _kind(stream: bool) -> str:
    return "stream (TCP)" if stream else "datagram (UDP)"


def watchdog_ms(environment: Mapping[str, str], pid: int) -> int | None:
    """The maximum time between two calls of `Manager.alive`; None if there is no watchdog."""
    text = environment.get("WATCHDOG_USEC", "")
    if not text.isdecimal() or not int(text) or environment.get("WATCHDOG_PID", str(pid)) != str(pid):
        return None
    return max(1, int(text) // _US)


class Manager:
    """Reports to the service manager that has started this process, if there is one."""

    def __init__(self, address: str = "", watchdog_ms: int | None = None) -> None:
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self.watchdog_ms = watchdog_ms
        self._status = ""

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str], pid: int) -> Manager:
        limit_ms = watchdog_ms(environment, pid)
        for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
            environment.pop(name, None)
        return cls(environment.pop("NOTIFY_SOCKET", ""), limit_ms)

    @property
    def listens(self) -> bool:
        return bool(self._address)

    def ready(self) -> None:
        self._tell("READY=1")

    def alive(self) -> None:
        self._tell("WATCHDOG=1")

    def status(self, text: str) -> None:
        """One line for `systemctl status`. It is sent if it has changed."""
        if text != self._status:
            self._status = text
            self._tell("STATUS=" + text.replace("\n", " "))

    def reloading(self) -> None:
        """Call `ready` when the configuration is reloaded."""
        self._tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1_000}")

    def stopping(self) -> None:
        self._tell("STOPPING=1")

    def extend(self, milliseconds: int) -> None:
        """Request more time to start or stop."""
        self._tell(f"EXTEND_TIMEOUT_USEC={milliseconds * _US}")

    def _tell(self, lines: str) -> None:
        if not self._address:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            with suppress(OSError):  # the watchdog notices if the manager receives nothing
                sock.sendto(lines.encode(), self._address)
