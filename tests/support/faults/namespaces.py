"""Mount and network namespaces for the fault runner.

The runner first moves into its own mount and network namespaces, so its mounts and interfaces are invisible
outside and disappear when it exits. Without root, it first requests a user namespace. If the kernel denies
this, the faults that need namespaces are skipped and the reason is printed.

Each node gets a network namespace whose only interface is a TUN device. Every packet between nodes is read
from one file descriptor and, if the `switch` allows it, written to another.
"""

import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_INSIDE = "FAULT_RUNNER_INSIDE"
_CLONE_NEWNET = 0x4000_0000
_TUNSETIFF = 0x4004_54CA
_TUN_WITHOUT_HEADER = 0x1001  # IFF_TUN | IFF_NO_PI
_SIOCSIFADDR = 0x8916
_SIOCSIFNETMASK = 0x891C
_SIOCSIFFLAGS = 0x8914
_UP = 0x1
_RUNNING = 0x40
_LOOPBACK = 0x8
_INTERFACE = b"aspen"
NETMASK = "255.255.255.0"


def move_inside() -> str | None:
    """Re-execute this program in new namespaces. Return once inside them, or with the reason for failure."""
    if os.environ.get(_INSIDE):
        return None
    if shutil.which("unshare") is None or shutil.which("nsenter") is None:
        return "unshare and nsenter (util-linux) are not installed"
    for user in ([], ["--user", "--map-root-user"]):
        command = ["unshare", *user, "--mount", "--net", "--propagation", "private"]
        done = subprocess.run([*command, "true"], capture_output=True, text=True, check=False)
        if done.returncode == 0:
            os.environ[_INSIDE] = "1"
            os.execvp(command[0], [*command, sys.executable, *sys.argv])
    return f"no namespaces: {done.stderr.strip()}"


class SmallDisk:
    """An in-memory file system that can be resized to simulate a full disk."""

    ROOM_BYTES = 1 << 30

    def __init__(self, path: Path) -> None:
        """Raises `PermissionError` where mounting is not allowed."""
        self.path = path
        self.is_full = False
        path.mkdir(parents=True, exist_ok=True)
        self._mount("-t", "tmpfs", "-o", f"size={self.ROOM_BYTES}", "none")

    def _mount(self, *arguments: str) -> None:
        done = subprocess.run(["mount", *arguments, self.path], capture_output=True, text=True, check=False)
        if done.returncode:
            raise PermissionError(done.stderr.strip())

    def fill(self) -> None:
        """Fill the disk by shrinking it to its current usage."""
        self.is_full = True
        for spare_pages in (0, 4, 16, 64):  # usage may grow concurrently
            found = os.statvfs(self.path)
            used = (found.f_blocks - found.f_bfree + spare_pages) * found.f_frsize
            with suppress(PermissionError):
                return self._mount("-o", f"remount,size={used}")
        raise RuntimeError(f"{self.path} can't be made full")

    def make_room(self) -> None:
        self._mount("-o", f"remount,size={self.ROOM_BYTES}")
        self.is_full = False

    def give_up(self) -> None:
        """Unmount the disk and discard its contents, so that its mount point can be deleted."""
        subprocess.run(["umount", "--lazy", str(self.path)], capture_output=True, check=False)


@dataclass(frozen=True)
class Network:
    """A network namespace and the TUN device that is its only link."""

    address: str
    namespace: int
    """A file descriptor that keeps the namespace alive."""
    tun: int
    """The file descriptor for reading outgoing packets and writing incoming ones."""

    def enter(self) -> list[str]:
        """Return the command prefix that runs a program in this namespace under the same PID."""
        return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self.namespace}"]


def own_network(address: str) -> Network:
    """Connect this thread's namespace to the switch. Raises `OSError`."""
    return Network(address, os.open("/proc/thread-self/ns/net", os.O_RDONLY), _wire(address))


def new_network(address: str) -> Network:
    """Create a network namespace for a node. Raises `OSError`."""

    def make() -> Network:
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return own_network(address)

    with ThreadPoolExecutor(1) as thread:  # namespaces are entered per thread
        return thread.submit(make).result()


def _wire(address: str) -> int:
    """Create a TUN device with the address in the current namespace, and bring it and loopback up."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", _INTERFACE, _TUN_WITHOUT_HEADER))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        for request, text in ((_SIOCSIFADDR, address), (_SIOCSIFNETMASK, NETMASK)):
            packed = struct.pack("16sHH4s16x", _INTERFACE, socket.AF_INET, 0, socket.inet_aton(text))
            fcntl.ioctl(control, request, packed)
        for name, flags in ((_INTERFACE, _UP | _RUNNING), (b"lo", _UP | _RUNNING | _LOOPBACK)):
            fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", name, flags))
    return tun
