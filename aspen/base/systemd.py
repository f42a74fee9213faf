"""Integration with systemd: status notifications (sd_notify(3)) and socket activation (sd_listen_fds(3)).

systemd configures both through environment variables:

- LISTEN_FDS is the number of sockets that it has opened for this process, starting at descriptor 3, and
  LISTEN_FDNAMES lists their names.
- NOTIFY_SOCKET is the address to which the service sends datagrams of `NAME=value` lines.
- WATCHDOG_USEC is the watchdog timeout.

The variables are removed from the environment so that child processes do not inherit them. If they are not
set, this module does nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspen.errors import ConfigError

FIRST_DESCRIPTOR: Final = 3
SOCKET_NAMES: Final = ("dns", "http", "admin", "https", "dot", "doq")
"""The valid values of FileDescriptorName=, one for each listener. `dns` covers both UDP and TCP."""
_TCP_NAMES: Final = frozenset(SOCKET_NAMES) - {"doq"}
_UDP_NAMES: Final = frozenset({"dns", "doq"})
_US_PER_MS: Final = 1_000
UNIT_DIRECTORIES: Final = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
)


def unit_file(name: str) -> Path | None:
    """Return the file that defines a unit, if it is installed. systemd uses the first that it finds."""
    candidates = (Path(directory, name) for directory in UNIT_DIRECTORIES)
    return next((file for file in candidates if os.path.isfile(file)), None)


def passed_descriptors(environment: Mapping[str, str], pid: int) -> list[tuple[int, str]]:
    """Return the descriptors that systemd passed to process `pid`, with their names.

    Raises `ConfigError` if the environment variables are inconsistent.
    """
    if not environment.get("LISTEN_FDS") or environment.get("LISTEN_PID") != str(pid):
        return []  # There are no sockets, or they were meant for a parent of this process.
    text = environment["LISTEN_FDS"]
    if not text.isdecimal():
        raise ConfigError(f"LISTEN_FDS is {text!r}, not a number")
    names = environment.get("LISTEN_FDNAMES", "").split(":")
    count = int(text)
    if len(names) != count:
        raise ConfigError(f"systemd passed {count} sockets, but {len(names)} names")
    return [(FIRST_DESCRIPTOR + index, name) for index, name in enumerate(names)]


class ActivatedSockets:
    """The sockets that systemd opened for this node, indexed by listener name.

    A listener that takes a socket becomes responsible for closing it.
    """

    def __init__(self, sockets: Iterable[tuple[str, socket.socket]] = ()) -> None:
        """Index the sockets by name. Raises `ConfigError` for a socket that no listener can use."""
        self._streams: defaultdict[str, list[socket.socket]] = defaultdict(list)
        """The TCP sockets of each listener."""
        self._datagrams: defaultdict[str, list[socket.socket]] = defaultdict(list)
        """The UDP sockets of each listener."""
        self._taken: set[str] = set()
        for name, sock in sockets:
            is_stream = sock.type == socket.SOCK_STREAM
            if sock.family not in (socket.AF_INET, socket.AF_INET6) or name not in SOCKET_NAMES:
                raise ConfigError(
                    f"systemd passed an unusable socket named {name!r}; it must be an Internet socket whose "
                    f"FileDescriptorName= is one of {', '.join(SOCKET_NAMES)}"
                )
            valid_names = _TCP_NAMES if is_stream else _UDP_NAMES
            if name not in valid_names:
                raise ConfigError(
                    f"the socket for {name!r} is of the wrong kind: {_describe_socket_type(is_stream)}"
                )
            by_name = self._streams if is_stream else self._datagrams
            by_name[name].append(sock)
        if ("dns" in self._streams) != ("dns" in self._datagrams):
            raise ConfigError(
                "systemd passed only one of the UDP and TCP sockets for DNS, which needs both (RFC 7766 §5)"
            )

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str], pid: int) -> ActivatedSockets:
        """Adopt the sockets from systemd, and hide them from child processes. Raises `ConfigError`."""
        descriptors = passed_descriptors(environment, pid)
        for name in ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"):
            environment.pop(name, None)
        sockets = []
        for descriptor, name in descriptors:
            os.set_inheritable(descriptor, False)
            try:
                sockets.append((name, socket.socket(fileno=descriptor)))
            except OSError as error:
                raise ConfigError(
                    f"the descriptor that systemd passed as {name!r} is not a socket: {error}"
                ) from None
        return cls(sockets)

    def take_tcp(self, name: str) -> list[socket.socket]:
        """Take a listener's TCP sockets, if systemd passed any."""
        self._taken.add(name)
        return list(self._streams.get(name, ()))

    def take_udp(self, name: str) -> list[socket.socket]:
        """Take a listener's UDP sockets. There can be several that share a port (ReusePort=)."""
        self._taken.add(name)
        return list(self._datagrams.get(name, ()))

    def udp_count(self, name: str) -> int:
        """Return the largest number of a listener's UDP sockets that share one address."""
        counts = Counter(sock.getsockname() for sock in self._datagrams.get(name, ()))
        return max(counts.values(), default=0)

    def addresses(self, name: str) -> list[tuple[str, int]]:
        """Return the addresses of a listener's TCP sockets, which override the configured addresses."""
        return [sock.getsockname()[:2] for sock in self._streams.get(name, ())]

    def all_addresses(self) -> dict[str, list[tuple[str, int]]]:
        """Return the addresses of each listener's TCP and UDP sockets."""
        addresses = {name: self.addresses(name) for name in self._streams}
        for name, sockets in self._datagrams.items():
            addresses.setdefault(name, []).extend(sock.getsockname()[:2] for sock in sockets)
        return addresses

    def check_all_taken(self) -> None:
        """Raise `ConfigError` if any socket has no listener, because its clients would wait forever."""
        unused = sorted({*self._streams, *self._datagrams} - self._taken)
        if unused:
            raise ConfigError(
                f"systemd passed a socket for {', '.join(unused)}, which this node's settings don't enable"
            )


NO_SOCKETS: Final = ActivatedSockets()


def _describe_socket_type(is_stream: bool) -> str:
    return "stream (TCP)" if is_stream else "datagram (UDP)"


def watchdog_ms(environment: Mapping[str, str], pid: int) -> int | None:
    """Return the watchdog timeout, or None if there is no watchdog.

    This is the maximum time allowed between two calls to `ServiceManager.notify_alive`.
    """
    text = environment.get("WATCHDOG_USEC", "")
    is_enabled = text.isdecimal() and int(text) > 0
    is_for_this_process = environment.get("WATCHDOG_PID", str(pid)) == str(pid)
    if not is_enabled or not is_for_this_process:
        return None
    return max(1, int(text) // _US_PER_MS)


class ServiceManager:
    """Sends notifications to the service manager that started this process, if there is one."""

    def __init__(self, address: str = "", watchdog_ms: int | None = None) -> None:
        # A leading "@" denotes an abstract socket address.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self.watchdog_ms = watchdog_ms
        self._status = ""

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str], pid: int) -> ServiceManager:
        limit_ms = watchdog_ms(environment, pid)
        for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
            environment.pop(name, None)
        return cls(environment.pop("NOTIFY_SOCKET", ""), limit_ms)

    @property
    def is_connected(self) -> bool:
        return bool(self._address)

    def notify_ready(self) -> None:
        """Report that startup or a reload has finished."""
        self._notify("READY=1")

    def notify_alive(self) -> None:
        """Reset the watchdog timer."""
        self._notify("WATCHDOG=1")

    def set_status(self, text: str) -> None:
        """Set the status line that `systemctl status` shows. Nothing is sent if it is unchanged."""
        if text != self._status:
            self._status = text
            self._notify("STATUS=" + text.replace("\n", " "))

    def notify_reloading(self) -> None:
        """Report that the configuration is being reloaded. Call `notify_ready` afterwards."""
        self._notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1_000}")

    def notify_stopping(self) -> None:
        self._notify("STOPPING=1")

    def extend_timeout(self, milliseconds: int) -> None:
        """Request more time to start or stop."""
        self._notify(f"EXTEND_TIMEOUT_USEC={milliseconds * _US_PER_MS}")

    def _notify(self, lines: str) -> None:
        if not self._address:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            with suppress(OSError):  # If notifications are lost, the watchdog detects it.
                sock.sendto(lines.encode(), self._address)
